"""Hands calls from other threads and event loops to the loop that owns an object.

The state of a spoke or an event target is changed by one event loop only, so it needs no locks. An entry point checks
`OwnerLoop.is_foreign` and, if so, calls itself again on the owner through `OwnerLoop.run` or `OwnerLoop.call`.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import math
import os
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from threading import get_ident
from time import monotonic
from typing import Any, Final, NamedTuple, Self, TypeVar

from broker.errors import CallTimeout, Closed

__all__ = ["Caller", "ForeignCaller", "NotStarted", "OwnerLoop"]

T = TypeVar("T")

CHECK_INTERVAL: Final = 0.25
"""Seconds between a waiting caller's checks that the owner still runs. A loop does not announce that it closes."""
STALL_TIMEOUT: Final = 30.0
"""Seconds for which the owner may be blocked or stopped before a waiting caller gives up."""
LOCK_INTERVAL: Final = 0.001
"""Seconds between a caller's attempts to take the place of an owner that has ended."""

_END: Final[Any] = object()


class ForeignCaller(NamedTuple):
    """A task on another event loop, and its thread."""

    task: asyncio.Task[Any] | None
    thread: threading.Thread


Caller = asyncio.Task[Any] | ForeignCaller | None
"""The origin of a call: a task on the owning loop, a task elsewhere, or unknown."""


class NotStarted(Exception):
    """The owner did not start a call within its ``start_timeout``, and never will."""


class OwnerLoop:
    """The event loop that owns an object. ``subject`` names the object in errors."""

    def __init__(self, subject: str) -> None:
        self._subject = subject
        self._loop: asyncio.AbstractEventLoop | None = None
        self._process = self._thread = 0
        self._callers: dict[Caller, Caller] = {}
        """The origin of each task that runs a handed-over call."""
        self._substitute: asyncio.Task[Any] | None = None
        """The task that is running a call because the owning loop has ended. It holds ``_substitute_lock``."""
        self._substitute_lock = threading.Lock()

    def claim(self) -> Self:
        """Make the running loop, if there is one, the owner."""
        self._process, self._thread = os.getpid(), get_ident()
        self._loop = asyncio._get_running_loop()
        return self

    def release(self) -> None:
        """Stop handing calls over, because the object is closed."""
        self._loop = None

    @property
    def claimed(self) -> bool:
        return self._loop is not None

    @property
    def ended(self) -> bool:
        """Whether no owner will take another call from this thread."""
        return (loop := self._loop) is None or self._has_ended(loop)

    def is_foreign(self) -> bool:
        """Return whether the current call has to be handed to the owner."""
        loop = self._loop
        # Asking for the running loop is a system call up to Python 3.11; asyncio's own loops know their thread.
        if loop is None or getattr(loop, "_thread_id", None) == get_ident():
            return False
        running = asyncio._get_running_loop()
        if running is loop or os.getpid() != self._process:  # in a forked child the transport explains the error
            return False
        return running is None or self._substitute is None or asyncio.current_task() is not self._substitute

    def caller(self) -> Caller:
        """Return the origin of the call that is running on the owner."""
        task = asyncio.current_task(self._loop)
        return self._callers.get(task, task)

    async def run(self, function: Callable[[], Awaitable[T]], *, start_timeout: float = math.inf) -> T:
        """Await ``function()`` on the owner, in a copy of the caller's context. Cancelling the caller cancels it.

        Raises:
            Closed: The owner has ended, or ends before the call does.
            CallTimeout: The owner was blocked or stopped for `STALL_TIMEOUT` seconds.
            NotStarted: The owner did not start the call within ``start_timeout`` seconds.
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
        """Like `run`, but if the owner has ended, run the call on the caller's loop, one caller at a time.

        Nothing is received without the owner. Unless ``may_wait`` is set, a call that would wait raises Closed.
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
        """Call a plain function on the owner and block until it returns; call it here if the owner is not running.

        Raises the same errors as `run`.
        """
        loop = self._loop
        if loop is None or not self.is_foreign() or not loop.is_running():
            return function()
        handover = _Handover(loop, self._subject)
        try:
            handover.begin(lambda: handover.outcome.set_result(function()))
            while not concurrent.futures.wait([handover.outcome], CHECK_INTERVAL).done:
                handover.check()
        except BaseException:
            handover.cancel()
            raise
        result: T = handover.outcome.result()
        return result

    def post(self, function: Callable[[], object]) -> None:
        """Like `call`, but do not wait for the function."""
        loop = self._loop
        if loop is None or not (self.is_foreign() and loop.is_running() and _post(loop, function)):
            function()

    def schedule(self, function: Callable[[], object]) -> None:
        """Call a function at the owner's next turn, and never here. Raises Closed if the owner has ended."""
        if (loop := self._loop) is None or not _post(loop, function):
            raise _ended(self._subject)

    async def iterate(self, items: AsyncGenerator[T, None]) -> AsyncGenerator[T, None]:
        """Yield the items of a generator that is advanced, and in the end closed, on the owner."""
        try:
            while (item := await self.run(partial(anext, items, _END))) is not _END:
                yield item
        finally:
            if (loop := self._loop) is not None:
                _post(loop, self._start, partial(_close, items), None)

    def _has_ended(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Return whether the owning loop is closed, or is stopped and only the current thread could restart it."""
        return loop.is_closed() or (not loop.is_running() and get_ident() == self._thread)

    def _start(self, function: Callable[[], Awaitable[T]], caller: Caller) -> asyncio.Task[T]:
        async def work() -> T:
            return await function()

        task = asyncio.create_task(work(), name="broker-handover")
        self._callers[task] = caller
        task.add_done_callback(self._callers.pop)
        return task


class _Handover:
    """One call that another thread has handed to the owning event loop, and the future for its result."""

    def __init__(self, loop: asyncio.AbstractEventLoop, subject: str) -> None:
        self.outcome: concurrent.futures.Future[Any] = concurrent.futures.Future()
        self._loop, self._subject = loop, subject
        self._task: asyncio.Task[Any] | None = None
        self._unanswered_since: float | None = monotonic()
        """When the owner was given a callback that it has not run yet."""

    # In the caller's thread.

    def begin(self, start: Callable[[], None]) -> None:
        if not _post(self._loop, self._run, start):
            raise _ended(self._subject)

    def check(self) -> None:
        """Raise if the outcome cannot be expected any more."""
        closed, since = self._loop.is_closed(), self._unanswered_since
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
        """Complete the call with the result of ``task`` when that ends."""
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
    """Schedule a callback from any thread. Return False if the loop is closed."""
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
