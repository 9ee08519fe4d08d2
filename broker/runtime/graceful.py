"""Lets tasks shut down gracefully before SIGINT or SIGTERM has its usual effect on the program.

The signal is held back until those tasks have finished, and is then passed on. So the rest of the program keeps running
while they drain, and afterwards ends as it would have without them.
"""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import Any

from broker.runtime.cpython import before_stop, main_task, main_task_of
from broker.runtime.signals import DEFAULT_HANDLERS, deliver, exit_exception, listening, on_signal

__all__ = ["HeldSignals", "signals_cancel_first"]

_holds: dict[asyncio.AbstractEventLoop, _Hold] = {}


@asynccontextmanager
async def signals_cancel_first() -> AsyncIterator[HeldSignals]:
    """Make each SIGINT or SIGTERM cancel the block, and pass the first one on when all such blocks have ended.

    A signal that the application handles or ignores is left alone, and so is every signal outside the main thread.
    """
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task is not None
    if threading.current_thread() is threading.main_thread():
        hold = _holds.get(loop) or _holds.setdefault(loop, _Hold(loop))
    else:
        hold = _Hold(loop)
    hold.add(task)
    try:
        yield HeldSignals(hold, task)
    except asyncio.CancelledError:
        if not hold.withdraw(task):
            raise
    except Exception:
        hold.remove(task)
        with suppress(asyncio.CancelledError):  # the error takes the place of the signal's cancellation
            await hold.wait_passed_on()
        raise
    finally:
        hold.remove(task)
    await hold.wait_passed_on()


class HeldSignals:
    """The hold that one `signals_cancel_first` block has on the signals."""

    def __init__(self, hold: _Hold, task: asyncio.Task[Any]) -> None:
        self._hold = hold
        self._task = task

    @property
    def in_main_task(self) -> bool:
        """Whether the block runs in the task whose end is the end of the event loop."""
        return self._task is main_task()

    def withdraw(self) -> bool:
        """Withdraw the cancellations that signals have caused, and return whether there were no others. Call this in
        the block's ``except CancelledError``."""
        return self._hold.withdraw(self._task)

    def release(self) -> None:
        """Stop holding the signal back for this block, as if it had ended."""
        self._hold.remove(self._task)


class _Hold:
    """Intercepts the signals for as long as a task of one event loop is in `signals_cancel_first`."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._tasks: dict[asyncio.Task[Any], int] = {}
        """The number of cancellations that signals have caused in each task."""
        self.first: signal.Signals | None = None
        self._released = asyncio.Event()
        self._loop_is_busy = False
        """Whether the event loop has not had a turn since the last signal."""
        self._stack = ExitStack()
        self._stack.enter_context(listening(self._on_signal))
        self._replaced: dict[signal.Signals, Any] = {}
        if threading.current_thread() is not threading.main_thread():
            return
        for number, default in DEFAULT_HANDLERS.items():
            if (handler := signal.getsignal(number)) == default or main_task_of(handler) is not None:
                self._replaced[number] = signal.signal(number, on_signal)

    def add(self, task: asyncio.Task[Any]) -> None:
        self._tasks[task] = 0
        if self.first is not None and not self._loop_is_busy:
            self._cancel(task)

    def withdraw(self, task: asyncio.Task[Any]) -> bool:
        if count := self._tasks.get(task, 0):
            self._tasks[task] = 0
        for _ in range(count):
            task.uncancel()
        return count > 0 and not task.cancelling()

    def remove(self, task: asyncio.Task[Any]) -> None:
        self.withdraw(task)
        if self._tasks.pop(task, None) is None or self._tasks:
            return
        _holds.pop(self._loop, None)
        self._stack.close()
        for number, handler in self._replaced.items():
            if signal.getsignal(number) == on_signal:  # otherwise the application has set its own meanwhile
                is_stale = (main := main_task_of(handler)) is not None and main.done()
                signal.signal(number, DEFAULT_HANDLERS[number] if is_stale else handler)
        self._released.set()
        if self.first is not None:
            self._pass_on(self.first)

    async def wait_passed_on(self) -> None:
        """Wait until the signal, if there was one, has had its usual effect."""
        if self.first is not None:
            await self._released.wait()
            await asyncio.sleep(0)

    def _pass_on(self, number: signal.Signals) -> None:
        if number not in self._replaced:
            deliver(number)
        elif main_task_of(handler := self._replaced[number]) is not None:
            handler(number, None)
        elif number == signal.SIGINT or not _cancel_then_exit(self._loop, number):
            self._loop.call_soon(_exit, number)

    def _on_signal(self, number: signal.Signals) -> None:
        if self._loop_is_busy or not self._loop.is_running():
            raise exit_exception(number)  # interrupt the code that keeps the loop from running
        self.first = self.first or number
        self._loop_is_busy = True
        self._loop.call_soon_threadsafe(self._cancel_all)

    def _cancel_all(self) -> None:
        self._loop_is_busy = False
        for task in self._tasks:
            self._cancel(task)

    def _cancel(self, task: asyncio.Task[Any]) -> None:
        self._tasks[task] += 1
        task.cancel()


def _cancel_then_exit(loop: asyncio.AbstractEventLoop, number: signal.Signals) -> bool:
    """Cancel the main task as Ctrl-C would, and exit when it has ended. Return False if that is not possible.

    Exiting first would cancel all tasks together, including those that the main task's clean-up relies on.
    """
    if (main := main_task()) is None or main.done():
        return False

    def exit_instead() -> None:  # after a real stop, an exception would abort asyncio's own clean-up
        if not main.done() or main.cancelled() or main.exception() is None:
            _exit(number)

    return before_stop(loop, exit_instead) and main.cancel()


def _exit(number: signal.Signals) -> None:
    """End the program. Unlike a signal's default action, this lets it run its finally blocks and flush its files."""
    raise exit_exception(number)
