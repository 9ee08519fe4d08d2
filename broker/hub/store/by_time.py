"""Finds the offset in the log at which a given time was reached.

Arrival times rise along the log, so it can be bisected. The exceptions are events that were copied from another hub
with their original time, and those stored after the clock was set back between two runs of the hub. The ranges of the
log that hold such *late* events are recorded. A search that ends in one begins at its start, and so skips nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from broker.hub.store import BLOCK_OFFSETS, StoredRun, StoreReader

__all__ = ["LATE_RECORD", "LateRanges", "find_first_offset"]

LATE_RECORD: Final = ("log", "late")
"""The (kind, key) of the stored record that lists the log's ranges of late events."""
MAX_LATE_RANGES: Final = 64
"""Number of ranges of late events beyond which the two oldest are merged."""


class LateRanges:
    """The ranges of the log in which some event has an earlier arrival time than one before it.

    Args:
        ranges: The first offset of each range and the offset after it, in order.
        newest: The latest arrival time in the log.
    """

    def __init__(self, ranges: Sequence[Sequence[int]], newest: float) -> None:
        self.ranges = [(begin, end) for begin, end in ranges]
        self._newest = newest

    def add(self, runs: Sequence[StoredRun], begin: int, end: int) -> bool:
        """Take note of the rows that fill the log from the offset ``begin`` to before ``end``, and return whether the
        ranges have changed."""
        times = {run.at for run in runs}
        is_late = min(times) < self._newest
        self._newest = max(self._newest, *times)
        if len(times) > 1:
            in_order = [run.at for run in sorted(runs, key=lambda run: run.offsets[-1])]
            is_late |= in_order != sorted(in_order)
        if is_late:
            ranges = self.ranges
            ranges.append((ranges.pop()[0] if ranges and ranges[-1][1] == begin else begin, end))
            if len(ranges) > MAX_LATE_RANGES:
                ranges[:2] = [(ranges[0][0], ranges[1][1])]
        return is_late


def find_first_offset(
    store: StoreReader, head: int, reached: Callable[[StoredRun], bool], late: Sequence[tuple[int, int]] = ()
) -> int:
    """Bisect the log before ``head``, and return the start of the first block with a row for which ``reached`` is true,
    or else ``head``.

    Once true for a row, ``reached`` must be true for all rows that end later, except in the ranges ``late``. A row in
    such a range is judged by the next row outside them.
    """
    low, high = 0, head
    while low < high:
        probe = (low + high) // 2
        run = store.next_row(probe)
        for begin, end in late:
            if run and begin <= run.offsets[-1] < end:
                run = store.next_row(end)
        if run and not reached(run):
            low = run.offsets[-1] + 1
        else:
            high = probe
    run = store.next_row(low)
    return min(head, run.offsets[-1] - run.offsets[-1] % BLOCK_OFFSETS) if run else head
