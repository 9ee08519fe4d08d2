"""Calls go the short way by themselves: who keeps calling an operation asks the hub for a shortcut to its spoke.

No call waits for one: they go by way of the hub until there is a connection on a direct path, and again as soon as the
hub says so, the hub is gone, or that path is silent. Streams and roll-calls stay at the hub. Not here: when there may
be a shortcut (hub/spokes/shortcuts.py), its connection (directs.py), and its grant (introduced.py).
"""

from __future__ import annotations

import asyncio
import logging
import math
from contextvars import Context
from dataclasses import dataclass
from itertools import count
from typing import Any, Final

from broker.errors import BrokerError, ExecutionFailed, Unreachable
from broker.protocol.calls.answering import ERROR_CODES
from broker.protocol.calls.caller import MAX_CALLS
from broker.protocol.codec import MAX_FRAME_BYTES
from broker.protocol.registration import MAX_OPERATION_ID
from broker.protocol.shortcuts import SHORTCUT, ShortcutUpdate
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Alarm
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.direct.connection import DirectLink
from broker.spoke.direct.introductions import parse_introduction
from broker.spoke.direct.manager import DirectManager
from broker.spoke.direct.peers import DIAL_TIMEOUT, DirectPeer
from broker.spoke.link.link import Link

__all__ = ["Shortcuts"]

log = logging.getLogger("broker.spoke")

TRIGGER_CALLS, TRIGGER_WINDOW = 32, 10.0
"""So many calls of one operation in so many seconds are worth a handshake and a connection's keep-alives."""
INITIAL_COOLDOWN, MAX_COOLDOWN = 2.0, 600.0
"""Seconds before an operation's next attempt; four times as many after each that came to nothing."""
MAX_TRACKED_OPERATIONS: Final = 1_024
"""Operations whose calls are counted; the oldest makes room."""
POLL_INTERVAL: Final = 0.5
"""Seconds between two looks at a shortcut, and for which the hub's metrics may be behind."""
MAX_SILENT_POLLS: Final = 3
"""Turns without a packet from who was asked something, after which the hub's way is tried. QUIC would take 6 s."""
MAX_CALLS_PER_REPORT: Final = 256
"""Calls in one ``hub.called``."""


@dataclass(slots=True)
class _Demand:
    """For one operation, by way of the hub."""

    since: float
    calls: int = 0
    cooldown: float = 0.0
    not_before: float = 0.0


class Shortcuts(Component):
    """Those that this spoke takes as a caller. Each is a task, from the first question to its end."""

    def __init__(self, link: Link, manager: DirectManager) -> None:
        self._link, self._manager, self._peers, self._clock = link, manager, manager.peers, link.clock
        self.controls = {"hub.shortcut": self._on_update}
        self._enabled = False
        self._demands: dict[str, _Demand] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._maintained: set[DirectPeer] = set()
        self._refs = count(1)
        self._pending: dict[str, asyncio.Future[DirectPeer]] = {}
        self._durations: dict[tuple[str, str], list[int]] = {}
        """By operation and code, the microseconds of calls that the hub has yet to hear of."""
        self._last_request_ids: dict[tuple[str, str], str] = {}
        self._in_flight = 0
        self._alarm = Alarm(link.clock, self._send_report)

    def __len__(self) -> int:
        return len(set(self._manager.shortcut_routes.values()))

    def find_route(self, operation: str) -> DirectLink | None:
        """For a call that is about to be made. None: the hub's."""
        directs = self._manager
        if type(operation) is not str:
            return None  # and is told so there
        if way := (directs.explicit_routes and directs.find_route(operation)) or directs.shortcut_routes.get(operation):
            return way
        if self._enabled:
            demand = self._demands.get(operation) or self._track(operation)
            demand.calls += 1
            if demand.calls >= TRIGGER_CALLS:
                self._maybe_start(operation, demand)
        return None

    # Life.

    def extend_registration(self, registration: dict[str, Any]) -> None:
        options = self._link.options
        if options.introduced and options.max_frame_bytes >= MAX_FRAME_BYTES:  # a grant may take half of that
            registration["capabilities"] = [*registration["capabilities"], SHORTCUT]

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        able = SHORTCUT in hub.registration.capabilities and hub.max_frame_bytes >= MAX_FRAME_BYTES
        self._enabled, self._in_flight = able and self._link.options.direct is not False, 0

    def on_hub_disconnected(self) -> None:
        """Nobody would say that a shortcut is over. Calls that are on one end there."""
        self._enabled = False
        self._demands.clear()
        for task in self._tasks:
            task.cancel()
        for peer in self._maintained:
            peer.shortcut_allowed = peer.shortcut_active = frozenset()
        self._manager.update_routes()

    async def leave(self) -> None:
        self._send_report()
        self.on_hub_disconnected()

    def close(self) -> None:
        self.on_hub_disconnected()
        self._alarm.cancel()

    # One shortcut.

    def _track(self, operation: str) -> _Demand:
        if len(self._demands) >= MAX_TRACKED_OPERATIONS:
            del self._demands[next(iter(self._demands))]
        return self._demands.setdefault(operation, _Demand(self._clock.monotonic()))

    def _maybe_start(self, operation: str, demand: _Demand) -> None:
        now, since = self._clock.monotonic(), demand.since
        demand.calls, demand.since = 0, now
        due = now - since <= TRIGGER_WINDOW and now >= demand.not_before and len(operation) <= MAX_OPERATION_ID
        if due and len(self._tasks) < MAX_TRACKED_OPERATIONS:
            demand.not_before = math.inf
            task = asyncio.create_task(self._run(operation, demand), name="broker-shortcut", context=Context())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.remove)

    async def _run(self, operation: str, demand: _Demand) -> None:
        began = self._clock.monotonic()
        try:
            peer = await self._request(operation)
            if peer not in self._maintained:  # else its task finds what is new
                self._maintained.add(peer)
                try:
                    link = await self._wait_for_direct_path(peer)
                    demand.not_before = began  # the shortcut may go on without this operation
                    await self._maintain(peer, link)
                finally:
                    self._maintained.remove(peer)
                    peer.shortcut_active = frozenset()
                    self._manager.update_routes()
        except (BrokerError, TimeoutError) as error:
            log.debug("calls of %s go by way of the hub: %s", operation, error)
        now = self._clock.monotonic()
        lasted = now - began > 3 * DIAL_TIMEOUT
        demand.cooldown = INITIAL_COOLDOWN if lasted else min(max(4 * demand.cooldown, INITIAL_COOLDOWN), MAX_COOLDOWN)
        demand.not_before = now + demand.cooldown

    async def _wait_for_direct_path(self, peer: DirectPeer) -> DirectLink:
        """A relay is no shorter than the hub."""
        async with asyncio.timeout(DIAL_TIMEOUT):
            while True:
                await self._peers.wait_usable(peer)
                if peer.link is not None and self._bytes_received(peer.link) is not None:
                    return peer.link
                await asyncio.sleep(POLL_INTERVAL)

    async def _maintain(self, peer: DirectPeer, link: DirectLink) -> None:
        """Until it is over, or was not used for half of a grant's life."""
        received, silent, renewed, looked = self._bytes_received(link), 0, link.call_count, link.call_count
        while not link.ended and not peer.explicit and peer.shortcut_allowed and peer.claims is not None:
            if not peer.shortcut_allowed <= peer.shortcut_active:
                await self._activate(peer, link)
            elif self._peers.hub_time() >= peer.claims.until - peer.claims.lifetime_ms / 2:
                if link.call_count == renewed and not link.in_flight:
                    return
                renewed = link.call_count
                await self._request(min(peer.shortcut_allowed))
            else:
                before, received = received, self._bytes_received(link)
                used, looked = bool(link.in_flight or silent) or link.call_count != looked, link.call_count
                silent = silent + 1 if used and received == before else 0
                if received is None or silent >= MAX_SILENT_POLLS:
                    link.close(CloseCode.NORMAL, "the caller asks by way of the hub")
                    raise Unreachable(f"the direct path to {peer} is lost")
                if silent:
                    link.control("hub.ping", {})  # for QUIC to acknowledge
                if used:
                    self._alarm.set(self._clock.monotonic())
            await asyncio.sleep(POLL_INTERVAL)

    async def _activate(self, peer: DirectPeer, link: DirectLink) -> None:
        """No call overtakes those that went to the hub: the first wait for a question that follows these to the other
        spoke."""
        link.hold_until(passed := asyncio.get_running_loop().create_future())
        link.report = self._record_call
        peer.shortcut_active = peer.shortcut_allowed
        self._manager.update_routes()
        try:
            await self._request(min(peer.shortcut_allowed))
        finally:
            passed.set_result(None)

    def _bytes_received(self, link: DirectLink) -> int | None:
        """Bytes so far; None: it has no direct path."""
        stats = self._link.endpoint.stats(link.conn) if self._link.endpoint is not None else None
        return stats.bytes_received if stats is not None and stats.path == "direct" else None

    # The hub.

    async def _request(self, operation: str) -> DirectPeer:
        ref = str(next(self._refs))
        answer = self._pending[ref] = asyncio.Future[DirectPeer]()
        try:
            self._link.control("hub.shortcut", {"ref": ref, "operation": operation, **self._peers.own_addresses()})
            async with asyncio.timeout(DIAL_TIMEOUT):
                return await answer
        finally:
            del self._pending[ref]

    def _on_update(self, detail: Any) -> None:
        said = ShortcutUpdate.read(detail)
        if said.gone:
            self._manager.on_caller_gone(said.id)
            return
        if said.ref is not None:
            if (answer := self._pending.get(said.ref)) is None or answer.done():
                return
            try:
                if said.refused is not None or not self._peers.has_capacity(said.id, shortcut=True):
                    raise ExecutionFailed(said.refused or "this spoke has as many shortcuts as it may")
                answer.set_result(self._peers.accept_grant(parse_introduction(detail)))
            except ExecutionFailed as error:
                answer.set_exception(error)
                return
        if (peer := self._peers.by_id.get(said.id)) is not None:
            peer.shortcut_allowed = said.operations
            peer.shortcut_active &= said.operations
            self._manager.update_routes()

    def _record_call(self, request_id: str, operation: str, code: str, seconds: float) -> None:
        """A call has ended on a shortcut."""
        key = operation, code if code == "OK" or code in ERROR_CODES else "UNKNOWN_ERROR"
        if (times := self._durations.get(key)) is None:
            times = self._durations[key] = []
            self._alarm.set(self._clock.monotonic() + POLL_INTERVAL)
        times.append(int(seconds * 1e6))
        self._last_request_ids[key] = request_id
        if len(times) >= MAX_CALLS_PER_REPORT:
            self._send_report()

    def _send_report(self) -> None:
        ended, last, self._durations, self._last_request_ids = self._durations, self._last_request_ids, {}, {}
        if not self._enabled:
            return
        links = (peer.link for peer in self._peers.by_id.values())
        in_flight = min(sum(len(link.in_flight) for link in links if link and link.report), MAX_CALLS)
        for (operation, code), times in ended.items():
            detail = {"operation": operation, "code": code, "last": last[operation, code], "us": times}
            self._link.control("hub.called", {"open": in_flight, **detail})
        if in_flight != self._in_flight and not ended:
            self._link.control("hub.called", {"open": in_flight})
        self._in_flight = in_flight
        if in_flight:
            self._alarm.set(self._clock.monotonic() + POLL_INTERVAL)
