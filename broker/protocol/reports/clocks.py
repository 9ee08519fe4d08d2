"""Estimates of how far each spoke's clock is ahead of the hub's, for latency between machines."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

__all__ = ["MAX_CLOCKS", "ClockOffsets"]

MAX_CLOCKS: Final = 32_768
"""The most NodeIds for which the hub remembers the offset of their clock from its own.

An estimate outlives its connection, since subscribers may report after a publisher has left.
"""
MAX_SAMPLE_AGE: Final = 60.0
"""Seconds after which the hub replaces its estimate of a spoke's clock offset even by a worse one, because clocks drift
and get adjusted."""


class ClockOffsets:
    """Estimates how many seconds each spoke's clock is ahead of the hub's."""

    def __init__(self, capacity: int = MAX_CLOCKS) -> None:
        self._capacity = capacity
        self._offsets: OrderedDict[str, tuple[float, float]] = OrderedDict()

    def observe(self, node_id: str, sent: float, arrived: float, round_trip: float) -> None:
        """Update the estimate of a spoke's clock offset from a message that was ``sent`` by its clock and ``arrived``
        by the hub's.

        Time spent in queues only lowers the estimate, so the highest recent one is kept.
        """
        sample = sent + round_trip / 2 - arrived, arrived
        known = self._offsets.pop(node_id, sample)
        self._offsets[node_id] = max(known, sample) if 0 <= arrived - known[1] < MAX_SAMPLE_AGE else sample
        if len(self._offsets) > self._capacity:
            self._offsets.popitem(last=False)

    def get(self, node_id: str) -> float:
        """Return the seconds by which a spoke's clock is ahead of the hub's; 0 for one that has never reported."""
        return self._offsets.get(node_id, (0.0, 0.0))[0]
