"""Waits for slow work, such as closing an endpoint or writing to the disk, while the event loop keeps running.

The work cannot be abandoned halfway, because the caller relies on a free port or a complete file. So a cancellation is
raised only once the work has ended. Nothing here needs asyncio's executor, which a program that is ending no longer has
(docs/decisions/0077).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final, TypeVar

from broker import _gossip_ext as ext
from broker.runtime.loop import run_network

__all__ = ["BackgroundWriter", "close_and_wait", "finish_in_thread", "wait_closed"]

T = TypeVar("T")

log = logging.getLogger("broker")

FIRST_POLL_INTERVAL: Final = 0.001
"""Seconds until the first check whether the work has ended. The interval then doubles."""
MAX_POLL_INTERVAL: Final = 0.01


async def close_and_wait(closable: ext.Endpoint | ext.Relay, timeout: float) -> None:
    """Close an endpoint or a relay, which takes at most ``timeout`` seconds."""
    closable.start_close(timeout)
    await wait_closed(closable.is_closing)


async def wait_closed(is_closing: Callable[[], bool]) -> None:
    """Wait for the end of an endpoint's or a relay's ``start_close``, given its method ``is_closing``."""
    if is_closing():
        run_network(asyncio.get_running_loop())  # the endpoint may never have been attached to this loop
        await _wait_while(is_closing)


async def finish_in_thread(work: Callable[..., T], *args: object) -> T:
    """Call a function that waits for the disk in a thread, and return its result."""
    outcome: Future[T] = Future()

    def run() -> None:
        try:
            outcome.set_result(work(*args))
        except BaseException as error:
            outcome.set_exception(error)

    _start_thread(run)
    await _wait_while(lambda: not outcome.done())
    return outcome.result()


class BackgroundWriter:
    """Runs the functions that rewrite one file in a thread, in order. Of those that are waiting, only the newest runs.

    The functions must handle their own errors.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._is_writing = False
        self._next: Callable[[], None] | None = None

    def submit(self, write: Callable[[], None]) -> None:
        """Run ``write`` now, or after the one that is running."""
        with self._lock:
            if self._is_writing:
                self._next = write
                return
            self._is_writing = True
        _start_thread(lambda: self._run(write))

    async def wait(self) -> None:
        """Wait until the newest function has run."""
        await _wait_while(lambda: self._is_writing)

    def _run(self, write: Callable[[], None] | None) -> None:
        while write is not None:
            try:
                write()
            except Exception:  # a bug, which must not leave `wait` waiting for ever
                log.exception("writing a file failed with an unexpected error")
            with self._lock:
                write = self._next
                self._next = None
                self._is_writing = write is not None


def _start_thread(work: Callable[[], None]) -> None:
    try:
        # It is no daemon, so that the interpreter's exit does not cut a write short.
        threading.Thread(target=work, name="broker-disk", daemon=False).start()
    except RuntimeError:  # Python 3.12 starts no thread during its exit, and a pause is better than a lost write
        work()


async def _wait_while(is_busy: Callable[[], bool]) -> None:
    try:
        await _poll(is_busy)
    except asyncio.CancelledError:
        while is_busy():
            with contextlib.suppress(asyncio.CancelledError):
                await _poll(is_busy)
        raise


async def _poll(is_busy: Callable[[], bool]) -> None:
    interval = FIRST_POLL_INTERVAL
    while is_busy():
        await asyncio.sleep(interval)
        interval = min(2 * interval, MAX_POLL_INTERVAL)
