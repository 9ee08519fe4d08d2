"""The store for durable topics: the interface between the hub and its storage engines.

memory, sqlite, redis   the engines, which block, make no decisions, and are used by one thread at a time
damage                  reads the intact rows of a damaged SQLite file
confirmed_commit        a local file that detects a rollback of Redis
worker                  runs an engine's calls outside the event loop
topic_store             batches commits and schedules reads; the interface for the hub's components
stored_topic            turns one topic's ring into runs and rows
opening                 opens the engine that the config names
policies                the retention policies and limits in force
retention               deletes events according to them
timeline                the clock by which events age
early                   events that wait behind a gap, and have no topic index yet

The hub numbers the events of a topic 0, 1, 2, ... in the order in which it accepts them. This *topic index* is the same
in the ring and in the store, and never changes once the event is stored.
"""

from __future__ import annotations

import struct
import zlib
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import Final, NamedTuple, Protocol

from broker.errors import StoreError

__all__ = [
    "INCARNATION_RECORD",
    "SequenceRow",
    "StoreEngine",
    "StoreError",
    "StoreLost",
    "StoreReader",
    "StoreState",
    "StoredRun",
    "TopicRow",
    "WriteBatch",
    "pack",
    "unpack",
]

INCARNATION_RECORD: Final = ("marks", "life")
"""The (kind, key) of the stored record that lets subscribers resume after a hub restart.

It holds the id of the hub's unbroken history (incarnation id), and the state of the hub-wide counter from which
subscribers resume (watermark).
"""


class StoreLost(StoreError):
    """Raised when a storage engine has lost data that it had confirmed as committed.

    `StoreEngine.write` raises it once. The hub then writes its whole `StoreState` again, and reports the events that it
    cannot find as lost.
    """


class StoredRun(NamedTuple):
    """Consecutive events of one publisher on one topic (a *run*), which are stored as one row.

    Attributes:
        start: Position of the first event in the topic's log (its topic index).
        first: The publisher's sequence number of the first event.
        events: Number of events.
        size: Total size of the frames in bytes.
        watermark: Value of the hub-wide counter from which subscribers resume, when the last event arrived.
        at: Arrival time, in seconds since 1970.
        expires: Expiry time, in seconds since 1970; 0 for never.
        frames: The events as wire frames. Empty if they are damaged or were not requested.
    """

    topic: str
    start: int
    publisher: str
    epoch: str
    first: int
    events: int
    size: int
    watermark: int
    at: float
    expires: float
    frames: list[bytes]

    @property
    def end(self) -> int:
        """The position in the topic's log just after the last of these events."""
        return self.start + self.events

    @property
    def last(self) -> int:
        """The publisher's sequence number of the last of these stored events."""
        return self.first + self.events - 1

    def loss_reason(self, now: float) -> str:
        """Return why these stored events cannot be delivered, "expired" or "damaged", or an empty string if
        they can."""
        return "expired" if 0 < self.expires <= now else "" if self.frames else "damaged"

    def from_index(self, index: int) -> StoredRun:
        """Return these stored events without those before position ``index`` in the topic's log, which must be less
        than ``end``."""
        if (cut := index - self.start) <= 0:
            return self
        return self._replace(start=index, first=self.first + cut, events=self.events - cut, frames=self.frames[cut:])


class TopicRow(NamedTuple):
    """The stored metadata of one topic. A *topic index* is an event's position in the topic's log, from 0.

    Attributes:
        first: Topic index of the oldest retained event.
        next: Topic index that the next event will get.
        size: Bytes of the stored events.
        removal_reason: Why retention last removed events.
        forgot: Topic index of the newest event whose publisher and epoch the hub no longer tracks; -1 if none.
        expires: When the newest event expires, in seconds since 1970; 0 for never.
    """

    first: int = 0
    next: int = 0
    size: int = 0
    removal_reason: str = ""
    forgot: int = -1
    expires: float = 0.0


class SequenceRow(NamedTuple):
    """The stored range of sequence numbers of one publisher and epoch on one topic.

    Attributes:
        first: The first sequence number.
        newest: The newest sequence number.
        removed: The sequence number up to which retention has deleted the events.
        newest_index: Position of the newest event in the topic's log.
        watermark: Value of the hub-wide counter from which subscribers resume, when the newest event arrived.
    """

    first: int
    newest: int
    removed: int
    newest_index: int
    watermark: int


@dataclass(slots=True)
class StoreState:
    """Everything that the hub's store holds except the events themselves: topic metadata, publishers' sequence number
    ranges, and key-value records.

    ``sequences`` are keyed by topic, publisher and epoch. ``records``, keyed by kind and key, are JSON values that the
    hub's components need after a restart.
    """

    topics: dict[str, TopicRow] = field(default_factory=dict)
    sequences: dict[tuple[str, str, str], SequenceRow] = field(default_factory=dict)
    records: dict[tuple[str, str], bytes] = field(default_factory=dict)


@dataclass(slots=True)
class WriteBatch:
    """The changes of one store transaction, applied in the order of the fields. A value of None deletes its entry.

    After a failure the batch is written again, possibly with additions, so writing it must be idempotent.
    """

    deleted: set[str] = field(default_factory=set)
    """The topics that this transaction deletes, with all their events and publishers' sequence numbers."""
    cuts: dict[str, int] = field(default_factory=dict)
    """By topic, the log position before which this transaction deletes the stored events. It always lies on a boundary
    between stored rows."""
    topics: dict[str, TopicRow] = field(default_factory=dict)
    """The topic metadata that this transaction writes, by topic. Every topic that appears in ``runs``, ``cuts`` or
    ``sequences`` is included."""
    runs: list[StoredRun] = field(default_factory=list)
    sequences: dict[tuple[str, str, str], SequenceRow | None] = field(default_factory=dict)
    records: dict[tuple[str, str], bytes | None] = field(default_factory=dict)


class StoreReader(Protocol):
    """The read operations of a `StoreEngine`."""

    def read(self, topic: str, index: int, max_bytes: int) -> list[StoredRun]:
        """Read a topic's stored events from log position ``index`` on, as whole rows in order. The first row may begin
        before ``index``. Reading stops when the rows total ``max_bytes`` or number some hundreds."""

    def find(self, topic: str, publisher: str, epoch: str, first: int, max_bytes: int) -> list[StoredRun]:
        """Read the stored events of one publisher and epoch on a topic, as whole rows, from the row that reaches
        sequence number ``first``. The size is limited as in `read`."""

    def oldest(self, topic: str, index: int, count: int) -> list[StoredRun]:
        """Return the headers, without the events' frames, of a topic's first ``count`` stored rows that end after log
        position ``index``."""

    def free_space(self, reserve: int) -> int | None:
        """Return the free bytes on the store's disk beyond ``reserve``, negative if there are fewer. None if the engine
        cannot tell, or if deleting events would free nothing for now."""


class StoreEngine(StoreReader, Protocol):
    """The interface of a storage backend for the hub's events and records: SQLite, Redis or memory. Every failure is a
    StoreError, and the next call retries (see tests/hub/store/contract.py)."""

    persistent: bool
    """Whether the stored data survives the end of the process."""

    def load(self) -> StoreState:
        """Open the store, and return everything in it except the events."""

    def write(self, batch: WriteBatch) -> None:
        """Commit a transaction to the store atomically. Once this returns, it survives a power cut."""

    def close(self) -> None: ...


def pack(run: StoredRun) -> bytes:
    """Serialise a group of consecutive events for storage: a CRC-32, the frame lengths, and the frames."""
    body = b"".join([struct.pack(f"<{run.events}I", *map(len, run.frames)), *run.frames])
    return _crc(run, body) + body


def unpack(run: StoredRun, packed: bytes) -> StoredRun:
    """Decode the bytes from `pack`, and return ``run`` with those event frames, or with none if the checksum does not
    match."""
    if packed[:4] != _crc(run, memoryview(packed)[4:]):
        return run._replace(frames=[])
    ends = accumulate(struct.unpack_from(f"<{run.events}I", packed, 4), initial=4 + 4 * run.events)
    return run._replace(frames=[packed[begin:end] for begin, end in pairwise(ends)])


def _crc(run: StoredRun, body: bytes | memoryview) -> bytes:
    head = f"{run.start} {run.publisher} {run.epoch} {run.first} {run.events}"
    return zlib.crc32(body, zlib.crc32(head.encode())).to_bytes(4, "little")
