"""The JSON messages with which a hub arranges an exchange, and the binary packets that carry it out."""

from __future__ import annotations

import struct
from binascii import a2b_base64, b2a_base64
from enum import IntEnum
from hashlib import sha256
from typing import Annotated, Final, Literal, NamedTuple

from broker.errors import FrameError
from broker.protocol.codec import encode
from broker.protocol.files import Transfer
from broker.protocol.messages import MAX_CONTACTS, Contact, Id, Ids, Number, Schema
from broker.protocol.schema import Field
from broker.protocol.wire import CloseCode

SPAN: Final = 1_024
"""The pieces, from its first missing one on, among which a receiver takes any. This bounds every bitmap."""
HASH_BYTES: Final = 8
MAX_PIECES, MAX_STEP = 1 << 20, 65_536
"""A file with more or larger pieces travels as events."""
MAX_PATCHED_BYTES: Final = 64 * 1024 * 1024
"""The largest file from or to which a patch is made. Both are in memory meanwhile."""

Role = Literal["remote", "parent", "child"]
"""A neighbour's relation to a receiver: at another site, or its parent or child in their site's tree."""

_HEADER: Final = struct.Struct("!BBIqB")


class FollowMessage(Schema):
    """A spoke starts or stops following a topic's files. From the hub: they have changed, or it must use events."""

    TYPE = "topic.file.follow"
    topic: str
    is_on: bool


class JoinMessage(Schema):
    """A follower joins the exchange of a file, or of its patch from ``base``, under a ``number`` of its choice."""

    TYPE = "topic.file.join"
    number: Number
    topic: str
    transfer: Transfer
    base: Id | None = None
    uploads: bool = False
    is_whole: bool = False


class LeaveMessage(Schema):
    """A follower leaves an exchange, or gives up one ``neighbour``, which may have sent a wrong piece."""

    TYPE = "topic.file.leave"
    number: Number
    neighbour: Id | None = None
    is_wrong: bool = False


class ContentMessage(Schema):
    """The hub's answer to a join: the hash and size of what is exchanged, or why nothing is."""

    TYPE = "topic.file.content"
    number: Number
    state: Literal["ready", "unlikely", "refused"]
    sha256: Id | None = None
    size: Number = 0


class NeighboursMessage(Schema):
    """The hub changes a receiver's neighbours."""

    TYPE = "topic.file.neighbours"
    number: Number
    add: Annotated[tuple[tuple[Contact, Role], ...], Field(max_length=MAX_CONTACTS, fail_fast=True)] = ()
    remove: Ids = ()


class PacketMessage(Schema):
    """A packet in base64, for the connection to the hub, which carries only JSON."""

    TYPE = "topic.file.packet"
    number: Number
    data: str

    @classmethod
    def wrap(cls, number: int, packet: bytes) -> bytes:
        return encode(cls.TYPE, {"number": number, "data": b2a_base64(packet, newline=False).decode()})

    def unwrap(self) -> bytes:
        try:
            return a2b_base64(self.data)
        except ValueError:
            raise bad_packet("it is not base64") from None


class Kind(IntEnum):
    STATE = 0
    OFFER = 1
    TAKE = 2
    GOT = 3
    DATA = 4
    HASHES = 5


class Need(IntEnum):
    """A receiver's need for pieces from the hub."""

    ANY = 0
    NONE = 1
    """The receiver's parent supplies it."""
    SPARE = 2
    """The receiver's parent supplies it slowly. If the hub is idle, the reason is not the site's line."""
    MANY = 3
    """The receiver is *starved*: no neighbour supplies it."""
    ALL = 4
    """The receiver is starved and has no neighbours, so the pieces may come in order."""


class Packet(NamedTuple):
    """In `Kind.DATA` and `Kind.HASHES`, ``body`` is the piece ``start``, or the hashes from there on.

    Otherwise ``start`` is the sender's first missing piece, and ``body`` a bitmap of those that it has or expects.
    """

    kind: int
    start: int
    body: bytes
    pieces: tuple[int, ...] = ()
    need: int = Need.ANY
    clock: float = 0.0

    def encode(self) -> bytes:
        header = _HEADER.pack(self.kind, self.need, self.start, int(self.clock * 1e6), len(self.pieces))
        return header + struct.pack(f"!{len(self.pieces)}I", *self.pieces) + self.body

    @classmethod
    def decode(cls, data: bytes) -> Packet:
        try:
            kind, need, start, clock, count = _HEADER.unpack_from(data)
            pieces = struct.unpack_from(f"!{count}I", data, _HEADER.size)
        except struct.error:
            raise bad_packet("it is cut short") from None
        body = data[_HEADER.size + 4 * count :]
        if kind > Kind.HASHES or need > Need.ALL or len(body) > (SPAN // 8 if kind < Kind.DATA else 2 * MAX_STEP):
            raise bad_packet("its kind, need or length is out of range")
        return cls(kind, start, body, pieces, need, clock / 1e6)


def bad_packet(why: str) -> FrameError:
    return FrameError(f"invalid packet of a file: {why}", close_code=CloseCode.BAD_MESSAGE)


def count_pieces(size: int, step: int) -> int:
    return max(1, -(-size // step))


def hash_piece(index: int, data: bytes) -> bytes:
    return sha256(index.to_bytes(4) + data).digest()[:HASH_BYTES]
