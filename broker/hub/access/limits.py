"""Enforces the resource limits of each NodeId, summed over all its connections.

Each limit has a config key (``limits.*_per_node``), an error of its own and a label in ``broker_limited_total``.

Events above the publish rate are not dropped. Their acknowledgements are held until the rate allows them, and a
publisher without acknowledgements stops when its buffer is full. One that continues anyway is disconnected, and resends
its unacknowledged events when it reconnects. HTTP requests are charged before they publish, and delay their own
responses (hub/http/api.py).

The limits of a single connection are enforced by the extension and by the call table.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from typing import Any, Final

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from broker.config import LimitsConfig
from broker.errors import TopicError
from broker.hub.component import Component, Scheduler
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.protocol.calls.answering import CallRefused
from broker.protocol.calls.table import CallTable
from broker.protocol.liveness import Liveness
from broker.protocol.topics.patterns import SubscriptionTable
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock
from broker.transport import Transport

__all__ = ["MAX_EVENTS_OVER_RATE", "QUEUE_CHECK_INTERVAL", "NodeLimits", "TokenBucket"]


MAX_EVENTS_OVER_RATE: Final = 65_536
"""The number of events by which a publisher may exceed its rate limit before it is disconnected. It equals a spoke's
send buffers for 16 topics (protocol/topics/publication.py)."""
QUEUE_CHECK_INTERVAL: Final = 1.0
"""Seconds between checks of the limit on the bytes that wait to be sent to each NodeId. Every single queue is bounded,
so their sum is bounded between checks too."""

SUBSCRIPTION_LIMIT = "this NodeId has {} subscriptions, which is the limit (limits.subscriptions_per_node)"


class TokenBucket:
    """A token bucket for rate limiting that can go into debt. It starts full, with one second's worth of tokens."""

    __slots__ = ("_rate", "_tokens", "_updated_at")

    def __init__(self, rate: float, now: float) -> None:
        self._rate = rate
        self._tokens = rate
        self._updated_at = now

    def take(self, count: int, now: float) -> float:
        """Take ``count`` tokens and return the bucket's debt, which is 0 while the rate is respected."""
        self._tokens = min(self._rate, self._tokens + (now - self._updated_at) * self._rate) - count
        self._updated_at = now
        return max(-self._tokens, 0.0)

    def delay(self, now: float) -> float:
        """Return the seconds until the bucket has a whole token."""
        self.take(0, now)
        return max(1 - self._tokens, 0.0) / self._rate

    def is_full(self, now: float) -> bool:
        self.take(0, now)
        return self._tokens >= self._rate


class NodeLimits(Component, Collector):
    """Enforces a hub's limits on the connections, operations, calls, subscriptions, publish rate and queued bytes of
    each NodeId."""

    def __init__(
        self,
        config: LimitsConfig,
        transport: Transport,
        sessions: Sessions,
        calls: CallTable,
        subscriptions: SubscriptionTable,
        metrics: HubMetrics,
        agenda: Scheduler,
        clock: Clock,
    ) -> None:
        self._config = config
        self._transport = transport
        self._sessions = sessions
        self._calls = calls
        self._subscriptions = subscriptions
        self._metrics = metrics
        self._agenda = agenda
        self._clock = clock
        self._buckets: dict[str, TokenBucket] = {}
        self._held_acks: dict[str, dict[tuple[int, str, str], Any]] = {}
        """The acknowledgements that the hub delays in order to slow down publishers that exceed their rate limit, by
        NodeId.

        Only the newest is held for each connection, topic and epoch (one run of a publisher's sequence numbers).
        """
        self._release_at: dict[str, float] = {}
        """For each of those NodeIds, when the rate allows the last event whose acknowledgement is held."""
        self._prepaid: dict[int, int] = {}
        """For each connection that uses `prepay`, the number of charged events that have yet to arrive."""
        self._next_queue_check = clock.monotonic() + QUEUE_CHECK_INTERVAL
        metrics.registry.register(self)

    def collect(self) -> Iterator[Metric]:
        yield GaugeMetricFamily("broker_connections", "Connections of spokes and other hubs.", len(self._sessions))
        yield GaugeMetricFamily("broker_connections_limit", "The setting limits.connections.", self._config.connections)

    def tick(self, now: float) -> None:
        for node_id in [one for one, due in self._release_at.items() if due <= now]:
            del self._release_at[node_id]
            for (peer, _, _), detail in self._held_acks.pop(node_id).items():
                self._sessions.acknowledge(peer, detail)
        if now >= self._next_queue_check:
            self._next_queue_check = now + QUEUE_CHECK_INTERVAL
            self._check_queues(now)

    def flush(self, now: float) -> float | None:
        due = min(self._release_at.values(), default=math.inf)
        # At least 1 ms ahead, because a timer may fire slightly early.
        return max(min(self._next_queue_check, due), now + 0.001)

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        self._prepaid.pop(session.peer, None)

    # Connections, operations, calls, subscriptions.

    def check_connection(self, node_id: str) -> str:
        """Return the reason to refuse another connection of this NodeId, or an empty string if the limits allow it.

        At a limit, the connection of an absent spoke is closed in favour of the new one.
        """
        limits = self._config
        own = self._sessions.by_node.get(node_id, {})
        if not self._make_capacity(own.values(), limits.connections_per_node):
            self._metrics.record_limit("connections")
            return (
                f"this NodeId has {limits.connections_per_node} connections, which is the limit "
                "(limits.connections_per_node)"
            )
        if not self._make_capacity(self._sessions.values(), limits.connections):
            self._metrics.record_limit("hub_connections")
            return f"the hub has {limits.connections} connections, which is its limit (limits.connections)"
        return ""

    def _make_capacity(self, sessions: Collection[Session], limit: int) -> bool:
        """Return whether one more connection fits beside ``sessions``, after closing an absent one if necessary."""
        if len(sessions) < limit:
            return True
        absent = [one for one in sessions if one.liveness is Liveness.ABSENT]
        if len(sessions) - sum(one.closing for one in absent) < limit:
            return True
        if (evicted := next((one for one in absent if not one.closing), None)) is not None:
            self._sessions.close_absent(evicted, "the hub is at a limit of connections")
        return evicted is not None

    def check_operations(self, session: Session, ids: list[str]) -> int:
        """Return the maximum number of RPC operations that a connection may offer, and send the spoke an error if the
        operations in ``ids`` exceed it."""
        limit = self._config.operations_per_peer
        if len(ids) > limit:
            self._metrics.record_limit("operations")
            message = (
                f"{len(ids)} operations of this connection, {limit} is the limit (limits.operations_per_peer); "
                f"those from {ids[limit]} on are not offered"
            )
            self._sessions.send_error(session.peer, "LIMIT", message, ids[limit], "offer")
        return limit

    def check_call(self, session: Session) -> CallRefused | None:
        """Return a refusal if the session's NodeId has reached its limit of calls in flight, otherwise None.

        A scatter-gather call counts once for each spoke that it asks. It is never refused for its own size, because a
        hub may have more spokes than the limit.
        """
        limit = self._config.calls_in_flight_per_node
        table = self._calls
        if table.legs < limit or sum(map(table.outgoing_legs, self._sessions.open_peers(session.node_id))) < limit:
            return None
        self._metrics.record_limit("calls_in_flight")
        message = (
            f"{limit} calls of this NodeId are in flight, which is the limit (limits.calls_in_flight_per_node); a "
            "roll-call counts once for each spoke that it asks"
        )
        return CallRefused("EXECUTION_ERROR", message, {"retryable": True, "limit": "calls_in_flight"})

    def filter_subscriptions(self, session: Session, patterns: list[str]) -> list[str]:
        """Return the patterns that fit within the NodeId's subscription limit, and send an error for each of the
        others."""
        limit = self._config.subscriptions_per_node
        table = self._subscriptions
        capacity = limit - self._count_subscriptions(session)
        if len(patterns) <= capacity:
            return patterns
        known = set(table.patterns(session.peer))
        new = [pattern for pattern in dict.fromkeys(patterns) if pattern not in known]
        refused = set(new[max(capacity, 0) :])
        if refused:
            self._metrics.record_limit("subscriptions")
        for pattern in refused:
            self._sessions.send_error(session.peer, "LIMIT", SUBSCRIPTION_LIMIT.format(limit), pattern, "subscribe")
        return [pattern for pattern in patterns if pattern not in refused]

    def check_subscriptions(self, session: Session, count: int) -> None:
        """Raise TopicError unless ``count`` more patterns fit within the NodeId's subscription limit."""
        if self._count_subscriptions(session) + count > (limit := self._config.subscriptions_per_node):
            self._metrics.record_limit("subscriptions")
            raise TopicError(SUBSCRIPTION_LIMIT.format(limit), code="LIMIT")

    def _count_subscriptions(self, session: Session) -> int:
        peers = self._sessions.open_peers(session.node_id)
        return sum(self._subscriptions.count(peer) + self._sessions[peer].log_patterns for peer in peers)

    # The publish rate.

    def publish_delay(self, node_id: str) -> float:
        """Return the seconds until the publish rate allows another event of a NodeId."""
        now = self._clock.monotonic()
        return self._bucket(node_id, now).delay(now)

    def prepay(self, peer: int, node_id: str) -> None:
        """Charge an event that is about to arrive. The caller waits for `publish_delay` itself.

        From now on, the connection's acknowledgements are not held.
        """
        now = self._clock.monotonic()
        self._prepaid[peer] = self._prepaid.get(peer, 0) + 1
        self._bucket(node_id, now).take(1, now)

    def on_published(self, session: Session, count: int) -> None:
        """Charge ``count`` events to the session's publish rate limit. Above the limit, delay acknowledgements or
        disconnect."""
        if session.peer in self._prepaid and self._prepaid[session.peer] >= count:  # `prepay` has charged them
            self._prepaid[session.peer] -= count
            return
        node_id = session.node_id
        now = self._clock.monotonic()
        rate = self._config.publish_rate_per_node
        owed = self._bucket(node_id, now).take(count, now)
        if not owed:
            return
        self._release_at[node_id] = now + owed / rate
        if node_id not in self._held_acks:
            self._metrics.record_limit("publish_rate")
            self._held_acks[node_id] = {}
            self._agenda.schedule_flush(self)
            if session.assigned_sequences:  # this publisher does not wait for acknowledgements, so send it an error
                message = (
                    f"more than {rate:g} events/s of this NodeId, which is the limit (limits.publish_rate_per_node)"
                )
                self._sessions.send_error(
                    session.peer, "LIMIT", message, next(reversed(session.assigned_sequences)), "publish"
                )
        if owed > max(MAX_EVENTS_OVER_RATE, rate):  # withheld acknowledgements have not slowed it down
            reason = f"{int(owed)} events ahead of its {rate:g} events/s (limits.publish_rate_per_node)"
            self._sessions.close(
                session.peer, CloseCode.LIMIT, f"{reason}; what was not acknowledged is to be sent again"
            )

    def allow_datagram(self, node_id: str) -> bool:
        """Charge one datagram to the NodeId's publish rate. Return False if it exceeds the rate and must be dropped."""
        now = self._clock.monotonic()
        bucket = self._bucket(node_id, now)
        if bucket.take(0, now):
            return False
        bucket.take(1, now)
        return True

    def _bucket(self, node_id: str, now: float) -> TokenBucket:
        if (bucket := self._buckets.get(node_id)) is None:
            bucket = self._buckets[node_id] = TokenBucket(self._config.publish_rate_per_node, now)
        return bucket

    def send(self, peer: int, type: str, detail: Any) -> None:
        """Send a topic message to a peer, but hold back acknowledgements for a NodeId that is above its
        publish rate."""
        if type != "topic.ack":
            self._sessions.send(peer, type, detail)
        elif self._held_acks and (session := self._sessions.get(peer)) and self._is_held(session):
            self._held_acks[session.node_id][peer, detail["topic"], detail["epoch"]] = detail
        else:
            self._sessions.acknowledge(peer, detail)

    def _is_held(self, session: Session) -> bool:
        return session.node_id in self._held_acks and session.peer not in self._prepaid

    # Queued bytes.

    def _check_queues(self, now: float) -> None:
        """Close the fullest connection of each NodeId with too many queued bytes, and forget idle token buckets."""
        queued: dict[str, list[tuple[int, int]]] = {}
        for conn, size in self._transport.queued():
            if (session := self._sessions.get(conn)) is not None and not session.closing and not session.is_hub:
                queued.setdefault(session.node_id, []).append((size, conn))
        limit = self._config.queued_bytes_per_node
        for sizes in queued.values():
            if (total := sum(size for size, _ in sizes)) > limit:
                self._metrics.record_limit("queued_bytes")
                reason = f"{total} bytes wait for this NodeId, the limit is {limit} (limits.queued_bytes_per_node)"
                self._sessions.close(max(sizes)[1], CloseCode.LIMIT, reason)
        for node_id in [
            one for one in self._buckets if one not in self._sessions.by_node and one not in self._held_acks
        ]:
            if self._buckets[node_id].is_full(now):
                del self._buckets[node_id]
