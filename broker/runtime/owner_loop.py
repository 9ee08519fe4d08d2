"""Lets any thread or event loop call an object that belongs to one event loop, by forwarding the call to that loop.

The state of a spoke or an event target is changed by one event loop only, its owner, so it needs no locks. An entry
point checks `OwnerLoop.is_foreign` and, if so, calls itself again on the owner through `OwnerLoop.run` or
`OwnerLoop.call`. Synchronous code waits for a coroutine with `OwnerLoop.block`.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import math
import os
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import suppress
from functools import partial
from threading import get_ident
from time import monotonic
from typing import Any, Final, NamedTuple, Self, TypeVar

from broker.errors import CallTimeout, Closed
from broker.runtime.cpython import LOOP_THREAD, running_loop

__all__ = ["Caller", "ForeignCaller", "NotStarted", "OwnerLoop"]

T = TypeVar("T")

CHECK_INTERVAL: Final = 0.25
"""Seconds between checks that an event loop is still running, while another thread waits for a call that it forwarded
to that loop. Polling is needed because a loop does not announce that it closes."""
STALL_TIMEOUT: Final = 30.0
"""Seconds for which an event loop may be blocked or stopped before a call forwarded to it from another thread raises
CallTimeout."""
LOCK_INTERVAL: Final = 0.001
"""Seconds between attempts to take the lock that lets one thread at a time use an object whose event loop has ended."""

_END: Final[Any] = object()


class ForeignCaller(NamedTuple):
    """The task and thread that called an object from outside the event loop that owns the object."""

    task: asyncio.Task[Any] | None
    thread: threading.Thread


Caller = asyncio.Future[Any] | ForeignCaller | None
"""The task that called a method of an object that belongs to one event loop: a task on that loop, a `ForeignCaller` for
a task on another loop, or None if unknown. A call that waits for its own outcome is represented by that future."""


class NotStarted(Exception):
    """Raised when a call that was forwarded to another event loop did not start within ``start_timeout`` seconds. The
    call is cancelled and will never run."""


class OwnerLoop:
    """Records which event loop owns an object, such as a spoke, and forwards calls from other threads and loops to it.

    Only that loop changes the object, so the object needs no locks. ``subject`` names the object in error messages.
    """

    def __init__(self, subject: str) -> None:
        self._subject = subject
        self._loop: asyncio.AbstractEventLoop | None = None
        self._process = self._thread = 0
        self._callers: dict[Caller, Caller] = {}
        """Maps each task that runs a call forwarded from another thread or event loop to the original caller."""
        self._substitute: asyncio.Task[Any] | None = None
        """The task that currently uses the object from another event loop, because the object's own loop has ended;
        None if there is none. That task holds ``_substitute_lock``."""
        self._substitute_lock = threading.Lock()

    def claim(self) -> Self:
        """Record the running event loop, if there is one, as the loop to which calls from other threads are
        forwarded."""
        self._process, self._thread = os.getpid(), get_ident()
        self._loop = running_loop()
        return self

    def release(self) -> None:
        """Stop forwarding calls from other threads to the event loop that owns the object. Call this when the object is
        closed."""
        self._loop = None

    @property
    def claimed(self) -> bool:
        return self._loop is not None

    @property
    def inherited(self) -> bool:
        """Whether the event loop that owns the object belongs to a process from which this one was forked."""
        return self._loop is not None and os.getpid() != self._process

    @property
    def ended(self) -> bool:
        """Whether the event loop that owns the object can no longer run calls from this thread.

        That is the case if no loop owns it, if the loop is closed, or if it is stopped and only this thread could
        restart it.
        """
        return (loop := self._loop) is None or self._has_ended(loop)

    def is_foreign(self) -> bool:
        """Return whether the caller is outside the event loop that owns the object, so that its call must be forwarded
        to that loop."""
        loop = self._loop
        # Asking for the running loop is a system call up to Python 3.11; asyncio's own loops know their thread.
        if loop is None or getattr(loop, LOOP_THREAD, None) == get_ident():
            return False
        running = running_loop()
        if running is loop or os.getpid() != self._process:  # in a forked child the transport explains the error
            return False
        # Once the owner's loop has ended, one task of another loop at a time may stand in for it.
        return running is None or self._substitute is None or asyncio.current_task() is not self._substitute

    def caller(self) -> Caller:
        """Return the task that made the current call. For a call forwarded from another event loop, return the original
        task and its thread."""
        task = asyncio.current_task(self._loop)
        return self._callers.get(task, task)

    async def run(self, function: Callable[[], Awaitable[T]], *, start_timeout: float = math.inf) -> T:
        """Await ``function()`` on the event loop that owns the object, from any event loop, and return its result.

        The function runs in a copy of the caller's context. Cancelling the caller cancels it.

        Raises:
            Closed: The owning loop has ended, or ends before the call does.
            CallTimeout: The owning loop was blocked or stopped for `STALL_TIMEOUT` seconds.
            NotStarted: The owning loop did not start the call within ``start_timeout`` seconds.
        """
        if (loop := self._loop) is None or not self.is_foreign():
            return await function()
        if self._has_ended(loop):
            raise _ended(self._subject)
        here = asyncio.get_running_loop()
        done: asyncio.Future[None] = here.create_future()
        handover = _Handover(loop, self._subject)
        handover.outcome.add_done_callback(lambda _: _post(here, done.set_result, None))
        caller = ForeignCaller(asyncio.current_task(), threading.current_thread())
        try:
            handover.begin(lambda: handover.follow(self._start(function, caller)))
            start_by = monotonic() + start_timeout
            while not (await asyncio.wait([done], timeout=CHECK_INTERVAL))[0]:
                handover.check()
                if monotonic() >= start_by and handover.outcome.cancel():
                    raise NotStarted
        except BaseException:
            handover.cancel()
            raise
        result: T = handover.outcome.result()
        return result

    async def run_anywhere(
        self, function: Callable[[], Awaitable[T]], *, may_wait: bool, start_timeout: float = math.inf
    ) -> T:
        """Await ``function()`` on the event loop that owns the object, or on the caller's loop if the owning loop has
        ended.

        In the first case this behaves like `run`. In the second, callers run one at a time, and nothing is received
        from the network. A function that would have to wait then raises Closed, unless ``may_wait`` is set.
        """
        if (loop := self._loop) is None or not self._has_ended(loop):
            return await self.run(function, start_timeout=start_timeout)
        while not self._substitute_lock.acquire(blocking=False):  # noqa: ASYNC110 - the holder is another thread
            await asyncio.sleep(LOCK_INTERVAL)
        self._substitute = asyncio.current_task()
        try:
            async with asyncio.timeout(None if may_wait else 0):
                result = await function()
            await asyncio.sleep(0)  # callbacks that the call scheduled need the lock too
        except TimeoutError:
            raise _ended(self._subject) from None
        finally:
            self._substitute = None
            self._substitute_lock.release()
        return result

    def call(self, function: Callable[[], T]) -> T:
        """Run a synchronous function on the event loop that owns the object, block until it ends, and return its
        result.

        If that loop is not running, the function runs in the current thread. Raises the same errors as `run`.
        """
        loop = self._loop
        if loop is None or not self.is_foreign() or not loop.is_running():
            return function()
        handover = _Handover(loop, self._subject)
        result: T = handover.block(lambda: handover.outcome.set_result(function()))
        return result

    def block(self, function: Callable[[], Awaitable[T]]) -> T:
        """Await ``function()`` on the event loop that owns the object, block until it ends, and return its result.

        The function runs in a copy of the caller's context. An exception in the waiting thread, such as
        KeyboardInterrupt, cancels it.

        Raises:
            RuntimeError: The caller runs on the owning loop, or in a process that was forked from the loop's.
            Closed: No loop owns the object, or the loop ends before the call does.
            CallTimeout: The owning loop was blocked or stopped for `STALL_TIMEOUT` seconds.
        """
        if (loop := self._loop) is None:
            raise Closed(f"{self._subject} is not running: it was closed, or has not been started")
        if self.inherited:
            raise RuntimeError(
                f"{self._subject} was started before this process was forked; a broker.Client works in both processes, "
                "but its streams and subscriptions must be opened after the fork"
            )
        if self._has_ended(loop):
            raise _ended(self._subject)
        if get_ident() == self._thread:
            raise RuntimeError(
                f"a blocking method was called on the event loop of {self._subject}, where it would wait for ever; "
                "await the async method of the same name, or move this code to a thread (asyncio.to_thread)"
            )
        handover = _Handover(loop, self._subject)
        result: T = handover.block(lambda: handover.follow(self._start(function, None)))
        return result

    def post(self, function: Callable[[], object]) -> None:
        """Run a function on the event loop that owns the object, without waiting for it.

        If the caller is already on that loop, or the loop is not running, the function runs immediately in the current
        thread.
        """
        loop = self._loop
        if loop is None or not (self.is_foreign() and loop.is_running() and _post(loop, function)):
            function()

    def schedule(self, function: Callable[[], object]) -> None:
        """Schedule a function for the next iteration of the event loop that owns the object, even if the caller is on
        that loop. Raise Closed if the loop has ended."""
        if (loop := self._loop) is None or not _post(loop, function):
            raise _ended(self._subject)

    async def iterate(self, items: AsyncGenerator[T, None]) -> AsyncGenerator[T, None]:
        """Iterate over an async generator from any event loop. The generator itself runs, and is finally closed, on the
        event loop that owns the object."""
        try:
            while (item := await self.run(partial(anext, items, _END))) is not _END:
                yield item
        finally:
            self.spawn(partial(_close, items))

    def iterate_blocking(self, items: AsyncGenerator[T, None]) -> Generator[T, None, None]:
        """Iterate over an async generator from synchronous code, as `iterate` does from another event loop."""
        try:
            while (item := self.block(partial(anext, items, _END))) is not _END:
                yield item
        finally:
            self.spawn(partial(_close, items))

    def spawn(self, function: Callable[[], Awaitable[object]]) -> None:
        """Start ``function()`` as a task on the event loop that owns the object, unless that loop has ended or belongs
        to another process. This never blocks, so a finalizer may call it."""
        if (loop := self._loop) is not None and not self.inherited:
            _post(loop, self._start, function, None)

    def _has_ended(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Return whether an event loop can no longer run calls from this thread: it is closed, or it is stopped and
        only this thread could restart it."""
        return loop.is_closed() or (not loop.is_running() and get_ident() == self._thread)

    def _start(self, function: Callable[[], Awaitable[T]], caller: Caller) -> asyncio.Task[T]:
        async def work() -> T:
            return await function()

        task = asyncio.create_task(work(), name="broker-handover")
        self._callers[task] = caller
        task.add_done_callback(self._callers.pop)
        return task


class _Handover:
    """A call that one thread has forwarded to an event loop in another thread, with the future for its result."""

    def __init__(self, loop: asyncio.AbstractEventLoop, subject: str) -> None:
        self.outcome: concurrent.futures.Future[Any] = concurrent.futures.Future()
        self._loop = loop
        self._subject = subject
        self._task: asyncio.Task[Any] | None = None
        self._unanswered_since: float | None = monotonic()
        """The monotonic time at which the other thread's event loop was sent a callback that it has not run yet, or
        None if it has run the last one. It is used to detect a blocked loop."""

    # In the caller's thread.

    def begin(self, start: Callable[[], None]) -> None:
        if not _post(self._loop, self._run, start):
            raise _ended(self._subject)

    def block(self, start: Callable[[], None]) -> Any:
        """Run ``start`` on the other thread's event loop, and block this thread until the call has an outcome."""
        try:
            self.begin(start)
            while not concurrent.futures.wait([self.outcome], CHECK_INTERVAL).done:
                self.check()
        except BaseException:
            self.cancel()
            raise
        return self.outcome.result()

    def check(self) -> None:
        """Check that the event loop to which this call was forwarded still responds.

        Raise Closed if the loop is closed, and CallTimeout if it has been blocked or stopped for `STALL_TIMEOUT`
        seconds.
        """
        closed = self._loop.is_closed()
        since = self._unanswered_since
        if self.outcome.done():
            return
        if closed:
            raise _ended(self._subject)
        if since is None:
            self._unanswered_since = monotonic()
            _post(self._loop, self._answer)
        elif monotonic() - since >= STALL_TIMEOUT:
            fate = "the call was not made" if self.outcome.cancel() else "the call may still take effect"
            raise CallTimeout(
                f"the event loop that owns {self._subject} has been blocked or stopped for {STALL_TIMEOUT:g} s; "
                f"{fate}. If that loop waits for this thread, use `await asyncio.to_thread(...)` there"
            )

    def cancel(self) -> None:
        if not self.outcome.cancel():
            _post(self._loop, self._cancel_task)

    # On the owner.

    def follow(self, task: asyncio.Task[Any]) -> None:
        """Pass the result or exception of ``task``, once it ends, to the thread that waits for this forwarded call."""
        self._task = task
        task.add_done_callback(self._on_task_done)

    def _run(self, start: Callable[[], None]) -> None:
        self._answer()
        if self.outcome.set_running_or_notify_cancel():
            try:
                start()
            except Exception as error:
                self.outcome.set_exception(error)

    def _answer(self) -> None:
        self._unanswered_since = None

    def _cancel_task(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        if task.cancelled():  # by the owner's shutdown; a caller that cancelled it reads no outcome
            self.outcome.set_exception(_ended(self._subject))
        elif (error := task.exception()) is not None:
            self.outcome.set_exception(error)
        else:
            self.outcome.set_result(task.result())


def _post(loop: asyncio.AbstractEventLoop, callback: Callable[..., object], *args: Any) -> bool:
    """Schedule a callback on an event loop from any thread. Return False if the loop is closed."""
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(callback, *args)
        return True
    return False


async def _close(items: AsyncGenerator[Any, None]) -> None:
    while getattr(items, "ag_running", False):  # noqa: ASYNC110 - a cancelled read ends within a turn or two
        await asyncio.sleep(0)
    await items.aclose()


def _ended(subject: str) -> Closed:
    return Closed(f"the event loop that owns {subject} has ended; keep that loop running for as long as it is used")
