"""Gives up a silent connection to the hub early if the spoke has somewhere else to go.

The connection to an only hub survives a long silence, so that calls outlast an outage. Waiting is pointless if the
spoke knows other hubs, or if its ticket file or a host name says that the hub has moved. The extension itself ends the
connection if the hub has restarted at the same address (gossip_ext/src/endpoint/liveness.rs).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from broker.discovery.resolver import ResolveError, last_answer, resolve
from broker.errors import TicketError
from broker.protocol.ticket import Ticket
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.link.link import Link
from broker.spoke.link.stall import StallWatch

__all__ = ["SilenceWatch"]

POLL_INTERVAL: Final = 0.5
"""Seconds between two checks of whether the hub is silent."""
MEASURING_DELAY: Final = 1.0
"""Seconds by which the silence that the extension reports is shorter than the real one, at most."""
LOOKUP_INTERVAL: Final = 2.0
"""Seconds between two lookups of where a silent hub is."""


class SilenceWatch(Component):
    """The spoke component that disconnects from a hub that has been silent for ``idle_timeout``, if there is another
    hub or this one has moved.

    It also disconnects if ``has_swarm`` says that a gossip swarm would go on without the hub, and other peers are still
    heard. ``on_silent`` is called at the start of each silence.
    """

    def __init__(
        self, link: Link, stall: StallWatch, *, on_silent: Callable[[], None], has_swarm: Callable[[], bool]
    ) -> None:
        self._on_silent, self._has_swarm = on_silent, has_swarm
        self._link, self._stall = link, stall
        self._task: asyncio.Task[None] | None = None

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        link = self._link
        if link.endpoint is None or link.conn is None:
            return
        link.endpoint.set_peer_addresses(link.conn, hub.registration.addrs)
        if link.hubs.ticket is not None:
            ticket, hosts = link.hubs.ticket, link.hubs.nth(0).hosts
            answers = {host: last_answer(host) for host in hosts}
            self._task = asyncio.create_task(self._watch(ticket, answers), name="broker-silence")

    def on_hub_disconnected(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def close(self) -> None:
        self.on_hub_disconnected()

    async def _watch(self, ticket: Ticket, answers: dict[str, tuple[str, ...]]) -> None:
        """Check the connection until it is given up. ``ticket`` and the host names' ``answers`` are those with which it
        was made."""
        link, first_address = self._link, self._address()
        received: int | None = None  # from all peers, when the current silence was noticed
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            if not (seconds := self._silence()):
                received = None
            elif received is None:
                received = self._direct_bytes_received()
                self._on_silent()
            if not self._is_silent():
                # A hub that has moved can still deliver its retransmissions.
                if self._is_unacknowledged():
                    address = self._address() or first_address
                    if await self._has_moved(address, ticket, answers) and self._is_unacknowledged():
                        link.disconnect("idle timeout: the hub receives nothing, and has another address now")
                        return
                    await asyncio.sleep(LOOKUP_INTERVAL - POLL_INTERVAL)
                continue
            # Later, a packet from another peer would more likely mean that this spoke's own outage is ending.
            is_early = received is not None and seconds <= link.options.idle_timeout + MEASURING_DELAY
            if is_early and self._has_swarm() and self._direct_bytes_received() != received:
                link.disconnect("idle timeout: the hub is silent, and a swarm can go on without it")
                return
            if len(link.hubs) > 1:
                link.disconnect("idle timeout: the hub is silent, and there are others")
                return
            if await self._has_moved(self._address() or first_address, ticket, answers) and self._is_silent():
                link.disconnect("idle timeout: the hub is silent, and has another address now")
                return
            await asyncio.sleep(LOOKUP_INTERVAL - POLL_INTERVAL)

    def _silence(self) -> float:
        """Return the seconds for which the hub has sent nothing, or 0 if no keep-alive is overdue."""
        link = self._link
        silences = link.endpoint.silences() if link.endpoint is not None else ()
        return next((seconds for conn, seconds in silences if conn == link.conn), 0.0)

    def _direct_bytes_received(self) -> int:
        return 0 if self._link.endpoint is None else self._link.endpoint.counters()["direct_bytes_in"]

    def _is_silent(self) -> bool:
        link, seconds = self._link, self._silence()
        limit = link.options.idle_timeout - MEASURING_DELAY
        # A hub that has moved may still be heard, although it receives nothing.
        unheard = self._stall.unheard >= max(limit, MEASURING_DELAY)
        return unheard or (seconds > 0 and seconds >= limit)

    def _is_unacknowledged(self) -> bool:
        return self._stall.unacknowledged >= max(self._link.options.idle_timeout - MEASURING_DELAY, MEASURING_DELAY)

    def _address(self) -> str:
        """Return the hub's address on the path in use; empty if QUIC has abandoned all paths."""
        return stats.remote_addr if (stats := self._link.stats()) is not None else ""

    async def _has_moved(self, address: str, ticket: Ticket, answers: dict[str, tuple[str, ...]]) -> bool:
        """Return whether the ticket file names another hub, or the file or a host name has dropped the connection's
        ``address``. A file that cannot be read and a name that cannot be resolved say nothing."""
        if (file := self._link.hubs.ticket_file) is not None:
            with contextlib.suppress(TicketError):
                now = file.read()
                if now.node_id != ticket.node_id or (address in ticket.addrs and address not in now.addrs):
                    return True
        for host, before in answers.items():
            with contextlib.suppress(ResolveError):
                if address in before and address not in await resolve(host):
                    return True
        return False
