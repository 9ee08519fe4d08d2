"""What one NodeId may use of a hub, over all its connections.

Each limit has its config key (``limits.*_per_node``), its own error and its count in ``broker_limited_total``. Over the
publish rate nothing is dropped: the acknowledgements of that author wait until the rate allows what it has sent, and an
author that is not acknowledged stops when its buffer is full. One that goes on all the same is disconnected; what was
not acknowledged to it, it sends again when it is back. Not here: bounds of one connection, which the extension holds,
and the call table's own.
"""

from __future__ import annotations

import logging
import math
from typing import Any, Final

from broker.config import LimitsConfig
from broker.hub.component import Component, Scheduler
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.protocol.calls.answering import CallRefused
from broker.protocol.calls.table import CallTable
from broker.protocol.topics.patterns import SubscriptionTable
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock
from broker.transport import Transport

__all__ = ["MAX_EVENTS_OVER_RATE", "QUEUE_CHECK_INTERVAL", "NodeLimits", "TokenBucket"]

log = logging.getLogger("broker.hub")

MAX_EVENTS_OVER_RATE: Final = 65_536
"""Events that an author may be ahead of its rate: 16 topics' buffers of a spoke (protocol/topics/publication.py)."""
QUEUE_CHECK_INTERVAL: Final = 1.0
"""Seconds between looks at the queues: each holds a bounded number of bytes, so their sum cannot run away meanwhile."""


class TokenBucket:
    """A token bucket that may be overdrawn. It begins full, with one second's worth."""

    __slots__ = ("_rate", "_tokens", "_updated_at")

    def __init__(self, rate: float, now: float) -> None:
        self._rate, self._tokens, self._updated_at = rate, rate, now

    def take(self, count: int, now: float) -> float:
        """Takes ``count`` and returns how many are owed now."""
        self._tokens = min(self._rate, self._tokens + (now - self._updated_at) * self._rate) - count
        self._updated_at = now
        return max(-self._tokens, 0.0)

    def is_full(self, now: float) -> bool:
        self.take(0, now)
        return self._tokens >= self._rate


class NodeLimits(Component):
    """The limits of every NodeId at one hub."""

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
        self._config, self._transport, self._sessions, self._calls = config, transport, sessions, calls
        self._subscriptions, self._metrics, self._agenda, self._clock = subscriptions, metrics, agenda, clock
        self._buckets: dict[str, TokenBucket] = {}
        self._held_acks: dict[str, dict[tuple[int, str, str], Any]] = {}
        """NodeIds over their rate, and the newest acknowledgement that waits for each of their sequences."""
        self._next_queue_check = clock.monotonic() + QUEUE_CHECK_INTERVAL

    def tick(self, now: float) -> None:
        for node_id in [one for one in self._held_acks if not self._buckets[one].take(0, now)]:
            for (peer, _, _), detail in self._held_acks.pop(node_id).items():
                self._sessions.send(peer, "topic.ack", detail)
        if now >= self._next_queue_check:
            self._next_queue_check = now + QUEUE_CHECK_INTERVAL
            self._check_queues(now)

    def flush(self, now: float) -> float | None:
        owed = min((self._buckets[one].take(0, now) for one in self._held_acks), default=math.inf)
        # Not sooner than the clock can tell: a timer may come a little before its time.
        return max(min(self._next_queue_check, now + owed / self._config.publish_rate_per_node), now + 0.001)

    # Connections, operations, calls, subscriptions.

    def check_connection(self, node_id: str) -> str:
        """Why one more connection is too many, or nothing."""
        most = self._config
        if len(self._sessions) >= most.connections:
            self._metrics.record_limit("hub_connections")
            return f"the hub has {most.connections} connections, which is its limit (limits.connections)"
        if len(self._sessions.by_node.get(node_id, ())) >= most.connections_per_node:
            self._metrics.record_limit("connections")
            return (
                f"this NodeId has {most.connections_per_node} connections, which is the limit "
                "(limits.connections_per_node)"
            )
        return ""

    def check_operations(self, session: Session, ids: list[str]) -> int:
        """How many of the operations that it offers there is room for; it is told of the others."""
        most = self._config.operations_per_peer
        if len(ids) > most:
            self._metrics.record_limit("operations")
            message = (
                f"{len(ids)} operations of this connection, {most} is the limit (limits.operations_per_peer); "
                f"those from {ids[most]} on are not offered"
            )
            self._sessions.send_error(session.peer, "LIMIT", message, ids[most], "offer")
        return most

    def check_call(self, session: Session) -> CallRefused | None:
        """Why one more call is too many. A roll-call counts as often as it asks somebody, but is never refused for that
        alone: a hub may have more spokes than one NodeId may have calls."""
        most, table = self._config.calls_in_flight_per_node, self._calls
        if table.legs < most or sum(map(table.outgoing_legs, self._sessions.by_node[session.node_id])) < most:
            return None
        self._metrics.record_limit("calls_in_flight")
        message = (
            f"{most} calls of this NodeId are in flight, which is the limit (limits.calls_in_flight_per_node); a "
            "roll-call counts once for each spoke that it asks"
        )
        return CallRefused("EXECUTION_ERROR", message, {"retryable": True, "limit": "calls_in_flight"})

    def filter_subscriptions(self, session: Session, patterns: list[str]) -> list[str]:
        """Those of ``patterns`` that there is room for; it is told of the others."""
        most, table = self._config.subscriptions_per_node, self._subscriptions
        room = most - sum(map(table.count, self._sessions.by_node[session.node_id]))
        if len(patterns) <= room:
            return patterns
        known = set(table.patterns(session.peer))
        new = [pattern for pattern in dict.fromkeys(patterns) if pattern not in known]
        refused = set(new[max(room, 0) :])
        if refused:
            self._metrics.record_limit("subscriptions")
        for pattern in refused:
            message = f"this NodeId has {most} subscriptions, which is the limit (limits.subscriptions_per_node)"
            self._sessions.send_error(session.peer, "LIMIT", message, pattern, "subscribe")
        return [pattern for pattern in patterns if pattern not in refused]

    # The publish rate.

    def on_published(self, session: Session, count: int) -> None:
        """One batch of its events has been taken in."""
        node_id, now, rate = session.node_id, self._clock.monotonic(), self._config.publish_rate_per_node
        owed = self._bucket(node_id, now).take(count, now)
        if not owed:
            return
        if node_id not in self._held_acks:
            self._metrics.record_limit("publish_rate")
            self._held_acks[node_id] = {}
            self._agenda.schedule_flush(self)
            if session.assigned_sequences:  # it waits for no acknowledgement, so it must be told
                message = (
                    f"more than {rate:g} events/s of this NodeId, which is the limit (limits.publish_rate_per_node)"
                )
                self._sessions.send_error(
                    session.peer, "LIMIT", message, next(reversed(session.assigned_sequences)), "publish"
                )
        if owed > max(MAX_EVENTS_OVER_RATE, rate):
            why = f"{int(owed)} events ahead of its {rate:g} events/s (limits.publish_rate_per_node)"
            self._sessions.close(session.peer, CloseCode.LIMIT, f"{why}; what was not acknowledged is to be sent again")

    def allow_datagram(self, node_id: str) -> bool:
        """Whether one datagram more is within the rate. What is not is dropped: nothing waits for it."""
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
        """What topics send. The acknowledgements of those who are over their rate wait."""
        if self._held_acks and type == "topic.ack" and (session := self._sessions.get(peer)) is not None:
            held = self._held_acks.get(session.node_id)
            if held is not None:
                held[peer, detail["topic"], detail["epoch"]] = detail
                return
        self._sessions.send(peer, type, detail)

    # Queued bytes.

    def _check_queues(self, now: float) -> None:
        queued: dict[str, list[tuple[int, int]]] = {}
        for conn, size in self._transport.queued():
            if (session := self._sessions.get(conn)) is not None and not session.closing:
                queued.setdefault(session.node_id, []).append((size, conn))
        most = self._config.queued_bytes_per_node
        for sizes in queued.values():
            if (total := sum(size for size, _ in sizes)) > most:
                self._metrics.record_limit("queued_bytes")
                why = f"{total} bytes wait for this NodeId, the limit is {most} (limits.queued_bytes_per_node)"
                self._sessions.close(max(sizes)[1], CloseCode.LIMIT, why)
        for node_id in [
            one for one in self._buckets if one not in self._sessions.by_node and one not in self._held_acks
        ]:
            if self._buckets[node_id].is_full(now):
                del self._buckets[node_id]
