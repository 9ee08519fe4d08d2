"""How far a name is in each of its topics, and which stored events it looks at next.

Rules:
1. A place is settled once, as handled, dead or lost. Only that, and failed tries, are stored; deliveries are not.
2. A topic is read in the order of its places. Of several topics the run comes first that was stored first.
3. What the store no longer has is lost, unless a member has it: then the member's word decides.

Not here: members (dealing.py), and the store: the shell reads what `Progress.wanted` says.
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
"""Bytes that a name has read and not yet looked at, shared among the topics that it is behind in; and one run."""
MAX_LOSSES: Final = 8
"""The newest losses are kept by topic and reason; all are counted."""


class EventRun(NamedTuple):
    """Events that follow each other from ``place`` on. ``at``, ``expires``: seconds since 1970; 0 for never."""

    start: int
    at: float
    expires: float
    frames: list[bytes]


class Attempts(NamedTuple):
    """``due``: when the next try is, ``delay`` seconds after the last."""

    failures: int = 0
    due: float = 0.0
    delay: float = 0.0
    reason: str = ""


class Loss(NamedTuple):
    topic: str
    why: str
    events: int


class IndexRanges:
    """A set of numbers as the edges of its ranges: it has those from ``edges[0]`` to before ``edges[1]``, and so on."""

    __slots__ = ("edges",)

    def __init__(self, edges: Iterable[int] = ()) -> None:
        self.edges = list(edges)

    def __contains__(self, place: int) -> bool:
        return bisect_right(self.edges, place) % 2 == 1

    def add(self, begin: int, end: int) -> None:
        if begin < end:
            low, high = bisect_left(self.edges, begin), bisect_right(self.edges, end)
            self.edges[low:high] = [edge for edge, at in ((begin, low), (end, high)) if at % 2 == 0]

    def first_missing(self, place: int) -> int:
        """The first number from ``place`` on that it lacks."""
        at = bisect_right(self.edges, place)
        return self.edges[at] if at % 2 else place

    def count_missing(self, begin: int, end: int) -> int:
        """How many from ``begin`` to before ``end``."""
        if begin >= end:
            return 0
        low, high = bisect_right(self.edges, begin), bisect_left(self.edges, end)
        gaps = [begin, *self.edges[low:high], end][low % 2 :]
        return sum(after - first for first, after in zip(gaps[::2], gaps[1::2], strict=False))


@dataclass(slots=True, eq=False)
class TopicProgress:
    """A name in one topic."""

    topic: str
    generation: int
    settled: IndexRanges
    end: int = 0
    """The place after the last one that is due."""
    dispatched: int = 0
    """No member has seen an event from this place on."""
    first: int = 0
    removal_reason: str = ""
    """The store has nothing before ``first``, for this reason."""
    attempts: dict[int, Attempts] = field(default_factory=dict)
    in_flight: set[int] = field(default_factory=set)
    """Places that members have."""
    read: int = 0
    """What is before it has been looked at."""
    runs: deque[EventRun] = field(default_factory=deque)
    size: int = 0


class StoreRead(NamedTuple):
    """A read: the store has everything from ``place`` to before ``end``, or it is lost."""

    track: TopicProgress
    start: int
    end: int


class GroupProgress:
    """See the module. ``changed`` and ``retried`` say what is to be stored; who stores it clears them."""

    def __init__(self) -> None:
        self.tracks: dict[str, TopicProgress] = {}
        self.waiting = 0
        """Events that are not settled."""
        self.failed = 0
        """Those of them with a failed try."""
        self.lost = 0
        self.losses: deque[Loss] = deque(maxlen=MAX_LOSSES)
        self.changed_topics: dict[str, None] = {}
        self.changed_attempts: dict[tuple[str, int], None] = {}
        self.behind: dict[str, float] = {}
        """Topics with more to look at, and when the next of it was stored."""
        self._unknown: dict[str, None] = {}
        """Those of which that takes a read to know."""
        self._order: list[tuple[float, str]] = []
        self._size = 0

    # Topics.

    def add(self, track: TopicProgress) -> None:
        self.tracks[track.topic] = track
        self.waiting += track.settled.count_missing(0, track.end)
        self.changed_topics[track.topic] = None
        self._reschedule(track)

    def grow(self, track: TopicProgress, end: int, runs: Sequence[EventRun] = (), *, has_members: bool = False) -> None:
        """More is due. ``runs``: all of it, which saves a read if nothing older is to be read."""
        before, track.end = track.end, max(end, track.end)
        self.waiting += track.settled.count_missing(before, end)
        if sum(self._settle_clears(track, run) for run in runs):
            runs = ()  # or a group without members would look behind
        following = track.runs[-1].start + len(track.runs[-1].frames) if track.runs else track.read
        if runs and runs[0].start == following:
            self._buffer(track, runs, has_members=has_members)
        elif track.topic not in self.behind:
            self._reschedule(track)

    def skip(self, track: TopicProgress, until: int) -> None:
        """What comes after its end and before ``until`` is not due."""
        track.settled.add(track.end, until)
        self.grow(track, until)
        self.changed_topics[track.topic] = None

    def remove(self, track: TopicProgress, first: int, why: str) -> None:
        """The store has given up what is before ``first``."""
        track.first, track.removal_reason = first, why
        self.lose(track, 0, first, why)
        if track.read < first:
            self._restart(track, first)

    def drop(self, track: TopicProgress) -> None:
        """The topic has ended. Reports about it will name nothing, so what members have counts as lost too."""
        track.in_flight.clear()
        self.remove(track, track.end, "size")
        del self.tracks[track.topic]
        self.changed_topics[track.topic] = None

    # Outcomes.

    def settle(self, track: TopicProgress, place: int) -> None:
        if place not in track.settled:
            track.settled.add(place, place + 1)
            self.waiting -= 1
            self.changed_topics[track.topic] = None
            self._forget_attempts(track, place)

    def fail(self, track: TopicProgress, place: int, tried: Attempts) -> None:
        self.failed += place not in track.attempts
        track.attempts[place] = tried
        self.changed_attempts[track.topic, place] = None

    def lose(self, track: TopicProgress, begin: int, end: int, why: str) -> None:
        """All of these places that are neither settled nor with a member."""
        span, count = range(begin, min(end, track.end)), 0
        for until in [*sorted(_intersect(span, track.in_flight)), span.stop]:
            count += track.settled.count_missing(begin, until)
            track.settled.add(begin, until)
            begin = until + 1
        if not count:
            return
        for place in _intersect(span, track.attempts):
            if place in track.settled:
                self._forget_attempts(track, place)
        self.waiting -= count
        self.lost += count
        self.changed_topics[track.topic] = None
        if self.losses and self.losses[-1][:2] == (track.topic, why):
            count += self.losses.pop().events
        self.losses.append(Loss(track.topic, why, count))

    def _settle_clears(self, track: TopicProgress, run: EventRun) -> int:
        """Settle the events that only clear a last value (``ttl=0`` and an empty detail), and return their number.

        They are never delivered and carry nothing, so their expiry is no loss."""
        if not 0 < run.expires <= run.at:
            return 0
        waiting = self.waiting
        for place, frame in zip(range(run.start, track.end), run.frames, strict=False):
            _, detail, meta = decode(frame)
            if ttl_of(meta or {}) == 0 and detail in (None, "", [], {}):
                self.settle(track, place)
        return waiting - self.waiting

    def _forget_attempts(self, track: TopicProgress, place: int) -> None:
        if track.attempts.pop(place, None) is not None:
            self.failed -= 1
            self.changed_attempts[track.topic, place] = None

    # Reading.

    def next_read(self, *, wants_more: bool) -> StoreRead | None:
        """What to read, one at a time. ``hungry``: a member would take more."""
        track = self.tracks[next(iter(self._unknown))] if self._unknown else self._oldest() if wants_more else None
        return None if track is None or track.runs else StoreRead(track, track.read, track.end)

    def on_read(self, wanted: StoreRead, runs: Sequence[EventRun], until: int, *, has_members: bool) -> None:
        """What the store has from the wanted place to before ``until``."""
        track, place, _ = wanted
        if self.tracks.get(track.topic) is not track or place != track.read or track.runs:
            return
        for run in runs:
            self.lose(track, place, run.start, "damaged")
            place = run.start + len(run.frames)
        self.lose(track, place, until, "damaged")
        if runs := [run for run in runs if run.start < track.end]:
            track.read = runs[0].start
            self._buffer(track, runs, has_members=has_members, needed=track.topic in self.behind)
        else:
            self._restart(track, until)

    def next_run(self) -> tuple[TopicProgress, EventRun] | None:
        """The run to look at now, if it is at hand."""
        if self._unknown or (track := self._oldest()) is None or not track.runs:
            return None
        run = track.runs.popleft()
        self._add_size(track, -sum(map(len, run.frames)))
        track.read = min(run.start + len(run.frames), track.end)
        self._settle_clears(track, run)
        self._reschedule(track)
        return track, run._replace(frames=run.frames[: track.read - run.start])

    def unload(self) -> None:
        """Whatever is not settled will be looked at again."""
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

    def _restart(self, track: TopicProgress, place: int) -> None:
        track.runs.clear()
        self._add_size(track, -track.size)
        track.read = min(place, track.end)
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


def _intersect(span: range, places: set[int] | dict[int, Attempts]) -> list[int]:
    """What is in both, by a look at the smaller."""
    return [one for one in span if one in places] if len(span) < len(places) else [one for one in places if one in span]
