"""A *stamp*: a hub's sealed statement of how far its store has committed.

A copy of a store has the same bytes as the original, so a hub cannot tell that it was started from an older one. Its
spokes can: each keeps the last stamp that it was given, and shows it when it connects again. The seal keeps a spoke
from making up a stamp, with which it could have the hub withhold every last value.
"""

from __future__ import annotations

import hmac
import struct
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Annotated, Final, NamedTuple

from broker.protocol.messages import Schema
from broker.protocol.schema import Field

__all__ = ["MAX_STAMPS", "STAMP_LENGTH", "Stamp", "StampMessage"]

MAX_STAMPS: Final = 4
"""The number of hubs whose last stamp a spoke keeps. Only hubs with a cluster secret can check each other's."""
STAMP_LENGTH: Final = 48
"""The characters of a sealed stamp."""

_BODY: Final = struct.Struct(">QQd")
_SEAL_BYTES: Final = 12


class StampMessage(Schema):
    """The message with which a hub gives a spoke a sealed stamp, in place of its last one."""

    TYPE = "hub.stamp"
    stamp: Annotated[str, Field(max_length=STAMP_LENGTH)]


class Stamp(NamedTuple):
    """A version of a store that is safe from a crash.

    Attributes:
        incarnation: The one that made the version (incarnations.py).
        last_loss: The time of the last loss that the store had recorded. A store with a later one knows already that
            it may lack this version.
    """

    incarnation: int
    version: int
    last_loss: float

    def seal(self, key: bytes) -> str:
        body = _BODY.pack(*self)
        return urlsafe_b64encode(body + hmac.digest(key, body, "sha256")[:_SEAL_BYTES]).decode()

    @classmethod
    def unseal(cls, text: str, key: bytes) -> Stamp | None:
        """Return the stamp in a text, or None if that was not sealed with this key."""
        try:
            stamp = cls(*_BODY.unpack_from(urlsafe_b64decode(text)))
        except (ValueError, struct.error):
            return None
        return stamp if hmac.compare_digest(stamp.seal(key), text) else None
