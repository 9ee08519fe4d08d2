"""The simulator's core: virtual time, an event queue, seeded random generators, and simulated processes.

A seed must always produce the same run. Simulated code therefore reads no real clock, takes randomness only from
`World.rng`, and never depends on memory addresses: it iterates over dicts, not over sets of objects.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable
from typing import Any

__all__ = ["Alarm", "Failure", "Process", "World"]

MAX_STEPS = 1_500_000
"""Number of steps after which a run counts as a livelock. A run with 1,000 spokes takes about 200,000."""


class Failure(Exception):
    """Raised when a run violates a guarantee. The message says which."""


class World:
    """The virtual clock and event queue of one run."""

    def __init__(self, seed: int) -> None:
        self.seed, self.now, self.steps = seed, 0.0, 0
        self.current: Process | None = None
        """The process whose code is running."""
        self.trace: Callable[[str], None] | None = None
        """Optional callback that receives a line of text for each delivered message."""
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._added = 0

    def rng(self, *of: object) -> random.Random:
        """Return a separate generator for one purpose, so that removing an item from a scenario changes little else."""
        return random.Random(f"{self.seed}/{of!r}")

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        self._added += 1
        heapq.heappush(self._heap, (self.now + max(0.0, seconds), self._added, action))

    def run(self, until: float) -> None:
        """Run all steps that are due up to ``until``, and advance the time to it."""
        heap = self._heap
        while heap and heap[0][0] <= until:
            self.now, _, action = heapq.heappop(heap)
            self.steps += 1
            if self.steps > MAX_STEPS:
                raise Failure(f"livelock: {MAX_STEPS} events by {self.now:.3f} s, the next is {action!r}")
            action()
        self.now = max(self.now, until)


class Process:
    """A simulated process. It has its own skewed clock, can be frozen (as by SIGSTOP), and ends once."""

    def __init__(self, world: World, name: str, *, offset: float = 0.0, rate: float = 1.0) -> None:
        self.world, self.name = world, name
        self.host = name.split("r")[0]
        """The name that the process keeps across restarts: ``s1`` for both ``s1`` and ``s1r2``."""
        self._offset, self._rate = offset, rate
        self.alive = True
        self.frozen_until = 0.0
        self.rng = world.rng("process", name)
        self.clock = Clock(self)
        self.loop: Any = None
        """The `SimLoop` of a process that runs tasks."""

    @property
    def now(self) -> float:
        """Return the time on the process's monotonic clock."""
        return self._offset + self.world.now * self._rate

    @property
    def frozen(self) -> bool:
        return self.world.now < self.frozen_until

    def run(self, action: Callable[..., Any], *args: Any, **more: Any) -> Any:
        """Call ``action`` as code of this process, so that the recorders attribute what they see to it."""
        world = self.world
        before, world.current = world.current, self
        try:
            if self.loop is None:
                return action(*args, **more)
            with self.loop.running():
                return action(*args, **more)
        finally:
            world.current = before

    def later(self, seconds: float, action: Callable[[], None]) -> None:
        """Set a timer, which is delayed while the process is frozen and dropped if the process ends."""
        self.world.after(max(0.0, seconds) / self._rate, lambda: self.when_awake(action))

    def when_awake(self, action: Callable[[], None]) -> None:
        """Run ``action`` as soon as the process is not frozen, unless it has ended by then."""
        if not self.alive:
            return
        if self.frozen:
            self.world.after(self.frozen_until - self.world.now, lambda: self.when_awake(action))
        else:
            self.run(action)


class Clock:
    """Implements `broker.runtime.clock.Clock` for one simulated process."""

    def __init__(self, process: Process) -> None:
        self._process = process

    def monotonic(self) -> float:
        return self._process.now

    def time(self) -> float:
        return 1.7e9 + self._process.now

    def suspended(self) -> float:
        return 0.0

    def call_later(self, delay: float, action: Callable[..., object], /, *args: Any) -> Timer:
        timer = Timer(action, args)
        self._process.later(delay, timer)
        return timer

    def call_soon(self, action: Callable[..., object], /, *args: Any) -> Timer:
        return self.call_later(0.0, action, *args)


class Timer:
    def __init__(self, action: Callable[..., object], args: tuple[Any, ...]) -> None:
        self._action: Callable[..., object] | None = action
        self._args = args

    def cancel(self) -> None:
        self._action = None

    def __call__(self) -> None:
        if self._action is not None:
            self._action(*self._args)


class Alarm:
    """A timer of a simulated process that can be moved to an earlier time."""

    __slots__ = ("_action", "_at", "_process")

    def __init__(self, process: Process, action: Callable[[], None]) -> None:
        self._process, self._action = process, action
        self._at: float | None = None

    def by(self, due: float | None) -> None:
        """Make the alarm fire no later than ``due`` on the process's clock. None changes nothing."""
        if due is None or (self._at is not None and self._at <= due):
            return
        self._at = due
        self._process.later(due - self._process.now, lambda: self._fire(due))

    def _fire(self, due: float) -> None:
        if self._at == due:
            self._at = None
            self._action()
