"""Tracks the addresses at which others can dial a hub. They change with the machine's network, and with the DNS records
of the host names that the hub advertises."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final

from broker import _gossip_ext as ext
from broker.config import HubConfig
from broker.discovery.relays import all_on_loopback
from broker.discovery.resolver import ResolveError, resolve
from broker.protocol.registration import MAX_ADDRS
from broker.protocol.ticket import is_host
from broker.runtime.binding import bound_addresses, warn_of_unbound_family

__all__ = ["AdvertisedAddresses", "watch_addresses"]

log = logging.getLogger("broker.hub")

POLL_INTERVAL: Final = 5.0
"""Seconds between checks of the hub's addresses. It is shorter than an idle timeout, so that spokes learn a new address
before they lose the old one."""


class AdvertisedAddresses:
    """The entries of the config key ``advertise``, with the current addresses of those that are host names."""

    def __init__(self, config: HubConfig) -> None:
        self._entries: dict[str, tuple[str, ...]] = {one: () if is_host(one) else (one,) for one in config.advertise}
        self.hosts = tuple(filter(is_host, self._entries))
        """The advertised ``name:port`` entries."""
        self._iroh_publishes = bool(config.relays or config.lookup)
        self._failing: set[str] = set()
        self._bound: list[str] = []

    def for_endpoint(self) -> list[str]:
        """Return the addresses to advertise when the endpoint is bound.

        The endpoint keeps them for good and never dials them, although a host name's address may pass to another hub.
        It therefore gets those only if it needs them, for hole punching or for a lookup service.
        """
        self._bound = self._current()
        if not self._iroh_publishes:
            self._bound = [entry for entry in self._entries if entry not in self.hosts]
        return self._bound

    def addrs(self, endpoint: ext.Endpoint) -> list[str]:
        """Return the hub's addresses: first the advertised ones, and then those that the endpoint has found."""
        found = [address for address in endpoint.addrs() if address not in self._bound]
        return list(dict.fromkeys((*self._current()[: MAX_ADDRS - bool(found)], *found)))[:MAX_ADDRS]

    def warn_if_unbound(self, endpoint: ext.Endpoint) -> None:
        """Log a warning for each advertised entry that leads to none of the endpoint's sockets."""
        for entry, addresses in self._entries.items():
            warn_of_unbound_family(endpoint, entry, addresses)
            if all_on_loopback(bound_addresses(endpoint), ()) and not all_on_loopback(addresses or (entry,), ()):
                message = "advertise: the hub listens only on loopback; to be reached at %s, add --bind 0.0.0.0:%s"
                log.warning(message, entry, entry.rpartition(":")[2])

    async def refresh(self) -> None:
        """Resolve the host names. One that fails keeps its last addresses, and is logged once."""
        await asyncio.gather(*map(self._refresh, self.hosts))

    async def follow(self) -> None:
        """Resolve the host names periodically, until cancelled."""
        while self.hosts:
            await asyncio.sleep(POLL_INTERVAL)
            await self.refresh()

    async def _refresh(self, host: str) -> None:
        try:
            self._entries[host] = await resolve(host)
        except ResolveError as error:
            if host not in self._failing:
                self._failing.add(host)
                log.warning("advertise: %s. The name stays in the ticket, and the hub keeps trying", error)
            return
        if host in self._failing:
            self._failing.remove(host)
            log.warning("advertise: %s now resolves to %s", host, ", ".join(self._entries[host]))

    def _current(self) -> list[str]:
        return list(dict.fromkeys(address for addresses in self._entries.values() for address in addresses))


async def watch_addresses(get_addresses: Callable[[], Sequence[str]], on_change: Callable[[], None]) -> None:
    """Poll ``get_addresses`` until cancelled, and call ``on_change`` when its result changes."""
    last = get_addresses()
    while True:
        await asyncio.sleep(POLL_INTERVAL)
        current = get_addresses()
        if current == last:
            continue
        log.info("the hub's addresses have changed to %s", ", ".join(current) or "none")
        on_change()
        last = current
