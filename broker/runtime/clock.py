"""The clock and timers that are injected into hub and spoke, so that a simulation can supply its own.

Randomness is injected in the same way, as a ``random.Random``. The default is ``random.SystemRandom()``, which is
suitable for secrets.
"""

from __future__ import annotations

import asyncio
import math
import sys
import time
from collections.abc import Callable
from typing import Any, Protocol

from broker.runtime.system import TIMER_SLACK

__all__ = ["Alarm", "Clock", "SystemClock", "Timer", "TimerGroup"]


def _suspended() -> float:
    """Return how long the machine has been suspended since it booted, which monotonic time omits. 0 if unknown."""
    boot = getattr(time, "CLOCK_BOOTTIME", None)
    if sys.platform != "linux" or boot is None:
        return 0.0
    return time.clock_gettime(boot) - time.monotonic()


class Timer(Protocol):
    """A scheduled callback that can be cancelled."""

    def cancel(self) -> None: ...


class Clock(Protocol):
    """A source of time and timers. All times are in seconds."""

    def monotonic(self) -> float:
        """Return a time that never goes backwards, for deadlines."""

    def time(self) -> float:
        """Return the Unix time, for timestamps that are sent or stored. It may jump."""

    def call_later(self, delay: float, action: Callable[..., object], /, *args: Any) -> Timer: ...

    def call_soon(self, action: Callable[..., object], /, *args: Any) -> Timer: ...


class SystemClock:
    """The real clock. Its timers run on the event loop that is running when they are set."""

    monotonic = staticmethod(time.monotonic)
    time = staticmethod(time.time)
    suspended = staticmethod(_suspended)

    def call_later(self, delay: float, action: Callable[..., object], /, *args: Any) -> Timer:
        # On Windows, asyncio runs a timer up to one tick of the clock early.
        return asyncio.get_running_loop().call_later(delay + TIMER_SLACK, action, *args)

    def call_soon(self, action: Callable[..., object], /, *args: Any) -> Timer:
        return asyncio.get_running_loop().call_soon(action, *args)


class TimerGroup:
    """Timers that are cancelled together when their owner closes, because a pending timer would keep it in memory."""

    __slots__ = ("_clock", "_closed", "_pending")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._closed = False
        self._pending: dict[object, Timer] = {}

    def call_later(self, delay: float, action: Callable[..., object], /, *args: Any) -> None:
        """Call ``action`` after ``delay`` seconds, unless the group is closed by then."""
        if not self._closed:
            key = object()
            self._pending[key] = self._clock.call_later(delay, self._on_timer, key, action, args)

    def close(self) -> None:
        self._closed = True
        while self._pending:
            self._pending.popitem()[1].cancel()

    def _on_timer(self, key: object, action: Callable[..., object], args: tuple[Any, ...]) -> None:
        del self._pending[key]
        action(*args)


class Alarm:
    """A timer that calls ``callback`` at the earliest of the deadlines that were set on it.

    Later deadlines are not remembered, so the callback must set the next one again.
    """

    __slots__ = ("_callback", "_clock", "_timer", "due")

    def __init__(self, clock: Clock, callback: Callable[[], object]) -> None:
        self._clock = clock
        self._callback = callback
        self._timer: Timer | None = None
        self.due = math.inf

    def set(self, due: float | None) -> None:
        """Make the timer fire at the monotonic time ``due``, unless it is already set to fire earlier. Does nothing if
        ``due`` is None."""
        if due is not None and due < self.due:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._clock.call_later(max(due - self._clock.monotonic(), 0.0), self._on_timer)
            self.due = due

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self.due = math.inf

    def _on_timer(self) -> None:
        self._timer = None
        self.due = math.inf
        self._callback()
