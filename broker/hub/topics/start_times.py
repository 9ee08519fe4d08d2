"""Finds where a subscription with a time as its ``since`` starts, and whether the hub still has all later events.

A stored event has the time of its commit. For the others, the hub notes when each batch of input arrived. In doubt a
subscription starts early, and its history is unknown.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from operator import itemgetter
from typing import Final, NamedTuple

from broker.hub.store import StoreReader
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.registry import TopicRegistry
from broker.hub.topics.requests import SubscribeRequest
from broker.hub.topics.state import TopicState
from broker.hub.topics.watermarks import Watermarks
from broker.protocol.topics.positions import SequenceStart
from broker.protocol.topics.times import StartTime
from broker.runtime.clock import Clock

__all__ = ["StartTimes"]

MAX_BATCHES: Final = 16_384
"""Number of batches of input whose times the hub remembers. At the limit it forgets every second one of the older half,
so a start further back is less precise."""

_Key = tuple[str, str]


class _Snapshot(NamedTuple):
    """A stored topic at the start of a look-up. ``sequences`` has the lowest and highest retained number of each, and
    the topic index of its newest event."""

    first: int
    stored: int
    removed_offset: int
    sequences: dict[_Key, tuple[int, int, int]]


class _Start(NamedTuple):
    """A topic's first index from the time on, the first number there of each sequence that has earlier events, and
    whether an event from the time on may be gone."""

    index: int  # type: ignore[assignment]
    first_seqs: dict[_Key, int]
    is_cut: bool


class StartTimes:
    """Turns the time in a subscribe request into a start on each of its topics.

    ``arrivals`` is the source of the rings' arrival numbers.
    """

    def __init__(
        self, registry: TopicRegistry, store: TopicStore, watermarks: Watermarks, arrivals: Iterator[int], clock: Clock
    ) -> None:
        self._registry, self._store, self._watermarks = registry, store, watermarks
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

        def with_offset(offset: int) -> None:
            states = [state for state in self._registry.matching(request.patterns) if state.stored]
            topics = {state.topic: _snapshot(state) for state in states}
            stamp = time - self._store.now.jump
            self._store.query(lambda store: _find_starts(store, topics, offset, stamp), partial(finish, states))

        def finish(states: list[TopicState], starts: dict[str, _Start]) -> None:
            known = {state: starts[state.topic] for state in states}
            for state in self._registry.matching(request.patterns):
                start = known.get(state)
                if start is None or start.index >= state.ring.first_index:  # the ring's times are more exact
                    start = _in_ring(state, arrival, start)
                request.found[state.topic] = start.index, _ranges(state, start)
                if start.is_cut:
                    request.gap = "removed"
                elif state.ring.sequences.newest_evicted_index >= start.index:
                    request.gap = request.gap or "forgot"
            if self._watermarks.has_forgotten_since(request.peer, request.patterns, (), watermark):
                request.gap = request.gap or "forgot"
            request.gap = request.gap or self._watermarks.inherited.unknown_history_reason(request.patterns) or ""
            done()

        self._store.offset_at(time, with_offset)


def _snapshot(state: TopicState) -> _Snapshot:
    topic = state.stored
    assert topic, "only stored topics are looked up"
    sequences = {
        (one.publisher, one.epoch): (max(one.first, one.removed + 1), one.stored, one.newest_index)
        for one in state.ring.sequences.all()
    }
    return _Snapshot(topic.first, topic.stored, topic.removed_offset, sequences)


def _find_starts(store: StoreReader, topics: Mapping[str, _Snapshot], offset: int, time: float) -> dict[str, _Start]:
    """Find each topic's start, given an offset before which all events are older than ``time``."""
    rows, starts = store.rows_from(topics.keys(), offset), dict[str, _Start]()
    for name, topic in topics.items():
        run = rows.get(name)
        while run and run.at < time and run.end <= topic.stored:
            run = next(iter(store.oldest(name, run.end, 1)), None)
        index = min(max(topic.first, run.start), topic.stored) if run else topic.stored
        first_seqs = {(run.publisher, run.epoch): run.first} if run and run.start == index else {}
        for key, (low, high, newest_index) in topic.sequences.items():
            if key not in first_seqs:
                is_over = newest_index < index
                first_seqs[key] = high + 1 if is_over else _first_seq_from(store, name, key, low, high, index)
        is_cut = False
        if index == topic.first > 0:  # the removed events are too old only if a later event of any topic is
            later = store.next_row(topic.removed_offset + 1) if topic.removed_offset >= 0 else None
            is_cut = later is None or later.offsets[-1] >= offset
        elif index > topic.first and not any(run.start < index for run in store.oldest(name, index - 1, 1)):
            is_cut = True  # the row before the start is missing, so its time is not known
        starts[name] = _Start(index, first_seqs, is_cut)
    return starts


def _first_seq_from(store: StoreReader, topic: str, key: _Key, low: int, high: int, index: int) -> int:
    """Bisect a sequence's stored numbers ``low`` to ``high`` for the first whose topic index is at least ``index``."""
    probe = low
    while low <= high:
        runs = store.find(topic, *key, probe, 1)
        if runs and runs[0].end <= index:
            low = runs[0].last + 1
        elif runs and runs[0].start < index:
            return runs[0].first + index - runs[0].start
        else:
            high = min(probe, runs[0].first if runs else probe) - 1
        probe = (low + high) // 2
    return low


def _in_ring(state: TopicState, arrival: int, stored: _Start | None) -> _Start:
    """Return a topic's start in its ring, given an arrival number before which all events are too old, and its start in
    the store if it is stored."""
    ring = state.ring
    index = ring.index_of_arrival(arrival)
    if stored and stored.index >= index:
        return stored
    if state.stored and not stored:  # stored since the look-up began, so the store may have what the ring lacks
        first = state.stored.first
        if index == ring.first_index > first:
            return _Start(first, {}, first > 0)
    first_seqs = {
        (one.publisher, one.epoch): max(ring.first_seq_from(one, index), ring.oldest_seq(one))
        for one in ring.sequences.all()
        if one.newest_index >= index
    }
    return _Start(index, first_seqs, index == ring.first_index > 0)


def _ranges(state: TopicState, start: _Start) -> list[SequenceStart]:
    """Return the range of numbers that the subscriber should expect of each of a topic's sequences."""
    sequences, rows = state.ring.sequences, []
    for row in state.beginnings(None):
        if (one := sequences.get(row.publisher, row.epoch)) and one.newest_index >= start.index:
            row = row._replace(first=start.first_seqs.get(row[:2], one.first))
        rows.append(row)
    return rows
