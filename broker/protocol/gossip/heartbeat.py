"""When hub and authors say something into a swarm, so that silence is told from loss.

A spoke counts heartbeats before it leaves the stream (membership.py), and they are what finds plumtree's tree: the
first goes by all edges, and each member drops those that bring it twice. Not here: sending it.
"""

from __future__ import annotations

import math
from typing import Final

__all__ = ["HEARTBEAT_INTERVAL", "MIN_INTERVAL", "HeadSchedule", "HeartbeatSchedule"]

HEARTBEAT_INTERVAL: Final = 2.0
"""Seconds: a spoke that hears nothing for five asks for fresh bootstrap."""
HEARTBEAT_LINGER: Final = 2.5 * HEARTBEAT_INTERVAL
"""Seconds for which heartbeats go on after a change, so that the tree has settled when the swarm falls quiet."""
MIN_INTERVAL: Final = 0.05
"""Seconds while few spokes settle, and the grid on which all of them are sent: many swarms of one hub beat at once."""
MAX_CONVERGING_INTERVAL: Final = 0.25
CONVERGING_INTERVAL_PER_MEMBER: Final = 0.01
"""Seconds while many settle, and what each member adds until then: a heartbeat is everywhere before the next, also
where it had to be asked for (wire/tree.rs). A handful of members are each other's neighbours, and ask for nothing."""
EXTRA_INTERVAL_PER_MEMBER: Final = 0.002
"""Seconds more for each member: on one machine with all of them the first takes that long."""

FIRST_HEAD_DELAYS: Final = (1.0, 1.0, 2.0, 4.0)
"""Seconds between an author's first heads: 1, 2, 4 and 8 s after the last event."""
HEAD_INTERVAL: Final = 10.0


class HeartbeatSchedule:
    """The hub's, in one swarm: often while spokes wait to hear it, now and then while it is needed, and else never."""

    __slots__ = ("_next", "_until")

    def __init__(self) -> None:
        self._next, self._until = 0.0, -math.inf

    @property
    def due(self) -> float | None:
        """When the next one is due; None in a quiet swarm."""
        return self._next if self._next <= self._until else None

    def extend(self, now: float) -> None:
        """The members have changed, or one of them depends on heartbeats: they go on for `LINGER`."""
        self._next, self._until = max(self._next, now) if self.due is None else self._next, now + HEARTBEAT_LINGER

    def on_invitation(self, now: float, members: int) -> None:
        """A spoke was told of the swarm."""
        self.extend(now)
        self._next = min(self._next, _next_while_converging(now, members))

    def tick(self, now: float, members: int, *, converging: bool) -> bool:
        """Whether to send it now. ``settling``: somebody waits for the next."""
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
    """When an author tells its newest number, since a last event that was lost is seen by nothing else: soon, then
    ever more rarely, until the hub has acknowledged all and watches the members itself."""

    __slots__ = ("_sent", "due")

    def __init__(self) -> None:
        self.due: float | None = None
        """None: nothing was published yet."""
        self._sent = 0

    def on_publish(self, now: float) -> None:
        """The newest number is another one."""
        self._sent, self.due = 0, now + FIRST_HEAD_DELAYS[0]

    def stop(self) -> None:
        """Nothing more is to be told until the next event."""
        self.due = None

    def tick(self, now: float) -> bool:
        """Whether to tell it now."""
        if self.due is None or now < self.due:
            return False
        self._sent += 1
        self.due = now + (FIRST_HEAD_DELAYS[self._sent] if self._sent < len(FIRST_HEAD_DELAYS) else HEAD_INTERVAL)
        return True
