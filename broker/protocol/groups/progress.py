"""A consumer group's progress in each of its topics, and which stored events it reads next.

Rules:
1. An event is settled once: acknowledged, dead-lettered or lost. Only that and failed attempts are stored, not
   deliveries.
2. A topic is read in the order of its indexes. Among topics, the run of events that was stored first is read first.
3. An event that the store no longer has is lost, unless a member holds it: then the member's report decides.

The caller reads from the store what `GroupProgress.next_read` asks for.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from broker.protocol.codec import decode
from broker.protocol.topics.retention import ttl_of

__all__ = ["Attempts", "EventRun", "GroupProgress", "IndexRanges", "Loss", "StoreRead", "TopicProgress"]

READ_AHEAD_BYTES: Final = 8 * 1024 * 1024
"""The most bytes that the hub reads ahead from the store for one consumer group, over all its topics, plus one batch of
events."""
MAX_LOSSES: Final = 8
"""How many of a consumer group's latest losses of events are listed with topic and reason. All losses are counted."""


class EventRun(NamedTuple):
    """Consecutive stored events of a topic, from the log position ``start`` on.

    ``at`` is when they were stored and ``expires`` when they expire (0 for never), in seconds since 1970.
    """

    start: int
    at: float
    expires: float
    frames: list[bytes]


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
            low, high = bisect_left(self.edges, begin), bisect_right(self.edges, end)
            self.edges[low:high] = [edge for edge, at in ((begin, low), (end, high)) if at % 2 == 0]

    def first_missing(self, index: int) -> int:
        """Return the first integer from ``index`` on that is not in the set."""
        at = bisect_right(self.edges, index)
        return self.edges[at] if at % 2 else index

    def count_missing(self, begin: int, end: int) -> int:
        """Return how many numbers from ``begin`` to before ``end`` are not in the set."""
        if begin >= end:
            return 0
        low, high = bisect_right(self.edges, begin), bisect_left(self.edges, end)
        gaps = [begin, *self.edges[low:high], end][low % 2 :]
        return sum(after - first for first, after in zip(gaps[::2], gaps[1::2], strict=False))


@dataclass(slots=True, eq=False)
class TopicProgress:
    """A consumer group's progress in one topic."""

    topic: str
    generation: int
    settled: IndexRanges
    end: int = 0
    """The position in the topic's log after the last event that the consumer group has to process."""
    dispatched: int = 0
    """The index in the topic's log of the first event that certainly has not been sent to any consumer group member
    yet."""
    first: int = 0
    removal_reason: str = ""
    """The reason why the store last removed old events of the topic. It is reported if the consumer group lost events
    that way."""
    attempts: dict[int, Attempts] = field(default_factory=dict)
    in_flight: set[int] = field(default_factory=set)
    """The log positions of the topic's events that are currently assigned to consumer group members."""
    read: int = 0
    """The position in the topic's log before which all events have been passed to the consumer group's dispatcher or
    skipped."""
    runs: deque[EventRun] = field(default_factory=deque)
    size: int = 0


class StoreRead(NamedTuple):
    """A consumer group's request to read a topic from the store, from the log position ``start`` to before ``end``.

    Events that the store lacks there are lost.
    """

    track: TopicProgress
    start: int
    end: int


class GroupProgress:
    """Tracks which events of a consumer group's topics are settled (acknowledged, dead-lettered or lost), and buffers
    those that are read from the store.

    ``changed_topics`` and ``changed_attempts`` list what has to be stored; the caller clears them when it does that.
    """

    def __init__(self) -> None:
        self.tracks: dict[str, TopicProgress] = {}
        self.waiting = 0
        """The number of the consumer group's events that are not yet acknowledged, dead-lettered or lost."""
        self.failed = 0
        """The number of the consumer group's unfinished events that have failed at least once."""
        self.lost = 0
        self.began = 0.0
        """When the consumer group was created or rewound, in seconds since 1970; 0 if an earlier release did that."""
        self.losses: deque[Loss] = deque(maxlen=MAX_LOSSES)
        self.changed_topics: dict[str, None] = {}
        self.changed_attempts: dict[tuple[str, int], None] = {}
        self.behind: dict[str, float] = {}
        """The topics with events that the consumer group has not read yet, each with the time at which the next of
        those was stored."""
        self._unknown: dict[str, None] = {}
        """The topics in which the consumer group has unread events whose storage time is not known until the store is
        read."""
        self._order: list[tuple[float, str]] = []
        self._size = 0

    # Topics.

    def add(self, track: TopicProgress) -> None:
        self.tracks[track.topic] = track
        self.waiting += track.settled.count_missing(0, track.end)
        self.changed_topics[track.topic] = None
        self._reschedule(track)

    def grow(self, track: TopicProgress, end: int, runs: Sequence[EventRun] = (), *, has_members: bool = False) -> None:
        """Record that a topic now has events for the consumer group up to the log position ``end``.

        Passing the new events as ``runs`` saves a read if no older ones are unread.
        """
        before, track.end = track.end, max(end, track.end)
        self.waiting += track.settled.count_missing(before, end)
        if sum(self._settle_clears(track, run) for run in runs):
            runs = ()  # otherwise a group without members would appear to lag
        following = track.runs[-1].start + len(track.runs[-1].frames) if track.runs else track.read
        if runs and runs[0].start == following:
            self._buffer(track, runs, has_members=has_members)
        elif track.topic not in self.behind:
            self._reschedule(track)

    def skip(self, track: TopicProgress, until: int) -> None:
        """Make the consumer group skip a topic's new events up to the log position ``until``: they count as finished
        without being delivered."""
        track.settled.add(track.end, until)
        self.grow(track, until)
        self.changed_topics[track.topic] = None

    def remove(self, track: TopicProgress, first: int, reason: str) -> None:
        """Record that the store has removed a topic's events before the log position ``first``, and count those that
        the consumer group had not finished as lost."""
        track.first, track.removal_reason = first, reason
        self.lose(track, 0, first, reason)
        if track.read < first:
            self._restart(track, first)

    def drop(self, track: TopicProgress) -> None:
        """Forget a deleted topic, and count the events that the consumer group had not finished as lost.

        That includes events in flight, because reports about them will be ignored.
        """
        track.in_flight.clear()
        self.remove(track, track.end, "size")
        del self.tracks[track.topic]
        self.changed_topics[track.topic] = None

    # Outcomes.

    def settle(self, track: TopicProgress, index: int) -> None:
        if index not in track.settled:
            track.settled.add(index, index + 1)
            self.waiting -= 1
            self.changed_topics[track.topic] = None
            self._forget_attempts(track, index)

    def fail(self, track: TopicProgress, index: int, attempts: Attempts) -> None:
        self.failed += index not in track.attempts
        track.attempts[index] = attempts
        self.changed_attempts[track.topic, index] = None

    def lose(self, track: TopicProgress, begin: int, end: int, reason: str) -> None:
        """Count as lost to the consumer group the events from the log position ``begin`` to before ``end``, unless they
        are finished or a member is processing them."""
        span, count = range(begin, min(end, track.end)), 0
        for until in [*sorted(_intersect(span, track.in_flight)), span.stop]:
            count += track.settled.count_missing(begin, until)
            track.settled.add(begin, until)
            begin = until + 1
        if not count:
            return
        for index in _intersect(span, track.attempts):
            if index in track.settled:
                self._forget_attempts(track, index)
        self.waiting -= count
        self.lost += count
        self.changed_topics[track.topic] = None
        if self.losses and self.losses[-1][:2] == (track.topic, reason):
            count += self.losses.pop().events
        self.losses.append(Loss(track.topic, reason, count))

    def _skip_expired_history(self, track: TopicProgress, run: EventRun) -> None:
        """Mark as finished, and not as lost, events that had expired before the consumer group began. The store had
        merely not removed them yet."""
        if 0 < run.expires <= self.began:
            for index in range(run.start, track.read):
                self.settle(track, index)

    def _settle_clears(self, track: TopicProgress, run: EventRun) -> int:
        """Mark as finished the events that only clear a topic's last value (``ttl=0`` and an empty payload), and return
        their number.

        They are never delivered and carry nothing, so their expiry is no loss.
        """
        if not 0 < run.expires <= run.at:
            return 0
        waiting = self.waiting
        for index, frame in zip(range(run.start, track.end), run.frames, strict=False):
            _, detail, meta = decode(frame)
            if ttl_of(meta or {}) == 0 and detail in (None, "", [], {}):
                self.settle(track, index)
        return waiting - self.waiting

    def _forget_attempts(self, track: TopicProgress, index: int) -> None:
        if track.attempts.pop(index, None) is not None:
            self.failed -= 1
            self.changed_attempts[track.topic, index] = None

    # Reading.

    def next_read(self, *, wants_more: bool) -> StoreRead | None:
        """Return the range of events that the consumer group needs from the store next, or None.

        Run one such read at a time. ``wants_more`` says that a member has capacity.
        """
        track = self.tracks[next(iter(self._unknown))] if self._unknown else self._oldest() if wants_more else None
        return None if track is None or track.runs else StoreRead(track, track.read, track.end)

    def on_read(self, request: StoreRead, runs: Sequence[EventRun], until: int, *, has_members: bool) -> None:
        """Buffer the events that a read from the store has returned for the consumer group.

        The read covered the topic's log up to before the index ``until``. Events of that range that it did not return
        count as lost.
        """
        track, index, _ = request
        if self.tracks.get(track.topic) is not track or index != track.read or track.runs:
            return
        for run in runs:
            self.lose(track, index, run.start, "damaged")
            index = run.start + len(run.frames)
        self.lose(track, index, until, "damaged")
        if runs := [run for run in runs if run.start < track.end]:
            track.read = runs[0].start
            self._buffer(track, runs, has_members=has_members, needed=track.topic in self.behind)
        else:
            self._restart(track, until)

    def next_run(self) -> tuple[TopicProgress, EventRun] | None:
        """Return the consumer group's next batch of consecutive events to dispatch, with its progress in their topic,
        or None if it has not been read yet."""
        if self._unknown or (track := self._oldest()) is None or not track.runs:
            return None
        run = track.runs.popleft()
        self._add_size(track, -sum(map(len, run.frames)))
        track.read = min(run.start + len(run.frames), track.end)
        self._settle_clears(track, run)
        self._skip_expired_history(track, run)
        self._reschedule(track)
        return track, run._replace(frames=run.frames[: track.read - run.start])

    def unload(self) -> None:
        """Drop all events buffered for the consumer group, so that the unfinished ones are read from the
        store again."""
        for track in self.tracks.values():
            self._restart(track, 0)

    def _buffer(
        self, track: TopicProgress, runs: Sequence[EventRun], *, has_members: bool, needed: bool = False
    ) -> None:
        share = READ_AHEAD_BYTES // (len(self.behind) + len(self._unknown) + 1)
        if not track.runs:
            self._queue(track.topic, runs[0].at)
        for run in runs if has_members else ():
            size = sum(map(len, run.frames))
            if (track.size + size > share or self._size + size > READ_AHEAD_BYTES) and (track.runs or not needed):
                break
            track.runs.append(run)
            self._add_size(track, size)

    def _add_size(self, track: TopicProgress, size: int) -> None:
        track.size += size
        self._size += size

    def _restart(self, track: TopicProgress, index: int) -> None:
        track.runs.clear()
        self._add_size(track, -track.size)
        track.read = min(index, track.end)
        self._reschedule(track)

    def _reschedule(self, track: TopicProgress) -> None:
        if track.runs:
            self._queue(track.topic, track.runs[0].at)
            return
        track.read = track.settled.first_missing(track.read)
        self.behind.pop(track.topic, None)
        if track.read < track.end:
            self._unknown[track.topic] = None
        else:
            self._unknown.pop(track.topic, None)

    def _queue(self, topic: str, at: float) -> None:
        self._unknown.pop(topic, None)
        self.behind[topic] = at
        heapq.heappush(self._order, (at, topic))
        if len(self._order) > 2 * len(self.behind) + 16:
            self._order = sorted((at, topic) for topic, at in self.behind.items())

    def _oldest(self) -> TopicProgress | None:
        while self._order:
            at, topic = self._order[0]
            if self.behind.get(topic) == at:
                return self.tracks[topic]
            heapq.heappop(self._order)
        return None


def _intersect(span: range, indexes: set[int] | dict[int, Attempts]) -> list[int]:
    """Return the indexes that are in both collections, by iterating over the smaller one."""
    if len(span) < len(indexes):
        return [one for one in span if one in indexes]
    return [one for one in indexes if one in span]
