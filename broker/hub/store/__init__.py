"""Where kept topics lie: the seam between the hub and an engine.

memory, sqlite, redis   the engines: they block, decide nothing, and are used by one thread at a time
damage                  reads what is intact in a damaged SQLite file
worker                  runs them beside the loop
kept                    what the hub writes and when; what its parts use
topic                   one kept topic: its ring as runs and rows
opening                 the engine of a config
policies                the retention policies and limits in force
retention               what goes
timeline                the time by which events age
early                   events that have no place yet
backlog                 subscribers that read what has left the ring

The hub numbers the events of a topic 0, 1, 2, ... in the order in which it took them: an event's *place*, the same in
the ring and in the store, and for good once it is stored.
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
"""Kind and key of the stored record that holds the hub's incarnation id and watermark state."""


class StoreLost(StoreError):
    """The engine no longer has all that it had confirmed. Raised once, by `Store.write`: the hub then writes its whole
    `State` again, and events that are not found are named lost."""


class StoredRun(NamedTuple):
    """``events`` that follow each other in a topic, from ``place`` on, and in their author's sequence, from ``first``
    on. ``size``: their bytes. ``mark``: the hub's newest when the last came. ``at``, ``expires``: seconds since 1970,
    0 for never. ``frames`` are the wire's; there are none if they are damaged, or were not asked for."""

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
        """The place after it."""
        return self.start + self.events

    @property
    def last(self) -> int:
        """The number of its last event."""
        return self.first + self.events - 1

    def loss_reason(self, now: float) -> str:
        """Why it cannot be delivered; empty if it can."""
        return "expired" if 0 < self.expires <= now else "" if self.frames else "damaged"

    def from_index(self, index: int) -> StoredRun:
        """Without what is before a place, which is before its end."""
        if (cut := index - self.start) <= 0:
            return self
        return self._replace(start=index, first=self.first + cut, events=self.events - cut, frames=self.frames[cut:])


class TopicRow(NamedTuple):
    """It has the places from ``first`` to before ``next``; ``why``: what last removed some. ``forgot``: the newest
    place of sequences that are forgotten. ``expires``: its newest event does."""

    first: int = 0
    next: int = 0
    size: int = 0
    removal_reason: str = ""
    forgot: int = -1
    expires: float = 0.0


class SequenceRow(NamedTuple):
    """An author's numbers in one topic and epoch; those up to ``removed`` are gone. ``place`` and ``mark`` are those of
    the ``newest``."""

    first: int
    newest: int
    removed: int
    newest_index: int
    watermark: int


@dataclass(slots=True)
class StoreState:
    """All but the events. ``sequences`` by topic, author and epoch; ``records`` by kind and key: JSON that a part of
    the hub wants back after a restart."""

    topics: dict[str, TopicRow] = field(default_factory=dict)
    sequences: dict[tuple[str, str, str], SequenceRow] = field(default_factory=dict)
    records: dict[tuple[str, str], bytes] = field(default_factory=dict)


@dataclass(slots=True)
class WriteBatch:
    """One transaction, in the order of its fields. None removes. After a failure it comes again, perhaps with more, so
    writing it twice is the same as once."""

    deleted: set[str] = field(default_factory=set)
    """Topics that go with their runs and sequences."""
    cuts: dict[str, int] = field(default_factory=dict)
    """By topic a place between two runs: those before it go."""
    topics: dict[str, TopicRow] = field(default_factory=dict)
    """Among them those of all its runs, cuts and sequences."""
    runs: list[StoredRun] = field(default_factory=list)
    sequences: dict[tuple[str, str, str], SequenceRow | None] = field(default_factory=dict)
    records: dict[tuple[str, str], bytes | None] = field(default_factory=dict)


class StoreReader(Protocol):
    """The queries of a `Store`."""

    def read(self, topic: str, index: int, max_bytes: int) -> list[StoredRun]:
        """Whole runs that end after a place, in order, until they have ``most`` bytes or are hundreds."""

    def find(self, topic: str, publisher: str, epoch: str, first: int, max_bytes: int) -> list[StoredRun]:
        """The same of one sequence: runs whose last number is ``first`` or more."""

    def oldest(self, topic: str, index: int, count: int) -> list[StoredRun]:
        """The first ``count`` runs that end after a place, without their frames."""

    def free_space(self, reserve: int) -> int | None:
        """Return the free bytes beyond ``reserve``, negative if there are fewer. None if the engine cannot tell, or
        if deleting events would free nothing for now."""


class StoreEngine(StoreReader, Protocol):
    """A storage engine. Every failure is a StoreError, and the next call retries (see tests/hub/store/contract.py)."""

    persistent: bool
    """Whether it outlives the process."""

    def load(self) -> StoreState:
        """Opens it."""

    def write(self, batch: WriteBatch) -> None:
        """All or nothing; when it returns, a power cut takes none of it."""

    def close(self) -> None: ...


def pack(run: StoredRun) -> bytes:
    """A run's frames as an engine keeps them: a CRC-32, their lengths, and they."""
    body = b"".join([struct.pack(f"<{run.events}I", *map(len, run.frames)), *run.frames])
    return _crc(run, body) + body


def unpack(run: StoredRun, packed: bytes) -> StoredRun:
    """The run with its frames, or with none if the two are not what was packed."""
    if packed[:4] != _crc(run, memoryview(packed)[4:]):
        return run._replace(frames=[])
    ends = accumulate(struct.unpack_from(f"<{run.events}I", packed, 4), initial=4 + 4 * run.events)
    return run._replace(frames=[packed[begin:end] for begin, end in pairwise(ends)])


def _crc(run: StoredRun, body: bytes | memoryview) -> bytes:
    head = f"{run.start} {run.publisher} {run.epoch} {run.first} {run.events}"
    return zlib.crc32(body, zlib.crc32(head.encode())).to_bytes(4, "little")
