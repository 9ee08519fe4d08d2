"""The clock by which the events of a shared log age. It is the same at every hub, whatever date their machines show.

The log's time is its server's date, without the jumps of that date (`HEARTBEAT` in redis_scripts.py). A hub reads it
every few seconds, and counts on from there with its monotonic clock.
"""

from __future__ import annotations

import logging
from typing import Any, Final

from broker.hub.store.timeline import MAX_STEP, Timeline
from broker.runtime.clock import SystemClock

__all__ = ["LogClock", "SharedTimeline"]

log = logging.getLogger("broker.hub")

PRECISION: Final = 0.1
"""Seconds within which the hub's date counts as the log's time, because it is then more exact than a reading."""
MAX_SKEW: Final = 5.0
"""Seconds by which the dates of the hub and the server may differ without a warning."""


class LogClock:
    """One hub's estimate of the log's time, which any thread may read. Until the first reading it is the hub's date."""

    def __init__(self, server: str, clock: SystemClock) -> None:
        self._server = server
        self._clock = clock
        self._origin = clock.time() - self.uptime()
        self.jump = 0.0
        """Seconds by which the server's date is ahead of the log's time."""
        self._skew = 0.0

    @property
    def is_distrusted(self) -> bool:
        """Whether the dates of the hub and the server are so far apart that one of them must have jumped."""
        return abs(self._skew) > MAX_STEP

    def uptime(self) -> float:
        """Return a monotonic time that goes on while the machine is suspended."""
        return self._clock.monotonic() + self._clock.suspended()

    def now(self) -> float:
        date = self._clock.time()
        estimate = self._origin + self.uptime()
        return date if abs(date - estimate) < PRECISION else estimate

    def on_read(self, reading: float, jump: float, asked_at: float) -> None:
        """Correct the estimate by as little as a reading requires that was requested at the `uptime` ``asked_at``."""
        self._origin = min(max(self._origin, reading - self.uptime()), reading - asked_at)
        self.jump = jump
        before = self._skew
        self._skew = self._clock.time() - self.now() - jump
        if abs(self._skew) > MAX_SKEW >= abs(before):
            log.warning(
                "this hub's clock differs by %+.0f s from that of %s, by which events are dated: correct the wrong one",
                *(self._skew, self._server),
            )


class SharedTimeline(Timeline):
    """The `Timeline` of a shared log. It records no jumps, but corrects for those that earlier releases recorded."""

    def __init__(self, log_clock: LogClock, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._log_clock = log_clock

    @property
    def is_distrusted(self) -> bool:
        return self._log_clock.is_distrusted

    def __call__(self) -> float:
        self.jump = self._log_clock.jump
        return self._log_clock.now()
