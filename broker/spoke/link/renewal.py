"""Gets a spoke's relay connection out of iroh's reconnect backoff, which grows to 16 s and cannot be reset.

A connection that works, or is still being set up, is left alone: renewing it costs traffic, restarts a slow handshake,
and takes the relay away from another program with the same key.
"""

from __future__ import annotations

import asyncio
from typing import Final

from broker import _gossip_ext as ext

__all__ = ["RelayRenewal", "connection_paths"]

STUCK_AFTER: Final = 8
"""Failed attempts to connect to a relay after which iroh's backoff, which doubles from 10 ms, exceeds a second."""
REBUILD_TIMEOUT, REBUILD_POLL = 2.0, 0.01
"""Seconds that a dial waits for a new socket, and between checks for it."""
GOSSIP_ALPN: Final = "/iroh-gossip/1"


def connection_paths(endpoint: ext.Endpoint, ignored: int | None = None) -> set[str]:
    """Return the kinds of network path (such as ``direct``) that an endpoint's connections use, including gossip.
    ``ignored`` is a connection that is being closed."""
    overview = endpoint.overview(())
    gossip = {path for path, (counts, _) in overview.rtt.get(GOSSIP_ALPN, {}).items() if any(counts)}
    return gossip | {path for conn, path in overview.paths if conn != ignored}


class RelayRenewal:
    """Decides when one endpoint with relays reconnects to them, and does it."""

    def __init__(self, endpoint: ext.Endpoint) -> None:
        self._endpoint = endpoint
        self._first_sockets = len(endpoint.overview(()).sockets)
        self._excused = 0
        """iroh's count of failed relay connections when the relay last worked or was renewed."""
        self._network_changed = self._presumed_dead = False

    def on_network_change(self, presumed_dead: bool) -> None:
        """Note a change of the network. With ``presumed_dead``, as after sleep, a relay connection that iroh takes to
        be open is renewed too."""
        self._network_changed, self._presumed_dead = True, self._presumed_dead or presumed_dead

    def is_due(self, former_hub: int | None) -> bool:
        """Return whether the relay connection is dead or stuck, and no connection but ``former_hub`` depends on it.
        Each network change counts for one call."""
        changed, dead = self._network_changed, self._presumed_dead
        self._network_changed = self._presumed_dead = False
        counters, home = self._endpoint.counters(), self._endpoint.home_relay()
        failures = counters["relay_connects_failed"]
        # A metered endpoint has no home relay.
        if counters["relay_connects"] > counters["relay_disconnects"] if home is None else home[1]:
            self._excused = failures
        stuck = dead or failures - self._excused >= (1 if changed else STUCK_AFTER)
        return stuck and connection_paths(self._endpoint, former_hub) <= {"direct"}

    async def renew(self, former_hub: int | None) -> None:
        """Reconnect to the relays. Dials in progress may be lost."""
        endpoint = self._endpoint
        self._excused = endpoint.counters()["relay_connects_failed"]
        # A new socket also gets rid of the packets that wait for the old relay connection and block all others. But it
        # closes the connections of an earlier replacement, and only TLS keeps the old socket away from a relay.
        is_replacement = len(endpoint.overview(()).sockets) > self._first_sockets
        if (is_replacement and connection_paths(endpoint, former_hub)) or any(
            not url.startswith("https:") for url in endpoint.relay_urls()
        ):
            endpoint.renew_relays()
            return
        endpoint.rebuild()
        for _ in range(round(REBUILD_TIMEOUT / REBUILD_POLL)):
            await asyncio.sleep(REBUILD_POLL)
            if endpoint.rebuilt() is not None:
                break
