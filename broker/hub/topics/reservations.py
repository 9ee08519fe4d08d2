"""Holds a disconnected subscriber's position in its topics (a *reservation*), so that publishers wait for it as they
would for a slow subscriber.

A reservation is a paused cursor in each ring, under an id of its own, and lasts for the subscriber's backpressure
budget. A restarted hub holds one in every topic on behalf of all subscribers, since they reconnect within moments.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import NamedTuple

from broker.hub.component import Component, Scheduler, earliest
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.topics.fan_out import FanOut
from broker.hub.topics.lagging import LaggingSubscribers
from broker.hub.topics.registry import TopicRegistry
from broker.hub.topics.state import TopicState
from broker.protocol.topics.patterns import SubscribeOptions, SubscriptionTable
from broker.runtime.clock import Clock

__all__ = ["Reservations"]

MAX_RESERVATIONS = 1_000
"""Maximum number of disconnected subscribers for which the hub holds a read position while they reconnect. Beyond it,
the oldest is released."""


class _Reservation(NamedTuple):
    """The read positions that the hub holds in topics' ring buffers for one disconnected subscriber, until the
    monotonic time ``until``."""

    node_id: str
    """The NodeId of the disconnected subscriber whose unread events the hub keeps; empty if a restarted hub keeps
    events for all subscribers."""
    until: float
    topics: dict[str, float]
    """By topic, the seconds for which the disconnected subscriber may still delay publishers."""


class Reservations(Component):
    """Holds disconnected subscribers' positions in topics' ring buffers, so that events are not overwritten before they
    reconnect."""

    def __init__(
        self,
        registry: TopicRegistry,
        fan_out: FanOut,
        lagging: LaggingSubscribers,
        subscriptions: SubscriptionTable,
        metrics: HubMetrics,
        scheduler: Scheduler,
        clock: Clock,
        flush_topics: Callable[[], None],
    ) -> None:
        self._scheduler = scheduler
        self._clock = clock
        self._flush_topics = flush_topics
        self._fan_out = fan_out
        self._lagging = lagging
        self._subscriptions = subscriptions
        self._registry = registry
        self._metrics = metrics
        self._reservations: dict[int, _Reservation] = {}
        self._by_node: dict[str, set[int]] = {}
        self._ids = count(-1, -1)
        """The source of ids for the positions held for disconnected subscribers. They are negative, so that they never
        equal a connection id."""
        self._expected_until = 0.0
        self._due: float | None = None
        """The time before which no reservation ends."""

    def __len__(self) -> int:
        return len(self._reservations)

    def expect_reconnects(self, seconds: float) -> None:
        """After a hub restart, hold the events of every topic that is created within ``seconds``, so that those that
        publishers resend are not overwritten before the subscribers have reconnected."""
        self._expected_until = self._clock.monotonic() + seconds

    def on_topic_opened(self, state: TopicState, now: float) -> None:
        """Keep a new topic's events from being overwritten, if subscribers are still expected to reconnect after a hub
        restart."""
        if now < self._expected_until:
            self._add(_Reservation("", self._expected_until, {state.topic: self._expected_until - now}), now)

    def reserve(self, peer: int, node_id: str) -> None:
        """Keep a disconnected subscriber's unread events from being overwritten for a while, so that it can reconnect
        without losing any.

        Publishers wait for it as for a slow subscriber. In each topic that lasts for the rest of the time for which it
        may delay them. Disconnecting does not renew that time.
        """
        topics: dict[str, float] = {}
        for state in self._registry.matching(self._subscriptions.patterns(peer)):
            options = self._subscriptions.options_of(peer, state.topic)
            if peer in state.gossip_subscribers:
                continue  # it still receives the topic from the other members of the swarm
            if options is not None and options.policy == "block":
                budget = state.ring.budget_left(peer, options.max_block)
                if budget:
                    topics[state.topic] = budget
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
        self._by_node.setdefault(reservation.node_id, set()).add(id)
        self._due = earliest(self._due, reservation.until)
        for topic, budget in reservation.topics.items():
            ring = self._registry.by_name[topic].ring
            options = SubscribeOptions(max_block=budget)
            # Reserve from the ring's oldest event: whatever was in flight was lost with the connection.
            ring.start_lagging(id, ring.first_index, options, now)
            ring.pause(id)
            self._lagging.topics[self._registry.by_name[topic]] = None

    def _release(self, id: int) -> None:
        node_id, _, topics = self._reservations.pop(id)
        self._by_node[node_id].remove(id)
        if not self._by_node[node_id]:
            del self._by_node[node_id]
        for topic in topics:
            if (state := self._registry.by_name.get(topic)) is not None:
                self._lagging.remove(state, id)
                self._fan_out.release_acks(state)

    def on_resubscribed(self, node_id: str) -> None:
        """Release the positions that were held for a disconnected spoke, which has now subscribed again. Its new
        connection applies backpressure from now on."""
        for id in sorted(self._by_node.get(node_id, ()), reverse=True):
            self._release(id)

    def tick(self, now: float) -> None:
        """Stop keeping unread events for the disconnected subscribers that have not reconnected in time.

        Also schedule the topics' next round of sending. Publishers that waited for those subscribers may now have to
        wait for other slow ones instead.
        """
        self._flush_topics()
        for id in [id for id, reservation in self._reservations.items() if reservation.until <= now]:
            self._release(id)
        self._due = min((reservation.until for reservation in self._reservations.values()), default=None)

    def flush(self, now: float) -> float | None:
        return self._due
