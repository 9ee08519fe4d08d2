"""Schedules the hub's heartbeats and a publisher's heads in a swarm, which let members distinguish silence from loss.

A spoke counts heartbeats before it leaves the stream (membership.py). Heartbeats also build Plumtree's broadcast tree:
the first travels along all edges, and each member prunes those that deliver a duplicate.
"""

from __future__ import annotations

import math
from typing import Final

__all__ = ["HEARTBEAT_INTERVAL", "MIN_INTERVAL", "HeadSchedule", "HeartbeatSchedule"]

HEARTBEAT_INTERVAL: Final = 2.0
"""Seconds between heartbeats in a converged swarm. A legacy spoke that receives nothing for five asks for new bootstrap
peers."""
HEARTBEAT_LINGER: Final = 2.5 * HEARTBEAT_INTERVAL
"""Seconds for which heartbeats continue after a change, so that the broadcast tree has converged before they stop."""
MIN_INTERVAL: Final = 0.05
"""The shortest interval between heartbeats, in seconds. While swarms converge, their heartbeats are aligned to
multiples of it, so that a hub sends those of many swarms together."""
MAX_CONVERGING_INTERVAL: Final = 0.25
"""The cap, in seconds, on the base interval between heartbeats while a swarm converges. It lets a heartbeat reach every
member before the next, even where it had to be requested (gossip_ext/src/wire/tree.rs)."""
CONVERGING_INTERVAL_PER_MEMBER: Final = 0.01
"""Seconds of base heartbeat interval for each member while a swarm converges. A handful of members are all each other's
neighbours and request nothing, so their interval can be short."""
EXTRA_INTERVAL_PER_MEMBER: Final = 0.002
"""Seconds added to the heartbeat interval for each member, without that cap. The first heartbeat takes this long if all
members run on one machine."""

FIRST_HEAD_DELAYS: Final = (1.0, 1.0, 2.0, 4.0)
"""Seconds between a publisher's first heads, which are thus sent 1, 2, 4 and 8 s after its last event."""
HEAD_INTERVAL: Final = 10.0
"""Seconds between a publisher's heads once `FIRST_HEAD_DELAYS` are used up."""


class HeartbeatSchedule:
    """Schedules the hub's heartbeats in one swarm: frequent while spokes are joining, slow after other changes, and
    none in an idle swarm."""

    __slots__ = ("_next", "_until")

    def __init__(self) -> None:
        self._next, self._until = 0.0, -math.inf

    @property
    def due(self) -> float | None:
        """The time of the next heartbeat, or None in an idle swarm."""
        return self._next if self._next <= self._until else None

    def extend(self, now: float) -> None:
        """Keep sending heartbeats for `HEARTBEAT_LINGER` seconds, because the members have changed or one depends on
        them."""
        self._next, self._until = max(self._next, now) if self.due is None else self._next, now + HEARTBEAT_LINGER

    def on_invitation(self, now: float, members: int) -> None:
        """Bring the next heartbeat forward, because a spoke has been invited and is waiting for one."""
        self.extend(now)
        self._next = min(self._next, _next_while_converging(now, members))

    def tick(self, now: float, members: int, *, converging: bool) -> bool:
        """Return whether a heartbeat is due, and if so schedule the next: soon if ``converging`` spokes are waiting for
        it."""
        if self.due is None or now < self._next:
            return False
        self._next = _next_while_converging(now, members) if converging else now + HEARTBEAT_INTERVAL
        return True


def _next_while_converging(now: float, members: int) -> float:
    wait = min(
        max(MIN_INTERVAL, min(CONVERGING_INTERVAL_PER_MEMBER * members, MAX_CONVERGING_INTERVAL))
        + EXTRA_INTERVAL_PER_MEMBER * members,
        HEARTBEAT_INTERVAL - MIN_INTERVAL,
    )
    return math.ceil((now + wait) / MIN_INTERVAL) * MIN_INTERVAL


class HeadSchedule:
    """Schedules a publisher's heads, which announce its newest sequence number to the swarm.

    Nothing else reveals that the last event was lost. Heads are sent soon after an event and then ever more rarely,
    until the hub has acknowledged all events and watches the members itself.
    """

    __slots__ = ("_sent", "due")

    def __init__(self) -> None:
        self.due: float | None = None
        """The time of the next head, or None if none is scheduled."""
        self._sent = 0

    def on_publish(self, now: float) -> None:
        """Restart the schedule after a new event."""
        self._sent, self.due = 0, now + FIRST_HEAD_DELAYS[0]

    def stop(self) -> None:
        """Send no more heads until the next event."""
        self.due = None

    def tick(self, now: float) -> bool:
        """Return whether a head is due, and if so schedule the next."""
        if self.due is None or now < self.due:
            return False
        self._sent += 1
        self.due = now + (FIRST_HEAD_DELAYS[self._sent] if self._sent < len(FIRST_HEAD_DELAYS) else HEAD_INTERVAL)
        return True
