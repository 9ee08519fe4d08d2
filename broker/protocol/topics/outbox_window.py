"""Limits an outbox's unacknowledged bytes to what the line carries in a few seconds.

All events of a spoke share one stream, so a new one waits behind whatever an outbox has sent. No fixed limit suits all
lines: what keeps a fast line busy takes minutes on a slow one.

Measuring the line with the first events takes a round trip. An outbox that opens with a large backlog saves that with a
*probe*: padding in its first ``topic.head``, for whose answer it waits anyway.
"""

from __future__ import annotations

from hashlib import shake_128
from typing import Final, NamedTuple

__all__ = ["Departure", "OutboxWindow"]

QUEUE_SECONDS: Final = 2.0
"""The time for which a whole window should queue on the line, beyond the round trip."""
MAX_ROUND_TRIP: Final = 3.0
"""The most seconds that count as the round trip. A longer time is that of one large event on a slow line."""
FIRST_BYTES: Final = 32 * 1024
"""The window until the first acknowledgement. It takes about 4 s at 64 kbit/s."""
MIN_BYTES: Final = 4 * 1024
"""This is low because several devices may share a slow line, and its queue drops what they send beyond that."""
MAX_BYTES: Final = 4 * 1024 * 1024
MIN_PROBED_BACKLOG: Final = 8 * FIRST_BYTES
"""A probe is as large as the first window. For a smaller backlog, it would cost too many bytes."""
MIN_FREE_SHARE: Final = 0.25
"""The part of a full window that must be free before sending resumes. Each batch can cost the hub a commit."""
MIN_SAMPLE_SECONDS: Final = 0.001
"""A coarse clock can show no time at all for a round trip."""


class Departure(NamedTuple):
    """The time at which an event was sent, and the bytes that had been acknowledged by then."""

    at: float
    acked_bytes: int


class OutboxWindow:
    """Sizes the window by the rate of the hub's acknowledgements.

    Args:
        backlog_bytes: What the outbox holds at its opening; 0 if it must not probe.
    """

    def __init__(self, backlog_bytes: int = 0) -> None:
        self.acked_bytes = 0
        """The total on all connections."""
        self._size = FIRST_BYTES
        self._round_trip = MAX_ROUND_TRIP
        """The shortest time to an acknowledgement on this connection."""
        self._is_full = False
        self._wants_probe = backlog_bytes >= MIN_PROBED_BACKLOG
        self._probe: tuple[int, float] | None = None
        """The size and the time of the probe, until it is answered."""

    def reset(self) -> None:
        """Forget the rate, because the next connection may use another line."""
        self._size = FIRST_BYTES
        self._round_trip = MAX_ROUND_TRIP
        self._probe = None

    def take_probe(self, now: float, max_frame_bytes: int) -> str:
        """Return the padding for the next ``topic.head``, which is empty for all but the first."""
        if not self._wants_probe:
            return ""
        self._wants_probe = False
        size = min(FIRST_BYTES, max_frame_bytes // 2)
        self._probe = size, now
        return shake_128().hexdigest(size // 2)  # digits that compress no better than events

    def on_answered(self, now: float) -> None:
        """Handle the answer to any ``topic.head``, which shows that the first has arrived."""
        if self._probe is not None:
            size, sent_at = self._probe
            self._probe = None
            self._resize(size, now - sent_at, QUEUE_SECONDS)

    def admits(self, bytes_on_line: int) -> bool:
        """Return whether one more event may be sent, whatever its size."""
        needed = self._size * MIN_FREE_SHARE if self._is_full else 0
        self._is_full = self._size - bytes_on_line <= needed
        return not self._is_full

    def departure(self, now: float) -> Departure:
        return Departure(now, self.acked_bytes)

    def on_acked(self, size: int, newest: Departure, now: float) -> None:
        """Handle an acknowledgement of ``size`` bytes, whose last event left at ``newest``."""
        self.acked_bytes += size
        seconds = now - newest.at
        self._round_trip = min(self._round_trip, seconds)
        self._resize(self.acked_bytes - newest.acked_bytes, seconds, self._round_trip + QUEUE_SECONDS)

    def _resize(self, carried_bytes: int, seconds: float, window_seconds: float) -> None:
        rate = carried_bytes / max(seconds, MIN_SAMPLE_SECONDS)
        self._size = int(min(max(rate * window_seconds, MIN_BYTES), MAX_BYTES))
