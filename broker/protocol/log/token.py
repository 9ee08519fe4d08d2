"""The resume token: a reader's position in a hub's log, whose size does not depend on topics or publishers."""

from __future__ import annotations

import base64
import contextlib
import struct
import zlib
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final, NamedTuple

__all__ = ["Token", "hash_patterns"]

_VERSION: Final = 1
_LAYOUT: Final = struct.Struct("<B9Q")
_CHECKSUM_BYTES: Final = 4
_MAX_COUNTER: Final = 2**62


class Token(NamedTuple):
    """A position in a log. Programs see only the text from `encode`.

    Attributes:
        store: The random id of the store, which its backups share.
        incarnation: The random id of the hub's run that issued the token.
        numbering: The random id of the set of topic counters to which ``count`` refers.
        patterns: The result of `hash_patterns` for the reader's patterns.
        issued: The store's version when the token was issued. A restored store that never reached it has forked.
        offset: Every matching event before this offset was delivered or reported as lost.
        count: The number of matching events that are accounted for: those before ``offset``, and removed later ones.
        origin: The hub's time when the reader began, in seconds since 1970; 0 if it wants older events too. In a log
            that does not know the token, the reader starts there.
        values: 0, unless each topic's last event before ``offset`` is still due (``since="last"``). Those with an
            offset of at least ``values - 1`` are then due.
    """

    store: int
    incarnation: int
    numbering: int
    patterns: int
    issued: int
    offset: int
    count: int  # type: ignore[assignment]  # hides tuple.count
    origin: int = 0
    values: int = 0

    def encode(self) -> str:
        """Return the token as URL-safe text with a checksum."""
        body = _LAYOUT.pack(_VERSION, *self)
        return base64.urlsafe_b64encode(body + _checksum(body)).rstrip(b"=").decode()

    @classmethod
    def decode(cls, text: object) -> Token:
        """Return the token that `encode` turned into ``text``.

        Raises:
            ValueError: ``text`` is not a token, or was changed.
        """
        if isinstance(text, str) and len(text) <= 2 * _LAYOUT.size:
            with contextlib.suppress(ValueError, struct.error):
                token = cls._make(_LAYOUT.unpack(base64.urlsafe_b64decode(text + "==")[:-_CHECKSUM_BYTES])[1:])
                if token.encode() == text and max(token[4:]) < _MAX_COUNTER:
                    return token
        raise ValueError(f"{text!r:.60} is not a resume token, or is damaged; pass the result of positions() unchanged")


def hash_patterns(patterns: Iterable[str]) -> int:
    """Return a 64-bit hash of a set of topic patterns, whatever their order."""
    return int.from_bytes(blake2b(" ".join(sorted(set(patterns))).encode(), digest_size=8).digest(), "little")


def _checksum(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(_CHECKSUM_BYTES, "little")
