"""Moves a spoke to another hub when its own is about to stop, cannot store or has too many spokes (``hub.leaving``).

The two connections overlap. The spoke registers at the new hub while it still works at the old one, and switches in one
step when the new hub has answered. So no call finds it without a hub, and its operations always have a provider. The
old connection then only finishes its calls.

The spoke offers its operations at the new hub only after the switch. So no call is sent over a connection that may yet
be given up.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol

from broker.errors import Closed, FrameError
from broker.protocol.codec import decode, encode, request_id_of
from broker.protocol.messages import LeavingMessage
from broker.protocol.ticket import ANYBODY, Ticket
from broker.protocol.wire import BINARY_PACKET_MARK, LEAVING, CloseCode
from broker.spoke.calls.client import CallClient
from broker.spoke.calls.server import CallServer
from broker.spoke.component import Component, Control
from broker.spoke.direct.manager import DirectManager
from broker.spoke.link.link import Link

__all__ = ["HubMover"]

log = logging.getLogger("broker.spoke")

ATTEMPT_TIMEOUT: Final = 4.0
"""Seconds for the dial of one hub, and again for its answer, before the next is tried. A default drain lasts 10 s."""
LAST_ANSWER_TIMEOUT: Final = 20.0
"""Seconds for the answer when no other hub is left to try. A rebalance waits 25 s for a spoke."""
MAX_ATTEMPT_TIMEOUT: Final = 32.0
"""Seconds up to which `ATTEMPT_TIMEOUT` doubles, so that a slow link gets through: when a URL has been slow, and when
a hub that cannot store asks again."""
URL_ATTEMPTS: Final = 5
"""How often a URL is dialled in the hope that a load balancer picks another hub."""
CONFIRM_TIMEOUT: Final = 1.0
"""Seconds that a closing spoke waits for its last results to reach a former hub."""
HANDOVER_DELAY: Final = 0.5
"""Seconds for which a spoke offers its operations at both hubs, so that every hub learns of the new offer before the
old one ends."""
PING_TIMEOUT: Final = 10.0
"""Seconds that a hub has to confirm what the spoke has sent."""
POLL_INTERVAL: Final = 0.05
"""Seconds between checks whether the calls on the connection have ended."""


class MovingSpoke(Protocol):
    """The part of `SpokeRuntime` that a move to another hub uses."""

    link: Link
    calls: CallClient
    answers: CallServer
    directs: DirectManager
    controls: dict[str, Control]

    def registration(self, *, offering: bool = True) -> dict[str, Any]: ...


class HubMover(Component):
    """The spoke component that answers ``hub.leaving`` by moving to one of the hubs that the message lists."""

    def __init__(self, spoke: MovingSpoke) -> None:
        self._spoke = spoke
        self._link = spoke.link
        self.controls = {LEAVING: self._on_leaving}
        self._task: asyncio.Task[None] | None = None
        self._former: set[_FormerHub] = set()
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
        tickets = self._tickets(notice.hubs)
        while tickets:
            ticket = tickets.pop(0)
            answer_timeout = timeout if tickets else max(timeout, LAST_ANSWER_TIMEOUT)
            attempt = _Attempt(self._spoke, notice, self._former)
            began = self._link.clock.monotonic()
            with suppress(TimeoutError, ValueError, Closed):
                await attempt.run(ticket, timeout, answer_timeout)
            was_slow = self._link.clock.monotonic() - began > timeout / 2
            if ticket.url and was_slow:
                timeout = min(2 * timeout, MAX_ATTEMPT_TIMEOUT)
        self._retry_timeout = min(2 * timeout, MAX_ATTEMPT_TIMEOUT)
        log.info("hub %s sends its spokes away, but this one has reached no other hub", self._link.hub_node_id[:10])
        self._link.control(LEAVING, {})

    def _tickets(self, hubs: list[str]) -> list[Ticket]:
        known = self._link.hubs
        rng = self._link.rng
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

    def __init__(self, spoke: MovingSpoke, notice: LeavingMessage, former: set[_FormerHub]) -> None:
        self._spoke = spoke
        self._link = spoke.link
        self._notice = notice
        self._former = former
        self._conn: int | None = None
        self._node_id = ""
        self._registration: dict[str, Any] = {}
        self._dialled = asyncio.Event()
        self._failed = asyncio.Event()

    async def run(self, ticket: Ticket, dial_timeout: float, answer_timeout: float) -> None:
        """Return or raise TimeoutError when the attempt has failed. A success cancels the calling task."""
        link = self._link
        connections = self._link.peer_connections
        token = connections.expect(self)
        try:
            # A search for the right address would replace the socket, and so end the present connection.
            link.connector.dial(token, ticket, dial_timeout, search=False, hub_link=True)
            async with asyncio.timeout(dial_timeout):
                await self._dialled.wait()
            async with asyncio.timeout(answer_timeout):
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
        self._conn = conn
        self._node_id = node_id
        self._dialled.set()
        if node_id not in self._notice.hubs:
            self._failed.set()
            return
        link.expect_hub(conn)
        self._registration = self._spoke.registration(offering=False)
        invite = link.hubs.invite_for(node_id)
        detail = self._registration if invite is None else {**self._registration, "invite": invite}
        link.peer_connections.send(conn, [encode("hub.register", {**detail, "needsStore": self._notice.needs_store})])

    def on_frames(self, conn: int, frames: list[bytes]) -> None:
        """Switch to the new hub if it has sent its registration. The link then handles these frames itself."""
        link = self._link
        left = self._link.hub_node_id
        try:
            if self._failed.is_set() or not link.up or all(decode(one).type != "hub.register" for one in frames):
                return
        except FrameError:
            self._failed.set()
            return
        self._conn = None
        self._former.add(_FormerHub(self._spoke, self._former.discard))
        link.switch_to(conn, self._node_id)
        if (registration := self._spoke.registration()) != self._registration:
            link.control("hub.register", registration)
        log.info("hub %s sends its spokes away; moved to hub %s", left[:10], self._node_id[:10])

    def on_drained(self, conn: int) -> None: ...

    def on_closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        self._conn = None
        self._failed.set()

    def on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self._dialled.set()
        self._failed.set()


class _FormerHub:
    """Takes over the spoke's present hub connection with its open calls. Create it just before `Link.switch_to`.

    It withdraws the spoke's operations there, and closes the connection when no call is left. Only ``call.*`` messages
    are read: events, files and consumer groups continue at the new hub, as after any failover.
    """

    def __init__(self, spoke: MovingSpoke, on_ended: Callable[[_FormerHub], None]) -> None:
        link = spoke.link
        assert link.sender is not None
        self._spoke = spoke
        self._link = link
        self._sender = link.sender
        self._on_ended = on_ended
        self._withdrawal = encode("hub.register", spoke.registration(offering=False))
        self._is_withdrawn = False
        self._pongs: list[asyncio.Event] = []
        self._requests = {*spoke.calls.open_requests(), *spoke.answers.open_requests()} - link.moved_calls.keys()
        """The request ids of the calls on this connection, in both directions."""
        link.moved_calls.update(dict.fromkeys(self._requests, self._sender))
        link.peer_connections.attach(self._sender.conn, self)
        self._task = asyncio.create_task(self._finish(), name="broker-former-hub")

    async def confirm(self) -> None:
        """Withdraw the spoke's operations, and wait until the hub has handled all that was sent to it.

        The spoke says no goodbye here, which would take it offline and cancel its will in the whole cluster.
        """
        if not self._is_withdrawn:
            self._is_withdrawn = True
            self._sender.send_or_queue(self._withdrawal)
        self._pongs.append(pong := asyncio.Event())
        # Other pings have no negative number, so the first one (`MOVED_PING`) also tells the hub of the move.
        self._sender.send_or_queue(encode("hub.ping", {"n": -len(self._pongs)}))
        await pong.wait()

    def close(self, code: int = CloseCode.NORMAL, reason: str = "the spoke has moved to another hub") -> None:
        self._link.peer_connections.close(self._sender.conn, code, reason)
        self._link.peer_connections.detach(self._sender.conn)
        self.on_closed(self._sender.conn, code, reason, False)

    async def _finish(self) -> None:
        if self._link.up:  # the new hub must have the operations before this one loses them
            await asyncio.wait([self._spoke.directs.ping_hub()], timeout=PING_TIMEOUT)
        await asyncio.sleep(HANDOVER_DELAY)
        with suppress(TimeoutError):
            async with asyncio.timeout(PING_TIMEOUT):
                await self.confirm()  # afterwards no further call arrives
        while self._forget_ended_calls():  # noqa: ASYNC110 - an event would cost every call something
            await asyncio.sleep(POLL_INTERVAL)
        with suppress(TimeoutError):
            async with asyncio.timeout(PING_TIMEOUT):
                await self.confirm()  # the last results have arrived
        self.close()

    def _forget_ended_calls(self) -> int:
        """Stop routing the calls that have ended, and return the number that are left."""
        calls = self._spoke.calls
        answers = self._spoke.answers
        for request_id in self._requests.difference(calls.open_requests(), answers.open_requests()):
            self._requests.remove(request_id)
            del self._link.moved_calls[request_id]
        return len(self._requests)

    # Events of the connection.

    def on_frames(self, conn: int, frames: list[bytes]) -> None:
        try:
            for frame in frames:
                if frame[0] == BINARY_PACKET_MARK:  # a piece of a file that was under way, which is not JSON
                    continue
                type, detail, _ = decode(frame)
                if type == "hub.pong":
                    self._on_pong(detail)
                elif type.startswith("call.") and (control := self._spoke.controls.get(type)) is not None:
                    request_id = request_id_of(detail, type)
                    if type == "call.requested" and request_id not in self._link.moved_calls:
                        self._requests.add(request_id)
                        self._link.moved_calls[request_id] = self._sender
                    control(detail)
        except FrameError as error:
            log.warning("the hub broke the protocol: %s", error)
            self.close(error.close_code, str(error))

    def _on_pong(self, detail: Any) -> None:
        for number, pong in enumerate(self._pongs, 1):
            if detail == {"n": -number}:
                pong.set()

    def on_drained(self, conn: int) -> None:
        self._sender.send_backlog()
        self._spoke.answers.on_drained()

    def on_closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        """End the calls that are still open, as at the end of any connection to a hub."""
        self._task.cancel()
        for pong in self._pongs:
            pong.set()
        requests = self._requests
        self._requests = set()
        for request_id in requests:
            del self._link.moved_calls[request_id]
        self._spoke.calls.fail_moved(requests, f"the connection to the hub ended: {reason}")
        self._spoke.answers.cancel(requests)
        self._on_ended(self)
