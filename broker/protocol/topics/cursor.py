"""What a ring is made of: the authors whose events it holds, the cursors of its readers, and the values it hands out.

Not here: any rule. They are all in ring.py.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from broker.protocol.topics.patterns import Peer, SubscribeOptions

__all__ = [
    "AppendOutcome",
    "Cursor",
    "Demoted",
    "Disconnect",
    "LostSpan",
    "ReadResult",
    "RepairResult",
    "RingSequence",
    "SequenceHead",
]


class AppendOutcome(Enum):
    ACCEPTED = "accepted"
    DUPLICATE = "duplicate"


class SequenceHead(NamedTuple):
    """The newest number of an author in an epoch."""

    publisher: str
    epoch: str
    seq: int


class LostSpan(NamedTuple):
    """A range that a reader does not get any more, both ends included."""

    publisher: str
    epoch: str
    first: int
    last: int


class RepairResult(NamedTuple):
    """What the ring has of a range, and what of it nobody has any more. What neither names is not known yet."""

    frames: list[bytes]
    missing: list[tuple[int, int]]


class ReadResult(NamedTuple):
    """What `Ring.read` gives. Send ``lost`` before ``frames``. ``indexes[i]`` is the place of ``frames[i]`` in the
    ring: what a connection refuses can be given back by `Ring.lag` from there. ``too_slow``: so many of the lost events
    left the ring while it was a reader, the others before."""

    frames: list[bytes]
    lost: list[LostSpan]
    caught_up: bool
    indexes: Sequence[int]
    too_slow: int = 0


class Demoted(NamedTuple):
    """A ``block`` reader has spent its patience: it is overtaken from now on, until it has caught up."""

    peer: Peer


class Disconnect(NamedTuple):
    """A reader with policy ``disconnect`` was overtaken, with ``pending`` events unread."""

    peer: Peer
    pending: int


class RingSequence:
    """One (author, epoch). ``indexes`` are its entries in the ring, ``last`` is the newest one that has left it;
    ``acked`` is what its author may have been told. Of a kept topic the store has the numbers after ``removed`` and up
    to ``stored``; the newest came after the hub's ``mark``."""

    __slots__ = (
        "acked",
        "dirty",
        "epoch",
        "first",
        "indexes",
        "last_evicted_index",
        "newest",
        "publisher",
        "removed",
        "stored",
        "watermark",
    )

    def __init__(self, author: str, epoch: str, first: int) -> None:
        self.publisher, self.epoch, self.first = author, epoch, first
        self.newest = self.acked = self.stored = self.removed = first - 1
        self.dirty = False
        self.indexes: deque[int] = deque()
        self.last_evicted_index, self.watermark = -1, 0

    @property
    def newest_index(self) -> int:
        """Where its newest event is, or was."""
        return self.indexes[-1] if self.indexes else self.last_evicted_index


class Cursor:
    """One reader. ``marks``: it was overtaken, and had each source up to there (not named: from its first number on it
    had nothing). ``skip``: what a seeker has already. ``since``: it holds the ring up, counted up to then.
    ``past``: it is before the ring of a kept topic, and reads the store."""

    __slots__ = (
        "blocked_for",
        "blocking_since",
        "caught_up",
        "demoted",
        "index",
        "lost",
        "options",
        "overtaken_at",
        "passed_bytes",
        "passed_events",
        "paused",
        "reads_store",
        "skip",
    )

    def __init__(self, index: int, options: SubscribeOptions) -> None:
        self.index, self.options = index, options
        self.overtaken_at: dict[RingSequence, int] | None = None
        self.skip: dict[RingSequence, int] = {}
        self.lost: list[LostSpan] = []
        self.paused = self.demoted = self.caught_up = self.reads_store = False
        self.blocked_for = 0.0
        self.blocking_since: float | None = None
        self.passed_events = self.passed_bytes = 0

    @property
    def in_ring(self) -> bool:
        """Whether the ring has what it reads next."""
        return self.overtaken_at is None and not self.reads_store

    @property
    def blocks(self) -> bool:
        """Whether the ring waits for it."""
        return self.options.policy == "block" and (not self.demoted or self.caught_up) and self.in_ring

    @property
    def budget_left(self) -> float:
        return max(0.0, self.options.max_block - self.blocked_for) if self.blocks else 0.0

    def refill_budget(self, now: float) -> None:
        """Give its patience back."""
        self.blocked_for = 0.0
        self.passed_events = self.passed_bytes = 0
        self.caught_up = False
        if self.blocking_since is not None:
            self.blocking_since = now
