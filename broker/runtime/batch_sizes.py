"""Counts how many items of network input Python handles in one wake-up of the event loop, for the metrics."""

from __future__ import annotations

from typing import Final

__all__ = ["BATCH_BOUNDS", "BatchSizes"]

BATCH_BOUNDS: Final = tuple(1 << bit for bit in range(14))
"""Upper bounds of the buckets of batch sizes: the powers of two up to 8,192. A last bucket holds larger batches."""
_LAST_BUCKET: Final = len(BATCH_BOUNDS)


class BatchSizes:
    """A histogram of batch sizes: the ``counts`` of batches by bucket, and the total number of ``items``."""

    __slots__ = ("counts", "items")

    def __init__(self) -> None:
        self.counts = [0] * (_LAST_BUCKET + 1)
        self.items = 0

    def add(self, size: int) -> None:
        """Count a batch of ``size`` items."""
        self.counts[min(max(size - 1, 0).bit_length(), _LAST_BUCKET)] += 1
        self.items += size
