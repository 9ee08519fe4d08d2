"""Time and timers as hub and spoke are given them, so that a simulation can give its own.

Chance is given the same way, as a ``random.Random``: the system's is ``random.SystemRandom()``, fit for secrets.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import Any, Protocol

__all__ = ["Alarm", "Clock", "SystemClock", "Timer"]


def _suspended() -> float:
    """Return how long the machine has been suspended since it booted, which monotonic time omits. 0 if unknown."""
    boot = getattr(time, "CLOCK_BOOTTIME", None)
    return 0.0 if boot is None else time.clock_gettime(boot) - time.monotonic()


class Timer(Protocol):
    def cancel(self) -> None: ...


class Clock(Protocol):
    """All times are seconds."""

    def monotonic(self) -> float:
        """For deadlines."""

    def time(self) -> float:
        """Since 1970, for what is told or stored. It may jump."""

    def call_later(self, delay: float, action: Callable[..., object], /, *args: Any) -> Timer: ...

    def call_soon(self, action: Callable[..., object], /, *args: Any) -> Timer: ...


class SystemClock:
    """The machine's time, and the timers of whichever loop runs when one is set."""

    monotonic = staticmethod(time.monotonic)
    time = staticmethod(time.time)
    suspended = staticmethod(_suspended)

    def call_later(self, delay: float, action: Callable[..., object], /, *args: Any) -> Timer:
        return asyncio.get_running_loop().call_later(delay, action, *args)

    def call_soon(self, action: Callable[..., object], /, *args: Any) -> Timer:
        return asyncio.get_running_loop().call_soon(action, *args)


class Alarm:
    """One timer for the earliest of many deadlines. ``ring`` is called once, and sets it for the next."""

    __slots__ = ("_clock", "_ring", "_timer", "due")

    def __init__(self, clock: Clock, ring: Callable[[], object]) -> None:
        self._clock, self._ring = clock, ring
        self._timer: Timer | None = None
        self.due = math.inf

    def set(self, due: float | None) -> None:
        """It rings at ``due``, unless it is set for earlier. None changes nothing."""
        if due is not None and due < self.due:
            self.cancel()
            self._timer = self._clock.call_later(max(due - self._clock.monotonic(), 0.0), self._rings)
            self.due = due

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self.due = None, math.inf

    def _rings(self) -> None:
        self._timer, self.due = None, math.inf
        self._ring()
