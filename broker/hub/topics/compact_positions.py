"""Finds where each sequence continues for a subscriber whose saved positions leave some sequences out.

Such a subscriber has every event from before its watermark. The ring shows which event of a sequence came first after
that, unless the event has left the ring. Then the store does, since each row holds its watermark. If retention
has removed the event too, the sequence's record of its latest removals does. That record is bounded and not stored, so
it may fail, and the subscriber is then told that it may have lost more than it can count.

Positions that are not marked as compact name every publisher, but perhaps only one of its epochs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from broker.hub.history.seek import SequenceKey, seek_nearby, seek_sequence
from broker.hub.store import StoreReader
from broker.hub.topics.state import TopicState
from broker.protocol.topics.cursor import RingSequence

__all__ = ["Continuations", "find_continuations", "find_unnamed_epochs"]

MAX_SEARCHES: Final = 128
"""Maximum number of sequences that one store query searches, so that commits need not wait long."""
NEARBY_PER_SEARCH = 4
"""The events before a watermark whose headers are read first, for each sequence to search. That finds the publishers
that were active then, each of which would otherwise take about seven reads."""
MAX_NEARBY = 4_096
"""The most events of one topic whose headers are read first."""

_Query = Callable[[Callable[[StoreReader], Any], Callable[[Any], None]], None]
"""Reads from the store, like `TopicStore.query`."""
_Search = tuple[SequenceKey, RingSequence, TopicState, int]
"""A sequence whose events up to a number were committed, some of them perhaps after the watermark."""


@dataclass(slots=True)
class Continuations:
    """Where the sequences of durable topics continue after a watermark.

    Attributes:
        firsts: By topic, publisher and epoch, the first sequence number after the watermark. A sequence
            without an entry has had no event since, or began during the search.
        unsure: The sequences that may have had earlier events after the watermark, which retention has removed.
    """

    firsts: dict[SequenceKey, int] = field(default_factory=dict)
    unsure: list[SequenceKey] = field(default_factory=list)

    def first(self, topic: str, sequence: RingSequence, after: int) -> int:
        """Return where a sequence continues. ``after`` is the topic index that corresponds to the watermark."""
        default = sequence.newest + 1 if sequence.newest_index < after else sequence.first
        return self.firsts.get((topic, sequence.publisher, sequence.epoch), default)


def find_continuations(
    query: _Query, states: Iterable[TopicState], watermark: int, then: Callable[[Continuations], None]
) -> None:
    """Find where the topics' sequences continue after ``watermark``, and call ``then``, immediately or later."""
    found = Continuations()
    searches = list[_Search]()
    stored = [state for state in states if state.stored]
    for state in stored:
        ring = state.ring
        after = ring.index_after_watermark(watermark)  # exact if it lies in the ring, and otherwise a lower bound
        for one in ring.recent_sequences(after):
            key = state.topic, one.publisher, one.epoch
            if one.newest_index < after or (one.stored == one.newest and one.watermark < watermark):
                found.firsts[key] = one.newest + 1
            elif after and after >= ring.first_index:
                found.firsts[key] = ring.first_buffered_seq(one, after)
            elif one.stored < one.first or (one.first == one.stored == one.newest and one.watermark >= watermark):
                found.firsts[key] = one.first
            else:
                searches.append((key, one, state, one.stored))
    if searches:
        for state in stored:  # any sequence may continue while the store is searched
            for one in state.ring.sequences.all():
                found.firsts.setdefault((state.topic, one.publisher, one.epoch), one.newest + 1)
    _search(query, searches, watermark, found, then)


def find_unnamed_epochs(
    query: _Query,
    states: Iterable[TopicState],
    watermark: int,
    firsts: dict[SequenceKey, int],
    then: Callable[[], None],
) -> None:
    """Add to ``firsts`` where the sequences of restarted publishers continue after ``watermark``, and call ``then``.

    A sequence gets no entry if the ring shows that, or if nothing does. In doubt it starts at its beginning.
    """
    searches = list[_Search]()
    for state in states:
        sequences = state.ring.sequences.all() if state.stored else []
        epochs = Counter(one.publisher for one in sequences)
        after = state.ring.index_after_watermark(watermark)
        for one in sequences:
            if epochs[one.publisher] == 1 or one.newest_index < after or one.stored < one.first:
                continue
            key = state.topic, one.publisher, one.epoch
            if one.stored == one.newest and one.watermark < watermark:  # ``after`` was only a lower bound
                firsts[key] = one.newest + 1
            elif one.last_evicted_index >= 0 and not (one.indexes and one.indexes[0] < after):
                searches.append((key, one, state, one.stored))

    def finish(found: Continuations) -> None:
        for key in found.unsure:
            del firsts[key]
        then()

    _search(query, searches, watermark, Continuations(firsts), finish)


def _search(
    query: _Query,
    searches: list[_Search],
    watermark: int,
    found: Continuations,
    then: Callable[[Continuations], None],
) -> None:
    """Add to ``found`` where the store shows that some sequences continue, and pass it to ``then``."""
    unexamined = Counter(state for _, _, state, _ in searches)
    nearby = dict[SequenceKey, int]()

    def search_next() -> None:
        some = [searches.pop() for _ in range(min(len(searches), MAX_SEARCHES))]
        ranges = [(key, sequence.first, last) for key, sequence, _, last in some]
        topics = {
            state.topic: (state.ring.index_after_watermark(watermark), state.ring.stored, min(count, MAX_NEARBY))
            for _, _, state, _ in some
            if (count := NEARBY_PER_SEARCH * unexamined.pop(state, 0))
        }

        def read(reader: StoreReader) -> list[tuple[int, bool, bool]]:
            nearby.update(seek_nearby(reader, topics, watermark))
            return [
                (nearby[key], True, True)
                if nearby.get(key, 0) > first
                else seek_sequence(reader, key, first, last, watermark)
                for key, first, last in ranges
            ]

        if some:
            query(read, partial(finish, some))
        else:
            then(found)

    def finish(some: list[_Search], answers: list[tuple[int, bool, bool]]) -> None:
        for (key, sequence, state, _), (first, has_earlier, is_sure) in zip(some, answers, strict=True):
            # Events that never reached the store may have been due after the watermark.
            first = found.firsts[key] = first if has_earlier else min(first, sequence.removed + 1)
            if is_sure or (state.stored and state.stored.first <= state.ring.index_after_watermark(watermark)):
                continue
            if (earlier := sequence.first_after_removed(watermark)) is None:
                found.unsure.append(key)
            else:
                found.firsts[key] = min(first, earlier)
        search_next()

    search_next()
