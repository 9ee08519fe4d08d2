"""The connection to a hub that the spoke has left (moving.py), which stays open only to finish its calls."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol

from broker.errors import FrameError
from broker.protocol.codec import decode, encode, request_id_of
from broker.protocol.wire import CloseCode
from broker.spoke.calls.client import CallClient
from broker.spoke.calls.server import CallServer
from broker.spoke.component import Control
from broker.spoke.link.link import Link

__all__ = ["FormerHub", "MovingSpoke"]

log = logging.getLogger("broker.spoke")

HANDOVER_DELAY: Final = 0.5
"""Seconds for which a spoke offers its operations at both hubs, so that every hub learns of the new offer before the
old one ends."""
PING_TIMEOUT: Final = 10.0
"""Seconds that the former hub has to confirm what the spoke has sent."""
POLL_INTERVAL: Final = 0.05
"""Seconds between checks whether the calls on the connection have ended."""


class MovingSpoke(Protocol):
    """The part of `SpokeRuntime` that a move to another hub uses."""

    link: Link
    calls: CallClient
    answers: CallServer
    controls: dict[str, Control]

    def registration(self, *, offering: bool = True) -> dict[str, Any]: ...


class FormerHub:
    """Takes over the spoke's present hub connection with its open calls. Create it just before `Link.switch_to`.

    It withdraws the spoke's operations there, and closes the connection when no call is left. Only ``call.*`` messages
    are read: events and consumer groups continue at the new hub, as after any failover.
    """

    def __init__(self, spoke: MovingSpoke, on_ended: Callable[[FormerHub], None]) -> None:
        link = spoke.link
        assert link.sender is not None
        self._spoke, self._link, self._sender, self._on_ended = spoke, link, link.sender, on_ended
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
        self._sender.send_or_queue(encode("hub.ping", {"n": -len(self._pongs)}))  # other pings have no negative number
        await pong.wait()

    def close(self, code: int = CloseCode.NORMAL, reason: str = "the spoke has moved to another hub") -> None:
        self._link.peer_connections.close(self._sender.conn, code, reason)
        self._link.peer_connections.detach(self._sender.conn)
        self.on_closed(self._sender.conn, code, reason, False)

    async def _finish(self) -> None:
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
        calls, answers = self._spoke.calls, self._spoke.answers
        for request_id in self._requests.difference(calls.open_requests(), answers.open_requests()):
            self._requests.remove(request_id)
            del self._link.moved_calls[request_id]
        return len(self._requests)

    # Events of the connection.

    def on_frames(self, conn: int, frames: list[bytes]) -> None:
        try:
            for frame in frames:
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
        requests, self._requests = self._requests, set()
        for request_id in requests:
            del self._link.moved_calls[request_id]
        self._spoke.calls.fail_moved(requests, f"the connection to the hub ended: {reason}")
        self._spoke.answers.cancel(requests)
        self._on_ended(self)
