"""Events that come as datagrams: checked like any other, passed on once, and forgotten.

They have no number, no ring, no acknowledgement and no order, and take no part in anybody's verdict. Python works once
an event; the extension hands the one buffer to every subscriber's QUIC. What cannot be passed on is counted by its
reason, and nobody is told: an answer to each would cost more than it did. A bad one never ends its connection. Not
here: events of a sequence (messages.py), and what happens between hubs, which pass on no datagrams.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from broker.errors import FrameError, TopicError
from broker.hub.access.limits import NodeLimits
from broker.hub.component import Component
from broker.hub.metrics.metrics import HubMetrics, TopicCounters
from broker.hub.session import Session
from broker.protocol.codec import Message, decode, encode
from broker.protocol.topics.patterns import SubscribeOptions, SubscriptionTable, check_topic
from broker.protocol.wire import RESERVED_PREFIXES
from broker.transport import Group, Transport

__all__ = ["DatagramForwarder"]

MAX_ROUTES: Final = 1_000
"""Topics whose subscribers are kept together; beyond it the one that was first goes, and is collected anew if need
be."""
REFUSAL_REASONS: Final = ("stranger", "bad", "reserved", "bad_topic", "denied", "over_rate")


class _Route(NamedTuple):
    """Where one topic's datagrams go. ``subscribers`` is the table's own answer, a new one after any change."""

    subscribers: Mapping[int, SubscribeOptions]
    group: Group
    counters: TopicCounters


class DatagramForwarder(Component):
    """All datagrams by way of a hub."""

    def __init__(
        self, transport: Transport, subscriptions: SubscriptionTable, limits: NodeLimits, metrics: HubMetrics
    ) -> None:
        self._transport, self._subscriptions, self._limits, self._metrics = transport, subscriptions, limits, metrics
        self._routes: dict[str, _Route] = {}
        self.refused = dict.fromkeys(REFUSAL_REASONS, 0)
        """What came and was not passed on, by reason."""

    def on_datagram(self, session: Session | None, payload: bytes) -> None:
        """One datagram. ``session`` is None for a connection that is no session, or none any more."""
        if session is None or session.closing:
            self.refused["stranger"] += 1
            return
        try:
            message = decode(payload)
        except FrameError:
            self.refused["bad"] += 1
            return
        if (fault := self._refusal_reason(session, message.type)) is not None:
            self.refused[fault] += 1
            return
        route = self._route(message.type)
        handed, left = (
            route.group.datagram(_stamp_publisher(session.node_id, message, payload)) if len(route.group) else (0, 0)
        )
        route.counters.published += 1
        route.counters.originated += 1
        route.counters.delivered += handed
        route.counters.dropped += left

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        """A group would hold on to it until the topic's next datagram."""
        self._routes.clear()

    def stop(self) -> None:
        self._routes.clear()

    def _refusal_reason(self, session: Session, topic: str) -> str | None:
        if topic.startswith(RESERVED_PREFIXES):
            return "reserved"
        if topic not in self._routes:
            try:
                check_topic(topic)
            except TopicError:
                return "bad_topic"
        if not session.grant.everything and not session.grant.may("publish", topic):
            return "denied"
        return None if self._limits.allow_datagram(session.node_id) else "over_rate"

    def _route(self, topic: str) -> _Route:
        subscribers = self._subscriptions.match(topic)
        route = self._routes.get(topic)
        if route is not None and route.subscribers is subscribers:
            return route
        group = self._transport.group()
        for peer in subscribers:
            group.add(peer)
        if route is None and len(self._routes) >= MAX_ROUTES:
            del self._routes[next(iter(self._routes))]
        route = self._routes[topic] = _Route(subscribers, group, self._metrics.topic(topic, "datagram"))
        return route


def _stamp_publisher(node_id: str, message: Message, payload: bytes) -> bytes:
    """With its author, whoever it said that it was, and without a place in a sequence, which it has none in."""
    meta = message.meta or {}
    if meta.get("author") == node_id and "epoch" not in meta and "seq" not in meta:
        return payload
    rest = {key: value for key, value in meta.items() if key not in ("epoch", "seq")}
    return encode(message.type, message.detail, {**rest, "author": node_id})
