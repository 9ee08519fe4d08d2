"""Bounds the hub's records of publishers' earlier runs, so that its memory does not grow with each reboot of a device.

A sequence is *expired* if retention has removed all its events, and its publisher has since used the topic in another
epoch. A publisher's latest run never expires: it may still resend an event whose acknowledgement it has missed.

Each topic keeps its newest expired sequence. After a restart, that one's stored watermark shows that a subscriber has
passed all the forgotten ones (`Ring.restore`).
"""

from __future__ import annotations

from collections import OrderedDict
from operator import attrgetter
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
"""The most expired sequences that a hub remembers besides each topic's newest, at 1 to 2 kB each."""
VISITS_PER_REMOVAL: Final = 16
"""A topic's sequences are searched once it has lost an event for every so many of them."""


class ExpiredSequences(StoreListener):
    """Finds the expired sequences of durable topics, and forgets the oldest when there are too many."""

    def __init__(
        self, registry: TopicRegistry, lagging: LaggingSubscribers, sessions: Sessions, cluster: Cluster
    ) -> None:
        self._by_name, self._lagging, self._sessions, self._cluster = registry.by_name, lagging, sessions, cluster
        self._expired: OrderedDict[RingSequence, tuple[str, int]] = OrderedDict()
        """Each sequence's topic, and the index of its newest event when it expired. The oldest is first."""

    def on_events_removed(self, topic: str) -> None:
        state = self._by_name[topic]
        table, first = state.ring.sequences, state.stored.first if state.stored and state.durable else 0
        if not 2 < len(table) <= (first - state.swept_index) * VISITS_PER_REMOVAL:
            return
        state.swept_index = first
        sequences = sorted(table.all(), key=attrgetter("newest_index"))
        latest = {one.publisher: one for one in sequences}
        for one in [one for one in sequences if 0 <= one.newest_index < first and latest[one.publisher] != one][:-1]:
            self._expired[one] = topic, one.newest_index
        changed: dict[TopicState, None] = {}
        while len(self._expired) > MAX_EXPIRED_SEQUENCES:
            one, (name, index) = self._expired.popitem(last=False)
            if (owner := self._by_name.get(name)) and one.newest_index == index and self._may_forget(owner, one):
                owner.forget_sequence(one)
                changed[owner] = None
        for owner in changed:
            self._lagging.announce_forgotten_sequences(owner)

    def _may_forget(self, state: TopicState, sequence: RingSequence) -> bool:
        """Return whether no connection, swarm or hub with another store can bring a sequence's events again."""
        key = sequence.publisher, sequence.epoch
        return (
            state.ring.sequences.get(*key) is sequence
            and state.publishers.get(key) not in self._sessions
            and state.announced.get(key, (0,))[-1] <= sequence.newest
            and state.ingress.is_direct
            and not state.file_search.has_files  # a receiver has no watermark, so its replay would read the whole topic
            and not self._cluster.crosses_by_link(state.topic, is_stored=True)
        )
