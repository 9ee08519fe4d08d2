"""An implementation of broker.runtime.clock.Clock whose time is advanced by the test."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any


class Timer:
    def __init__(self, timers: dict[Timer, float], action: Callable[[], object]) -> None:
        self._timers, self.action = timers, action

    def cancel(self) -> None:
        self._timers.pop(self, None)


class ManualClock:
    def __init__(self) -> None:
        self.now = 1_000.0
        self.timers: dict[Timer, float] = {}

    def monotonic(self) -> float:
        return self.now

    def time(self) -> float:
        return 1_700_000_000.0 + self.now

    def call_later(self, delay: float, action: Callable[..., object], /, *args: Any) -> Timer:
        timer = Timer(self.timers, partial(action, *args))
        self.timers[timer] = self.now + delay
        return timer

    def call_soon(self, action: Callable[..., object], /, *args: Any) -> Timer:
        return self.call_later(0.0, action, *args)

    def advance(self, seconds: float = 0.0) -> None:
        """Advance the time in one jump, as after a suspend, and run the timers that are due, earliest first.

        Timers that those callbacks set do not run until the next call.
        """
        self.now += seconds
        for timer in sorted(self.timers, key=self.timers.__getitem__):
            if timer in self.timers and self.timers[timer] <= self.now:
                del self.timers[timer]
                timer.action()
