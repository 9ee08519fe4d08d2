"""Carries a topic's events over the links between hubs, where no gossip swarm joins two hubs on that topic.

The publisher's hub sends each event once to each such hub. After a full or broken link, it sends the newest sequence
numbers (*heads*) of the affected topics instead, and the other hub requests what it lacks. An idle topic costs no time.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from broker.hub.component import Component, Scheduler
from broker.hub.gossip.context import SwarmContext
from broker.hub.gossip.ordering import OrderedIngress
from broker.hub.gossip.repairs import Key
from broker.hub.metrics.forwarding import ForwardedEvents
from broker.hub.session import Session
from broker.hub.topics.state import TopicState
from broker.protocol.topics.positions import check_seq
from broker.protocol.wire import LINKED_TOPICS

__all__ = ["LinkedTopic", "LinkedTopics"]

MIN_TICK_INTERVAL: Final = 0.05
"""The minimum seconds between visits to all topics that have gaps."""


class LinkedTopic(OrderedIngress):
    """Handles the incoming events of a topic that the cluster's hubs share, and that has no gossip swarm here."""

    def __init__(self, context: SwarmContext, owner: LinkedTopics, state: TopicState) -> None:
        super().__init__(context, state, partial(owner.touch, self))
        self._forward = owner.forward

    def ingest(self, state: TopicState, peer: int, publisher: str, epoch: str, seq: int, frame: bytes) -> None:
        check_seq(seq, 1)
        if state.publishers.get(key := (publisher, epoch)) != peer:
            state.remember_publisher(key, peer)
        if self._drop_duplicate(key, seq, frame):
            return
        self._forward(self.topic, [frame])
        self._order(key, seq, frame, self._clock.monotonic())
        newest = max(state.ring.newest(*key), self._acked_early.get(key, 0))
        if seq > newest + 1 and not self._context.directory.can_gossip(peer):
            self.ack_past_gap(key, newest + 1, seq - 1)  # such a publisher answers no requests for events

    def _request(self, key: Key, first: int, last: int) -> None:
        context, peer = self._context, self.state.publishers.get(key)
        answers = peer is not None and context.directory.can_gossip(peer) and context.directory.is_reachable(peer)
        source = peer if answers else None
        self.repairs.request(key, first, last, source, (), [hub.peer for hub in context.sessions.hubs()])


@dataclass(slots=True)
class _Link:
    """The connection to another hub that takes events over it. Its tables have at most ``topics.max_topics`` topics."""

    max_frame_bytes: int
    is_ready: bool = False
    """Whether that hub has read this one's registration, which events and heads could otherwise overtake."""
    outside: set[str] = field(default_factory=set)
    """The topics that have a swarm here which that hub has not joined."""
    frames: list[bytes] = field(default_factory=list)
    """The events of the current batch of input."""
    topics: dict[str, None] = field(default_factory=dict)
    """The topics of ``frames``."""
    unannounced: dict[str, None] = field(default_factory=dict)
    """The topics of which that hub may lack events, and has not been sent the heads yet."""
    on_announced: Callable[[], None] | None = None


class LinkedTopics(Component):
    """Sends events and heads over the links to other hubs, and runs the repairs of topics without a swarm.

    ``has_swarm`` returns whether a gossip swarm carries a topic's events at this hub.
    """

    def __init__(self, context: SwarmContext, scheduler: Scheduler, has_swarm: Callable[[str], bool]) -> None:
        self._context, self._topics, self._scheduler, self._has_swarm = context, context.topics, scheduler, has_swarm
        self.counts = ForwardedEvents()
        self._links: dict[int, _Link] = {}
        self._touched: dict[LinkedTopic, None] = {}
        self._repairing: dict[LinkedTopic, None] = {}

    def __contains__(self, peer: int) -> bool:
        """Return whether a connection is that of a hub which takes events over it."""
        return peer in self._links

    def crosses_link(self, peer: int, topic: str) -> bool:
        """Return whether this hub and another exchange a topic's events over their link, and not in a swarm."""
        link = self._links.get(peer)
        return link is not None and (
            topic in link.outside or not (self._has_swarm(topic) and self._context.directory.can_gossip(peer))
        )

    # -- topics

    def open(self, state: TopicState) -> None:
        """Start to order and repair the events of a topic that has no other handler for that."""
        if state.ingress.is_direct:
            LinkedTopic(self._context, self, state).install()

    def on_topic_closed(self, state: TopicState) -> None:
        """Deliver what waits behind a topic's gaps, and send its heads if they are owed, before it is evicted."""
        if isinstance(state.ingress, LinkedTopic):
            state.ingress.close_gaps()
            self._touched.pop(state.ingress, None)
            self._repairing.pop(state.ingress, None)
        for peer, link in self._links.items():
            self._send_events(peer, link)
            link.outside.discard(state.topic)
            if link.unannounced.pop(state.topic, False) is None and link.is_ready:
                self._topics.lagging.send_heads(state, peer)

    def touch(self, topic: LinkedTopic) -> None:
        """Schedule a flush of a topic that may have acknowledgements to send, or new gaps."""
        self._touched[topic] = None
        self._scheduler.schedule_flush(self)

    # -- other hubs

    def on_hub_connected(self, hub: Session) -> None:
        """Note a hub that takes events over its link."""
        if LINKED_TOPICS in hub.registration.capabilities and not hub.closing:
            self._links[hub.peer] = _Link(self._context.sessions.link_frame_limit(hub))
        for topic in list(self._repairing):
            topic.on_hub_connected(self._context.clock.monotonic())

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        for topic in self._repairing:
            topic.repairs.on_disconnect(session.peer)
        if self._links.pop(session.peer, None) is not None:
            for peer in self._links:  # its last events may have reached only some hubs
                self.announce_all(peer)

    def on_outside(self, peer: int, topics: list[str] | None) -> None:
        """Record that another hub has no gossip swarm for some topics, or perhaps for any if ``topics`` is None."""
        link = self._links[peer]
        for topic in filter(self._has_swarm, self._topics.by_name if topics is None else topics):
            link.outside.add(topic)
            self._announce(link, topic)

    def on_inside(self, peer: int, topic: str) -> None:
        """Record that another hub has a gossip swarm for a topic."""
        if (link := self._links.get(peer)) is not None:
            link.outside.discard(topic)

    def announce(self, topic: str) -> None:
        """Send all hubs the heads of a topic whose swarm has stopped carrying its events."""
        for link in self._links.values():
            self._announce(link, topic)

    def on_hub_ready(self, peer: int, on_announced: Callable[[], None]) -> None:
        """Start sending to a hub that has answered this one, and call a function once it has been sent all heads."""
        if (link := self._links.get(peer)) is None:
            on_announced()
            return
        link.is_ready, link.on_announced = True, on_announced
        self._scheduler.schedule_flush(self)

    def announce_all(self, peer: int) -> None:
        """Send another hub the heads of all topics whose events cross its link."""
        for topic, state in self._topics.by_name.items():
            if not state.ingress.is_direct and self.crosses_link(peer, topic):
                self._announce(self._links[peer], topic)

    def _announce(self, link: _Link, topic: str) -> None:
        link.unannounced[topic] = None
        self._scheduler.schedule_flush(self)

    # -- sending

    def forward(self, topic: str, frames: list[bytes]) -> None:
        """Send events that were published at this hub to the hubs which no swarm brings them."""
        for peer, link in self._links.items():
            if not self.crosses_link(peer, topic):
                continue
            if link.is_ready:
                link.frames += frames
                link.topics[topic] = None
                self._scheduler.schedule_flush(self)
            else:
                self._announce(link, topic)

    def _send_events(self, peer: int, link: _Link) -> None:
        if not link.frames:
            return
        frames = [frame for frame in link.frames if len(frame) <= link.max_frame_bytes]
        sent = len(frames) if self._topics.lagging.try_send(peer, frames) else 0
        self.counts.sent += sent
        self.counts.dropped += len(link.frames) - sent
        if sent < len(link.frames):
            link.unannounced |= link.topics
            self._scheduler.schedule_flush(self)
        link.frames, link.topics = [], {}

    def _send_heads(self, peer: int, link: _Link) -> None:
        lagging = self._topics.lagging
        for topic in [] if lagging.is_waiting(peer) else list(link.unannounced):
            del link.unannounced[topic]
            lagging.send_heads(self._topics.by_name[topic], peer)
            if lagging.is_waiting(peer):
                return
        if link.on_announced is not None and not link.unannounced:
            callback, link.on_announced = link.on_announced, None
            callback()

    def on_drained(self, conn: int) -> None:
        """Do nothing but cause a flush, which sends the heads that a full link did not take."""

    def flush(self, now: float) -> float | None:
        for peer, link in self._links.items():
            if link.is_ready:
                self._send_events(peer, link)
                self._send_heads(peer, link)
        touched, self._touched = self._touched, {}
        for topic in touched:
            topic.flush()
            if topic.sequences.next_due() is not None:
                self._repairing[topic] = None
        if touched:
            self._topics.schedule_flush()
        return now + MIN_TICK_INTERVAL if self._repairing else None

    def tick(self, now: float) -> None:
        for topic in list(self._repairing):
            if topic.state.ingress is not topic or (due := topic.sequences.next_due()) is None:
                del self._repairing[topic]
            elif due <= now:
                topic.repair_gaps(now)
                self.touch(topic)
