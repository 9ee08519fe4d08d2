"""The connection through which the HTTP requests of one token reach the hub's router.

It has no socket, and sends the messages that a spoke would send. So admission, scopes, limits and storage apply to it
unchanged. It keeps no event and never reconnects: an HTTP client without an acknowledgement repeats its request.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import orjson

from broker.errors import BrokerError, EventTooLarge, HubAway, call_error
from broker.hub.http.shares import Shares
from broker.hub.metrics.metrics import HubMetrics
from broker.protocol.codec import encode
from broker.protocol.topics.patterns import check_topic
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Timer
from broker.transport.base import BaseConnection, StatsSnapshot
from broker.transport.websocket.framing import read_server_frames
from broker.transport.websocket.server import WebSocketServer

__all__ = ["HttpConnection", "LimitReached"]

MAX_HTTP_TOPICS: Final = 1_000
"""The most topics of a connection with unacknowledged events. It can always remember that many sequences."""
MAX_HTTP_UNACKED: Final = 128
"""The most unacknowledged events of one topic, including those whose requests have timed out."""
IDLE_SECONDS: Final = 300.0
"""Seconds after its last message at which a connection closes. No request waits that long."""
FLEET_TOPICS: Final = 100
FLEET_IDLE_SECONDS: Final = 8 * 86_400.0
"""`IDLE_SECONDS` from `FLEET_TOPICS` sequences on, so that a weekly job does not start them all again."""


class LimitReached(BrokerError):
    """A request was refused at a limit, and has had no effect."""

    code = "LIMIT"

    def __init__(self, message: str, retry_after: int = 1) -> None:
        super().__init__(message)
        self.retry_after = retry_after


@dataclass(slots=True)
class _Sequence:
    """A connection's events on one topic. ``waiting`` has a future for each event after the number ``acked``."""

    epoch: str = field(default_factory=lambda: secrets.token_hex(8))
    acked: int = 0
    waiting: list[asyncio.Future[dict[str, Any]]] = field(default_factory=list)


class HttpConnection(BaseConnection):
    """Publishes and calls as ``node_id``. ``on_ended`` is called with that NodeId when the connection has closed.

    ``shares`` counts the sequences of all connections. A topic whose sequence is forgotten continues in a new epoch.
    """

    def __init__(
        self,
        owner: WebSocketServer,
        node_id: str,
        shares: Shares,
        metrics: HubMetrics,
        on_ended: Callable[[str], object],
    ) -> None:
        super().__init__(owner, StatsSnapshot("http", ""))
        self._shares = shares
        self._metrics = metrics
        self._on_ended = on_ended
        self._answered = asyncio.Event()
        self._closed = asyncio.Event()
        self._close_reason = ""
        self._unacked: dict[str, _Sequence] = {}
        """The sequences with unacknowledged events, by topic."""
        self._acked: OrderedDict[str, _Sequence] = OrderedDict()
        """The other sequences, least recently used first."""
        self._calls: dict[str, asyncio.Future[Any]] = {}
        self._idle_timer: Timer | None = None
        self.store_failure: str | None = None
        """Why the store takes no events, if the hub has said so since its last acknowledgement."""
        owner.register(self, node_id, None)
        self._send("hub.register", {"capabilities": ["topic.ack"]})

    async def wait_registered(self) -> None:
        """Wait until the router has accepted the connection. Raise LimitReached if it has not."""
        await self._answered.wait()
        if self.closing:
            raise LimitReached(self._close_reason)

    async def wait_while_open(self, seconds: float) -> None:
        """Wait for some time, or until the connection closes."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._closed.wait()

    def publish(self, topic: str, detail: Any, meta: dict[str, Any]) -> asyncio.Future[dict[str, Any]]:
        """Send an event. The future gets its topic, author, epoch and number when the hub has acknowledged it."""
        check_topic(topic)
        if topic not in self._unacked and len(self._unacked) >= MAX_HTTP_TOPICS:
            raise LimitReached(f"{MAX_HTTP_TOPICS} topics of this token have unacknowledged events")
        known = self._unacked.get(topic) or self._acked.get(topic)
        sequence = known or _Sequence()
        if len(sequence.waiting) >= MAX_HTTP_UNACKED:
            raise LimitReached(f"{MAX_HTTP_UNACKED} events of this token on {topic} are unacknowledged")
        seq = sequence.acked + len(sequence.waiting) + 1
        now = int(self.owner.clock.time() * 1000)
        self._send(topic, detail, {"author": self.node_id, "epoch": sequence.epoch, "seq": seq, "ts": now, **meta})
        if known is None:
            self._make_room()
        self._acked.pop(topic, None)
        self._unacked[topic] = sequence
        self._send("topic.flush", {})
        sequence.waiting.append(asyncio.Future())
        return sequence.waiting[-1]

    @property
    def _sequence_count(self) -> int:
        return len(self._unacked) + len(self._acked)

    def _make_room(self) -> None:
        """Count a new sequence, or forget the least recently used one in its favour."""
        if self._sequence_count < MAX_HTTP_TOPICS or self._shares.has_room(self.node_id):
            self._shares.take(self.node_id)
        else:
            self._acked.popitem(last=False)
            self._metrics.record_limit("http_sequences")

    async def call(
        self, operation: str, input: Any, timeout: float, to: str | None = None, headers: dict[str, str] | None = None
    ) -> Any:
        """Return a call's output, or the first item of a stream. The hub enforces the timeout; cancelling aborts."""
        request = {"requestId": (id := secrets.token_hex(8)), "operationId": operation, "input": input, "stream": False}
        request["timeoutMs"] = max(1, round(timeout * 1000))
        if to is not None:
            request["target"] = to
        if headers:
            request["headers"] = headers
        self._send("call.requested", request)
        try:
            return await self._calls.setdefault(id, asyncio.Future())
        finally:
            if self._calls.pop(id, None) is not None and not self.closing:
                self._send("call.aborted", {"requestId": id})

    def _send(self, type: str, detail: Any, meta: dict[str, Any] | None = None) -> None:
        if self.closing:
            raise HubAway(self._close_reason, retryable=False)
        if (size := len(frame := encode(type, detail, meta))) > (limit := self.owner.max_frame_bytes):
            message = f"the message has {size} bytes with its metadata, but limits.max_frame_bytes is {limit}"
            raise EventTooLarge(message, size=size, limit=limit)
        self.on_frame(frame)
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        seconds = FLEET_IDLE_SECONDS if self._sequence_count >= FLEET_TOPICS else IDLE_SECONDS
        self._idle_timer = self.owner.clock.call_later(seconds, self.close, CloseCode.NORMAL, "no HTTP requests")

    def write(self, data: list[bytes]) -> None:
        self._answered.set()
        for message in map(orjson.loads, read_server_frames(b"".join(data))):
            type = message["type"]
            detail = message["detail"]
            if type == "topic.ack":
                self._on_ack(detail["topic"], detail["epoch"], detail["seq"])
            elif type in ("call.responded", "call.completed"):
                _settle(self._calls.pop(detail["requestId"], None), detail.get("output"))
            elif type == "call.error":
                error = call_error(detail["code"], detail["message"], detail.get("details"))
                _settle(self._calls.pop(detail["requestId"], None), error)
            elif type == "hub.error" and detail["code"] == "STORE_FAILS":
                self.store_failure = detail["message"]
            elif type == "hub.error" and detail["code"] != "NOT_KEPT":  # that one only warns of an ignored ttl
                self._on_refusal(detail["about"], detail["code"], detail["message"])

    def _on_refusal(self, topic: str, code: str, message: str) -> None:
        """Fail a topic's events, and forget its sequence so that they leave no gap."""
        if sequence := self._unacked.pop(topic, None) or self._acked.pop(topic, None):
            self._shares.release(self.node_id)
            for future in sequence.waiting:
                _settle(future, call_error(code, message))

    def _on_ack(self, topic: str, epoch: str, seq: int) -> None:
        one = self._unacked.get(topic)
        if one is None or one.epoch != epoch:
            return
        while one.waiting and one.acked < seq:
            one.acked += 1
            self.store_failure = None
            _settle(one.waiting.pop(0), {"topic": topic, "author": self.node_id, "epoch": epoch, "seq": one.acked})
        if not one.waiting:
            self._acked[topic] = self._unacked.pop(topic)

    def start_close(self, code: int, reason: str) -> None:
        self._close_reason = reason
        self._closed.set()
        self._answered.set()
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        for future in (*self._calls.values(), *(each for one in self._unacked.values() for each in one.waiting)):
            _settle(future, HubAway(f"the request was interrupted: {reason}", retryable=False))
        self._shares.release(self.node_id, self._sequence_count)
        self.on_closed(code, reason, False)
        self._on_ended(self.node_id)


def _settle(future: asyncio.Future[Any] | None, outcome: Any) -> None:
    """Give a future its result or its error, unless nobody waits for it."""
    if future is not None and not future.done():
        (future.set_exception if isinstance(outcome, BrokerError) else future.set_result)(outcome)
