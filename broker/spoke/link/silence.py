"""Gives up a silent connection to the hub early if the spoke has somewhere else to go.

protocol/silence.py decides when that is the case. The extension itself ends the connection if the hub has restarted at
the same address (gossip_ext/src/endpoint/liveness.rs).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from broker.discovery.resolver import ResolveError, last_answer, resolve
from broker.errors import TicketError
from broker.protocol.silence import POLL_INTERVAL, Disconnect, LookUpHub, Reading, ReportSilence, SilencePolicy
from broker.protocol.ticket import Ticket
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.link.link import Link
from broker.spoke.link.stall import StallWatch

__all__ = ["SilenceWatch", "hub_silence"]


def hub_silence(link: Link) -> float:
    """Return the seconds for which the hub has sent nothing, or 0 if no keep-alive is overdue."""
    silences = link.endpoint.silences() if link.endpoint is not None else ()
    return next((seconds for conn, seconds in silences if conn == link.conn), 0.0)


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
        self.is_silent = False
        """Whether the connected hub had been silent for ``idle_timeout`` at the last check. Any thread may read it."""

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
        self.is_silent = False
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def close(self) -> None:
        self.on_hub_disconnected()

    async def _watch(self, ticket: Ticket, answers: dict[str, tuple[str, ...]]) -> None:
        """Check the connection until it is given up. ``ticket`` and the host names' ``answers`` are those with which it
        was made."""
        link, first_address = self._link, self._address()
        policy = SilencePolicy(link.options.idle_timeout)
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            self.is_silent = policy.is_silent(reading := self._read())
            for effect in policy.poll(link.clock.monotonic(), reading):
                match effect:
                    case ReportSilence():
                        self._on_silent()
                    case LookUpHub():
                        has_moved = await self._has_moved(self._address() or first_address, ticket, answers)
                        if verdict := policy.on_lookup(link.clock.monotonic(), self._read(), has_moved=has_moved):
                            link.disconnect(verdict.reason)
                            return
                    case Disconnect(reason):
                        link.disconnect(reason)
                        return

    def _read(self) -> Reading:
        link, stall = self._link, self._stall
        has_others = link.hubs.may_have_other_hubs
        reading = Reading(unheard=stall.unheard, unacknowledged=stall.unacknowledged, has_other_hubs=has_others)
        if link.endpoint is None or not (silence := hub_silence(link)):
            return reading
        direct_bytes = link.endpoint.counters()["direct_bytes_in"]
        return reading._replace(silence=silence, direct_bytes=direct_bytes, has_swarm=self._has_swarm())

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
