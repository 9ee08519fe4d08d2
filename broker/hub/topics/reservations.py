"""Reservations for subscribers whose connection broke: for their patience, publishers wait as for a slow one.

A reservation is a paused reader of each ring, under an id of its own. A hub that was restarted keeps one in every topic
for everybody, since its subscribers come back within moments. Not here: what a paused reader holds up
(protocol/topics/ring.py).
"""

from __future__ import annotations

from itertools import count
from typing import NamedTuple

from broker.hub.component import Component, Scheduler
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.topics.fan_out import FanOut
from broker.hub.topics.lagging import LaggingSubscribers
from broker.hub.topics.registry import TopicRegistry
from broker.hub.topics.state import TopicState
from broker.protocol.topics.patterns import SubscribeOptions, SubscriptionTable
from broker.runtime.clock import Clock

__all__ = ["Reservations"]

MAX_RESERVATIONS = 1_000
"""Reservations kept for subscribers whose connection broke; beyond it the oldest is given up."""


class _Reservation(NamedTuple):
    """Where somebody stood."""

    node_id: str
    """Empty for the reservations that a restarted hub keeps for everybody."""
    until: float
    topics: dict[str, float]
    """What is left of its patience on each."""


class Reservations(Component):
    """All reservations that are kept."""

    def __init__(
        self,
        registry: TopicRegistry,
        fan_out: FanOut,
        lagging: LaggingSubscribers,
        subscriptions: SubscriptionTable,
        metrics: HubMetrics,
        scheduler: Scheduler,
        clock: Clock,
        topics: Component,
    ) -> None:
        self._scheduler, self._clock, self._topics = scheduler, clock, topics
        self._fan_out, self._lagging, self._subscriptions = fan_out, lagging, subscriptions
        self._registry, self._metrics = registry, metrics
        self._reservations: dict[int, _Reservation] = {}
        self._ids = count(-1, -1)
        """Below every peer's id."""
        self._expected_until = 0.0

    def __len__(self) -> int:
        return len(self._reservations)

    def expect_reconnects(self, seconds: float) -> None:
        """The hub was restarted: its subscribers come back within moments, and its memory is empty. Until then the
        rings do not overwrite what authors refill."""
        self._expected_until = self._clock.monotonic() + seconds

    def on_topic_opened(self, state: TopicState, now: float) -> None:
        """A topic's first event."""
        if now < self._expected_until:
            self._add(_Reservation("", self._expected_until, {state.topic: self._expected_until - now}), now)

    def reserve(self, peer: int, node_id: str) -> None:
        """A connection broke. Who had used up its patience before has no more of it for having gone."""
        topics: dict[str, float] = {}
        for state in self._registry.by_name.values() if self._subscriptions.patterns(peer) else ():
            options = self._subscriptions.match(state.topic).get(peer)
            if peer in state.gossip_subscribers:
                continue  # it goes on hearing the others
            if options is not None and options.policy == "block":
                left = state.ring.budget_left(peer, options.max_block)
                if left:
                    topics[state.topic] = left
        if topics:
            now = self._clock.monotonic()
            self._add(_Reservation(node_id, now + max(topics.values()), topics), now)

    def _add(self, reservation: _Reservation, now: float) -> None:
        if len(self._reservations) >= MAX_RESERVATIONS:
            self._metrics.record_limit("places")
            self._release(next(iter(self._reservations)))
        self._scheduler.schedule_flush(self)
        id = next(self._ids)
        self._reservations[id] = reservation
        for topic, patience in reservation.topics.items():
            ring, options = self._registry.by_name[topic].ring, SubscribeOptions(max_block=patience)
            # Reserve from the ring's oldest event: whatever was in flight was lost with the connection.
            ring.start_lagging(id, ring.first_index, options, now)
            ring.pause(id)
            self._lagging.topics[self._registry.by_name[topic]] = None

    def _release(self, id: int) -> None:
        for topic in self._reservations.pop(id).topics:
            if (state := self._registry.by_name.get(topic)) is not None:
                self._lagging.remove(state, id)
                self._fan_out.release_acks(state)

    def on_resubscribed(self, node_id: str) -> None:
        """It has subscribed again; its connection stands for it now."""
        for id in [id for id, reservation in self._reservations.items() if reservation.node_id == node_id]:
            self._release(id)

    def tick(self, now: float) -> None:
        """Gives up the reservations whose time has come. Other readers may be the ones that are waited for then."""
        self._scheduler.schedule_flush(self._topics)
        for id in [id for id, reservation in self._reservations.items() if reservation.until <= now]:
            self._release(id)

    def flush(self, now: float) -> float | None:
        return min(reservation.until for reservation in self._reservations.values()) if self._reservations else None
