"""Sorts the rows of a store read into the events that a reader is sent, and those that it has lost.

A reader's progress is a topic index for each topic, and any difference between that index and the topic's next row is a
loss. Nothing here reads the store or the clock, or knows a wire format. An intact row takes one step.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from broker.hub.store import LogPage, PlainPage, StoredRun
from broker.hub.store.stored_topic import StoredTopic, is_clear, may_have_clears

__all__ = ["MISSING", "REMOVED", "UNWANTED", "GapFinder", "LogCursor", "LostRange", "part_of", "sift"]

REMOVED: Final = "removed"
"""The reason for events that retention has removed."""
MISSING: Final = "missing"
"""The reason for events that the store should have returned, and has not."""
UNWANTED: Final = "unwanted"
"""The reason for events that the reader has asked to skip. They are no loss, but its position passes them."""
MAX_FOLLOWED: Final = 16_384
"""The number of sequences after which a `GapFinder` starts afresh. Subscribers ask for the gaps that it misses."""


class LostRange(NamedTuple):
    """A topic's events from the index ``start`` to before ``end``, which a reader is not sent.

    Attributes:
        reason: `REMOVED`, `MISSING`, `UNWANTED`, or a reason from `sift`.
        offsets: Their offsets or, without ``run``, only the one before which they are reported.
        run: The events, if the store has their row.
    """

    topic: StoredTopic
    start: int
    end: int
    reason: str
    offsets: Sequence[int]
    run: StoredRun | None = None


class LogCursor:
    """Advances a reader through the result of one store read.

    Args:
        unread: By topic, the index of the reader's next event. The cursor updates it.
        max_bytes: Larger events are lost.
        skips: The topics of which the reader does not want every event.
        first_wanted: Returns the index before which the reader wants no event of a row of such a topic.
    """

    __slots__ = ("_first_wanted", "_max_bytes", "_now", "_skips", "events", "is_plain", "losses", "runs", "unread")

    def __init__(
        self,
        unread: dict[StoredTopic, int],
        now: float,
        max_bytes: float,
        skips: Container[StoredTopic],
        first_wanted: Callable[[StoredTopic, StoredRun], int],
    ) -> None:
        self.unread = unread
        self._now = now
        self._max_bytes = max_bytes
        self._skips = skips
        self._first_wanted = first_wanted
        self.runs: list[StoredRun] = []
        """The events to send, in the order of the rows."""
        self.losses: list[LostRange] = []
        self.events: dict[StoredTopic, int] = {}
        """By topic, the number of events to send."""
        self.is_plain = True
        """Whether the rows could have been read as a `PlainPage`."""

    def take(self, page: LogPage, topics: Mapping[str, StoredTopic]) -> None:
        """Advance to the end of a page, which has the rows of all the reader's topics."""
        unread = self.unread
        events = self.events
        skips = self._skips
        max_bytes = self._max_bytes
        for run in page.runs:
            topic = topics[run.topic]
            start = run.start
            count = run.events
            if unread[topic] != start or run.expires or run.size > max_bytes or not run.frames or topic in skips:
                self._take_parts(topic, run)
            else:
                unread[topic] = start + count
                events[topic] = events.get(topic, 0) + count
                self.runs.append(run)
        self._finish(page.end)

    def take_plain(self, page: PlainPage, topics: Mapping[str, StoredTopic]) -> bool:
        """Advance past a page and return True if it has exactly the next unread events of its topics, which are then
        all to be sent. Otherwise change nothing."""
        unread = self.unread
        skips = self._skips
        events = dict[StoredTopic, int]()
        for name, start in page.starts.items():
            topic = topics.get(name)
            if topic is None or unread.get(topic) != start or start < topic.first or topic in skips:
                return False
            events[topic] = page.ends[name] - start
        if max(map(len, page.frames)) > self._max_bytes:
            return False
        unread.update(zip(events, map(page.ends.__getitem__, page.starts), strict=True))
        self.events = events
        self._finish(page.end)
        return True

    def pass_to(self, topic: StoredTopic, index: int, offset: int) -> None:
        """Give up a topic's unread events before ``index``. They lie before ``offset``, and the store has no rows."""
        start = self.unread[topic]
        if start < (first := min(topic.first, index)):
            self.losses.append(LostRange(topic, start, first, REMOVED, (-1,)))
        if (start := max(start, first)) < index:
            self.losses.append(LostRange(topic, start, index, MISSING, (offset,)))
        self.unread[topic] = max(start, index)

    def _finish(self, offset: int) -> None:
        """Give up the unread events that were removed, or that should have come before the end of a page."""
        for topic, index in self.unread.items():
            if index < (end := topic.tail.stored if topic.last_offset < offset else topic.first):
                self.pass_to(topic, end, offset)

    def _take_parts(self, topic: StoredTopic, run: StoredRun) -> None:
        """Advance past a row that may follow a gap, or have events that are already read, unwanted or lost."""
        self.is_plain = False
        start = self.unread[topic]
        end = run.end
        if start >= end:  # a page has one start for all topics, and the reader may be further in this one
            return
        if start < run.start:
            start = run.start
            self.pass_to(topic, start, run.offsets[0])
        self.unread[topic] = end
        if topic in self._skips and start < (wanted := min(self._first_wanted(topic, run), end)):
            part = part_of(run, start, wanted)
            self.losses.append(LostRange(topic, start, wanted, UNWANTED, part.offsets, part))
            start = wanted
        if start >= end:
            return
        for part, reason in sift(run.from_index(start), self._now, self._max_bytes):
            if reason:
                self.losses.append(LostRange(topic, part.start, part.end, reason, part.offsets, part))
            else:
                self.events[topic] = self.events.get(topic, 0) + part.events
                self.runs.append(part)


class GapFinder:
    """Follows one topic's rows in their order, and finds the events that the store lacks between two of a sequence."""

    def __init__(self) -> None:
        self._end = -1
        self._due: dict[tuple[str, str], int] = {}

    def missing_before(self, run: StoredRun) -> int | None:
        """Return the first number of the gap before a row, if there is one."""
        if run.end <= self._end:
            return None
        if run.start != self._end or len(self._due) > MAX_FOLLOWED:  # the rows in between may have any numbers
            self._due.clear()
        self._end = run.end
        first = self._due.get(key := (run.publisher, run.epoch), run.first)
        self._due[key] = run.last + 1
        return first if first < run.first else None


def sift(run: StoredRun, now: float, max_bytes: float) -> Iterator[tuple[StoredRun, str]]:
    """Yield the parts of a row, each with why it cannot be sent: "expired", "damaged", "frame_limit" or nothing.

    An event that clears a last value is sent although it has expired, or the reader would keep the value before it.
    """
    if (reason := run.loss_reason(now)) and run.frames and may_have_clears(run):
        end = run.start
        for clears, frames in groupby(run.frames, is_clear):
            part = part_of(run, end, end := end + len(list(frames)))
            yield from sift(part._replace(expires=0.0), now, max_bytes) if clears else [(part, reason)]
    elif reason or run.size <= max_bytes or max(map(len, run.frames)) <= max_bytes:
        yield run, reason
    else:
        for index, frame in enumerate(run.frames, run.start):
            yield part_of(run, index, index + 1), "frame_limit" if len(frame) > max_bytes else ""


def part_of(run: StoredRun, start: int, end: int) -> StoredRun:
    """Return a row's events from the topic index ``start`` to before ``end``. It must have them all."""
    run = run.from_index(start)
    count = end - start
    if count == run.events:
        return run
    return run._replace(events=count, frames=run.frames[:count], offsets=run.offsets[:count])
