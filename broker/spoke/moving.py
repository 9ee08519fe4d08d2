"""Moves a spoke to another hub when its own is about to stop or cannot store (``hub.leaving``).

The two connections overlap. The spoke registers at the new hub while it still works at the old one, and switches in one
step when the new hub has answered. So no call finds it without a hub, and its operations always have a provider. The
old connection then only finishes its calls (former_hub.py).
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Any, Final

from broker.errors import Closed, FrameError
from broker.protocol.codec import decode, encode
from broker.protocol.messages import LeavingMessage
from broker.protocol.ticket import ANYBODY, Ticket
from broker.protocol.wire import LEAVING, CloseCode
from broker.spoke.component import Component
from broker.spoke.former_hub import FormerHub, MovingSpoke
from broker.spoke.options import transport_frame_limit

__all__ = ["HubMover"]

log = logging.getLogger("broker.spoke")

ATTEMPT_TIMEOUT: Final = 4.0
"""Seconds that one hub has to accept a moving spoke before the next is tried. A drain lasts 10 s by default."""
MAX_ATTEMPT_TIMEOUT: Final = 32.0
"""Seconds up to which that time doubles when a hub that cannot store asks again, so that a slow link gets through."""
URL_ATTEMPTS: Final = 5
"""How often a URL is dialled in the hope that a load balancer picks another hub."""
CONFIRM_TIMEOUT: Final = 1.0
"""Seconds that a closing spoke waits for its last results to reach a former hub."""


class HubMover(Component):
    """The spoke component that answers ``hub.leaving`` by moving to one of the hubs that the message lists."""

    def __init__(self, spoke: MovingSpoke) -> None:
        self._spoke, self._link = spoke, spoke.link
        self.controls = {LEAVING: self._on_leaving}
        self._task: asyncio.Task[None] | None = None
        self._former: set[FormerHub] = set()
        self._retry_timeout = ATTEMPT_TIMEOUT

    def on_hub_disconnected(self) -> None:
        self._retry_timeout = ATTEMPT_TIMEOUT
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def confirm(self) -> None:
        """Withdraw the spoke's operations at the hubs that it has left, and wait for a round trip to each."""
        for former in list(self._former):
            if former in self._former:
                await former.confirm()

    async def leave(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(CONFIRM_TIMEOUT):
                await self.confirm()

    def close(self) -> None:
        self.on_hub_disconnected()
        for former in list(self._former):
            former.close()

    def _on_leaving(self, detail: Any) -> None:
        if self._task is not None:
            self._task.cancel()
        self._task = asyncio.create_task(self._move(LeavingMessage.read_leniently(detail)), name="broker-move")

    async def _move(self, notice: LeavingMessage) -> None:
        """Try the hubs until one accepts the spoke, which cancels this task. If none does, tell the present hub not to
        wait."""
        timeout = self._retry_timeout if notice.needs_store else ATTEMPT_TIMEOUT
        for ticket in self._tickets(notice.hubs):
            attempt = _Attempt(self._spoke, notice, self._former)
            with suppress(TimeoutError, ValueError, Closed):
                async with asyncio.timeout(timeout):
                    await attempt.run(ticket, timeout)
        self._retry_timeout = min(2 * timeout, MAX_ATTEMPT_TIMEOUT)
        log.info("hub %s sends its spokes away, but this one has reached no other hub", self._link.hub_node_id[:10])
        self._link.control(LEAVING, {})

    def _tickets(self, hubs: list[str]) -> list[Ticket]:
        known, rng = self._link.hubs, self._link.rng
        if known.ticket is None:  # a listening spoke does not dial
            return []
        if known.primary == ANYBODY:
            return [known.nth(0)] * URL_ATTEMPTS
        tickets = [ticket for one in dict.fromkeys(hubs) if (ticket := known.find(one)) is not None]
        rng.shuffle(tickets)
        return tickets


class _Attempt:
    """One dial of another hub, which ``notice`` must name. If that hub answers the spoke's registration, it becomes
    the spoke's hub, and the present one is added to ``former``."""

    def __init__(self, spoke: MovingSpoke, notice: LeavingMessage, former: set[FormerHub]) -> None:
        self._spoke, self._link, self._notice, self._former = spoke, spoke.link, notice, former
        self._conn: int | None = None
        self._node_id = ""
        self._registration: dict[str, Any] = {}
        self._failed = asyncio.Event()

    async def run(self, ticket: Ticket, timeout: float) -> None:
        """Return when the attempt has failed. A success cancels the calling task."""
        link, connections = self._link, self._link.peer_connections
        token = connections.expect(self)
        try:
            # A search for the right address would replace the socket, and so end the present connection.
            link.connector.dial(token, ticket, timeout, search=False, hub_link=True)
            await self._failed.wait()
        finally:
            if link.connector.cancel(token):
                connections.on_dial_failed(token, "closed", None, "given up")
            connections.forget_dial(token)
            if self._conn is not None:
                connections.close(self._conn, CloseCode.NORMAL, "this connection is no longer needed")
                connections.detach(self._conn)

    def on_opened(self, conn: int, node_id: str, token: int) -> None:
        link = self._link
        self._conn, self._node_id = conn, node_id
        if node_id not in self._notice.hubs:
            self._failed.set()
            return
        link.set_receive_limit(conn, transport_frame_limit(link.options))
        self._registration = self._spoke.registration()
        invite = link.hubs.invite_for(node_id)
        detail = self._registration if invite is None else {**self._registration, "invite": invite}
        link.peer_connections.send(conn, [encode("hub.register", {**detail, "needsStore": self._notice.needs_store})])

    def on_frames(self, conn: int, frames: list[bytes]) -> None:
        """Switch to the new hub if it has sent its registration. The link then handles these frames itself."""
        link, left = self._link, self._link.hub_node_id
        try:
            if self._failed.is_set() or not link.up or all(decode(one).type != "hub.register" for one in frames):
                return
        except FrameError:
            self._failed.set()
            return
        self._conn = None
        self._former.add(FormerHub(self._spoke, self._former.discard))
        link.switch_to(conn, self._node_id)
        if (registration := self._spoke.registration()) != self._registration:
            link.control("hub.register", registration)
        log.info("hub %s sends its spokes away; moved to hub %s", left[:10], self._node_id[:10])

    def on_drained(self, conn: int) -> None: ...

    def on_closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        self._conn = None
        self._failed.set()

    def on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self._failed.set()
