"""Remembers the hubs that have left a cluster on Redis, and whether they stopped in order. It does no I/O.

The cluster forgets a hub seconds after its lease has ended, which is too soon for monitoring. A hub that left without
an orderly stop is *lost*, and is reported until it returns, a new hub replaces it, or `LOST_FOR` has passed.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from dataclasses import dataclass
from typing import Final, NamedTuple

__all__ = ["LOST_FOR", "Departure", "Departures"]

LOST_FOR: Final = 3_600
"""Seconds for which a lost hub is reported if no other replaces it."""
STOPPED_FOR: Final = 900
"""Seconds for which an orderly stop is reported, so that Prometheus learns of it at any scrape interval."""
MAX_REMEMBERED: Final = 32
"""Maximum number of lost hubs, and of stopped ones. The oldest are forgotten first; the counts include them."""


class Departure(NamedTuple):
    """A departed hub's display name, the monotonic time of its departure, and the earliest time at which it died."""

    name: str | None
    at: float
    alive_at: float


@dataclass(slots=True)
class _Member:
    name: str | None
    alive_at: float
    """The time at which it certainly ran: one lease period before it was last seen with its lease."""
    arrived_at: float | None
    """When it joined as a new hub; None if it ran before this hub, has returned, or has replaced a lost hub."""
    is_stopping: bool = False


class Departures:
    """Tracks the other hubs that have a lease in Redis, and those that have departed. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._members: dict[str, _Member] = {}
        self._has_observed = False
        self.lost: dict[str, Departure] = {}
        self.stopped: dict[str, Departure] = {}
        self.counts = {"stopped": 0, "lost": 0}

    def on_leases(self, leased: Set[str], names: Mapping[str, str], now: float, lease_seconds: float) -> None:
        """Record which other hubs have a lease."""
        for hub in leased:
            if hub not in self._members:
                has_returned = self.lost.pop(hub, None) or self.stopped.pop(hub, None)
                self._members[hub] = _Member(None, now, now if self._has_observed and not has_returned else None)
            member = self._members[hub]
            member.name = names.get(hub, member.name)
            member.alive_at = now - lease_seconds
        self._has_observed = True
        self._replace_lost()

    def set_stopping(self, hub: str, is_stopping: bool) -> None:
        """Record that a hub has shown that it stops in order, or that it runs again."""
        if hub in self._members:
            self._members[hub].is_stopping = is_stopping

    def on_departed(self, hub: str, now: float) -> bool:
        """Record that the cluster has forgotten a hub, and return whether it was lost. A hub that had no lease while
        this one ran is ignored."""
        if (member := self._members.pop(hub, None)) is None:
            return False
        departed = self.stopped if member.is_stopping else self.lost
        departed[hub] = Departure(member.name, now, member.alive_at)
        if len(departed) > MAX_REMEMBERED:
            del departed[next(iter(departed))]
        self.counts["stopped" if member.is_stopping else "lost"] += 1
        self._replace_lost()
        return not member.is_stopping

    def expire(self, now: float) -> None:
        """Forget the departures that have been reported for long enough."""
        self.lost = {hub: one for hub, one in self.lost.items() if now < one.at + LOST_FOR}
        self.stopped = {hub: one for hub, one in self.stopped.items() if now < one.at + STOPPED_FOR}

    def _replace_lost(self) -> None:
        """Let each new hub replace one that died before it arrived. A supervisor restarts a hub under a new NodeId
        sooner than the old one's lease ends."""
        for hub, departure in list(self.lost.items()):
            for member in self._members.values():
                if member.arrived_at is not None and member.arrived_at >= departure.alive_at:
                    member.arrived_at = None
                    del self.lost[hub]
                    break
