"""Counts the spokes behind each public address (a *site*), and those of them that are known to share a line.

An address alone says little: a mobile carrier puts strangers behind one, and Wi-Fi may keep its devices apart. Two
spokes are known to share a line once they have linked, and are nearer to each other than to the hub. That knowledge
lasts as long as their connections, so it serves every topic and outlives the swarm that gave it.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

__all__ = ["LOCAL_ROUND_TRIP", "Sites"]

LOCAL_ROUND_TRIP: Final = 0.03
"""The round trip up to which a link is local, however near the hub is. Small devices on Wi-Fi answer slowly."""
SLOW_UPLINK: Final = 70_000
"""The bytes a second below which a site is *slow*. A copy for each of its spokes may then make their calls fail."""
LEAST_UPLINK: Final = 16_000
"""The lowest figure that counts. A spoke that reports less must not move every small burst to gossip."""
TRAIN_INTERVAL: Final = 3.0
"""Seconds that a measurement of a site's uplink may take."""
DOWNLINK_FACTOR: Final = 2
"""How many times as fast as its uplink a slow site's downlink is taken to be. The hub cannot see that."""


@dataclass(slots=True)
class _Site:
    size: int = 0
    sharing: set[int] = field(default_factory=set)
    uplink: float | None = None
    """The latest figure of one of its spokes, in bytes a second."""
    train_at: float = -math.inf
    has_distant_link: bool = False
    """Whether two of its spokes have linked across a wide-area network, as a company's branches do."""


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
        if not site or site != self.of(other):
            return
        if is_local:
            self._sites[site].sharing.update((peer, other))
        else:
            self._sites[site].has_distant_link = True

    def is_slow(self, peer: int) -> bool:
        return (self.uplink(peer) or math.inf) < SLOW_UPLINK

    def slow_sites(self, peers: Iterable[int]) -> dict[str, int]:
        """Return the slow sites that have several of these connections, each with their number."""
        counts = Counter(map(self.of, filter(self.is_slow, peers)))
        return {name: count for name, count in counts.items() if count > 1}

    def slowest_share(self, slow_sites: Mapping[str, int], *, is_proven: bool) -> float:
        """Return the fewest bytes a second that a spoke at one of these sites would get by stream.

        With ``is_proven``, only sites count whose spokes are known to share a line. Otherwise all count that may.
        """
        shares = [math.inf]
        for name, count in slow_sites.items():
            site = self._sites.get(name)
            if site is not None and site.uplink and (site.sharing or not (is_proven or site.has_distant_link)):
                shares.append(DOWNLINK_FACTOR * max(site.uplink, LEAST_UPLINK) / count)
        return min(shares)

    def uplink(self, peer: int) -> float | None:
        """Return the latest figure for the uplink of any spoke at a connection's site."""
        return self._sites[self._of_peer[peer]].uplink if peer in self._of_peer else None

    def set_uplink(self, peer: int, uplink: float) -> None:
        if peer in self._of_peer:
            self._sites[self._of_peer[peer]].uplink = uplink

    def claim_train(self, peer: int, now: float) -> bool:
        """Return whether a connection may measure its site's uplink, which one of them does in `TRAIN_INTERVAL`."""
        site = self._sites[self._of_peer[peer]]
        if now < site.train_at + TRAIN_INTERVAL:
            return False
        site.train_at = now
        return True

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
