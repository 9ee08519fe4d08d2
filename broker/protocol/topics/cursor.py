"""The data types of a topic's ring buffer: sequence records, cursors of lagging subscribers, and return values.

The rules that govern them are in ring.py.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Sequence
from enum import Enum
from typing import Final, NamedTuple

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

MAX_REMOVALS: Final = 64
"""The number of watermarks for which a sequence remembers how far its removed events went, at 16 bytes each. A resuming
subscriber's losses are exact if the sequence has had events in fewer intervals between watermarks since."""


class AppendOutcome(Enum):
    """The result of appending an event to a topic's ring buffer: it was either new or a duplicate."""

    ACCEPTED = "accepted"
    DUPLICATE = "duplicate"


class SequenceHead(NamedTuple):
    """The newest sequence number of one publisher in one epoch."""

    publisher: str
    epoch: str
    seq: int


class LostSpan(NamedTuple):
    """An inclusive range of one publisher's sequence numbers that a lagging subscriber will not receive."""

    publisher: str
    epoch: str
    first: int
    last: int


class RepairResult(NamedTuple):
    """A ring buffer's answer to a request to resend events: those that it has, and the inclusive ranges of sequence
    numbers that are gone.

    Requested numbers that appear in neither may still arrive from their publisher.
    """

    frames: list[bytes]
    missing: list[tuple[int, int]]


class ReadResult(NamedTuple):
    """One batch of events from a topic's ring buffer for a lagging subscriber, as returned by `Ring.read`.

    Attributes:
        frames: The encoded events.
        lost: The ranges that the subscriber has missed. Send them before ``frames``.
        caught_up: Whether the subscriber has reached the end of the ring.
        indexes: The topic index of each frame. If the connection refuses one, pass its index to `Ring.start_lagging`.
        too_slow: How many of the lost events left the ring while the subscriber was lagging, and not before.
    """

    frames: list[bytes]
    lost: list[LostSpan]
    caught_up: bool
    indexes: Sequence[int]
    too_slow: int = 0


class Demoted(NamedTuple):
    """A notice from a topic's ring buffer that a slow subscriber with policy ``block`` has delayed publishers for as
    long as it may.

    The subscriber does not delay publishers again until it has caught up.
    """

    peer: Peer


class Disconnect(NamedTuple):
    """An instruction from a topic's ring buffer to drop a subscriber with policy ``disconnect`` that fell too far
    behind, with ``pending`` events unread."""

    peer: Peer
    pending: int


class RingSequence:
    """The hub's record of one sequence: the events of one publisher in one epoch on one topic.

    Attributes:
        first: The first sequence number that the hub received.
        newest: The highest sequence number that the hub received.
        acked: The highest sequence number that may have been acknowledged to the publisher.
        dirty: Whether the publisher is owed an acknowledgement.
        indexes: The topic indexes of the sequence's events that are in the ring.
        last_evicted_index: The topic index of its newest event that has left the ring, or -1.
        removed, stored: In a durable topic, the store has the numbers after ``removed`` and up to ``stored``.
        watermark: In a durable topic, the last watermark that the hub issued before the newest stored event.
        forwarded: On a shared log, the latest consecutive numbers that came from the hub which should append them.
    """

    __slots__ = (
        "_first_watermark",
        "_removals",
        "acked",
        "dirty",
        "epoch",
        "first",
        "forwarded",
        "indexes",
        "last_evicted_index",
        "newest",
        "publisher",
        "removed",
        "stored",
        "watermark",
    )

    def __init__(self, publisher: str, epoch: str, first: int) -> None:
        self.publisher = publisher
        self.epoch = epoch
        self.first = first
        self.newest = self.acked = self.stored = self.removed = first - 1
        self.dirty = False
        self.indexes: deque[int] = deque()
        self.last_evicted_index = -1
        self.watermark = 0
        self.forwarded: range | None = None
        self._first_watermark = -1
        """The last watermark before the sequence's first event, once that is removed; otherwise -1."""
        self._removals: array[int] | None = None
        """Pairs of a watermark and the highest removed number that arrived before the next watermark, oldest first."""

    @property
    def newest_direct(self) -> int:
        """The number after which all the events that the hub has were forwarded by another hub."""
        return self.forwarded.start - 1 if self.forwarded and self.newest in self.forwarded else self.newest

    def on_forwarded(self, seq: int) -> None:
        """Record that another hub has forwarded the next event."""
        self.forwarded = range(self.forwarded.start if self.forwarded and seq - 1 in self.forwarded else seq, seq + 1)

    def on_removed(self, first: int, last: int, watermark: int) -> None:
        """Record that the store has removed the events ``first`` to ``last``, which arrived after ``watermark``."""
        self.removed = max(self.removed, last)
        if first <= self.first:
            self._first_watermark = watermark
        if self._removals is None:
            self._removals = array("q", (watermark, last))
        elif self._removals[-2] == watermark:
            self._removals[-1] = last
        else:
            self._removals.extend((watermark, last))
            del self._removals[: -2 * MAX_REMOVALS]

    def first_after_removed(self, watermark: int) -> int | None:
        """Return the number that follows the removed events from before ``watermark``, or None if it is not known."""
        if self._first_watermark >= watermark:
            return self.first
        removals = self._removals or ()
        return next((removals[at + 1] + 1 for at in range(len(removals) - 2, -1, -2) if removals[at] < watermark), None)

    @property
    def newest_index(self) -> int:
        """The position in the topic's log of this publisher's newest event, whether or not that is still in the ring
        buffer."""
        return self.indexes[-1] if self.indexes else self.last_evicted_index


class Cursor:
    """The read position and backpressure state of one lagging subscriber in one topic.

    Attributes:
        index: The topic index of the next event to send.
        overtaken_at: Set when unread events were evicted: the number up to which the subscriber had each sequence then.
            It had nothing of a sequence that is not listed.
        skip: The number up to which a resuming subscriber already has each sequence.
        lost: The ranges to report as lost at the next read.
        reads_store: Whether the store serves the subscriber, as it must if ``index`` lies before a durable ring.
        demoted: Whether the subscriber has used up its backpressure budget.
        blocked_for: The seconds of that budget that are used.
        blocking_since: While the subscriber blocks the ring, the time up to which it has been charged.
        passed_events, passed_bytes: How much it has read since its budget was last refilled.
    """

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
        self.index = index
        self.options = options
        self.overtaken_at: dict[RingSequence, int] | None = None
        self.skip: dict[RingSequence, int] = {}
        self.lost: list[LostSpan] = []
        self.paused = self.demoted = self.caught_up = self.reads_store = False
        self.blocked_for = 0.0
        self.blocking_since: float | None = None
        self.passed_events = self.passed_bytes = 0

    @property
    def in_ring(self) -> bool:
        """Whether the lagging subscriber's next event is still in the topic's ring buffer."""
        return self.overtaken_at is None and not self.reads_store

    @property
    def blocks(self) -> bool:
        """Whether the topic's ring buffer must keep this subscriber's unread events, even if that delays publishers."""
        return self.options.policy == "block" and (not self.demoted or self.caught_up) and self.in_ring

    @property
    def budget_left(self) -> float:
        """The seconds for which this subscriber may still delay publishers."""
        return max(0.0, self.options.max_block - self.blocked_for) if self.blocks else 0.0

    def refill_budget(self, now: float) -> None:
        """Give the subscriber back the full time (``max_block``) for which it may delay publishers."""
        self.blocked_for = 0.0
        self.passed_events = self.passed_bytes = 0
        self.caught_up = False
        if self.blocking_since is not None:
            self.blocking_since = now
