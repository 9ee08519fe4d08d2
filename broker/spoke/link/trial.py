"""Finds out, on a temporary endpoint, whether a hub can be reached with sockets or relays that the spoke lacks.

Replacing a spoke's endpoint ends its direct connections and swarms, which work without a hub, and may expose a spoke
that was only on loopback. A hub that is merely down is no reason for either.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence

from broker.discovery.connector import Connector
from broker.protocol.ticket import Ticket
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock
from broker.runtime.ffi import Handler
from broker.spoke.link.network import QUICK_CLOSE_TIMEOUT, BoundTransport

__all__ = ["is_any_hub_reachable"]


async def is_any_hub_reachable(
    bind: Callable[[Handler], BoundTransport], hubs: Sequence[Ticket], clock: Clock, timeout: float
) -> bool:
    """Dial all ``hubs`` from the transport that ``bind`` opens, and return whether one of them answers within
    ``timeout`` seconds. No message is sent, so the hub does not see a spoke. Raises what ``bind`` raises."""
    trial = _Trial(bind, clock)
    try:
        for token, hub in enumerate(hubs, 1):
            with contextlib.suppress(ValueError):  # the spoke's own dial reports a malformed address
                trial.connector.dial(token, hub, timeout)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await trial.answered.wait()
        return trial.answered.is_set()
    finally:
        trial.close()


class _Trial:
    """The temporary transport, and its event handler."""

    def __init__(self, bind: Callable[[Handler], BoundTransport], clock: Clock) -> None:
        self.answered = asyncio.Event()
        self._bound = bind(self)
        self.connector = Connector(self._bound.transport, self._bound.endpoint, clock, self._on_failed)

    def close(self) -> None:
        self.connector.close()
        self._bound.detach()
        self._bound.close(QUICK_CLOSE_TIMEOUT)

    def _on_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        if code is not None:  # the hub itself has refused, which the spoke should hear
            self.answered.set()

    def opened(self, conn: int, node_id: str, incoming: bool, token: int) -> None:
        if self.connector.on_opened(conn, token) is not None:
            self._bound.transport.close_connection(conn, CloseCode.NORMAL, "this connection was only a trial")
            self.answered.set()

    def dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self.connector.on_dial_failed(token, kind, code, message)

    def frames(self, conn: int, frames: list[bytes]) -> None: ...
    def closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None: ...
    def drained(self, conn: int) -> None: ...
    def datagram(self, conn: int, payload: bytes) -> None: ...
    def batch_done(self, size: int) -> None: ...
