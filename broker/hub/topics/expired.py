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

from broker.hub.cluster_state import Cluster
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
"""A topic's sequences are searched once it has lost an event for every so many of them."""


class ExpiredSequences(StoreListener):
    """Finds the expired sequences of durable topics, and forgets the oldest when there are too many."""

    def __init__(
        self, registry: TopicRegistry, lagging: LaggingSubscribers, sessions: Sessions, cluster: Cluster
    ) -> None:
        self._by_name, self._lagging, self._sessions, self._cluster = registry.by_name, lagging, sessions, cluster
        self._successors: OrderedDict[RingSequence, tuple[str, int]] = OrderedDict()
        """Each successor's topic, and the index of its newest event when it was found. The oldest is first."""

    def on_events_removed(self, topic: str) -> None:
        state = self._by_name[topic]
        table, first = state.ring.sequences, state.stored.first if state.stored and state.durable else 0
        if not 2 < len(table) <= (first - state.swept_index) * VISITS_PER_REMOVAL:
            return
        state.swept_index = first
        oldest: dict[str, RingSequence] = {}
        for one in table.all():
            if oldest.setdefault(one.publisher, one) is not one and 0 <= one.newest_index < first:
                self._successors[one] = topic, one.newest_index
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
        table, publisher, end = state.ring.sequences, successor.publisher, successor.newest_index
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
        """Return whether no connection, swarm or hub with another store can bring a sequence's events again."""
        key = sequence.publisher, sequence.epoch
        return (
            state.publishers.get(key) not in self._sessions
            and state.announced.get(key, (0,))[-1] <= sequence.newest
            and state.ingress.is_direct
            and not state.file_search.has_files  # a receiver has no watermark, so its replay would read the whole topic
            and not self._cluster.crosses_by_link(state.topic, is_stored=True)
        )
