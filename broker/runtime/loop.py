"""An asyncio event loop that also runs the Rust extension's network runtime.

In a loop created here, the selector waits for asyncio's sockets and the extension's in one call, so a frame reaches
Python without a switch between threads (measured in docs/decisions/0002). With any other loop, the extension
automatically runs its runtime on a thread of its own. The shared wait needs epoll, so systems other than Linux always
use that thread.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import selectors
import sys
import threading
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from signal import Signals
from time import monotonic
from typing import Any, Final, NoReturn, TypeVar

from broker import _gossip_ext as ext
from broker.runtime import system
from broker.runtime.cpython import has_default_gc_threshold, limit_ready, wrap_loop_method
from broker.runtime.signals import deliver, exit_exception, install_handlers, listening, restore_handlers

__all__ = ["batch_writes", "long_lived_objects", "new_event_loop", "push", "run", "run_network", "watch"]

T = TypeVar("T")

log = logging.getLogger("broker")

NOTICE_DELAY: Final = 1.0
"""Seconds for which the end of a program waits for executor threads before it says so, and lets a signal end it."""
POLL_INTERVAL: Final = 0.1
"""Seconds between checks for such a signal."""

GC_THRESHOLD = 50_000
"""The garbage collector's first threshold, which `run` raises to this value so that collections are less frequent.

One batch of received events creates about ten thousand objects that live until they are read, and at Python's default
the collector scans them repeatedly. Measured in batches of 512, that costs 4.1 us per event instead of 1.5 us.
"""

MAX_DISPATCH_SECONDS = 0.001
"""Maximum seconds that the event loop spends handling received network input before it lets the application's tasks
run.

With many spokes in a process, the events decoded for the first would otherwise have left the processor's cache by the
time the last is done.
"""

MAX_READY_SOCKETS: Final = 128
"""The most sockets that one turn of the event loop serves. epoll reports the others first in the next turn."""

_EpollSelector: Any = getattr(selectors, "EpollSelector", object)
"""The standard selector on Linux. Elsewhere this is a placeholder, and no `DrivingSelector` is created."""

_driver_lock = threading.Lock()
"""A lock that lets only one event loop in the process run the Rust extension's network runtime. That loop's selector
holds it until it is closed."""


class DrivingSelector(_EpollSelector):  # type: ignore[misc]
    """An asyncio selector, based on epoll, that runs the Rust extension's network runtime while it waits for I/O.

    It also polls each endpoint's queue of received input directly, which saves the three system calls of a wake-up pipe
    for each arrival.
    """

    def __init__(self) -> None:
        super().__init__()
        limit_ready(self, MAX_READY_SOCKETS)
        self._fd: int = self.fileno()
        self.drives = _driver_lock.acquire(blocking=False)
        """Whether this selector is the one that runs the Rust extension's network runtime. Only one selector in a
        process can."""
        self.inboxes: dict[ext.Endpoint, Callable[[], None]] = {}
        self.call_soon: Callable[..., object]
        self._arrived: OrderedDict[ext.Endpoint, None] = OrderedDict()
        """The iroh endpoints with received input that has not been passed to their handlers yet, oldest first."""
        self._woke = False

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if self._woke and timeout is not None and timeout <= 0:
            self._woke = False  # let the tasks that were just woken run before the network does again
            return []
        return _EpollSelector.select(self, 0) if self.drive(timeout) else []

    def drive(self, timeout: float | None) -> bool:
        """Run the Rust extension's network runtime for up to ``timeout`` seconds, and return whether one of asyncio's
        file descriptors may be ready.

        A ready descriptor that nobody reads is reported again by the next call.
        """
        readable = ext.drive(self._fd, timeout, True)
        arrived = ext.arrived(self.inboxes)
        if arrived and not self._arrived:
            self.call_soon(self._dispatch_inboxes)  # from `select` it runs in this turn, like a descriptor's callback
        for endpoint in arrived:
            self._arrived[endpoint] = None
        self._woke = bool(arrived)
        return readable

    def _dispatch_inboxes(self) -> None:
        arrived = self._arrived
        until = monotonic() + MAX_DISPATCH_SECONDS
        try:
            while arrived:
                endpoint, _ = arrived.popitem(last=False)
                if (wake := self.inboxes.get(endpoint)) is not None:  # None if it was detached meanwhile
                    wake()
                if arrived and monotonic() > until:
                    break
        finally:
            if arrived:
                self.call_soon(self._dispatch_inboxes)

    def close(self) -> None:
        ext.forget(self._fd)
        super().close()
        if self.drives:
            _driver_lock.release()


class DrivingLoop(asyncio.SelectorEventLoop):
    """An asyncio selector event loop that runs the extension's network runtime on the loop's thread."""

    def __init__(self) -> None:
        self.driving = DrivingSelector()
        super().__init__(self.driving)
        self.driving.call_soon = self.call_soon

    def run_forever(self) -> None:
        # This makes each turn cheaper. But Python's exit may unwind another thread's stack, which aborts in Rust.
        if threading.current_thread() is threading.main_thread():
            ext.run_driving(super().run_forever)
        else:
            super().run_forever()


def watch(loop: asyncio.AbstractEventLoop, endpoint: ext.Endpoint, wake: Callable[[], None]) -> Callable[[], None]:
    """Call ``wake`` on ``loop`` whenever an iroh endpoint has received input, and make sure that the Rust extension's
    network runtime runs.

    Returns:
        A function that stops the calls.
    """
    run_network(loop)
    if not isinstance(loop, DrivingLoop):
        return system.watch_readable(loop, endpoint.fileno(), wake)
    loop.driving.inboxes[endpoint] = wake
    return lambda: _unwatch(loop, endpoint)


def run_network(loop: asyncio.AbstractEventLoop) -> None:
    """Make sure that the Rust extension's network runtime is running. A `DrivingLoop` runs it itself; for any other
    ``loop``, start a background thread."""
    if not isinstance(loop, DrivingLoop):
        ext.start_thread()


def batch_writes(loop: asyncio.AbstractEventLoop) -> None:
    """Have the frames that the ready callbacks of ``loop`` queue sent together, as a `DrivingLoop` always does.

    Call this before a burst. Otherwise each frame wakes the network thread, and travels in a packet of its own.
    """
    if ext.begin_batch():
        loop.call_soon(ext.end_batch)


def push() -> None:
    """Write the queued outgoing frames to the network now, without waiting for the event loop to finish its ready
    callbacks."""
    if isinstance(loop := asyncio.get_running_loop(), DrivingLoop):
        loop.driving.drive(0)
    else:
        ext.end_batch()


def _unwatch(loop: DrivingLoop, endpoint: ext.Endpoint) -> None:
    loop.driving.inboxes.pop(endpoint, None)


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Create an asyncio event loop that also runs the Rust extension's network I/O, so that no background thread is
    needed.

    Only one loop can do that at a time. While another such loop is open, and on systems other than Linux, this returns
    a plain asyncio loop.
    """
    if _EpollSelector is object:
        return system.new_plain_loop()
    loop = DrivingLoop()
    if loop.driving.drives:
        return loop
    loop.close()
    return system.new_plain_loop()


def run(main: Coroutine[Any, Any, T], *, debug: bool | None = None) -> T:
    """Run a coroutine like ``asyncio.run``, with the network on the same thread.

    SIGTERM and Ctrl-C cancel ``main``, so that its ``async with`` blocks can flush and close; a second signal cancels
    that cleanup too. The garbage collector is set to run less often, unless the program has changed its threshold.

    Like ``asyncio.run``, this finally waits for functions that run in ``asyncio.to_thread``. If that takes more than a
    second, it logs a warning, and a signal then ends the process immediately.

    Args:
        main: The coroutine to run.
        debug: asyncio's debug mode. None takes it from the environment.

    Returns:
        The result of ``main``.

    Raises:
        SystemExit: A signal ended the program. The status is 143 for SIGTERM and 130 for Ctrl-C, and no traceback is
            printed. For Ctrl-C the exception is also a KeyboardInterrupt.
    """
    if has_default_gc_threshold():  # otherwise the program has set its own
        gc.set_threshold(GC_THRESHOLD, *gc.get_threshold()[1:])
    handled = install_handlers()
    try:
        with asyncio.Runner(debug=debug, loop_factory=new_event_loop) as runner:
            wrap_loop_method(runner.get_loop(), "shutdown_default_executor", _shut_down_executor)
            return runner.run(_run_until_signal(main))
    finally:
        restore_handlers(handled)


@contextmanager
def long_lived_objects() -> Iterator[None]:
    """Keep the garbage collector away from all objects that exist at the end of the block. Only commands may do so.

    One full collection of a hub's 50,000 topics takes 2 s, in which no thread runs. Reference counts still free them.
    """
    gc.disable()
    try:
        yield
        gc.freeze()
    finally:
        gc.enable()


async def _run_until_signal(main: Coroutine[Any, Any, T]) -> T:
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task is not None
    first: Signals | None = None
    cancel_pending = False  # true until the loop has had a turn after a signal

    def stop(number: Signals) -> None:
        nonlocal first, cancel_pending
        if cancel_pending:
            raise exit_exception(number)  # interrupt the code that blocks the loop
        first = first or number
        cancel_pending = True
        loop.call_soon_threadsafe(cancel)

    def cancel() -> None:
        nonlocal cancel_pending
        cancel_pending = False
        task.cancel()

    with listening(stop):
        try:
            return await main
        except asyncio.CancelledError:
            if first is None:
                raise
            raise exit_exception(first) from None


async def _shut_down_executor(shutdown: Callable[..., Awaitable[None]], *args: Any) -> None:
    """Await an event loop's ``shutdown_default_executor``. If that takes long, log it and exit at the next signal.

    asyncio joins the executor's threads when the event loop ends, and Python joins them again when it exits. An
    exception that a signal raises interrupts neither for good, so the process is ended directly.
    """
    signals: list[Signals] = []
    joining = asyncio.ensure_future(shutdown(*args))
    with listening(signals.append):
        await asyncio.wait([joining], timeout=NOTICE_DELAY)
        if not joining.done():
            log.warning("waiting for functions that still run in asyncio.to_thread or run_in_executor before exiting")
        while not joining.done():
            if signals:
                _exit_now(signals[0])
            await asyncio.wait([joining], timeout=POLL_INTERVAL)
    joining.result()
    if signals:
        deliver(signals[0])


def _exit_now(number: Signals) -> NoReturn:
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # it may be closed or missing
            stream.flush()
    os._exit(128 + number)
