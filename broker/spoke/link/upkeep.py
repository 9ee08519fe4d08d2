"""Keeps a spoke's iroh endpoint able to reach its hubs, wherever the spoke has learnt that they are.

An endpoint's sockets, and whether it supports relays, are fixed when it is bound. If the known hubs need more, whether
by a rewritten ticket file, a hub's own word or the address book, the endpoint is replaced between two connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Final, Protocol

from broker import _gossip_ext as ext
from broker.discovery.relays import leaves_loopback, needs_new_endpoint, plan_endpoint
from broker.errors import BindError, ConfigError
from broker.protocol.access.invites import relay_grounds
from broker.protocol.address import bind_addresses
from broker.protocol.ticket import Ticket
from broker.runtime.clock import Clock
from broker.runtime.ffi import Handler
from broker.spoke.link.hubs import KnownHubs
from broker.spoke.link.network import BoundTransport
from broker.spoke.link.renewal import RelayRenewal, connection_paths
from broker.spoke.link.trial import is_any_hub_reachable
from broker.spoke.options import SpokeOptions

__all__ = ["EndpointUpkeep"]

log = logging.getLogger("broker.spoke")

HEAD_START: Final = 1.0
"""Seconds that a dial from the present endpoint has to itself, before a trial and again after one has succeeded."""
REBIND_DELAY: Final = 0.1
"""Seconds between attempts to bind a fixed port that the former endpoint is still releasing."""
MAX_RELAYS_IN_USE: Final = 32
"""Number of relays beyond which an endpoint gets no more to choose its home relay from. Dials use the others too."""


class _Link(Handler, Protocol):
    """The part of `Link` that the upkeep uses."""

    clock: Clock
    options: SpokeOptions
    hubs: KnownHubs
    former_conn: int | None

    def open_transport(self, options: SpokeOptions, ticket: Ticket | None, handler: Handler) -> BoundTransport: ...
    def drop_transport(self) -> None: ...
    def use_transport(self, bound: BoundTransport, ticket: Ticket | None) -> None: ...


class EndpointUpkeep:
    """Looks after one endpoint, which was bound for the ticket ``bound_for``. An endpoint that was bound without a
    ticket is never replaced, because hubs dial its port. ``has_swarms`` returns whether the spoke is in a swarm."""

    def __init__(
        self, link: _Link, endpoint: ext.Endpoint, bound_for: Ticket | None, has_swarms: Callable[[], bool]
    ) -> None:
        self._link, self._endpoint, self._bound_for, self._has_swarms = link, endpoint, bound_for, has_swarms
        self._relays = plan_endpoint(bound_for, link.options.relays)[1]
        self.renewal = RelayRenewal(endpoint) if self._relays else None
        """None if the endpoint does not support relays."""
        self._trial: asyncio.Task[None] | None = None
        self._must_replace = False
        self._failed_for: Ticket | None = None

    def follow_ticket_file(self) -> None:
        """Switch to the ticket file's ticket if it has been rewritten. What that ticket needs is not put to a trial."""
        if (ticket := self._link.hubs.reload_ticket_file()) is not None and self._lacks(ticket):
            self._must_replace = True

    def update_relays(self) -> None:
        """Give the endpoint the relays that have become known, and the hubs and invite to present there."""
        known = self._link.hubs.as_ticket()
        if self.renewal is None or known is None or known.url:
            return
        ext.set_relay_grounds(self._endpoint, relay_grounds(known))
        for url in plan_endpoint(known, ())[1]:
            if url not in self._relays and len(self._relays) < MAX_RELAYS_IN_USE:
                self._relays.append(url)
                with contextlib.suppress(ValueError):  # the next dial reports a malformed URL
                    self._endpoint.insert_relay(url)

    async def replace_if_needed(self, redial: Callable[[], None]) -> None:
        """Replace the endpoint if the known hubs need more than it has, and nothing is lost by that. Otherwise start a
        trial, which calls ``redial`` if it reaches a hub."""
        if (known := self._unserved_ticket()) is None or self._bound_for is None:
            return
        exposes = not self._link.options.bind and leaves_loopback(self._bound_for, known, self._link.options.relays)
        has_peers = self._has_swarms() or connection_paths(self._endpoint, self._link.former_conn)
        if self._must_replace or not (exposes or has_peers):
            self.stop_trial()
            await self._replace(known)
        elif self._trial is None or self._trial.done():
            self._trial = asyncio.create_task(self._try(redial), name="broker-trial")

    async def finds_hub_elsewhere(self) -> bool:
        """Return whether the endpoint lacks something, and a hub answers a temporary endpoint that has it."""
        if (known := self._unserved_ticket()) is None:
            return False
        link = self._link
        bind = ",".join(f"{address.rpartition(':')[0]}:0" for address in _bound_addresses(link.options))
        options = replace(link.options, bind=bind or None, advertise=(), accept=False, gossip=False, direct=False)
        try:
            return await is_any_hub_reachable(
                lambda handler: link.open_transport(options, known, handler),
                [link.hubs.nth(turn) for turn in range(len(link.hubs))],
                link.clock,
                3 * options.dial_timeout,
            )
        except (BindError, ConfigError, ValueError) as error:
            self._give_up(known, error)
            return False

    def stop_trial(self) -> None:
        self._must_replace = False
        if self._trial is not None:
            self._trial.cancel()
            self._trial = None

    def _unserved_ticket(self) -> Ticket | None:
        """Return a ticket of all that is known if it needs more than the endpoint has, unless binding for it failed."""
        known = self._link.hubs.as_ticket()
        return known if known is not None and known != self._failed_for and self._lacks(known) else None

    def _lacks(self, ticket: Ticket) -> bool:
        options = self._link.options
        if self._bound_for is None or ticket.url:
            return False
        return needs_new_endpoint(self._bound_for, ticket, options.relays, fixed_bind=bool(options.bind))

    async def _replace(self, known: Ticket) -> None:
        link, new = self._link, None
        try:
            new = link.open_transport(link.options, known, link)
        except (BindError, ConfigError, ValueError) as error:
            if not (isinstance(error, BindError) and _holds_fixed_port(self._endpoint, link.options)):
                self._give_up(known, error)
                return
        link.drop_transport()
        warned = False
        while new is None:
            await asyncio.sleep(REBIND_DELAY)
            try:
                new = link.open_transport(link.options, known, link)
            except (BindError, ConfigError) as error:
                if not warned:
                    log.warning("this spoke cannot open its socket again, still trying: %s", error)
                warned = True
        link.use_transport(new, known)

    async def _try(self, redial: Callable[[], None]) -> None:
        await asyncio.sleep(HEAD_START)
        if await self.finds_hub_elsewhere():
            redial()  # the hub may be back where it was
            await asyncio.sleep(HEAD_START)
            self._must_replace = True
            redial()

    def _give_up(self, known: Ticket, error: Exception) -> None:
        self._failed_for = known
        log.warning("restart this spoke to use all addresses and relays of its hub: %s", error)


def _bound_addresses(options: SpokeOptions) -> list[str]:
    return bind_addresses(options.bind) if options.bind else []


def _holds_fixed_port(endpoint: ext.Endpoint, options: SpokeOptions) -> bool:
    """Return whether the endpoint occupies a port that its successor must have too."""
    ports = {address.rpartition(":")[2] for address in endpoint.overview(()).sockets}
    return any(address.rpartition(":")[2] in ports for address in _bound_addresses(options))
