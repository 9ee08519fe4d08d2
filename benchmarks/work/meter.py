"""The counters, and the event loop whose virtual time makes them repeatable."""

from __future__ import annotations

import asyncio
import gc
import os
import selectors
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from pathlib import Path
from types import FrameType
from typing import Any, TypeVarTuple

__all__ = ["ROLE", "Meter", "VirtualLoop", "later", "pause"]

Ts = TypeVarTuple("Ts")

ROLE: ContextVar[str] = ContextVar("role")
"""Whose work the running code is. Tasks and timers inherit it."""


class Meter:
    """Counts work by role. Functions and bytecodes count only in ``package``, and not in its transports."""

    def __init__(self, package: Path) -> None:
        self.totals = Counter[tuple[str, str]]()
        self._places = Counter[tuple[str, str, str]]()
        self._package, self._skipped = f"{package}{os.sep}", f"{package / 'transport'}{os.sep}"
        self._counting = False

    def add(self, what: str, amount: int = 1) -> None:
        if self._counting and amount:
            self.totals[ROLE.get(), what] += amount

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Count everything that this thread does during a ``with`` block."""
        gc.disable()  # it runs finalisers at times that depend on all earlier allocations
        sys._getframe().f_trace_opcodes = True  # Python 3.12 traces none unless a frame asks before settrace
        self._counting = True
        sys.settrace(self._on_call)
        try:
            yield
        finally:
            sys.settrace(None)
            self._counting = False
            gc.enable()

    def bytecodes_of(self, role: str, *, by_file: bool) -> Counter[str]:
        """Return a role's bytecodes for each function or file."""
        places = Counter[str]()
        for (owner, file, function), count in self._places.items():
            if owner == role:
                places[file if by_file else f"{file} {function}"] += count
        return places

    def _on_call(self, frame: FrameType, _event: str, _arg: Any) -> Any:
        file = frame.f_code.co_filename
        if not file.startswith(self._package) or file.startswith(self._skipped):
            return None
        self.add("functions")
        steps = 0

        def on_step(frame: FrameType, event: str, _arg: Any) -> Any:
            nonlocal steps
            if event == "opcode":
                steps += 1
            elif event == "return":
                self.add("bytecodes", steps)
                self._places[ROLE.get(), file.removeprefix(self._package), frame.f_code.co_qualname] += steps

        frame.f_trace = on_step  # Python 3.13 needs it before the next line
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return on_step


class _VirtualSelector(selectors.SelectSelector):
    now = 1_000.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None:
            raise RuntimeError("every task is waiting, and no timer is set")
        self.now += timeout
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop that counts its timers, and jumps to the next one instead of sleeping."""

    def __init__(self, meter: Meter) -> None:
        self._meter, self._virtual = meter, _VirtualSelector()
        super().__init__(self._virtual)
        self._clock_resolution = 1e-9  # asyncio takes the machine's, and runs timers that much early

    def time(self) -> float:
        return self._virtual.now

    def replace_clocks(self) -> None:
        """Make the clocks of the ``time`` module follow this loop, for the rest of the process."""
        time.monotonic = self.time
        time.time = lambda: self.time() + 1.8e9
        time.clock_gettime = lambda _clock: self.time()

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        if context is None:  # `later` passes one
            self._meter.add("timers")
        return super().call_at(when, callback, *args, context=context)


def later(delay: float, action: Callable[..., object], *args: Any, context: Context | None = None) -> asyncio.Handle:
    """Set a timer that is not counted."""
    return asyncio.get_running_loop().call_later(delay, action, *args, context=context or copy_context())


async def pause(seconds: float) -> None:
    """Sleep on a timer that is not counted."""
    done = asyncio.Event()
    later(seconds, done.set)
    await done.wait()
