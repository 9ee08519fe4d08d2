"""Maps the hub's watermarks to the indexes of one topic, so that a subscriber can resume from a watermark.

A device's topic has a watermark between any two events, so the older entries are compressed.
"""

from __future__ import annotations

import zlib
from array import array
from bisect import bisect_left, bisect_right
from itertools import accumulate
from operator import sub
from typing import Final

__all__ = ["WatermarkTable"]

MAX_WATERMARKS: Final = 4_096
"""The number of watermarks whose index a topic remembers: an hour of a busy topic. Older ones get a lower bound."""
MAX_REMOVED_WATERMARKS: Final = 16
"""The number of watermarks that a stored topic keeps from before its oldest event, so that the metrics count the losses
of a subscriber that was away briefly exactly."""
BLOCK_WATERMARKS: Final = 128
"""The number of entries that are compressed together."""


class WatermarkTable:
    """Pairs each watermark with the index of the first event that arrived after the hub issued it.

    Attributes:
        numbers, indexes: The newest entries.
        end: The index of the newest entry, or -1.
        floor: A watermark that follows the events of forgotten sequences, and the index after them. It outlasts the
            entries, so that those sequences do not make a later resume ``unknown``.
    """

    __slots__ = ("_blocks", "end", "floor", "indexes", "numbers")

    def __init__(self) -> None:
        self.numbers = array("q")
        self.indexes = array("q")
        self.end = -1
        self.floor = (0, 0)
        self._blocks: list[bytes] = []
        """The older entries. A block has its first watermark, by which it sorts, and then compressed differences."""

    def compress(self, index: int) -> None:
        """Compress the entries up to a topic index, as far as they fill blocks, and drop those beyond the limit."""
        numbers = self.numbers
        indexes = self.indexes
        size = BLOCK_WATERMARKS
        while len(numbers) > size and (indexes[size] <= index or len(numbers) > MAX_WATERMARKS + size):
            values = numbers[:size] + indexes[:size]
            self._blocks.append(numbers[0].to_bytes(8) + zlib.compress(array("q", map(sub, values, [0, *values])), 1))
            del numbers[:size], indexes[:size], self._blocks[: -MAX_WATERMARKS // size]

    def forget(self, index: int) -> None:
        """Drop the entries up to a topic index, except at least the newest `MAX_REMOVED_WATERMARKS`."""
        if (count := bisect_right(self.indexes, index) - MAX_REMOVED_WATERMARKS) > 0:
            del self.numbers[:count], self.indexes[:count], self._blocks[:]

    def index_after(self, number: int) -> int:
        """Return the index of the first event after a watermark, or a lower bound if its entry is gone."""
        lowest = self.floor[1] if number >= self.floor[0] else 0
        if at := bisect_right(self.numbers, number):
            return max(lowest, self.indexes[at - 1])
        if at := bisect_left(self._blocks, (number + 1).to_bytes(8)):
            values = list(accumulate(array("q", zlib.decompress(self._blocks[at - 1][8:]))))
            size = len(values) // 2
            return max(lowest, values[size + bisect_right(values, number, 1, size) - 1])
        return lowest
