"""Counts the spokes behind each public address (a *site*), and those of them that are known to share a line.

An address alone says little: a mobile carrier puts strangers behind one, and Wi-Fi may keep its devices apart. Two
spokes are known to share a line once they have linked, and are nearer to each other than to the hub. That knowledge
lasts as long as their connections, so it serves every topic and outlives the swarm that gave it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

__all__ = ["LOCAL_ROUND_TRIP", "Sites"]

LOCAL_ROUND_TRIP: Final = 0.03
"""The round trip up to which a link is local, however near the hub is. Small devices on Wi-Fi answer slowly."""


@dataclass(slots=True)
class _Site:
    size: int = 0
    sharing: set[int] = field(default_factory=set)


class Sites:
    """The sites of a hub's gossip peers. A ``peer`` is a connection; without a known address, its site is empty."""

    def __init__(self) -> None:
        self._of_peer: dict[int, str] = {}
        self._sites: dict[str, _Site] = {}

    def of(self, peer: int) -> str:
        return self._of_peer.get(peer, "")

    def is_shared(self, peer: int) -> bool:
        """Return whether other connections have the same public address."""
        return peer in self._of_peer and self._sites[self._of_peer[peer]].size > 1

    def add(self, peer: int, site: str) -> None:
        """Note a connection's site. The first one counts."""
        if site and peer not in self._of_peer:
            self._of_peer[peer] = site
            self._sites.setdefault(site, _Site()).size += 1

    def remove(self, peer: int) -> None:
        if name := self._of_peer.pop(peer, ""):
            site = self._sites[name]
            site.size -= 1
            site.sharing.discard(peer)
            if not site.size:
                del self._sites[name]

    def on_link(self, peer: int, other: int, round_trip: float, hub_round_trip: float) -> None:
        """Note a link that ``peer`` has reported, with its round trips to the other spoke and to the hub."""
        site = self.of(peer)
        is_local = round_trip <= max(hub_round_trip, LOCAL_ROUND_TRIP)
        if site and site == self.of(other) and is_local:
            self._sites[site].sharing.update((peer, other))

    def in_turns(self, peers: Iterable[int]) -> list[int]:
        """Return the first of these connections at each site, then the second at each, and so on."""
        counts: Counter[str | int] = Counter()
        turns = {}
        for peer in peers:
            site = self.of(peer) or peer
            turns[peer] = counts[site]
            counts[site] += 1
        return sorted(turns, key=turns.__getitem__)

    def any_shares_line(self, sites: Iterable[str]) -> bool:
        """Return whether spokes at one of these sites are known to share a line."""
        return any(self._sites[site].sharing for site in sites if site in self._sites)

    def typical_size(self, sites: Sequence[str]) -> int:
        """Return the median number of spokes at these sites."""
        return _median(self._sites[site].size if site in self._sites else 1 for site in sites)

    def typical_sharing(self, sites: Sequence[str]) -> int:
        """Return the median number of spokes that are known to share the line of these sites, and at least 1."""
        return _median(len(self._sites[site].sharing) if site in self._sites else 0 for site in sites) or 1


def _median(counts: Iterable[int]) -> int:
    ordered = sorted(counts)
    return ordered[(len(ordered) - 1) // 2]
