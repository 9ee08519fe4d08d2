"""Estimates of how far each spoke's clock is ahead of the hub's, for latency between machines."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

__all__ = ["MAX_CLOCKS", "ClockOffsets"]

MAX_CLOCKS: Final = 32_768
"""The most NodeIds whose clock offset is remembered. An estimate outlives its connection, since subscribers may report
after a publisher has left."""
MAX_SAMPLE_AGE: Final = 60.0
"""Seconds after which a clock offset is replaced even by a worse estimate, because clocks drift and get adjusted."""


class ClockOffsets:
    """Estimates how many seconds each spoke's clock is ahead of the hub's."""

    def __init__(self, capacity: int = MAX_CLOCKS) -> None:
        self._capacity = capacity
        self._offsets: OrderedDict[str, tuple[float, float]] = OrderedDict()

    def observe(self, node_id: str, sent: float, arrived: float, round_trip: float) -> None:
        """Add a message that was ``sent`` by the spoke's clock and ``arrived`` by the hub's.

        Time spent in queues only lowers the estimate, so the highest recent one is kept.
        """
        sample = sent + round_trip / 2 - arrived, arrived
        known = self._offsets.pop(node_id, sample)
        self._offsets[node_id] = max(known, sample) if 0 <= arrived - known[1] < MAX_SAMPLE_AGE else sample
        if len(self._offsets) > self._capacity:
            self._offsets.popitem(last=False)

    def get(self, node_id: str) -> float:
        """Return a spoke's offset; 0 for one that has never reported."""
        return self._offsets.get(node_id, (0.0, 0.0))[0]
