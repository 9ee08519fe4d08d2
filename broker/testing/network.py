"""An in-memory network whose transports may belong to different event loops, and which counts its own activity."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from typing import Any

from broker.runtime.clock import SystemClock, Timer
from broker.transport.base import ConnectionLimits
from broker.transport.memory import MemoryNetwork, MemoryTransport

__all__ = ["CountingClock", "LoopTransport"]


class CountingClock(SystemClock):
    """A clock that belongs to the event loop in which it is created, and counts the callbacks of `call_soon`.

    The callbacks run in the context in which the clock was created, so that a sender's context variables do not reach
    the receiver, as over a real network.
    """

    def __init__(self) -> None:
        self.loop, self._context = asyncio.get_running_loop(), copy_context()
        self._pending: set[_Callback] = set()
        self.finished = 0
        """The number of callbacks that have run."""

    @property
    def has_pending(self) -> bool:
        """Whether a callback is scheduled or running."""
        return bool(self._pending)

    def call_soon(self, action: Callable[..., object], /, *args: Any) -> Timer:
        """Schedule ``action`` on the clock's loop, from any thread. It is dropped if that loop is closed."""
        callback = _Callback(self._pending)
        is_local = asyncio._get_running_loop() is self.loop
        with suppress(RuntimeError):
            schedule = self.loop.call_soon if is_local else self.loop.call_soon_threadsafe
            schedule(self._run, callback, action, args, context=self._context)
        return callback

    def _run(self, callback: _Callback, action: Callable[..., object], args: tuple[Any, ...]) -> None:
        try:
            if callback in self._pending:
                action(*args)
        finally:
            self.finished += 1
            self._pending.discard(callback)


class _Callback:
    """A scheduled callback, which is a member of ``pending`` until it has run or is cancelled."""

    def __init__(self, pending: set[_Callback]) -> None:
        self._pending = pending
        pending.add(self)

    def cancel(self) -> None:
        self._pending.discard(self)


class LoopTransport(MemoryTransport):
    """A memory transport that receives on the event loop in which it is created, whichever thread sends to it."""

    clock: CountingClock

    def __init__(self, network: MemoryNetwork, node_id: str, bounds: ConnectionLimits) -> None:
        super().__init__(network, node_id, bounds)
        self.clock = CountingClock()

    def deliver(self, receive: Callable[..., None], *args: Any) -> None:
        self.clock.call_soon(receive, *args)
