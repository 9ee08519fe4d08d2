"""The caller's side of shortcuts: direct connections that are set up automatically for frequently called operations.

No call waits for a shortcut. Calls go through the hub until there is a connection on a direct network path to every
provider. They return to the hub when it withdraws a shortcut or reports another provider, when it disconnects, when a
path falls silent, or when one of several providers is slow (protocol/calls/pace.py). Streams and scatter-gather calls
always use the hub. hub/spokes/shortcuts.py decides when a shortcut is allowed.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Coroutine
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, Final

from broker.errors import BrokerError, ExecutionFailed, Unreachable
from broker.protocol.calls.answering import ERROR_CODES
from broker.protocol.calls.caller import MAX_CALLS
from broker.protocol.calls.pace import ReplicaPace
from broker.protocol.codec import MAX_FRAME_BYTES
from broker.protocol.registration import MAX_OPERATION_ID
from broker.protocol.shortcuts import SHORTCUT, ShortcutUpdate
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Alarm
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.direct.connection import DirectLink
from broker.spoke.direct.manager import DirectManager
from broker.spoke.direct.peers import DIAL_TIMEOUT, DirectPeer, parse_introduction
from broker.spoke.link.link import Link
from broker.transport import Stats

__all__ = ["Shortcuts"]

log = logging.getLogger("broker.spoke")

TRIGGER_CALLS = 32
"""An automatic direct connection is requested after this many calls of one operation within ``TRIGGER_WINDOW``, which
justifies a handshake and keep-alives."""
TRIGGER_WINDOW = 10.0
"""The seconds in which calls count towards ``TRIGGER_CALLS``."""
INITIAL_COOLDOWN, MAX_COOLDOWN = 2.0, 600.0
"""The initial and maximum seconds before an automatic direct connection is requested again for an operation. The time
quadruples after each failed attempt."""
STABLE_SECONDS: Final = 30.0
"""Seconds after the end of a cooldown from which a failure no longer counts as a repeated one."""
MAX_TRACKED_OPERATIONS: Final = 1_024
"""Maximum number of operations whose calls are counted to decide on an automatic direct connection; the oldest is
evicted."""
POLL_INTERVAL: Final = 0.5
"""Seconds between health checks of an automatic direct connection, and the longest delay before its calls are reported
to the hub."""
MAX_SILENT_POLLS: Final = 3
"""The number of consecutive failed health checks after which an automatic direct connection is given up, and calls
return to the hub.

A check fails if a reply is due and no packet has arrived. QUIC's own timeout would take 6 s.
"""
MAX_CALLS_PER_REPORT: Final = 256
"""Maximum number of finished direct calls that one ``hub.called`` message reports to the hub."""


@dataclass(slots=True)
class _Demand:
    """The count of one operation's recent calls through the hub, and the earliest time at which an automatic direct
    connection may next be requested for it."""

    since: float
    calls: int = 0
    cooldown: float = 0.0
    not_before: float = -math.inf
    cooldown_ends: float = -math.inf
    is_connecting: bool = False

    def back_off(self, now: float) -> None:
        """Postpone the next request after a failure. Further failures during the cooldown do not extend it."""
        if now >= self.cooldown_ends:
            is_repeated = now < self.cooldown_ends + STABLE_SECONDS
            self.cooldown = min(4 * self.cooldown, MAX_COOLDOWN) if is_repeated else INITIAL_COOLDOWN
            self.not_before = self.cooldown_ends = now + self.cooldown


class Shortcuts(Component):
    """The spoke component that requests and maintains shortcuts: automatic direct connections to the providers of
    frequently called operations. One task connects to an operation's providers, and then one task maintains each
    connection."""

    def __init__(self, link: Link, manager: DirectManager) -> None:
        self._link = link
        self._manager = manager
        self._peers = manager.peers
        self._clock = link.clock
        self.controls = {"hub.shortcut": self._on_update}
        self._enabled = False
        self._demands: dict[str, _Demand] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._maintained: set[DirectPeer] = set()
        self._refs = count(1)
        self._pending: dict[str, asyncio.Future[tuple[DirectPeer, ShortcutUpdate]]] = {}
        self._durations: dict[tuple[str, str], list[int]] = {}
        """The durations in microseconds of the finished direct calls not yet reported to the hub, by operation and
        result code."""
        self._last_request_ids: dict[tuple[str, str], str] = {}
        self._in_flight = 0
        self._alarm = Alarm(link.clock, self._send_report)

    def __len__(self) -> int:
        return len({link for replicas in self._manager.shortcut_routes.values() for link in replicas.links})

    def find_route(self, operation: str) -> DirectLink | None:
        """Return the direct connection for a call that is about to be made, or None to use the hub. Calls through the
        hub are counted, and enough of them trigger an automatic direct connection."""
        manager = self._manager
        if type(operation) is not str:
            return None  # the call itself then raises TypeError
        if manager.explicit_routes and (link := manager.find_route(operation)):
            return link
        if (replicas := manager.shortcut_routes.get(operation)) is not None:
            return replicas.pick()
        if self._enabled:
            demand = self._demands.get(operation) or self._track(operation)
            demand.calls += 1
            if demand.calls >= TRIGGER_CALLS:
                self._maybe_start(operation, demand)
        return None

    # Lifecycle.

    def extend_registration(self, registration: dict[str, Any]) -> None:
        options = self._link.options
        if options.introduced and options.max_frame_bytes >= MAX_FRAME_BYTES:  # a grant can take half of that size
            registration["capabilities"] = [*registration["capabilities"], SHORTCUT]

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        able = not hub.is_plain and hub.max_frame_bytes >= MAX_FRAME_BYTES
        self._enabled = able and self._link.options.direct is not False
        self._in_flight = 0

    def on_hub_disconnected(self) -> None:
        """Stop using automatic direct connections, because no hub could withdraw them now. Calls that are already on
        one finish there."""
        self._enabled = False
        self._demands.clear()
        self._manager.balanced.clear()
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

    # Connecting.

    def _track(self, operation: str) -> _Demand:
        if len(self._demands) >= MAX_TRACKED_OPERATIONS:
            del self._demands[oldest := next(iter(self._demands))]
            self._manager.balanced.discard(oldest)
        return self._demands.setdefault(operation, _Demand(self._clock.monotonic()))

    def _maybe_start(self, operation: str, demand: _Demand) -> None:
        now = self._clock.monotonic()
        since = demand.since
        demand.calls = 0
        demand.since = now
        due = now - since <= TRIGGER_WINDOW and now >= demand.not_before and len(operation) <= MAX_OPERATION_ID
        if due and not demand.is_connecting and len(self._tasks) < MAX_TRACKED_OPERATIONS:
            demand.is_connecting = True
            demand.not_before = now + INITIAL_COOLDOWN
            self._spawn(self._connect(operation, demand))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name="broker-shortcut", context=Context())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.remove)
        return task

    async def _connect(self, operation: str, demand: _Demand) -> None:
        """Connect to every provider of an operation. The first reply of the hub names them all."""
        try:
            first, reply = await self._request(operation)
            if not self._peers.has_capacity(*reply.providers, shortcut=True):
                raise ExecutionFailed("this spoke has reached its limit of shortcuts")
            peers = [first]
            for node_id in reply.providers:
                known = self._peers.by_id.get(node_id)
                if known is not first and not (known in self._maintained and operation in known.shortcut_allowed):
                    peers.append((await self._request(operation, node_id))[0])
            links = [await self._wait_for_direct_path(peer) for peer in peers]
        except (BrokerError, TimeoutError) as error:
            log.debug("calls of %s go through the hub: %s", operation, error)
            demand.back_off(self._clock.monotonic())
            return
        finally:
            demand.is_connecting = False
        self._manager.balanced.add(operation)
        self._manager.update_routes()
        for peer, link in zip(peers, links, strict=True):
            if peer not in self._maintained:  # otherwise the peer's existing task picks up the new operations
                self._maintained.add(peer)
                self._spawn(self._maintain(peer, link)).add_done_callback(partial(self._on_ended, peer))

    async def _wait_for_direct_path(self, peer: DirectPeer) -> DirectLink:
        """Wait until the connection to ``peer`` has a direct network path, since a relayed one is no shorter than the
        hub."""
        async with asyncio.timeout(DIAL_TIMEOUT):
            while True:
                await self._peers.wait_usable(peer)
                if peer.link is not None and self._bytes_received(peer.link) is not None:
                    return peer.link
                await asyncio.sleep(POLL_INTERVAL)

    # Maintaining a connection.

    async def _maintain(self, peer: DirectPeer, link: DirectLink) -> None:
        try:
            await self._monitor(peer, link)
        except (BrokerError, TimeoutError) as error:
            log.debug("calls to %s go through the hub: %s", peer, error)
            for operation in peer.shortcut_allowed:
                self._back_off(operation)

    def _on_ended(self, peer: DirectPeer, _task: object) -> None:
        self._maintained.remove(peer)
        peer.shortcut_active = frozenset()
        self._manager.update_routes()

    def _back_off(self, operation: str) -> None:
        if (demand := self._demands.get(operation)) is not None:
            demand.back_off(self._clock.monotonic())

    async def _monitor(self, peer: DirectPeer, link: DirectLink) -> None:
        """Monitor an automatic direct connection and renew the hub's permission for it, until that is withdrawn or has
        been unused for half of its lifetime. Raise Unreachable if the connection is lost."""
        received = self._bytes_received(link)
        silent = 0
        renewed = link.call_count
        last_count = link.call_count
        pace = ReplicaPace()
        while not peer.explicit and peer.shortcut_allowed and peer.claims is not None:
            if link.ended:
                raise Unreachable(f"the direct connection to {peer} has ended")
            if not peer.shortcut_allowed <= peer.shortcut_active:
                link.report = partial(self._record_call, pace)
                await self._activate(peer, link)
            elif self._peers.hub_time() >= peer.claims.until - peer.claims.lifetime_ms / 2:
                if link.call_count == renewed and not link.in_flight:
                    return
                renewed = link.call_count
                await self._request(min(peer.shortcut_allowed), peer.node_id)
            else:
                before = received
                received = self._bytes_received(link)
                used = bool(link.in_flight or silent) or link.call_count != last_count
                last_count = link.call_count
                silent = silent + 1 if used and received == before else 0
                if received is None or silent >= MAX_SILENT_POLLS:
                    link.close(CloseCode.NORMAL, "the caller sends its calls through the hub")
                    raise Unreachable(f"the direct path to {peer} is lost")
                if silent:
                    link.control("hub.ping", {})  # makes the peer's QUIC send an acknowledgement
                if used:
                    self._alarm.set(self._clock.monotonic())
                    self._check_pace(peer, link, pace)
            await asyncio.sleep(POLL_INTERVAL)

    def _check_pace(self, peer: DirectPeer, link: DirectLink, pace: ReplicaPace) -> None:
        """Return to the hub the operations that are slow at ``peer`` and have other providers."""
        now = self._clock.monotonic()
        stats = self._direct_path(link)
        running = ((detail["operationId"], now - since) for detail, since in link.in_flight.values())
        for operation in pace.check(running, 0.0 if stats is None else stats.rtt):
            if operation in peer.replicas and operation in self._manager.balanced:
                log.debug("calls of %s go through the hub: they are slow at %s", operation, peer)
                self._manager.balanced.remove(operation)
                self._manager.update_routes()
                self._back_off(operation)

    async def _activate(self, peer: DirectPeer, link: DirectLink) -> None:
        """Start sending calls over an automatic direct connection, for the operations that the hub allows there.

        Direct calls must not overtake earlier calls that went through the hub. So one more request is sent to the
        callee through the hub, and direct calls are held back until it is answered.
        """
        link.hold_until(passed := asyncio.get_running_loop().create_future())
        peer.shortcut_active = peer.shortcut_allowed
        self._manager.update_routes()
        try:
            await self._request(min(peer.shortcut_allowed), peer.node_id)
        finally:
            passed.set_result(None)

    def _bytes_received(self, link: DirectLink) -> int | None:
        """Return the bytes received on a direct connection so far, or None if it has no direct network path."""
        return None if (stats := self._direct_path(link)) is None else stats.bytes_received

    def _direct_path(self, link: DirectLink) -> Stats | None:
        stats = self._link.endpoint.stats(link.conn) if self._link.endpoint is not None else None
        return stats if stats is not None and stats.path == "direct" else None

    # Messages to and from the hub.

    async def _request(self, operation: str, node_id: str | None = None) -> tuple[DirectPeer, ShortcutUpdate]:
        """Ask the hub for a shortcut to the provider ``node_id`` of an operation, or to any. Return that peer and the
        hub's reply."""
        ref = str(next(self._refs))
        answer = self._pending[ref] = asyncio.Future[tuple[DirectPeer, ShortcutUpdate]]()
        request = {"ref": ref, "operation": operation, "balances": True, "id": node_id}
        try:
            self._link.control("hub.shortcut", {**request, **self._peers.own_addresses()})
            async with asyncio.timeout(DIAL_TIMEOUT):
                return await answer
        finally:
            del self._pending[ref]

    def _on_update(self, detail: Any) -> None:
        update = ShortcutUpdate.read(detail)
        if update.gone:
            self._manager.on_caller_gone(update.id)
            return
        if update.ref is not None:
            if (answer := self._pending.get(update.ref)) is None or answer.done():
                return
            try:
                if update.refused is not None or not self._peers.has_capacity(update.id, shortcut=True):
                    raise ExecutionFailed(update.refused or "this spoke has reached its limit of shortcuts")
                answer.set_result((self._peers.accept_grant(parse_introduction(detail)), update))
            except ExecutionFailed as error:
                answer.set_exception(error)
                return
        if (peer := self._peers.by_id.get(update.id)) is not None:
            # Calls to a single provider start in order, so an operation with only one left is activated anew.
            peer.shortcut_active &= update.operations - (peer.replicas.keys() - update.replicas.keys())
            peer.shortcut_allowed = update.operations
            peer.replicas = update.replicas
            self._manager.update_routes()

    def _record_call(self, pace: ReplicaPace, request_id: str, operation: str, code: str, seconds: float) -> None:
        """Record the result code and duration of a call that finished on an automatic direct connection, for the next
        report to the hub."""
        pace.durations[operation].append(seconds)
        key = operation, code if code == "OK" or code in ERROR_CODES else "UNKNOWN_ERROR"
        if (times := self._durations.get(key)) is None:
            times = self._durations[key] = []
            self._alarm.set(self._clock.monotonic() + POLL_INTERVAL)
        times.append(int(seconds * 1e6))
        self._last_request_ids[key] = request_id
        if len(times) >= MAX_CALLS_PER_REPORT:
            self._send_report()

    def _send_report(self) -> None:
        """Tell the hub, for its metrics, of the direct calls that have ended and of the number in flight."""
        ended = self._durations
        last = self._last_request_ids
        self._durations = {}
        self._last_request_ids = {}
        if not self._enabled:
            return
        links = (peer.link for peer in self._peers.by_id.values())
        in_flight = min(sum(len(link.in_flight) for link in links if link and link.report), MAX_CALLS)
        for (operation, code), times in ended.items():
            detail = {"operation": operation, "code": code, "last": last[operation, code], "us": times}
            self._link.control("hub.called", {"open": in_flight, **detail})
        if in_flight != self._in_flight and not ended:  # each message above has carried that number
            self._link.control("hub.called", {"open": in_flight})
        self._in_flight = in_flight
        if in_flight:
            self._alarm.set(self._clock.monotonic() + POLL_INTERVAL)
