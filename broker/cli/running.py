"""Runs a command's coroutine in the event loop, and handles SIGINT and SIGTERM.

A signal cancels a one-off command, which exits with status 130. A long-running command uses :func:`stop_signal`: the
first signal asks it to drain, and the second cancels it.
"""

from __future__ import annotations

import asyncio
import atexit
import signal
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

from broker.runtime.loop import run as run_loop
from broker.runtime.signals import Stopped, install_handlers, listening
from broker.runtime.tasks import in_background

__all__ = ["INTERRUPTED", "exit_status", "in_thread", "run", "stop_signal", "until_stopped", "wait_for_either"]

T = TypeVar("T")

INTERRUPTED = 130
SIGNALS = (signal.SIGINT, signal.SIGTERM)


def run(main: Coroutine[Any, Any, int]) -> int:
    """Run a command's coroutine and return its exit status. Signals that arrive after it has finished are ignored."""
    status = INTERRUPTED

    async def command() -> None:
        nonlocal status
        status = await main

    install_handlers(force=True)  # even if ignored, as SIGINT is for a script's background jobs
    atexit.register(_ignore_signals)
    with suppress(Stopped, asyncio.CancelledError):
        run_loop(command())
    return status


def _ignore_signals() -> None:
    """Ignore SIGINT and SIGTERM while Python exits, when its default handlers would change the exit status."""
    for number in SIGNALS:
        signal.signal(number, signal.SIG_IGN)


@contextmanager
def stop_signal() -> Iterator[asyncio.Future[signal.Signals]]:
    """Yield a future that the first SIGINT or SIGTERM completes. A second signal cancels the current task."""
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    stop: asyncio.Future[signal.Signals] = loop.create_future()

    def handle(number: signal.Signals) -> None:
        if not stop.done():
            stop.set_result(number)
        elif task is not None:
            task.cancel()

    with listening(lambda number: loop.call_soon_threadsafe(handle, number)):
        yield stop


async def wait_for_either(
    work: asyncio.Task[Any], stop: asyncio.Future[signal.Signals], timeout: float | None = None
) -> signal.Signals | None:
    """Wait until ``work`` ends, a signal arrives or ``timeout`` seconds pass. Return the signal, if there was one.

    An exception of ``work`` is raised here. ``work`` is not cancelled.
    """
    await asyncio.wait((work, stop), timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
    if work.done():
        work.result()
    return stop.result() if stop.done() else None


async def until_stopped(work: Coroutine[Any, Any, Any]) -> signal.Signals | None:
    """Run ``work`` until it ends, or cancel it when a signal arrives. Return the signal, if there was one."""
    with stop_signal() as stop:
        async with in_background(work) as working:
            return await wait_for_either(working, stop)


def exit_status(stopped: signal.Signals | None) -> int:
    """Return the exit status of a server. SIGTERM is a supervisor's request for an orderly shutdown, so a success."""
    return INTERRUPTED if stopped is signal.SIGINT else 0


async def in_thread(work: Callable[[], T], stop: threading.Event) -> T:
    """Run blocking ``work`` in a thread, so that signals are still handled.

    On cancellation, set ``stop`` and wait until ``work`` has cleaned up, even if cancelled again.
    """
    working = asyncio.ensure_future(asyncio.to_thread(work))
    cancelled: asyncio.CancelledError | None = None
    while not working.done():
        try:
            await asyncio.wait((working,))
        except asyncio.CancelledError as error:
            cancelled = error
            stop.set()
    if cancelled is not None:
        working.exception()  # discard any error: it is a result of being stopped
        raise cancelled
    return working.result()
