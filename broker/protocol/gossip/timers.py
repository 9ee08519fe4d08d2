"""The timers of a state machine that has no clock, in a heap, so that none of its steps visits them all."""

from __future__ import annotations

import heapq
import math
from itertools import count
from typing import Any

__all__ = ["Timers"]


class Timers:
    """Calls that are due at a time. A *call* is a function and its arguments, to which `run` adds the time."""

    def __init__(self) -> None:
        self.due: dict[tuple[Any, ...], float] = {}
        self._heap: list[tuple[float, int, tuple[Any, ...]]] = []
        self._serial = count()

    def set(self, at: float, *call: Any) -> None:
        """Schedule a call, in place of any earlier time for it."""
        self.due[call] = at
        heapq.heappush(self._heap, (at, next(self._serial), call))

    def by(self, at: float, *call: Any) -> None:
        """Schedule a call, unless it is due sooner."""
        if at < self.due.get(call, math.inf):
            self.set(at, *call)

    def cancel(self, *call: Any) -> None:
        self.due.pop(call, None)

    def next_due(self) -> float | None:
        while self._heap and self.due.get(self._heap[0][2]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def run(self, now: float) -> None:
        """Make the calls that are due, including those that they schedule."""
        while (at := self.next_due()) is not None and at <= now:
            del self.due[call := heapq.heappop(self._heap)[2]]
            call[0](*call[1:], now)
