"""Finds where each sequence continues for a subscriber whose saved positions leave some sequences out.

Such a subscriber has every event from before its watermark. The ring shows which event of a sequence came first after
that, unless the event has left the ring. Then the store does, since each row holds its watermark. If retention
has removed the event too, the sequence's record of its latest removals does. That record is bounded and not stored, so
it may fail, and the subscriber is then told that it may have lost more than it can count.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from broker.hub.history.seek import SequenceKey, seek_sequence
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.state import TopicState
from broker.protocol.topics.cursor import RingSequence

__all__ = ["Continuations", "find_continuations"]

MAX_SEARCHES: Final = 128
"""Maximum number of sequences that one store query searches, so that commits need not wait long."""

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
    store: TopicStore, states: Iterable[TopicState], watermark: int, then: Callable[[Continuations], None]
) -> None:
    """Find where the topics' sequences continue after ``watermark``, and call ``then``, immediately or later."""
    found, searches = Continuations(), list[_Search]()
    stored = [state for state in states if state.stored]
    for state in stored:
        ring = state.ring
        after = ring.index_after_watermark(watermark)  # exact if it lies in the ring, and otherwise a lower bound
        for one in ring.sequences.recent(after):
            key = state.topic, one.publisher, one.epoch
            if one.newest_index < after:
                found.firsts[key] = one.newest + 1
            elif after and after >= ring.first_index:
                found.firsts[key] = ring.first_buffered_seq(one, after)
            elif one.stored < one.first or (one.first == one.stored == one.newest and one.watermark >= watermark):
                found.firsts[key] = one.first
            elif one.stored == one.newest and one.watermark < watermark:
                found.firsts[key] = one.newest + 1
            else:
                searches.append((key, one, state, one.stored))
    for state in stored if searches else ():  # any sequence may continue while the store is searched
        for one in state.ring.sequences.all():
            found.firsts.setdefault((state.topic, one.publisher, one.epoch), one.newest + 1)

    def search_next() -> None:
        some = [searches.pop() for _ in range(min(len(searches), MAX_SEARCHES))]
        if some:
            ranges = [(key, sequence.first, last) for key, sequence, _, last in some]
            store.query(
                lambda reader: [seek_sequence(reader, *one, watermark) for one in ranges], partial(finish, some)
            )
        else:
            then(found)

    def finish(some: list[_Search], answers: list[tuple[int, bool]]) -> None:
        for (key, sequence, state, _), (first, is_sure) in zip(some, answers, strict=True):
            found.firsts[key] = first
            if is_sure or (state.stored and state.stored.first <= state.ring.index_after_watermark(watermark)):
                continue
            if (earlier := sequence.first_after_removed(watermark)) is None:
                found.unsure.append(key)
            else:
                found.firsts[key] = min(first, earlier)
        search_next()

    search_next()
