"""Lets tasks shut down gracefully before SIGINT or SIGTERM has its usual effect on the program.

The signal is held back until those tasks have finished, and is then passed on. So the rest of the program keeps running
while they drain, and afterwards ends as it would have without them.
"""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from typing import Any

from broker.runtime.signals import DEFAULT_HANDLERS, deliver, exit_exception, listening, on_signal

__all__ = ["signals_cancel_first"]

_holds: dict[asyncio.AbstractEventLoop, _Hold] = {}


@asynccontextmanager
async def signals_cancel_first() -> AsyncIterator[Callable[[], bool]]:
    """Make each SIGINT or SIGTERM cancel the block, and pass the first one on when all such blocks have ended.

    A signal that the application handles or ignores is left alone, and so is every signal outside the main thread.

    Yields:
        A function for the block's ``except CancelledError``. It withdraws the cancellations that signals have caused,
        and returns whether there were no others.
    """
    if threading.current_thread() is not threading.main_thread():
        yield lambda: False
        return
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None
    hold = _holds.get(loop) or _holds.setdefault(loop, _Hold(loop))
    hold.add(task)
    try:
        yield partial(hold.withdraw, task)
    except asyncio.CancelledError:
        if not hold.withdraw(task):
            raise
    finally:
        hold.remove(task)
    if hold.first is not None:
        await hold.released.wait()
        await asyncio.sleep(0)  # the signal's usual effect comes before the code after the block


class _Hold:
    """Intercepts the signals for as long as a task of one event loop is in `signals_cancel_first`."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._tasks: dict[asyncio.Task[Any], int] = {}
        """The number of cancellations that signals have caused in each task."""
        self.first: signal.Signals | None = None
        self.released = asyncio.Event()
        self._loop_is_busy = False
        """Whether the event loop has not had a turn since the last signal."""
        self._stack = ExitStack()
        self._stack.enter_context(listening(self._on_signal))
        self._replaced: dict[signal.Signals, Any] = {}
        for number, default in DEFAULT_HANDLERS.items():
            if (handler := signal.getsignal(number)) == default or _main_task_of(handler) is not None:
                self._replaced[number] = signal.signal(number, on_signal)

    def add(self, task: asyncio.Task[Any]) -> None:
        self._tasks[task] = 0
        if self.first is not None and not self._loop_is_busy:
            self._cancel(task)

    def withdraw(self, task: asyncio.Task[Any]) -> bool:
        count, self._tasks[task] = self._tasks[task], 0
        for _ in range(count):
            task.uncancel()
        return count > 0 and not task.cancelling()

    def remove(self, task: asyncio.Task[Any]) -> None:
        self.withdraw(task)
        del self._tasks[task]
        if self._tasks:
            return
        del _holds[self._loop]
        self._stack.close()
        for number, handler in self._replaced.items():
            if signal.getsignal(number) == on_signal:  # otherwise the application has set its own meanwhile
                is_stale = (main := _main_task_of(handler)) is not None and main.done()
                signal.signal(number, DEFAULT_HANDLERS[number] if is_stale else handler)
        self.released.set()
        if self.first is not None:
            self._pass_on(self.first)

    def _pass_on(self, number: signal.Signals) -> None:
        if number not in self._replaced:
            deliver(number)
        elif _main_task_of(handler := self._replaced[number]) is not None:
            handler(number, None)
        else:  # unlike the default action, this lets the program run its finally blocks and flush its files
            self._loop.call_soon(_exit, number)

    def _on_signal(self, number: signal.Signals) -> None:
        if self._loop_is_busy or not self._loop.is_running():
            raise exit_exception(number)  # interrupt the code that keeps the loop from running
        self.first, self._loop_is_busy = self.first or number, True
        self._loop.call_soon_threadsafe(self._cancel_all)

    def _cancel_all(self) -> None:
        self._loop_is_busy = False
        for task in self._tasks:
            self._cancel(task)

    def _cancel(self, task: asyncio.Task[Any]) -> None:
        self._tasks[task] += 1
        task.cancel()


def _main_task_of(handler: object) -> asyncio.Task[Any] | None:
    """Return the task that a signal handler cancels if it is the SIGINT handler of ``asyncio.run``, otherwise None."""
    if isinstance(handler, partial) and isinstance(getattr(handler.func, "__self__", None), asyncio.Runner):
        return handler.keywords.get("main_task")
    return None


def _exit(number: signal.Signals) -> None:
    raise exit_exception(number)
