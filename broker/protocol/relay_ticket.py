"""Pinned relay URLs, and relay tickets: the secret strings with which hubs use a relay.

Rules:

1. A pinned URL is ``https://PIN@HOST:PORT``. The pin is the relay's public key, written like a NodeId. It is public and
admits nobody. It is the URL's user info because iroh passes that on unchanged wherever a relay URL goes: it appends
to the path when it dials, and lookup records cannot contain the ``=`` of a query.
2. A relay ticket is ``relay1`` followed by the unpadded lower-case base32 of the secret key with which hubs get
admitted, the relay's URL, and an 8-byte BLAKE2b checksum of both. Decoding ignores case and whitespace, and names any
other damage in its error.
3. A decoded ticket is a string that equals the relay's URL, so the secret cannot reach a hub's ticket, a log or a
metric by accident. Errors never quote it.
"""

from __future__ import annotations

import re
from base64 import b32decode, b32encode
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

__all__ = [
    "UrlWithSecret",
    "decode_relay_ticket",
    "encode_relay_ticket",
    "from_base32",
    "is_relay_ticket",
    "relay_secrets",
    "to_base32",
    "without_pin",
]

PREFIX: Final = "relay1"
SECRET_BYTES: Final = 32
CHECKSUM_BYTES: Final = 8
"""Length of a ticket's checksum. A mistyped ticket passes it with a probability of 1 in 2**64."""

_CHECKSUM_DOMAIN: Final = b"relay-ticket"
_ADVICE: Final = "copy the whole ticket again from where `broker relay` printed it"


class UrlWithSecret(str):
    """A relay's URL that came from a relay ticket. It compares, prints and serialises as the URL alone.

    Attributes:
        secret: The secret key with which a hub gets admitted at that relay.
    """

    __slots__ = ("secret",)
    secret: bytes

    @classmethod
    def of(cls, url: str, secret: bytes) -> UrlWithSecret:
        """Attach a relay ticket's secret to the relay's URL."""
        made = cls(url)
        made.secret = secret
        return made


def relay_secrets(urls: Iterable[str]) -> dict[str, bytes]:
    """Return the secret key of each relay that was given as a relay ticket, by the relay's URL."""
    return {str(url): url.secret for url in urls if isinstance(url, UrlWithSecret)}


def without_pin(url: str) -> str:
    """Return a relay's URL without its pin, for logs and metric labels."""
    return re.sub(r"(?<=://)[^/@]*@", "", url, count=1)


def is_relay_ticket(text: str) -> bool:
    """Return whether a text is meant as a relay ticket, even a damaged one, and not as a URL or a host name."""
    return re.match(r"relay\d(?:[a-z0-9]*$|[^.:/]{64})", _compact(text)) is not None


def encode_relay_ticket(url: str, secret: bytes) -> str:
    """Return the relay ticket for a relay's URL and the secret key that admits hubs there."""
    return PREFIX + to_base32(secret + url.encode(), _CHECKSUM_DOMAIN)


def decode_relay_ticket(text: str) -> tuple[str, bytes]:
    """Return the URL and the secret key in a relay ticket.

    Raises:
        ValueError: The text is not a valid relay ticket. The message names the problem and what to do about it.
    """
    text = _compact(text)
    if not text.startswith(PREFIX):
        raise ValueError(
            f"this relay ticket starts with {text[: len(PREFIX)]!r}, but this program reads only {PREFIX!r}; "
            f"upgrade the program, or {_ADVICE}"
        )
    digits = text.removeprefix(PREFIX)
    if wrong := re.search(r"[^a-z2-7]", digits):
        position = len(PREFIX) + wrong.end()
        raise ValueError(f"{wrong[0]!r} at character {position} is not valid in a relay ticket; {_ADVICE}")
    if len(payload := from_base32(digits, _CHECKSUM_DOMAIN)) <= SECRET_BYTES:
        raise ValueError(f"the relay ticket is cut off or mistyped ({len(text)} characters, checksum wrong); {_ADVICE}")
    return payload[SECRET_BYTES:].decode(errors="replace"), payload[:SECRET_BYTES]


def _compact(text: str) -> str:
    return "".join(text.split()).lower()


def to_base32(payload: bytes, domain: bytes) -> str:
    """Return the digits of a hub's or a relay's ticket: its payload, and a checksum that depends on ``domain``."""
    checksum = blake2b(payload, digest_size=CHECKSUM_BYTES, person=domain).digest()
    return b32encode(payload + checksum).decode().rstrip("=").lower()


def from_base32(digits: str, domain: bytes) -> bytes:
    """Return the payload in the digits from `to_base32`, or nothing if they are cut off or mistyped."""
    if len(digits) % 8 in (1, 3, 6):  # not a whole number of bytes
        return b""
    payload = b32decode(digits.upper() + "=" * (-len(digits) % 8))[:-CHECKSUM_BYTES]
    # Base32 ignores the spare bits of the last digit, so only comparing the text detects every changed character.
    return payload if to_base32(payload, domain) == digits else b""
