"""Keeps a spoke's iroh endpoint able to reach its hubs, wherever the spoke has learnt that they are.

An endpoint's sockets, and whether it supports relays, are fixed when it is bound. If the known hubs need more, whether
by a rewritten ticket file, a hub's own word or the address book, the endpoint is replaced between two connections.

Replacing it ends the spoke's direct connections and swarms, which work without a hub, and may expose a spoke that was
only on loopback. A hub that is merely down is no reason for either, so a *trial* on a temporary endpoint comes first.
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
from broker.protocol.address import bind_addresses, ip_family
from broker.protocol.ticket import Ticket
from broker.protocol.wire import CloseCode
from broker.runtime.binding import bound_addresses
from broker.runtime.clock import Clock
from broker.runtime.ffi import Handler
from broker.runtime.off_loop import wait_closed
from broker.spoke.link.hubs import KnownHubs
from broker.spoke.link.network import QUICK_CLOSE_TIMEOUT, BoundTransport
from broker.spoke.link.visitor import Visitor
from broker.spoke.options import SpokeOptions

__all__ = ["EndpointUpkeep"]

log = logging.getLogger("broker.spoke")

HEAD_START: Final = 1.0
"""Seconds that a dial from the present endpoint has to itself, before a trial and again after one has succeeded."""
REBIND_DELAY: Final = 0.1
"""Seconds between attempts to bind a fixed port that the former endpoint is still releasing."""
QUIET_REBINDS: Final = 20
"""Such attempts before a warning, which would blame another process for the port."""
MAX_RELAYS_IN_USE: Final = 32
"""Number of relays beyond which an endpoint gets no more to choose its home relay from. Dials use the others too."""
STUCK_AFTER: Final = 8
"""Failed attempts to connect to a relay after which iroh's backoff, which doubles from 10 ms, exceeds a second."""
GOSSIP_ALPN: Final = "/iroh-gossip/1"


class _Link(Handler, Protocol):
    """The part of `Link` that the upkeep uses."""

    clock: Clock
    options: SpokeOptions
    hubs: KnownHubs
    former_conn: int | None

    def open_transport(self, options: SpokeOptions, ticket: Ticket | None, handler: Handler) -> BoundTransport: ...
    def drop_transport(self) -> None: ...
    def use_transport(self, bound: BoundTransport, ticket: Ticket | None) -> None: ...


class RelayRenewal:
    """Gets an endpoint's relay connection out of iroh's reconnect backoff, which grows to 16 s and cannot be reset.

    A connection that works, or is still being set up, is left alone: renewing it costs traffic, restarts a slow
    handshake, and takes the relay away from another program with the same key.
    """

    def __init__(self, endpoint: ext.Endpoint) -> None:
        self._endpoint = endpoint
        self._excused = 0
        """iroh's count of failed relay connections when the relay last worked or was renewed."""
        self._network_changed = self._presumed_dead = False

    def on_network_change(self, presumed_dead: bool) -> None:
        """Note a change of the network. With ``presumed_dead``, as after sleep, a relay connection that iroh takes to
        be open is renewed too."""
        self._network_changed = True
        self._presumed_dead = self._presumed_dead or presumed_dead

    def is_due(self, former_hub: int | None) -> bool:
        """Return whether the relay connection is dead or stuck, and no connection but ``former_hub`` depends on it.
        Each network change counts for one call."""
        changed = self._network_changed
        dead = self._presumed_dead
        self._network_changed = self._presumed_dead = False
        counters = self._endpoint.counters()
        home = self._endpoint.home_relay()
        failures = counters["relay_connects_failed"]
        # A metered endpoint has no home relay.
        if counters["relay_connects"] > counters["relay_disconnects"] if home is None else home[1]:
            self._excused = failures
        stuck = dead or failures - self._excused >= (1 if changed else STUCK_AFTER)
        return stuck and _connection_paths(self._endpoint, former_hub) <= {"direct"}

    def renew(self) -> None:
        """Reconnect to the relays. Dials in progress may be lost."""
        self._excused = self._endpoint.counters()["relay_connects_failed"]
        self._endpoint.renew_relays()


class EndpointUpkeep:
    """Looks after one endpoint, which was bound for the ticket ``bound_for``. An endpoint that was bound without a
    ticket is replaced only if it fails, since hubs dial its port. ``has_swarms`` tells if the spoke is in a swarm."""

    def __init__(
        self, link: _Link, endpoint: ext.Endpoint, bound_for: Ticket | None, has_swarms: Callable[[], bool]
    ) -> None:
        self._link = link
        self._endpoint = endpoint
        self._bound_for = bound_for
        self._has_swarms = has_swarms
        self._relays = plan_endpoint(bound_for, link.options.relays)[1]
        self.renewal = RelayRenewal(endpoint) if self._relays else None
        """None if the endpoint does not support relays."""
        self._trial: asyncio.Task[None] | None = None
        self._stopped_trial: asyncio.Task[None] | None = None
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
        has_peers = self._has_swarms() or _connection_paths(self._endpoint, self._link.former_conn)
        if self._must_replace or not (exposes or has_peers):
            self.stop_trial()
            await self._replace(known)
        elif self._trial is None or self._trial.done():
            self._trial = asyncio.create_task(self._try(redial), name="broker-trial")

    async def finds_hub_elsewhere(self) -> bool:
        """Return whether the endpoint lacks something, and a hub answers a temporary endpoint that has it.

        No message is sent, so the hub does not see a spoke. A refusal counts as an answer, which the spoke should hear.
        """
        if (known := self._unserved_ticket()) is None:
            return False
        link = self._link
        bind = ",".join(f"{address.rpartition(':')[0]}:0" for address in _bound_addresses(link.options))
        options = replace(link.options, bind=bind or None, advertise=(), accept=False, gossip=False, direct=False)
        try:
            visitor = Visitor(lambda handler: link.open_transport(options, known, handler), link.clock)
        except (BindError, ConfigError, ValueError) as error:
            self._give_up(known, error)
            return False
        try:
            timeout = 3 * options.dial_timeout
            visits = [visitor.dial(link.hubs.nth(turn), timeout) for turn in range(len(link.hubs))]
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await visitor.answered.wait()
            for conn in (visit.conn for visit in visits if visit.conn is not None):
                visitor.bound.transport.close_connection(conn, CloseCode.NORMAL, "this connection was only a trial")
            return visitor.answered.is_set()
        finally:
            await visitor.close(QUICK_CLOSE_TIMEOUT)

    def stop_trial(self) -> None:
        self._must_replace = False
        if self._trial is not None:
            self._trial.cancel()
            self._stopped_trial = self._trial
            self._trial = None

    async def wait_for_stopped_trial(self) -> None:
        """Wait until the trial that was stopped last has closed its temporary endpoint."""
        if self._stopped_trial is not None and not self._stopped_trial.done():
            await asyncio.wait([self._stopped_trial])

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
        link = self._link
        new = None
        try:
            new = link.open_transport(link.options, known, link)
        except (BindError, ConfigError, ValueError) as error:
            if not (isinstance(error, BindError) and _holds_fixed_port(self._endpoint, link.options)):
                self._give_up(known, error)
                return
        link.drop_transport()
        link.use_transport(new or await self._open_when_free(link.options, known), known)
        await wait_closed(self._endpoint.is_closing)  # until then it could take the new endpoint's packets at a relay

    async def replace_failed(self, delay: float) -> None:
        """Close the endpoint, which has failed, and bind one like it after ``delay`` seconds."""
        link = self._link
        options = link.options
        if options.accept:  # its ticket names the first socket of each IP family
            first = {ip_family(address): address for address in reversed(bound_addresses(self._endpoint))}
            options = replace(options, bind=",".join(first.values()) or options.bind)
        link.drop_transport()
        await wait_closed(self._endpoint.is_closing)
        await asyncio.sleep(delay)
        link.use_transport(await self._open_when_free(options, self._bound_for), self._bound_for)

    async def _open_when_free(self, options: SpokeOptions, ticket: Ticket | None) -> BoundTransport:
        attempts = 0
        while True:
            await asyncio.sleep(REBIND_DELAY)
            try:
                return self._link.open_transport(options, ticket, self._link)
            except (BindError, ConfigError) as error:
                attempts += 1
                if attempts == QUIET_REBINDS:
                    log.warning("this spoke cannot open its socket again, still trying: %s", error)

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


def _connection_paths(endpoint: ext.Endpoint, ignored: int | None = None) -> set[str]:
    """Return the kinds of network path (such as ``direct``) that an endpoint's connections use, including gossip.
    ``ignored`` is a connection that is being closed."""
    overview = endpoint.overview(())
    gossip = {path for path, (counts, _) in overview.rtt.get(GOSSIP_ALPN, {}).items() if any(counts)}
    return gossip | {path for conn, path in overview.paths if conn != ignored}
