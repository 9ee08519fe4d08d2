"""The default timeouts, the kinds of timeout that progress extends, and a heap of call deadlines.

A timeout that progress extends is a subclass of float, so that it can be the default of a public parameter to which
programs pass plain seconds.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from typing import Final, Generic, Protocol, TypeVar

__all__ = [
    "CONNECT_TIMEOUT",
    "MAX_OUTAGE_TIMEOUT",
    "MIN_RATE",
    "OUTAGE_TIMEOUT",
    "RECONNECT_TIME",
    "Deadlines",
    "ProgressDeadline",
    "ProgressTimeout",
    "StepTimeout",
    "time_left",
]


OUTAGE_TIMEOUT: Final = 120.0
"""Seconds of silence after which a hub closes a spoke's connection by default. Through a relay, TCP's backoff can
stretch an outage to twice its length."""
MAX_OUTAGE_TIMEOUT: Final = 3_600.0
"""Seconds of silence that a spoke offers by default, so that the hub's lower value decides."""
RECONNECT_TIME: Final = 45.0
"""Seconds after a hub's start within which a live spoke with default options reconnects, however long the outage was:
a dial that is about to fail (10 s), the longest backoff (30 s), and a margin for the next dial."""
MIN_RATE: Final = 1_000
"""The bytes that extend a deadline by one second. A hub requires the same rate within a frame."""


class StepTimeout(float):
    """Seconds that start again at each step of connecting: when a relay is first connected, and when the hub first
    answers. An ordinary number limits the whole wait."""


CONNECT_TIMEOUT: Final = StepTimeout(10.0)
"""The default of `connect` and of the commands."""


class ProgressTimeout(float):
    """Seconds that count only while the published events do not advance. An ordinary number limits the whole wait."""


def time_left(timeout: float, elapsed: float) -> float:
    """Return the timeout for the next step of a wait, after its earlier steps have taken ``elapsed`` seconds."""
    return timeout if isinstance(timeout, ProgressTimeout) else round(max(timeout - elapsed, 0.001), 3)


class ProgressDeadline:
    """A deadline that delivered bytes postpone, to at most ``seconds`` after the latest of them.

    Only the first ``max_bytes`` count, so it is never later than ``seconds + max_bytes / MIN_RATE`` after ``start``.
    """

    def __init__(self, start: float, seconds: float, max_bytes: int) -> None:
        self._seconds = seconds
        self._bytes_left = max_bytes
        self.when = start + seconds

    def on_delivered(self, now: float, size: int, grace: float = 0.0) -> None:
        """Record that ``size`` more bytes have arrived. The next ones may take ``grace`` seconds longer than usual."""
        counted = min(size, self._bytes_left)
        self._bytes_left -= counted
        self.when = max(self.when, min(self.when + counted / MIN_RATE, now + self._seconds + grace))


MAX_STALE_DEADLINES = 1_024
"""Limits the cancelled entries in a heap of deadlines: the heap is rebuilt when they outnumber the live ones by more
than this."""


class _Cancellable(Protocol):
    live: bool


T = TypeVar("T", bound=_Cancellable)


class Deadlines(Generic[T]):
    """A min-heap of items by deadline. Setting an item's ``live`` to False cancels it at no cost.

    A cancelled entry is removed when it reaches the top, or when cancelled entries make up most of the heap. There
    is no clock or timer: the caller passes ``now``, and sleeps until :meth:`next_due`.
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
