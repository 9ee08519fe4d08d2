"""The default timeouts for published events to reach the hub, which count only the time without progress."""

from __future__ import annotations

from typing import Final

__all__ = ["MIN_RATE", "ProgressDeadline", "ProgressTimeout", "time_left"]

MIN_RATE: Final = 1_000
"""The bytes that extend a deadline by one second. A hub requires the same rate within a frame."""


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
        self._seconds, self._bytes_left = seconds, max_bytes
        self.when = start + seconds

    def on_delivered(self, now: float, size: int, grace: float = 0.0) -> None:
        """Record that ``size`` more bytes have arrived. The next ones may take ``grace`` seconds longer than usual."""
        counted = min(size, self._bytes_left)
        self._bytes_left -= counted
        self.when = max(self.when, min(self.when + counted / MIN_RATE, now + self._seconds + grace))
