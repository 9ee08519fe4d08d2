"""Forwards events that arrive as QUIC datagrams: each is checked like any other event, sent once, and forgotten.

Datagrams have no sequence number, ring, acknowledgement or order, and do not affect verdicts. Python runs once per
datagram, and the extension hands one shared buffer to every subscriber's connection. A refused datagram is counted by
reason and gets no reply, which would cost more than the datagram did. A bad datagram never closes its connection.
Hubs do not forward datagrams to each other.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from broker.config import HubConfig
from broker.errors import FrameError, TopicError
from broker.hub.access.limits import NodeLimits
from broker.hub.component import Component
from broker.hub.metrics.metrics import HubMetrics, TopicCounters
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.protocol.codec import Message, decode, encode
from broker.protocol.topics.patterns import SubscribeOptions, SubscriptionTable, check_topic
from broker.protocol.wire import RESERVED_PREFIXES
from broker.transport import FanOutSet, Transport

__all__ = ["DatagramForwarder"]

MAX_ROUTES: Final = 1_000
"""Maximum number of topics whose datagram subscribers are cached. Beyond it the oldest entry is dropped, and rebuilt
when needed."""
REFUSAL_REASONS: Final = ("stranger", "bad", "reserved", "bad_topic", "denied", "over_rate")
"""The reasons for refusing a datagram, as they appear in the metrics."""


@dataclass(slots=True)
class _Route:
    """The cached recipients of one topic's datagrams. ``subscribers`` is the subscription table's own result, which is
    a new object after any change, so an identity check shows whether the entry is current."""

    subscribers: Mapping[int, SubscribeOptions]
    group: FanOutSet
    counters: TopicCounters


class DatagramForwarder(Component):
    """Checks the datagrams that spokes publish, and forwards them to the subscribers of their topics."""

    def __init__(
        self,
        transport: Transport,
        subscriptions: SubscriptionTable,
        limits: NodeLimits,
        metrics: HubMetrics,
        sessions: Sessions,
    ) -> None:
        self._sessions = sessions
        self._transport = transport
        self._subscriptions = subscriptions
        self._limits = limits
        self._metrics = metrics
        self._routes: dict[str, _Route] = {}
        self.refused = dict.fromkeys(REFUSAL_REASONS, 0)
        """Number of datagrams that were received and not forwarded, by reason."""

    def on_datagram(self, session: Session | None, payload: bytes) -> None:
        """Check and forward one datagram. ``session`` is None if its connection is not, or no longer, admitted."""
        if session is None or session.closing:
            self.refused["stranger"] += 1
            return
        try:
            message = decode(payload)
        except FrameError:
            self.refused["bad"] += 1
            return
        if (reason := self._refusal_reason(session, message.type)) is not None:
            self.refused[reason] += 1
            return
        route = self._route(message.type)
        delivered, dropped = (
            route.group.datagram(_stamp_publisher(session.node_id, message, payload)) if len(route.group) else (0, 0)
        )
        if not route.counters.labelled:
            route.counters = self._metrics.topic_with_events(message.type, "datagram", 1)
        route.counters.published += 1
        route.counters.originated += 1
        route.counters.delivered += delivered
        route.counters.dropped += dropped

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        """Clear the cached lists of datagram recipients, which would otherwise keep the closed connection alive until
        the topic's next datagram."""
        self._routes.clear()

    def on_tuned(self, config: HubConfig) -> None:
        self._routes.clear()  # their counters may belong to other labels now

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
        if not session.permissions.everything and not session.permissions.may("publish", topic):
            self._sessions.record_denial(session, "publish", topic)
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
    """Return a datagram with its true publisher in the meta, whatever it claimed, and without epoch or
    sequence number."""
    meta = message.meta or {}
    if meta.get("author") == node_id and "epoch" not in meta and "seq" not in meta:
        return payload
    rest = {key: value for key, value in meta.items() if key not in ("epoch", "seq")}
    return encode(message.type, message.detail, {**rest, "author": node_id})
