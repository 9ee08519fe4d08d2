"""The store for durable topics: the interface between the hub and its storage engines.

memory, sqlite          the engines of one hub, which block, make no decisions, and are used by one thread at a time
shared_log              the interface of an engine that several hubs write to
shared_store            what topic_store is to the other engines; likewise shared_topic and shared_clock
redis                   the shared log on Redis
redis_history           reads its keys
redis_scripts           changes them
redis_encoding          the scripts' arguments and replies
redis_commits           confirms writes to Redis
redis_replicas          decides how many replicas to wait for, and which commits to keep for a failover
redis_memory            works out how many events fit into its maxmemory
redis_recovery          decides how the hubs go on after a failover
redis_migration         merges the hubs' histories of format 1 into the log
blocks                  gives events their offsets, and restores their order after a read
by_time                 finds the offset at which a time was reached
sqlite_format           the tables of topics.db, and its upgrade from format 1
sqlite_reader           its queries
sqlite_writer           its commits
sqlite_space            shrinks it after deletions
sqlite_checkpoint       empties its write-ahead log after a backup
compaction              decides when an engine recovers the space of deleted events
damage                  reads the intact rows of a damaged SQLite file
confirmed_commit        a local file that detects a rollback of Redis
worker                  runs an engine's calls outside the event loop
topic_store             batches commits and schedules reads; the interface for the hub's components
stored_topic            turns one topic's ring into runs and rows
opening                 opens the engine that the config names
policies                the retention policies and limits in force
retention               deletes events according to them
shortage                chooses the topics that lose events when the store is full
step_budget             limits the work of one step of retention
timeline                the clock by which events age
early                   events that wait behind a gap, and have no topic index yet

A stored event has three numbers, none of which ever changes:

- Its *offset* orders it among all stored events, by arrival at the hub. The commit assigns it, leaving gaps.
- Its *topic index* counts losses. The hub numbers the events of a topic 0, 1, 2, ..., in the ring as in the store.
- Its *sequence number*, with publisher and epoch, detects duplicates.
"""

from __future__ import annotations

import struct
import zlib
from bisect import bisect_left
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import Final, NamedTuple, Protocol

from broker.errors import StoreError
from broker.hub.store.redis_memory import RedisMemory

__all__ = [
    "BLOCK_BYTES",
    "BLOCK_OFFSETS",
    "FORMER_INCARNATION_RECORD",
    "INCARNATION_RECORD",
    "MAX_FORGOTTEN_SEQUENCES",
    "LogPage",
    "PlainPage",
    "SequenceRow",
    "StoreEngine",
    "StoreError",
    "StoreLost",
    "StoreReader",
    "StoreState",
    "StoredRun",
    "TopicRow",
    "WriteBatch",
    "as_offsets",
    "pack",
    "unpack",
    "unpack_frames",
]

BLOCK_OFFSETS: Final = 512
"""Number of offsets in a block of the log. Block n begins at offset n * BLOCK_OFFSETS, and one commit fills it."""
MAX_FORGOTTEN_SEQUENCES: Final = 5_120
"""The number of a topic's forgotten sequences for which a persistent store keeps `StoreReader.newest_seq`."""
BLOCK_BYTES: Final = 262_144
"""Maximum bytes of the events in a block of the log, unless it holds a single event."""
INCARNATION_RECORD: Final = ("marks", "life")
"""The (kind, key) of the stored record that lets subscribers resume after a hub restart.

It holds the id of the hub's unbroken history (incarnation id), and the state of the hub-wide counter from which
subscribers resume (watermark).
"""
FORMER_INCARNATION_RECORD: Final = ("marks", "former")
"""The (kind, key) to which `INCARNATION_RECORD` is moved when a store is marked as restored, until a hub starts from
that store."""


class StoreLost(StoreError):
    """Raised when a shared log has lost data that it had confirmed as committed.

    The hub then writes its whole `StoreState` again, and reports the events that it cannot find as lost.
    """


class StoredRun(NamedTuple):
    """Consecutive events of one publisher on one topic (a *run*), which are stored as one row.

    They lie in one block of the log, where events of other topics may lie between them.

    Attributes:
        start: Position of the first event in the topic's log (its topic index).
        first: The publisher's sequence number of the first event.
        events: Number of events.
        size: Total size of the frames in bytes.
        watermark: Value of the hub-wide counter from which subscribers resume, when the last event arrived.
        at: Arrival time, in seconds since 1970.
        expires: Expiry time, in seconds since 1970; 0 for never.
        frames: The events as wire frames. Empty if they are damaged or were not requested.
        offsets: The offset of each event, rising, in the form that `as_offsets` gives.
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
    offsets: Sequence[int] = ()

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
        return self._replace(
            start=index,
            first=self.first + cut,
            events=self.events - cut,
            frames=self.frames[cut:],
            offsets=as_offsets(self.offsets[cut:]),
        )

    def index_at(self, offset: int) -> int:
        """Return the topic index of the first of these events whose offset is at least ``offset``, or else ``end``."""
        return self.start + bisect_left(self.offsets, offset)


def as_offsets(offsets: Sequence[int]) -> Sequence[int]:
    """Return rising offsets in their one form: a range if they are consecutive, otherwise a list."""
    if offsets and offsets[-1] - offsets[0] == len(offsets) - 1:
        return range(offsets[0], offsets[-1] + 1)
    return list(offsets)


class LogPage(NamedTuple):
    """The result of reading the log across topics.

    Attributes:
        runs: The rows, in the order of their last offsets. blocks.py puts their events in order.
        end: The offset at which the next read starts. ``runs`` has every stored event of the topics that lies between
            the start of the read and this offset, and none beyond.
    """

    runs: list[StoredRun]
    end: int


class PlainPage(NamedTuple):
    """A `LogPage` without its rows: its events are all intact, none has an expiry, and no topic lacks any in between.

    Attributes:
        frames: The events, in the order of the log.
        starts: By topic, the topic index of its first event in the page.
        ends: By topic, the topic index after its last.
        end: The offset at which the next read starts.
    """

    frames: list[bytes]
    starts: dict[str, int]
    ends: dict[str, int]
    end: int


class TopicRow(NamedTuple):
    """The stored metadata of one topic. A *topic index* is an event's position in the topic's log, from 0.

    Attributes:
        first: Topic index of the oldest retained event.
        next: Topic index that the next event will get.
        size: Bytes of the stored events.
        removal_reason: Why retention last removed events.
        forgot: Topic index of the newest event whose publisher and epoch the hub no longer tracks; -1 if none.
        expires: When the newest event expires, in seconds since 1970; 0 for never.
        last_offset: Offset of the newest event, even if it was removed; -1 if the topic has had none.
        removed_offset: No event with a higher offset was removed from the topic; -1 if none was removed.
        created_offset: The log's head when the topic was created, which tells it from an earlier topic of that name.
    """

    first: int = 0
    next: int = 0
    size: int = 0
    removal_reason: str = ""
    forgot: int = -1
    expires: float = 0.0
    last_offset: int = -1
    removed_offset: int = -1
    created_offset: int = 0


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
    head: int = 0
    """The first offset of the log's first unused block. It never decreases, whatever is deleted."""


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
    head: int = 0
    """The log's new `StoreState.head`, which lies beyond the offsets of ``runs``. A lower value than the stored one
    changes nothing."""


class StoreReader(Protocol):
    """The read operations of a `StoreEngine`. Commits may run before each, and during a long one (worker.py)."""

    def read(self, topic: str, index: int, max_bytes: int) -> list[StoredRun]:
        """Read a topic's stored events from log position ``index`` on, as whole rows in order. The first row may begin
        before ``index``. Reading stops when the rows total ``max_bytes`` or number some hundreds."""

    def find(self, topic: str, publisher: str, epoch: str, first: int, max_bytes: int) -> list[StoredRun]:
        """Read the stored events of one publisher and epoch on a topic, as whole rows, from the row that reaches
        sequence number ``first``. The size is limited as in `read`."""

    def oldest(self, topic: str, index: int, count: int) -> list[StoredRun]:
        """Return the headers, without the events' frames, of a topic's first ``count`` stored rows that end after log
        position ``index``."""

    def oldest_of_each(self, indexes: Mapping[str, int], count: int) -> dict[str, list[StoredRun]]:
        """Return what `oldest` does for each topic and its index. No commit runs meanwhile, so ask for few rows."""

    def read_log(self, topics: Set[str], start: int, end: int, max_bytes: int) -> LogPage:
        """Read the rows of some topics in the order of the log, from the offset ``start`` up to the block that begins
        at ``end``.

        Rows are whole, so the first ones may have events before ``start``. Reading stops at the end of a block, when
        the rows total ``max_bytes`` or when much work has been done. So a page may be empty and end before ``end``, but
        it always ends after ``start`` if that is less than ``end``.
        """

    def read_plain(self, topics: Set[str], start: int, end: int, max_bytes: int) -> PlainPage | None:
        """Read the events that `read_log` would, at less cost for each row. Return None if they are not a `PlainPage`,
        or if the engine has no cheaper way."""

    def rows_at(self, indexes: Mapping[str, int], max_bytes: int | None) -> dict[str, StoredRun | None]:
        """Return, for each topic, its first row that ends after the given topic index, or None if it has none.

        With ``max_bytes``, the rows have their frames, and the topics after the one whose row brings the total to that
        size are left out. With None, all topics are answered with headers alone.
        """

    def rows_from(self, topics: Set[str], offset: int) -> dict[str, StoredRun]:
        """Return the header of each topic's first row that has an event at ``offset`` or later. Topics without such a
        row are left out."""

    def newest_seq(self, topic: str, publisher: str, epoch: str) -> int:
        """Return the newest number ever stored of a sequence, even of one that the hub has forgotten, or else 0."""

    def next_row(self, offset: int) -> StoredRun | None:
        """Return the header of the row, of any topic, with the lowest last offset that is at least ``offset``."""

    def free_space(self, reserve: int) -> int | RedisMemory | None:
        """Return the free bytes on the store's disk beyond ``reserve``, negative if there are fewer, or Redis's use of
        its memory limit. None if the engine cannot tell, or if deleting events would free nothing for now."""


class StoreEngine(StoreReader, Protocol):
    """The interface of a storage backend for the hub's events and records: SQLite or memory. Every failure is a
    StoreError, and the next call retries (see tests/hub/store/contract.py)."""

    persistent: bool
    """Whether the stored data survives the end of the process."""

    def load(self) -> StoreState:
        """Open the store, and return everything in it except the events."""

    def write(self, batch: WriteBatch) -> None:
        """Commit a transaction to the store atomically. Once this returns, it survives a power cut."""

    def compact(self) -> bool:
        """Do a short step of recovering the disk space of deleted events, and return whether more remain."""

    def close(self) -> None: ...


def pack(run: StoredRun) -> bytes:
    """Serialise a group of consecutive events for storage: a CRC-32, the frame lengths, and the frames."""
    _, start, publisher, epoch, first, events, _, _, _, _, frames, _ = run
    if events == 1:
        body = len(frames[0]).to_bytes(4, "little") + frames[0]
    else:
        body = b"".join([struct.pack(f"<{events}I", *map(len, frames)), *frames])
    return _crc(body, start, publisher, epoch, first, events) + body


def unpack(run: StoredRun, packed: bytes) -> StoredRun:
    """Decode the bytes from `pack`, and return ``run`` with those event frames, or with none if the checksum does not
    match."""
    return run._replace(frames=unpack_frames(packed, run.start, run.publisher, run.epoch, run.first, run.events))


def unpack_frames(packed: bytes, start: int, publisher: str, epoch: str, first: int, events: int) -> list[bytes]:
    """Return the frames in the bytes from `pack`, or none if the checksum does not match. The other arguments are those
    fields of the `StoredRun`."""
    if packed[:4] != _crc(packed[4:], start, publisher, epoch, first, events):
        return []
    if events == 1:
        return [packed[8:]]
    ends = accumulate(struct.unpack_from(f"<{events}I", packed, 4), initial=4 + 4 * events)
    return [packed[begin:end] for begin, end in pairwise(ends)]


def _crc(body: bytes, start: int, publisher: str, epoch: str, first: int, events: int) -> bytes:
    head = f"{start} {publisher} {epoch} {first} {events}"
    return zlib.crc32(body, zlib.crc32(head.encode())).to_bytes(4, "little")
