"""A consumer group's progress in one of its topics, in topic indexes. progress.py and cursor.py maintain it."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

__all__ = ["Attempts", "EventRun", "IndexRanges", "Location", "Loss", "TopicProgress"]


class EventRun(NamedTuple):
    """Consecutive stored events of a topic, from the log position ``start`` on.

    ``at`` is when they were stored and ``expires`` when they expire (0 for never), in seconds since 1970.
    ``offsets`` has the offset of each event in the hub's log. ``frames`` is empty if the events are damaged.
    """

    start: int
    at: float
    expires: float
    frames: list[bytes]
    offsets: Sequence[int]

    def part(self, begin: int, end: int) -> EventRun:
        """Return those of the events that lie from the topic index ``begin`` to before ``end``."""
        cut = slice(max(begin - self.start, 0), max(end - self.start, 0))
        return EventRun(max(begin, self.start), self.at, self.expires, self.frames[cut], self.offsets[cut])


class Attempts(NamedTuple):
    """The retry state of an event in a consumer group: how often processing it has failed, and why it last did.

    The next attempt is at ``due``, which is ``delay`` seconds after the last one.
    """

    failures: int = 0
    due: float = 0.0
    delay: float = 0.0
    reason: str = ""


class Loss(NamedTuple):
    """A number of events that a consumer group lost in one topic for one reason."""

    topic: str
    why: str
    events: int


class IndexRanges:
    """A set of integers, stored as the edges of half-open ranges: from ``edges[0]`` to before ``edges[1]``,
    and so on."""

    __slots__ = ("edges",)

    def __init__(self, edges: Iterable[int] = ()) -> None:
        self.edges = list(edges)

    def __contains__(self, index: int) -> bool:
        return bisect_right(self.edges, index) % 2 == 1

    def add(self, begin: int, end: int) -> None:
        if begin < end:
            edges = self.edges
            low, high = bisect_left(edges, begin), bisect_right(edges, end)
            if low % 2:
                edges[low:high] = () if high % 2 else (end,)
            else:
                edges[low:high] = (begin,) if high % 2 else (begin, end)

    def insert(self, index: int) -> bool:
        """Add one integer, and return whether it is new."""
        edges = self.edges
        if (at := bisect_right(edges, index)) % 2:
            return False
        joins_next = at < len(edges) and edges[at] == index + 1
        if not at or edges[at - 1] < index:
            edges[at : at + joins_next] = (index,) if joins_next else (index, index + 1)
        elif joins_next:
            del edges[at - 1 : at + 1]
        else:
            edges[at - 1] = index + 1
        return True

    def remove(self, begin: int, end: int) -> None:
        if begin < end:
            low, high = bisect_left(self.edges, begin), bisect_right(self.edges, end)
            self.edges[low:high] = [edge for edge, at in ((begin, low), (end, high)) if at % 2]

    def spans(self) -> Iterator[tuple[int, int]]:
        """Yield the set's ranges in order, each as (begin, end)."""
        return zip(self.edges[::2], self.edges[1::2], strict=True)

    def first_missing(self, index: int) -> int:
        """Return the first integer from ``index`` on that is not in the set."""
        at = bisect_right(self.edges, index)
        return self.edges[at] if at % 2 else index

    def count_missing(self, begin: int, end: int) -> int:
        """Return how many numbers from ``begin`` to before ``end`` are not in the set."""
        if begin >= end:
            return 0
        low, high = bisect_right(self.edges, begin), bisect_left(self.edges, end)
        if low == high:
            return 0 if low % 2 else end - begin
        if low + 1 == high:
            return end - self.edges[low] if low % 2 else self.edges[low] - begin
        gaps = [begin, *self.edges[low:high], end][low % 2 :]
        return sum(after - first for first, after in zip(gaps[::2], gaps[1::2], strict=False))


class Location(NamedTuple):
    """Where and when the event with a given topic index was stored. Later events of the topic lie no earlier."""

    topic_index: int = -1
    offset: int = 0
    at: float = 0.0


@dataclass(slots=True, eq=False)
class TopicProgress:
    """A consumer group's progress in one topic. Positions are topic indexes, unless they are called offsets."""

    topic: str
    generation: int
    """The number in the ids of the topic's events, which tells them from those of an earlier topic of that name."""
    created: int = 0
    """The offset at which the store created the topic."""
    settled: IndexRanges = field(default_factory=IndexRanges)
    """The events that are acknowledged, dead-lettered, lost or skipped."""
    first: int = 0
    """The oldest event that the store retains for consumer groups."""
    removed: int = 0
    """The oldest event that the store has. It precedes ``first`` if it is retained only as the topic's last value."""
    removal_reason: str = ""
    """Why the store last removed events of the topic."""
    end: int = 0
    """The position after the last event that the group has to process."""
    last_offset: float = -1
    """No event before ``end`` has a higher offset. It is infinite while some of them are not committed."""
    attempts: dict[int, Attempts] = field(default_factory=dict)
    in_flight: set[int] = field(default_factory=set)
    """The events that are assigned to members."""
    dispatched: int = 0
    """No event from this one on has been sent to a member."""
    unstarted: IndexRanges = field(default_factory=IndexRanges)
    """Events before ``dispatched`` that no member had started when the dispatcher last let go of them."""
    parked: IndexRanges = field(default_factory=IndexRanges)
    """The dead letters that were left open when others were retried. They count as settled until they are retried."""

    # Reading.
    read: int = 0
    """All earlier events have been passed to the dispatcher or are settled."""
    fetched: int = 0
    """All earlier events have been fetched from the store or are settled."""
    location: Location = field(default_factory=Location)
    """The location of the first event that is yet to be fetched, or of an earlier one."""

    # Storing; see cursor.py.
    passed: int = 0
    """All earlier events lie before the group's cursor."""
    listed: int = 0
    """The cursor and its window may not describe earlier events correctly, so a record for the topic does."""
    stored_dispatched: int = 0
    """The value of ``dispatched`` that must survive a restart."""
    spans: dict[int, tuple[int, int]] = field(default_factory=dict)
    """For each unsettled event in the cursor's window, the offset of the previous event there and its own."""
