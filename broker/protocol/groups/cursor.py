"""Describes a consumer group's progress in a size that does not depend on its number of topics.

Events before the *cursor*, an offset in the log, are settled. The *window* holds the events after it that the
dispatcher has taken, and the settled ones among them are stored as ranges of offsets.

A topic for which that is not the whole truth is an *exception*, and has a record that lists its settled events before
`TopicProgress.listed`. That happens when the cursor passes an unsettled event because the window is full, and when
events are settled or added out of turn. The record is deleted once the cursor describes the topic again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import pairwise
from typing import Final

from broker.protocol.groups.tracks import EventRun, IndexRanges, TopicProgress

__all__ = ["Cursor"]

MAX_WINDOW_EVENTS: Final = 16_384
MAX_WINDOW_BYTES: Final = 16 * 1024 * 1024
"""The most bytes of the events in a cursor's window, and so the most that loading a group reads from the store."""
MAX_WINDOW_RANGES: Final = 512
"""The most ranges of settled events in a cursor's window. Every commit of progress writes them all."""


class Cursor:
    """A consumer group's cursor and window. ``changed`` lists the topics whose record must be written or deleted."""

    def __init__(self, offset: int) -> None:
        self.offset = offset
        self.changed: dict[str, None] = {}
        self._window: deque[tuple[TopicProgress, int, int, int, int]] = deque()
        """The runs in the window, in the order of the log: topic, first and end index, first offset, and bytes."""
        self._settled = IndexRanges()
        """The offsets of the window's settled events. Each also covers the gap before it, so that ranges merge."""
        self._last_offset = -1
        self._events = self._bytes = 0

    def on_taken(self, track: TopicProgress, run: EventRun, size: int) -> None:
        """Add events that the dispatcher has taken to the window, unless their topic's record describes them."""
        start = run.start
        offsets = run.offsets
        end = start + len(offsets)
        if start < track.listed or start < track.passed:
            if end > track.listed:
                self.list_through(track, end)
            return
        if end == start + 1:
            track.spans[start] = self._last_offset, offsets[0]
        else:
            track.spans.update(enumerate(pairwise((self._last_offset, *offsets)), start))
        self._window.append((track, start, end, offsets[0], size))
        self._last_offset = offsets[-1]
        self._events += end - start
        self._bytes += size

    def on_settled(self, events: Iterable[tuple[TopicProgress, int]]) -> None:
        """Record events that have just been settled, each as (track, index)."""
        after = last = -1  # neighbours in the window are added as one range
        for track, index in events:
            span = track.spans.pop(index, None)
            if span is None or index < track.listed:
                self.list_through(track, index + 1)
            elif span[0] == last:
                last = span[1]
            else:
                self._settled.add(after + 1, last + 1)
                after, last = span
        self._settled.add(after + 1, last + 1)

    def list_through(self, track: TopicProgress, end: int) -> None:
        """Have a topic's record describe its events before the index ``end``, as they are at the next commit."""
        track.listed = max(track.listed, end)
        self.changed[track.topic] = None

    def advance(self, limit: int, *, empty_window: bool = False) -> None:
        """Move the cursor past settled events, and past unsettled ones while the window is too large.

        ``limit`` is an offset before which the dispatcher has taken every unsettled event that no record describes.
        """
        window = self._window
        settled = self._settled
        while window:
            track, start, end, offset, size = window[0]
            if track.settled.first_missing(start) < end:
                settled.add(0, offset)
                if not (
                    empty_window
                    or self._events > MAX_WINDOW_EVENTS
                    or self._bytes > MAX_WINDOW_BYTES
                    or len(settled.edges) > 2 * MAX_WINDOW_RANGES
                ):
                    limit = offset
                    break
                self.list_through(track, end)
            window.popleft()
            if end > track.passed:
                track.passed = end
            self._events -= end - start
            self._bytes -= size
            if start in track.spans or end > start + 1:
                for index in range(start, end):
                    track.spans.pop(index, None)
        else:
            limit = max(limit, self._last_offset + 1)
        self.offset = max(self.offset, limit)
        settled.add(0, self.offset)

    def window_edges(self) -> list[int]:
        """Return the edges of the ranges of settled offsets in the window, counted from the cursor."""
        edges = [max(edge - self.offset, 0) for edge in self._settled.edges]
        return edges[2:] if edges[:2] == [0, 0] else edges

    def describes(self, track: TopicProgress) -> bool:
        """Return whether the cursor and its window tell correctly which events of a topic are settled."""
        if track.last_offset < self.offset:
            track.passed = track.end
        return track.listed <= min(track.settled.first_missing(0), max(track.passed, track.removed))
