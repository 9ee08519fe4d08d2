"""Bounds the hub's records of publishers' earlier runs, so that its memory does not grow with each reboot of a device.

A sequence is *expired* if retention has removed all its events, and all those of a *successor*: a run of the same
publisher that began and ended later. The hub forgets all runs before a successor together, and keeps the successor.

- Positions that name a remembered run have thus passed its publisher's forgotten ones (`TopicState.is_past_forgotten`).
- After a restart, the successor's stored watermark shows whether a subscriber has passed them (`Ring.restore`).

A forgotten run's process may still be alive, so the store keeps its newest number (`Topics.on_publisher_head`).
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import takewhile
from typing import Final

from broker.hub.sessions import Sessions
from broker.hub.store.topic_store import StoreListener
from broker.hub.topics.lagging import LaggingSubscribers
from broker.hub.topics.registry import TopicRegistry
from broker.hub.topics.state import TopicState
from broker.protocol.topics.cursor import RingSequence

__all__ = ["ExpiredSequences"]

MAX_EXPIRED_SEQUENCES: Final = 8_192
"""The most expired sequences that a hub remembers, at 1 to 2 kB each."""
VISITS_PER_REMOVAL: Final = 16
"""A topic's sequences are searched when one may have expired, and it has lost an event for every so many of them."""


class ExpiredSequences(StoreListener):
    """Finds the expired sequences of durable topics, and forgets the oldest when there are too many."""

    def __init__(self, registry: TopicRegistry, lagging: LaggingSubscribers, sessions: Sessions) -> None:
        self._by_name = registry.by_name
        self._lagging = lagging
        self._sessions = sessions
        self._successors: OrderedDict[RingSequence, tuple[str, int]] = OrderedDict()
        """Each successor's topic, and the index of its newest event when it was found. The oldest is first."""

    def on_events_removed(self, topic: str) -> None:
        state = self._by_name[topic]
        if state.stored and state.durable and state.stored.first >= state.sweep_index and len(state.ring.sequences) > 2:
            self._find_successors(state, state.stored.first)
            self._forget_surplus()

    def _find_successors(self, state: TopicState, first: int) -> None:
        """Note the successors that end before the topic index ``first``, and decide when to look again."""
        table = state.ring.sequences
        next_end = state.ring.stored
        oldest: dict[str, RingSequence] = {}
        for one in table.all():
            has_earlier_run = oldest.setdefault(one.publisher, one) is not one
            if (end := one.newest_index) >= first:
                next_end = min(next_end, end)
            elif has_earlier_run and end >= 0:
                self._successors[one] = state.topic, end
        state.sweep_index = max(next_end + 1, first + len(table) // VISITS_PER_REMOVAL)

    def _forget_surplus(self) -> None:
        changed: dict[TopicState, None] = {}
        while len(self._successors) > MAX_EXPIRED_SEQUENCES:
            one, (name, index) = self._successors.popitem(last=False)
            if (owner := self._by_name.get(name)) and one.newest_index == index:
                for earlier in self._forgettable_before(owner, one):
                    owner.forget_sequence(earlier)
                    changed[owner] = None
        for owner in changed:
            self._lagging.announce_forgotten_sequences(owner)

    def _forgettable_before(self, state: TopicState, successor: RingSequence) -> list[RingSequence]:
        """Return a publisher's runs before ``successor``, or none if any of them must stay."""
        table = state.ring.sequences
        publisher = successor.publisher
        end = successor.newest_index
        if table.get(publisher, successor.epoch) is not successor or len(table) >= table.limits.idle:
            return []  # `TopicState.forgot_only_expired` relies on the size
        runs = []
        for one in takewhile(lambda one: one is not successor, table.all()):
            if one.publisher == publisher:
                if one.newest_index > end or not self._may_forget(state, one):
                    return []
                runs.append(one)
        return runs

    def _may_forget(self, state: TopicState, sequence: RingSequence) -> bool:
        """Return whether no connection or swarm can bring a sequence's events again."""
        key = sequence.publisher, sequence.epoch
        return (
            state.publishers.get(key) not in self._sessions
            and state.announced.get(key, (0,))[-1] <= sequence.newest
            and state.ingress.is_direct
            and not state.file_search.has_files  # a receiver has no watermark, so its replay would read the whole topic
        )
