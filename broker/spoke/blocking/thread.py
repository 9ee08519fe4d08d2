"""`LoopThread`: the background thread and event loop on which a `Client` runs its spoke."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from typing import Final

from broker.runtime.owner_loop import OwnerLoop

__all__ = ["LoopThread"]

JOIN_SLICE: Final = 0.25
"""Seconds after which a wait for the thread returns to Python, in case a signal was delivered to another thread."""


class LoopThread:
    """A daemon thread that runs an event loop until `stop` is called, and then awaits ``clean_up``.

    The loop is a plain one, whatever the event loop policy. It leaves the network to the extension's own thread, so
    that it does not compete with a loop of `broker.run` in the same process.
    """

    def __init__(self, clean_up: Callable[[], Awaitable[object]]) -> None:
        self.owner = OwnerLoop("this client")
        self._clean_up = clean_up
        self._loop = asyncio.SelectorEventLoop()
        self._stopping = asyncio.Event()
        self._running = threading.Event()
        self._thread = threading.Thread(target=Context().run, args=(self._run,), name="broker-client", daemon=True)
        try:
            self._thread.start()
        except RuntimeError:
            self._loop.close()
            raise

    def wait_running(self) -> None:
        """Wait until the loop takes calls through ``owner``."""
        self._running.wait()

    def stop(self) -> None:
        """Make the thread clean up and end. This never blocks, so a finalizer may call it."""
        with suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(self._stopping.set)

    def join(self) -> None:
        """Wait until the thread has ended, unless it is the calling one."""
        while self._thread.is_alive() and threading.current_thread() is not self._thread:
            self._thread.join(JOIN_SLICE)

    def _run(self) -> None:
        try:
            with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                runner.run(self._main())
        finally:
            self._running.set()

    async def _main(self) -> None:
        self.owner.claim()
        self._running.set()
        await self._stopping.wait()
        await self._clean_up()
