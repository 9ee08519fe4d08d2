"""The subscriber of ``broker bench --native``, which counts events in Rust.

It registers and subscribes like any spoke. After that the extension counts its frames without passing them to Python,
so the benchmark measures the hub and not the subscriber.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from broker import _gossip_ext as ext
from broker.discovery.connector import Connector
from broker.discovery.relays import plan_endpoint, read_authorities
from broker.errors import ConnectionLost, Unreachable
from broker.protocol.codec import decode, encode
from broker.protocol.ticket import Ticket
from broker.runtime.clock import SystemClock
from broker.runtime.ffi import attach
from broker.spoke.options import SpokeOptions

__all__ = ["NativeReader", "native_reader"]

CONNECT_SECONDS = 20.0
POLL_SECONDS = 0.005


class NativeReader:
    """A minimal benchmark subscriber that counts events in Rust without decoding them, on an endpoint and connection of
    its own. It implements ``broker.runtime.ffi.Handler``."""

    def __init__(self, endpoint: ext.Endpoint, topic: str, expected: int, quiet: float) -> None:
        self._endpoint, self._topic, self._expected, self._quiet = endpoint, topic, expected, quiet
        self._conn: int | None = None
        self.subscribed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.connector = Connector(endpoint, endpoint, SystemClock(), self._on_dial_failed)

    def opened(self, conn: int, node_id: str, incoming: bool, token: int) -> None:
        if self.connector.on_opened(conn, token) is None:
            return
        self._conn = conn
        registration = {"operations": [], "protocol": 1, "name": "bench counts", "capabilities": ["topic.ack"]}
        # The hub answers this call only after it has processed the subscription.
        call = {"requestId": "ready", "operationId": "hub.topics", "input": None}
        hello = [
            encode("hub.register", registration),
            encode("__subscribe", {"topics": [self._topic], "patience": self._quiet}),
            encode("call.requested", call),
        ]
        self._endpoint.send(conn, hello)

    def frames(self, conn: int, frames: list[bytes]) -> None:
        for frame in frames:
            message = decode(frame)
            if message.type in ("call.responded", "call.error") and not self.subscribed.done():
                self.subscribed.set_result(None)

    def closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        if conn != self._conn:
            return
        self._conn = None
        self._fail(ConnectionLost(f"the hub closed the connection: {reason}", close_code=code, reason=reason))

    def drained(self, conn: int) -> None:
        """Ignore the notification that the send queue has capacity again, because this subscriber never
        waits to send."""

    def dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self.connector.on_dial_failed(token, kind, code, message)

    def _on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self._fail(Unreachable(f"the hub did not answer: {message}"))

    def datagram(self, conn: int, payload: bytes) -> None:
        """Ignore a datagram; the benchmark sends none."""

    def batch_done(self, size: int) -> None:
        """Ignore the notification that a batch of network input has been handled, because this subscriber buffers
        nothing."""

    def _fail(self, error: Exception) -> None:
        if not self.subscribed.done():
            self.subscribed.set_exception(error)

    async def count(self) -> dict[str, Any]:
        """Count the incoming events until all have arrived or none has for a while, and return the benchmark's result
        for this subscriber.

        This polls the connection's frame counter. The few other frames that the hub sends (``topic.head``) are counted
        too, so the count is capped at the expected number.
        """
        assert self._conn is not None
        self._endpoint.count_only(self._conn)
        before = self._frames()
        received, ended = 0, time.perf_counter()
        while received < self._expected and time.perf_counter() - ended < self._quiet * (1 if received else 10):
            await asyncio.sleep(POLL_SECONDS)
            if (now := self._frames() - before) > received:
                received, ended = now, time.perf_counter()
        return {"received": min(received, self._expected), "ended": ended, "latencies": [], "verdict": None}

    def _frames(self) -> int:
        stats = self._endpoint.stats(self._conn) if self._conn is not None else None
        return stats.frames_received if stats is not None else 0


@asynccontextmanager
async def native_reader(
    ticket: str, options: SpokeOptions, topic: str, expected: int, quiet: float
) -> AsyncIterator[NativeReader]:
    """Connect a benchmark subscriber that counts events in Rust, with an endpoint of its own, and yield it once it is
    subscribed to ``topic``."""
    hub = Ticket.decode(ticket)
    address, relays = plan_endpoint(hub, options.relays)
    endpoint = ext.Endpoint.bind(
        ext.generate_secret(), bind=address, relay_urls=relays, relay_ca=read_authorities(options.relay_ca)
    )
    try:
        reader = NativeReader(endpoint, topic, expected, quiet)
        detach = attach(endpoint, reader)
        reader.connector.dial(1, hub)
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                await reader.subscribed
            yield reader
        finally:
            reader.connector.close()
            detach()
    finally:
        endpoint.close(0.1)
