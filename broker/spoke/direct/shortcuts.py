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

from broker.runtime.clock import Alarm
from broker.errors import BrokerError, ExecutionFailed, Unreachable
from broker.protocol.calls.answering import CODES
from broker.protocol.calls.caller import MAX_CALLS
from broker.protocol.codec import MAX_FRAME_BYTES
from broker.protocol.registration import MAX_OPERATION_ID
from broker.protocol.shortcuts import SHORTCUT, Shortcut
from broker.protocol.wire import CloseCode
from broker.spoke.direct.connection import DirectLink
from broker.spoke.direct.directs import Directs
from broker.spoke.direct.introduced import DIAL_TIMEOUT, Peer
from broker.spoke.direct.introductions import introduction
from broker.spoke.link.link import Link
from broker.spoke.part import Part, Welcome

__all__ = ["Shortcuts"]

log = logging.getLogger("broker.spoke")

OFTEN, WITHIN = 32, 10.0
"""So many calls of one operation in so many seconds are worth a handshake and a connection's keep-alives."""
FIRST_REST, MOST_REST = 2.0, 600.0
"""Seconds before an operation's next attempt; four times as many after each that came to nothing."""
MAX_COUNTED: Final = 1_024
"""Operations whose calls are counted; the oldest makes room."""
TURN: Final = 0.5
"""Seconds between two looks at a shortcut, and for which the hub's metrics may be behind."""
SILENT: Final = 3
"""Turns without a packet from who was asked something, after which the hub's way is tried. QUIC would take 6 s."""
REPORT: Final = 256
"""Calls in one ``hub.called``."""


@dataclass(slots=True)
class _Demand:
    """For one operation, by way of the hub."""

    since: float
    calls: int = 0
    rest: float = 0.0
    not_before: float = 0.0


class Shortcuts(Part):
    """Those that this spoke takes as a caller. Each is a task, from the first question to its end."""

    def __init__(self, link: Link, directs: Directs) -> None:
        self._link, self._directs, self._peers, self._clock = link, directs, directs.peers, link.clock
        self.controls = {"hub.shortcut": self._told}
        self._on = False
        self._demands: dict[str, _Demand] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._kept: set[Peer] = set()
        self._refs = count(1)
        self._questions: dict[str, asyncio.Future[Peer]] = {}
        self._ended: dict[tuple[str, str], list[int]] = {}
        """By operation and code, the microseconds of calls that the hub has yet to hear of."""
        self._last: dict[tuple[str, str], str] = {}
        self._in_flight = 0
        self._alarm = Alarm(link.clock, self._report)

    def __len__(self) -> int:
        return len(set(self._directs.short.values()))

    def way(self, operation: str) -> DirectLink | None:
        """For a call that is about to be made. None: the hub's."""
        directs = self._directs
        if type(operation) is not str:
            return None  # and is told so there
        if way := (directs.chosen and directs.way(operation)) or directs.short.get(operation):
            return way
        if self._on:
            demand = self._demands.get(operation) or self._count(operation)
            demand.calls += 1
            if demand.calls >= OFTEN:
                self._consider(operation, demand)
        return None

    # Life.

    def describe(self, registration: dict[str, Any]) -> None:
        options = self._link.options
        if options.introduced and options.max_frame_bytes >= MAX_FRAME_BYTES:  # a grant may take half of that
            registration["capabilities"] = [*registration["capabilities"], SHORTCUT]

    def hub_up(self, hub: Welcome) -> None:
        able = SHORTCUT in hub.said.capabilities and hub.max_frame_bytes >= MAX_FRAME_BYTES
        self._on, self._in_flight = able and self._link.options.direct is not False, 0

    def hub_down(self) -> None:
        """Nobody would say that a shortcut is over. Calls that are on one end there."""
        self._on = False
        self._demands.clear()
        for task in self._tasks:
            task.cancel()
        for peer in self._kept:
            peer.allowed = peer.taken = frozenset()
        self._directs.note_ways()

    async def leave(self) -> None:
        self._report()
        self.hub_down()

    def close(self) -> None:
        self.hub_down()
        self._alarm.cancel()

    # One shortcut.

    def _count(self, operation: str) -> _Demand:
        if len(self._demands) >= MAX_COUNTED:
            del self._demands[next(iter(self._demands))]
        return self._demands.setdefault(operation, _Demand(self._clock.monotonic()))

    def _consider(self, operation: str, demand: _Demand) -> None:
        now, since = self._clock.monotonic(), demand.since
        demand.calls, demand.since = 0, now
        due = now - since <= WITHIN and now >= demand.not_before and len(operation) <= MAX_OPERATION_ID
        if due and len(self._tasks) < MAX_COUNTED:
            demand.not_before = math.inf
            task = asyncio.create_task(self._attempt(operation, demand), name="broker-shortcut", context=Context())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.remove)

    async def _attempt(self, operation: str, demand: _Demand) -> None:
        began = self._clock.monotonic()
        try:
            peer = await self._ask(operation)
            if peer not in self._kept:  # else its task finds what is new
                self._kept.add(peer)
                try:
                    link = await self._reach(peer)
                    demand.not_before = began  # the shortcut may go on without this operation
                    await self._keep(peer, link)
                finally:
                    self._kept.remove(peer)
                    peer.taken = frozenset()
                    self._directs.note_ways()
        except (BrokerError, TimeoutError) as error:
            log.debug("calls of %s go by way of the hub: %s", operation, error)
        now = self._clock.monotonic()
        lasted = now - began > 3 * DIAL_TIMEOUT
        demand.rest = FIRST_REST if lasted else min(max(4 * demand.rest, FIRST_REST), MOST_REST)
        demand.not_before = now + demand.rest

    async def _reach(self, peer: Peer) -> DirectLink:
        """A relay is no shorter than the hub."""
        async with asyncio.timeout(DIAL_TIMEOUT):
            while True:
                await self._peers.connected(peer)
                if peer.link is not None and self._received(peer.link) is not None:
                    return peer.link
                await asyncio.sleep(TURN)

    async def _keep(self, peer: Peer, link: DirectLink) -> None:
        """Until it is over, or was not used for half of a grant's life."""
        received, silent, renewed, looked = self._received(link), 0, link.calls, link.calls
        while not link.ended and not peer.chosen and peer.allowed and peer.claims is not None:
            if not peer.allowed <= peer.taken:
                await self._take(peer, link)
            elif self._peers.now() >= peer.claims.until - peer.claims.life / 2:
                if link.calls == renewed and not link.asked:
                    return
                renewed = link.calls
                await self._ask(min(peer.allowed))
            else:
                before, received = received, self._received(link)
                used, looked = bool(link.asked or silent) or link.calls != looked, link.calls
                silent = silent + 1 if used and received == before else 0
                if received is None or silent >= SILENT:
                    link.close(CloseCode.NORMAL, "the caller asks by way of the hub")
                    raise Unreachable(f"the direct path to {peer} is lost")
                if silent:
                    link.control("hub.ping", {})  # for QUIC to acknowledge
                if used:
                    self._alarm.set(self._clock.monotonic())
            await asyncio.sleep(TURN)

    async def _take(self, peer: Peer, link: DirectLink) -> None:
        """No call overtakes those that went to the hub: the first wait for a question that follows these to the other
        spoke."""
        link.hold(passed := asyncio.get_running_loop().create_future())
        link.report = self._note
        peer.taken = peer.allowed
        self._directs.note_ways()
        try:
            await self._ask(min(peer.allowed))
        finally:
            passed.set_result(None)

    def _received(self, link: DirectLink) -> int | None:
        """Bytes so far; None: it has no direct path."""
        stats = self._link.endpoint.stats(link.conn) if self._link.endpoint is not None else None
        return stats.bytes_received if stats is not None and stats.path == "direct" else None

    # The hub.

    async def _ask(self, operation: str) -> Peer:
        ref = str(next(self._refs))
        answer = self._questions[ref] = asyncio.Future[Peer]()
        try:
            self._link.control("hub.shortcut", {"ref": ref, "operation": operation, **self._peers.whereabouts()})
            async with asyncio.timeout(DIAL_TIMEOUT):
                return await answer
        finally:
            del self._questions[ref]

    def _told(self, detail: Any) -> None:
        said = Shortcut.read(detail)
        if said.gone:
            self._directs.caller_gone(said.id)
            return
        if said.ref is not None:
            if (answer := self._questions.get(said.ref)) is None or answer.done():
                return
            try:
                if said.refused is not None or not self._peers.has_room(said.id, shortcut=True):
                    raise ExecutionFailed(said.refused or "this spoke has as many shortcuts as it may")
                answer.set_result(self._peers.granted(introduction(detail)))
            except ExecutionFailed as error:
                answer.set_exception(error)
                return
        if (peer := self._peers.by_id.get(said.id)) is not None:
            peer.allowed = said.operations
            peer.taken &= said.operations
            self._directs.note_ways()

    def _note(self, request_id: str, operation: str, code: str, seconds: float) -> None:
        """A call has ended on a shortcut."""
        key = operation, code if code == "OK" or code in CODES else "UNKNOWN_ERROR"
        if (times := self._ended.get(key)) is None:
            times = self._ended[key] = []
            self._alarm.set(self._clock.monotonic() + TURN)
        times.append(int(seconds * 1e6))
        self._last[key] = request_id
        if len(times) >= REPORT:
            self._report()

    def _report(self) -> None:
        ended, last, self._ended, self._last = self._ended, self._last, {}, {}
        if not self._on:
            return
        links = (peer.link for peer in self._peers.by_id.values())
        in_flight = min(sum(len(link.asked) for link in links if link and link.report), MAX_CALLS)
        for (operation, code), times in ended.items():
            detail = {"operation": operation, "code": code, "last": last[operation, code], "us": times}
            self._link.control("hub.called", {"open": in_flight, **detail})
        if in_flight != self._in_flight and not ended:
            self._link.control("hub.called", {"open": in_flight})
        self._in_flight = in_flight
        if in_flight:
            self._alarm.set(self._clock.monotonic() + TURN)
