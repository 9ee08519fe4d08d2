"""A peer that repeatedly violates the protocol, for scenarios which show that other spokes are not affected.

It implements only three kinds of violation. The test suite covers the others.
"""

from __future__ import annotations

import asyncio
import itertools
from typing import Final

from broker import _gossip_ext as ext
from broker.discovery.connector import Connector
from broker.protocol.codec import encode
from broker.protocol.ticket import Ticket
from broker.runtime.clock import SystemClock
from broker.runtime.ffi import attach

__all__ = ["KINDS", "misbehave"]

PAUSE: Final = 0.5
"""Seconds between two protocol violations that the testbed's misbehaving client sends."""
KINDS: Final = {
    "json": b"{this is not JSON",
    "words": encode("hub.nonsense", {}),
    "answers": encode("call.responded", {"requestId": "nobody-asked", "output": 1}),
}


class _Misfit:
    """A raw client that registers with a hub, sends an invalid message on request, and reconnects when it
    is dropped."""

    def __init__(self, ticket: Ticket, violation: bytes) -> None:
        self._ticket = ticket
        self._violation = violation
        self._endpoint = ext.Endpoint.bind(ext.generate_secret(), bind="0.0.0.0:0")
        self._connector = Connector(self._endpoint, self._endpoint, SystemClock(), self._on_dial_failed)
        self._detach = attach(self._endpoint, self)
        self._tokens = itertools.count(1)
        self._conn: int | None = None
        self._dialling = False

    def send_violation(self) -> None:
        if self._conn is not None:
            self._endpoint.send(self._conn, [self._violation])
        elif not self._dialling:
            self._dialling = True
            self._connector.dial(next(self._tokens), self._ticket)

    def close(self) -> None:
        self._connector.close()
        self._detach()
        self._endpoint.close()

    # broker.runtime.ffi.Handler

    def opened(self, conn: int, node_id: str, incoming: bool, token: int) -> None:
        if self._connector.on_opened(conn, token) is None:
            return
        self._conn = conn
        self._dialling = False
        self._endpoint.send(conn, [encode("hub.register", {"name": "misfit", "operations": [], "protocol": 1})])

    def frames(self, conn: int, frames: list[bytes]) -> None: ...

    def closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        if conn == self._conn:
            self._conn = None

    def drained(self, conn: int) -> None: ...

    def dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self._connector.on_dial_failed(token, kind, code, message)

    def _on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self._dialling = False

    def datagram(self, conn: int, payload: bytes) -> None: ...

    def batch_done(self, size: int) -> None: ...


async def misbehave(ticket: str, kind: str) -> None:
    """Send the protocol violation ``kind`` to the hub of ``ticket`` repeatedly, until cancelled."""
    misfit = _Misfit(Ticket.decode(ticket), KINDS[kind])
    try:
        while True:
            misfit.send_violation()
            await asyncio.sleep(PAUSE)
    finally:
        misfit.close()
