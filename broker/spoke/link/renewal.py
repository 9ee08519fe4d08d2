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


def connection_paths(endpoint: ext.Endpoint) -> set[str]:
    """Return the kinds of network path (such as ``direct``) that an endpoint's connections use, including gossip."""
    histograms = endpoint.overview(()).rtt.values()
    return {path for by_path in histograms for path, (counts, _) in by_path.items() if any(counts)}


class RelayRenewal:
    """Decides when one endpoint with relays connects to them anew, and does it."""

    def __init__(self, endpoint: ext.Endpoint) -> None:
        self._endpoint = endpoint
        self._first_sockets = len(endpoint.overview(()).sockets)
        self._excused = 0
        """iroh's count of failed relay connections when the relay last worked or was renewed."""
        self._network_changed = self._slept = False

    def on_network_change(self, slept: bool) -> None:
        self._network_changed, self._slept = True, self._slept or slept

    def is_due(self) -> bool:
        """Return whether the relay connection is dead or stuck, and no connection depends on it. Each network change
        counts for one call."""
        changed, slept = self._network_changed, self._slept
        self._network_changed = self._slept = False
        failures, home = self._failures(), self._endpoint.home_relay()
        if home is not None and home[1]:
            self._excused = failures
        # After sleep, a connection that the relay gave up long ago still counts as open.
        stuck = slept or failures - self._excused >= (1 if changed else STUCK_AFTER)
        return stuck and connection_paths(self._endpoint) <= {"direct"}

    async def renew(self) -> None:
        """Connect to the relays anew. Dials in progress may be lost."""
        endpoint = self._endpoint
        self._excused = self._failures()
        # A new socket also gets rid of the packets that wait for the old relay connection and block all others. But it
        # closes the connections of an earlier replacement, and only TLS keeps the old socket away from a relay.
        is_replacement = len(endpoint.overview(()).sockets) > self._first_sockets
        if (is_replacement and connection_paths(endpoint)) or any(
            not url.startswith("https:") for url in endpoint.relay_urls()
        ):
            endpoint.renew_relays()
            return
        endpoint.rebuild()
        for _ in range(round(REBUILD_TIMEOUT / REBUILD_POLL)):
            await asyncio.sleep(REBUILD_POLL)
            if endpoint.rebuilt() is not None:
                break

    def _failures(self) -> int:
        return self._endpoint.counters()["relay_connects_failed"]
