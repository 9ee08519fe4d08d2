"""Decides when a caller should leave the load balancing of an operation to the hub.

A caller that spreads calls over direct connections sees only its own calls. That is enough while they end quickly, or
while it makes so many that its own calls in flight show which replica is behind. A few long calls are placed better by
the hub, which sees those of all callers, and beside their duration the extra hop matters little.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

__all__ = ["ReplicaPace"]

SLOW_SECONDS: Final = 0.01
"""Seconds by which the mean duration of calls must exceed two network round trips for them to count as slow."""
MANY_CALLS: Final = 50
"""The number of calls that, if they finish at one replica between two checks, do not count as slow however long each
took: under such load, much of that time is spent in the caller's own queues."""
MAX_SLOW_CHECKS: Final = 2
"""The number of consecutive slow checks after which an operation is reported. One could be a pause of the caller."""


class ReplicaPace:
    """Tracks how long one caller's calls take at one replica, for each operation."""

    def __init__(self) -> None:
        self.durations: defaultdict[str, list[float]] = defaultdict(list)
        """The seconds that each call took which has finished since the last check, by operation."""
        self._slow_checks: dict[str, int] = {}

    def check(self, running: Iterable[tuple[str, float]], round_trip: float) -> list[str]:
        """Return the operations whose calls are few and slow, and start a new interval.

        ``running`` has the operation and the age of each unfinished call. All times are in seconds.
        """
        durations = self.durations
        self.durations = defaultdict(list)
        frequent = {operation for operation, times in durations.items() if len(times) >= MANY_CALLS}
        for operation, age in running:
            durations[operation].append(age)
        slow = []
        for operation, times in durations.items():
            checks = self._slow_checks.pop(operation, 0) + 1
            if operation in frequent or sum(times) / len(times) <= SLOW_SECONDS + 2 * round_trip:
                continue
            if checks < MAX_SLOW_CHECKS:
                self._slow_checks[operation] = checks
            else:
                slow.append(operation)
        return slow
