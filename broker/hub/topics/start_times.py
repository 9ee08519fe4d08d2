"""Finds where a subscription with a time as its ``since`` starts, and whether the hub still has all later events.

A stored event has the time of its commit. For the others, the hub notes when each batch of input arrived. In doubt a
subscription starts early, and its history is unknown.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from operator import itemgetter
from typing import Final

from broker.hub.history.losses import Losses
from broker.hub.history.seek import TimeStart, seek_time
from broker.hub.store.stored_topic import StoredTopic
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.registry import TopicRegistry
from broker.hub.topics.requests import SubscribeRequest
from broker.hub.topics.state import TopicState
from broker.hub.topics.watermarks import Watermarks
from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.positions import SequenceStart
from broker.protocol.topics.times import StartTime
from broker.runtime.clock import Clock

__all__ = ["StartTimes"]

MAX_BATCHES: Final = 16_384
"""Number of batches of input whose times the hub remembers. At the limit it forgets every second one of the older half,
so a start further back is less precise."""


class StartTimes:
    """Turns the time in a subscribe request into a start on each of its topics.

    ``arrivals`` is the source of the rings' arrival numbers.
    """

    def __init__(
        self,
        registry: TopicRegistry,
        store: TopicStore,
        losses: Losses,
        watermarks: Watermarks,
        arrivals: Iterator[int],
        clock: Clock,
    ) -> None:
        self._registry, self._store, self._losses, self._watermarks = registry, store, losses, watermarks
        self._arrivals, self._clock = arrivals, clock
        self._batches: list[tuple[float, int, int]] = []
        """Monotonic times, each with an arrival number and a watermark that precede all later events."""

    def note_time(self, now: float) -> None:
        """Record that all events so far have arrived by the monotonic time ``now``."""
        batches = self._batches
        batches.append((now, next(self._arrivals), self._watermarks.number))
        if len(batches) >= MAX_BATCHES:
            del batches[1 : MAX_BATCHES // 2 : 2]

    def look_up(self, request: SubscribeRequest, since: StartTime, done: Callable[[], None]) -> None:
        """Fill in a request's ``found`` and ``gap``, and call ``done``. A time in the future means now."""
        now = self._store.now.date()
        time = min(since.resolve(now), now)
        at = bisect_left(self._batches, self._clock.monotonic() - (now - time), key=itemgetter(0))
        _, arrival, watermark = self._batches[at - 1] if at else (0.0, 0, 0)

        def get_topics() -> dict[StoredTopic, Iterable[RingSequence]]:
            states = self._registry.matching(request.patterns)
            return {state.stored: state.ring.sequences.all() for state in states if state.stored}

        def finish(starts: dict[StoredTopic, TimeStart]) -> None:
            for state in self._registry.matching(request.patterns):
                start = starts.get(state.stored) if state.stored else None
                if start is None or start.index >= state.ring.first_index:  # the ring's times are more exact
                    start = _in_ring(state, arrival, start)
                request.found[state.topic] = start.index, _ranges(state, start)
                if start.is_cut:
                    request.gap = "removed"
                elif state.ring.sequences.newest_evicted_index >= start.index:
                    request.gap = request.gap or "forgot"
            forgot = self._losses.since_watermark(watermark, request.patterns)
            request.gap = request.gap or forgot or self._losses.at_other_hubs(request.patterns)
            done()

        seek_time(self._store, get_topics, time, finish)


def _in_ring(state: TopicState, arrival: int, stored: TimeStart | None) -> TimeStart:
    """Return a topic's start in its ring, given an arrival number before which all events are too old, and its start in
    the store if it is stored."""
    ring = state.ring
    index = ring.index_of_arrival(arrival)
    if stored and stored.index >= index:
        return stored
    if state.stored and not stored:  # stored since the look-up began, so the store may have what the ring lacks
        first = state.stored.first
        if index == ring.first_index > first:
            return TimeStart(first, {}, first > 0)
    first_seqs = {
        (one.publisher, one.epoch): max(ring.first_seq_from(one, index), ring.oldest_seq(one))
        for one in ring.sequences.all()
        if one.newest_index >= index
    }
    return TimeStart(index, first_seqs, index == ring.first_index > 0)


def _ranges(state: TopicState, start: TimeStart) -> list[SequenceStart]:
    """Return the range of numbers that the subscriber should expect of each of a topic's sequences."""
    sequences, rows = state.ring.sequences, []
    for row in state.beginnings(None):
        if (one := sequences.get(row.publisher, row.epoch)) and one.newest_index >= start.index:
            row = row._replace(first=start.first_seqs.get(row[:2], one.first))
        rows.append(row)
    return rows
