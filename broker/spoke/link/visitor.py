"""A temporary transport that only dials. It tests ways to a hub, for a spoke's upkeep and for ``broker doctor``."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from broker.discovery.connector import Connector
from broker.errors import FrameError
from broker.protocol.codec import decode
from broker.protocol.registration import Registration, parse
from broker.protocol.ticket import Ticket
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock
from broker.runtime.ffi import Handler
from broker.runtime.off_loop import wait_closed
from broker.spoke.link.network import BoundTransport

__all__ = ["Visit", "Visitor"]


class Visit:
    """One dial, and the connection that it makes."""

    def __init__(self) -> None:
        self.conn: int | None = None
        self.registration: Registration | None = None
        self.end: tuple[bool, int | None, str] | None = None
        """Whether the peer refused, the close code, and the reason why the dial failed or the connection ended."""


class Visitor:
    """The transport that ``bind`` opens, and the `Handler` of its events."""

    def __init__(self, bind: Callable[[Handler], BoundTransport], clock: Clock) -> None:
        self._visits: list[Visit] = []
        self.answered = asyncio.Event()
        """Set when a peer has accepted a connection, or has itself refused one."""
        self.bound = bind(self)
        self._connector = Connector(self.bound.transport, self.bound.endpoint, clock, self._on_failed)

    def dial(self, ticket: Ticket, timeout: float, *, search: bool = True) -> Visit:
        """Start dialling a node. A malformed address ends the visit immediately."""
        self._visits.append(visit := Visit())
        try:
            self._connector.dial(len(self._visits), ticket, timeout, search=search)
        except ValueError as error:
            visit.end = False, None, str(error)
        return visit

    async def close(self, timeout: float) -> None:
        """Close the transport, waiting at most ``timeout`` seconds to notify peers."""
        self._connector.close()
        self.bound.detach()
        self.bound.close(timeout)
        await wait_closed(self.bound.is_closing)

    def _on_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self._visits[token - 1].end = kind == "refused", code, message
        if code is not None:
            self.answered.set()

    def opened(self, conn: int, node_id: str, incoming: bool, token: int) -> None:
        if not incoming and (dial := self._connector.on_opened(conn, token)) is not None:
            self._visits[dial - 1].conn = conn
            self.answered.set()

    def frames(self, conn: int, frames: list[bytes]) -> None:
        for visit in self._visits:
            if visit.conn == conn and visit.registration is None:
                with contextlib.suppress(FrameError):
                    kind, detail, _meta = decode(frames[0])
                    visit.registration = parse(detail, from_hub=True) if kind == "hub.register" else None

    def closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        for visit in self._visits:
            if visit.conn == conn:
                visit.end = remote and code not in (None, CloseCode.NORMAL, CloseCode.GOING_AWAY), code, reason

    def dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self._connector.on_dial_failed(token, kind, code, message)

    def drained(self, conn: int) -> None: ...
    def datagram(self, conn: int, payload: bytes) -> None: ...
    def batch_done(self, size: int) -> None: ...
