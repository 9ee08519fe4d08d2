"""Two spokes with a direct connection, with helpers that inspect it and break it at a chosen point."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from broker import Hub, Spoke
from broker.protocol.wire import CloseCode
from broker.spoke.calls.client import CallClient
from broker.spoke.calls.operations import Call
from broker.spoke.direct.connection import DirectLink
from broker.spoke.direct.manager import DirectManager
from broker.spoke.direct.peers import DirectPeers
from broker.spoke.direct.shortcuts import Shortcuts
from tests.rig import FAST, a_hub, serving

ANSWERS = ("call.responded", "call.completed", "call.error")


@dataclass
class Shop:
    """The provider's operations, with a count of the runs for each input. ``held`` blocks until ``gate`` is set."""

    ran: Counter[str] = field(default_factory=Counter)
    calls: list[Call] = field(default_factory=list)
    entered: asyncio.Event = field(default_factory=asyncio.Event)
    gate: asyncio.Event = field(default_factory=asyncio.Event)
    cancelled: int = 0
    closed: int = 0
    """The number of stream generators that have ended, for any reason."""

    async def get(self, sku: str, call: Call) -> str:
        self.ran[sku] += 1
        self.calls.append(call)
        return sku.upper()

    async def held(self, sku: str) -> str:
        self.ran[sku] += 1
        self.entered.set()
        try:
            await self.gate.wait()
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        return sku.upper()

    async def count(self, n: int) -> AsyncIterator[int]:
        try:
            for number in range(n):
                self.ran["count"] += 1
                yield number
        finally:
            self.closed += 1

    def operations(self) -> dict[str, Any]:
        return {"shop__get": self.get, "shop__held": self.held, "shop__count": self.count}


@dataclass
class SpokePair:
    hub: Hub
    shop: Shop
    caller: Spoke
    provider: Spoke


@asynccontextmanager
async def spoke_pair(*, direct: bool = True, **config: Any) -> AsyncIterator[SpokePair]:
    async with a_hub(**config) as hub:
        shop = Shop()
        async with (
            serving(hub.ticket, "sells", options=FAST, **shop.operations()) as sells,
            serving(hub.ticket, "asks", options=FAST) as asks,
        ):
            if direct:
                await asks.direct("sells")
            yield SpokePair(hub, shop, asks, sells)


def links(spoke: Spoke) -> list[DirectLink]:
    """Return a spoke's open direct connections."""
    return [link for link in spoke._directs._links.values() if not link.ended]


def link(spoke: Spoke) -> DirectLink:
    (one,) = links(spoke)
    return one


def cut(spoke: Spoke) -> None:
    """Close a spoke's direct connection as if it had failed."""
    link(spoke).close(CloseCode.INTERNAL, "cut by a test")


def drop_messages(spoke: Spoke, *types: str, after: int = 0) -> Counter[str]:
    """Drop the messages of these types that arrive on a spoke's direct connection after the first ``after``, and count
    them."""
    receivers, lost, received = link(spoke)._receivers, Counter[str](), 0

    def dropping(type: str, receive: Callable[[Any], None]) -> Callable[[Any], None]:
        def receiver(detail: Any) -> None:
            nonlocal received
            if received < after:
                received += 1
                receive(detail)
            else:
                lost[type] += 1

        return receiver

    receivers.update({type: dropping(type, receivers[type]) for type in types})
    return lost


def manager_of(spoke: Spoke) -> DirectManager:
    return spoke._directs


def client_of(spoke: Spoke) -> CallClient:
    return spoke._calls


def receivers_of(link: DirectLink) -> dict[str, Callable[[Any], None]]:
    """Return the live table of a direct connection's message handlers, by message type."""
    return link._receivers


def reinstate(manager: DirectManager, link: DirectLink) -> None:
    """Put an ended connection back into the manager's table, as if its close event had not arrived yet."""
    manager._links[link.conn] = link


def stream_buffers(spoke: Spoke) -> list[Any]:
    """Return the buffers of the streams that a spoke is reading."""
    return list(spoke._calls._streams.values())


def cached_connections(spoke: Spoke) -> dict[Any, Any]:
    """Return the live table of the connections in a spoke's result cache."""
    return spoke._directs.resumer.cache._connections


def has_pending_shortcut_request(spoke: Spoke) -> bool:
    return bool(spoke._runtime.shortcuts._pending)


def has_shortcut_task(spoke: Spoke) -> bool:
    """Return whether a spoke is setting up or maintaining any shortcut."""
    return bool(spoke._runtime.shortcuts._tasks)


async def request_shortcut(spoke: Spoke, operation: str) -> None:
    """Ask the hub for a shortcut, or for its renewal, without making any calls first."""
    await spoke._runtime.shortcuts._request(operation)


def hub_has_shortcut_callers(hub: Hub) -> bool:
    return bool(hub.router.shortcuts._callers)


def set_deadline_grace(spoke: Spoke, seconds: float) -> None:
    """Set how long past its deadline a call waits for the hub's TIMEOUT."""
    spoke._calls._outgoing._grace = seconds


check_introduction = DirectPeers._check_introduction
"""The unpatched method with which a spoke accepts or refuses an introduction, for tests that wrap it."""
wait_for_direct_path = Shortcuts._wait_for_direct_path
"""The unpatched method with which a new shortcut waits for its connection, for tests that wrap it."""


def prevent_resuming(caller: Spoke) -> None:
    """Have a caller take its hub for a plain one, through which no call can be resumed."""
    caller._link.hub_is_plain = True
