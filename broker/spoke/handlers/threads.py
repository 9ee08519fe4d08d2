"""The worker threads for blocking handlers. Each event loop has one pool for operations, and one for event handlers.

`asyncio.to_thread` is not used because its threads delay the program's exit until their functions return, and its queue
grows without bound with functions that nobody waits for any more.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from queue import SimpleQueue
from threading import Thread, current_thread
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary, finalize

__all__ = ["MAX_THREADS", "busy_threads", "in_own_thread", "in_thread", "is_handler_thread", "operation_contexts"]

log = logging.getLogger("broker.spoke")

MAX_THREADS: Final = 40
"""Maximum number of worker threads for the operations of one event loop, the same as in FastAPI. Further jobs wait; the
limit of 1,024 running calls bounds their number."""

Job = tuple[Callable[[], Any], Context, asyncio.Future[Any]]
Jobs = SimpleQueue[Job | None]
"""The queue from which one worker thread reads. None ends the thread."""


class _HandlerThread(Thread):
    """A worker thread of one of the pools."""


class _ThreadPool:
    """The worker threads of one event loop. Only the loop's thread changes it. It must not keep the loop alive, because
    it is finalized with the loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, max_threads: float) -> None:
        self.waiting: dict[asyncio.Future[Any], Job] = {}
        self.contexts: WeakValueDictionary[int, Context] = WeakValueDictionary()
        """The context of each job that is running or waiting, even if nobody waits for it, by its future's id."""
        self._idle: deque[Jobs] = deque()
        self._count = 0
        self._max_threads = max_threads
        self._has_warned = False
        """Whether a job that was given up for lack of a thread has been logged since a thread was last idle."""
        finalize(loop, _stop_idle_threads, self._idle)

    def start(self, job: Job) -> None:
        self.contexts[id(job[2])] = job[1]
        if self._idle:
            self._idle.pop().put(job)
        elif self._count < self._max_threads:
            jobs: Jobs = SimpleQueue()
            jobs.put(job)
            _HandlerThread(target=_work, args=(jobs, self), name="broker-handler", daemon=True).start()
            self._count += 1
        else:
            self.waiting[job[2]] = job

    @property
    def busy(self) -> int:
        return self._count - len(self._idle)

    def finish(self, jobs: Jobs, result: asyncio.Future[Any], value: Any, error: BaseException | None) -> None:
        """Give the thread that reads ``jobs`` its next job, and deliver the outcome of its last."""
        self.contexts.pop(id(result), None)
        if self.waiting:
            jobs.put(self.waiting.pop(next(iter(self.waiting))))
        else:
            self._idle.append(jobs)
            self._has_warned = False
        if result.done():
            return  # the waiting task was cancelled
        if error is None:
            result.set_result(value)
        elif isinstance(error, StopIteration):  # futures and coroutines cannot raise StopIteration
            result.set_exception(RuntimeError(f"the function raised {error!r}"))
        else:
            result.set_exception(error)

    def withdraw(self, result: asyncio.Future[Any]) -> None:
        """Forget a job that has not got a thread."""
        del self.waiting[result]
        self.contexts.pop(id(result), None)
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "a call ended before its def operation could start, because all %d worker threads are busy; "
                "operations that wait for other operations should be async def",
                self._count,
            )


_Pools = WeakKeyDictionary[asyncio.AbstractEventLoop, _ThreadPool]
_pools = _Pools()
_event_pools = _Pools()


async def in_thread(function: Callable[[], Any]) -> Any:
    """Run ``function`` in a worker thread and return its result. After a cancellation, a started function still runs to
    its end."""
    threads, result = _submit(function, _pools, MAX_THREADS)
    try:
        return await result
    finally:
        if result in threads.waiting:
            threads.withdraw(result)
        del result  # or an error, its traceback and this frame form a reference cycle


def in_own_thread(function: Callable[[], Any]) -> asyncio.Future[Any]:
    """Start ``function`` in a worker thread immediately, and return the future for its result.

    There is no limit on these threads, because each event handler has one: its concurrency.
    """
    return _submit(function, _event_pools, math.inf)[1]


def _submit(function: Callable[[], Any], pools: _Pools, max_threads: float) -> tuple[_ThreadPool, asyncio.Future[Any]]:
    """Give ``function`` to the running event loop's pool, and return that pool and the future for the result."""
    loop = asyncio.get_running_loop()
    if (threads := pools.get(loop)) is None:
        threads = pools[loop] = _ThreadPool(loop, max_threads)
    result: asyncio.Future[Any] = loop.create_future()
    threads.start((function, copy_context(), result))
    return threads, result


def busy_threads() -> int:
    """Count the running event loop's worker threads that are inside a function, even one that nobody waits for."""
    loop = asyncio.get_running_loop()
    return sum(pools[loop].busy for pools in (_pools, _event_pools) if loop in pools)


def operation_contexts() -> list[Context]:
    """Return the context of each function that `in_thread` has not finished in the running event loop."""
    threads = _pools.get(asyncio.get_running_loop())
    return [] if threads is None else list(threads.contexts.values())


def is_handler_thread() -> bool:
    """Return whether the caller runs in a worker thread of this module."""
    return isinstance(current_thread(), _HandlerThread)


def _work(jobs: Jobs, pool: _ThreadPool) -> None:
    while (job := jobs.get()) is not None:
        function, context, result = job
        try:
            value = context.run(function)
            error = None
        except BaseException as raised:  # every exception is passed to the waiting task
            value = None
            error = raised
        loop = result.get_loop()
        try:
            loop.call_soon_threadsafe(pool.finish, jobs, result, value, error)
        except RuntimeError:  # the loop is closed
            return
        del job, function, context, result, value, error, loop  # an idle thread must not keep the job's objects alive


def _stop_idle_threads(idle: deque[Jobs]) -> None:
    for jobs in idle:
        jobs.put(None)
