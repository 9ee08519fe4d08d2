"""How a command's coroutine runs: the event loop, and what SIGINT and SIGTERM do to it.

Two kinds of command. One does its work and ends: a signal cancels it, status 130. The other serves until it is told
to stop: a signal asks it to drain, a second one ends it at once. Not here: what draining is.
"""

from __future__ import annotations

import asyncio
import atexit
import signal
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

from broker.runtime.signals import Stopped, hear, told

__all__ = ["INTERRUPTED", "in_thread", "run", "stop_signal", "wait_for_either"]

T = TypeVar("T")

INTERRUPTED = 130
SIGNALS = (signal.SIGINT, signal.SIGTERM)


def run(main: Coroutine[Any, Any, int]) -> int:
    """The exit status of a command. Once it has one, signals change nothing."""
    from broker.runtime.loop import run as run_loop

    status = INTERRUPTED

    async def command() -> None:
        nonlocal status
        status = await main

    hear(anyway=True)  # scripts start what they put in the background with SIGINT ignored
    atexit.register(_ignore_signals)
    with suppress(Stopped, asyncio.CancelledError):
        run_loop(command())
    return status


def _ignore_signals() -> None:
    """Python's own last handlers would end the process with another status."""
    for number in SIGNALS:
        signal.signal(number, signal.SIG_IGN)


@contextmanager
def stop_signal() -> Iterator[asyncio.Future[signal.Signals]]:
    """Inside, the first signal is the future's result; the second one cancels the task that is in here."""
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    stop: asyncio.Future[signal.Signals] = loop.create_future()

    def handle(number: signal.Signals) -> None:
        if not stop.done():
            stop.set_result(number)
        elif task is not None:
            task.cancel()

    with told(lambda number: loop.call_soon_threadsafe(handle, number)):
        yield stop


async def wait_for_either(
    work: asyncio.Task[Any], stop: asyncio.Future[signal.Signals], timeout: float | None = None
) -> signal.Signals | None:
    """The signal, or None when ``work`` ended first (what it raised is raised) or the time was up. ``work`` goes on."""
    await asyncio.wait((work, stop), timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
    if work.done():
        work.result()
    return stop.result() if stop.done() else None


async def in_thread(work: Callable[[], T], stop: threading.Event) -> T:
    """What blocks, while signals are still heard. Who is cancelled sets ``stop`` and waits until ``work`` has put
    everything back, however often it is cancelled."""
    working = asyncio.ensure_future(asyncio.to_thread(work))
    cancelled: asyncio.CancelledError | None = None
    while not working.done():
        try:
            await asyncio.wait((working,))
        except asyncio.CancelledError as error:
            cancelled = error
            stop.set()
    if cancelled is not None:
        working.exception()  # it was told to stop: whatever it says of that is no news
        raise cancelled
    return working.result()
