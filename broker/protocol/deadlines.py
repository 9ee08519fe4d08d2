"""A heap of call deadlines, used by the hub's call table (calls/table.py) and for a spoke's own calls
(calls/caller.py).

It has no clock or timer. The caller passes ``now``, and sleeps until :meth:`Deadlines.next_due`.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from typing import Generic, Protocol, TypeVar

__all__ = ["Deadlines"]

MAX_STALE_DEADLINES = 1_024
"""Limits the cancelled entries in a heap of deadlines: the heap is rebuilt when they outnumber the live ones by more
than this."""


class _Cancellable(Protocol):
    live: bool


T = TypeVar("T", bound=_Cancellable)


class Deadlines(Generic[T]):
    """A min-heap of items by deadline. Setting an item's ``live`` to False cancels it at no cost.

    A cancelled entry is removed when it reaches the top, or when cancelled entries make up most of the heap.
    """

    __slots__ = ("_added", "_heap")

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, T]] = []
        self._added = 0

    def __len__(self) -> int:
        return len(self._heap)

    def add(self, when: float, item: T, live: int) -> None:
        """Add an item that is due at ``when``.

        ``live`` is the current number of live items. The heap stays below twice that plus `MAX_STALE_DEADLINES`.
        """
        self._added += 1
        heapq.heappush(self._heap, (when, self._added, item))
        if len(self._heap) > 2 * live + MAX_STALE_DEADLINES:
            self._heap = [entry for entry in self._heap if entry[2].live]
            heapq.heapify(self._heap)

    def next_due(self) -> float | None:
        """Return the earliest deadline of an item that is not cancelled, or None."""
        heap = self._heap
        while heap and not heap[0][2].live:
            heapq.heappop(heap)
        return heap[0][0] if heap else None

    def pop_due(self, now: float) -> Iterator[T]:
        """Remove and yield the live items whose deadline has passed, earliest first. Items cancelled meanwhile are
        skipped."""
        while (when := self.next_due()) is not None and when <= now:
            yield heapq.heappop(self._heap)[2]
