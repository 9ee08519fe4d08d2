"""A bounded pool of worker threads for blocking handlers, one pool for each event loop.

`asyncio.to_thread` is not used because its threads delay the program's exit until their functions return, and its queue
grows without bound with functions that nobody waits for any more.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from queue import SimpleQueue
from threading import Thread
from typing import Any, Final
from weakref import WeakKeyDictionary, finalize

__all__ = ["MAX_THREADS", "in_thread"]

MAX_THREADS: Final = 40
"""Maximum number of worker threads for one event loop, the same as in FastAPI. Further jobs wait; the limit of 1,024
running calls bounds their number."""

Job = tuple[Callable[[], Any], Context, asyncio.Future[Any]]


class _ThreadPool:
    """The worker threads of one event loop. Only the loop's thread changes it. It must not keep the loop alive, because
    it is finalized with the loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.waiting: dict[asyncio.Future[Any], Job] = {}
        self._idle: deque[SimpleQueue[Job | None]] = deque()
        self._count = 0
        finalize(loop, _stop_idle_threads, self._idle)

    def start(self, job: Job) -> None:
        if self._idle:
            self._idle.pop().put(job)
        elif self._count < MAX_THREADS:
            self._count += 1
            jobs: SimpleQueue[Job | None] = SimpleQueue()
            jobs.put(job)
            Thread(target=_work, args=(jobs, self.release), name="broker-handler", daemon=True).start()
        else:
            self.waiting[job[2]] = job

    def release(self, jobs: SimpleQueue[Job | None]) -> None:
        if self.waiting:
            jobs.put(self.waiting.pop(next(iter(self.waiting))))
        else:
            self._idle.append(jobs)


_pools: WeakKeyDictionary[asyncio.AbstractEventLoop, _ThreadPool] = WeakKeyDictionary()


async def in_thread(function: Callable[[], Any]) -> Any:
    """Run ``function`` in a worker thread and return its result. After a cancellation, a started function still runs to
    its end."""
    loop = asyncio.get_running_loop()
    if (threads := _pools.get(loop)) is None:
        threads = _pools[loop] = _ThreadPool(loop)
    result: asyncio.Future[Any] = loop.create_future()
    threads.start((function, copy_context(), result))
    try:
        return await result
    finally:
        threads.waiting.pop(result, None)


def _work(jobs: SimpleQueue[Job | None], free: Callable[[SimpleQueue[Job | None]], None]) -> None:
    while (job := jobs.get()) is not None:
        function, context, result = job
        try:
            value, error = context.run(function), None
        except BaseException as raised:  # every exception is passed to the waiting task
            value, error = None, raised
        loop = result.get_loop()
        try:
            loop.call_soon_threadsafe(_deliver_result, free, jobs, result, value, error)
        except RuntimeError:  # the loop is closed
            return
        del job, function, context, result, value, error, loop  # an idle thread must not keep the job's objects alive


def _deliver_result(
    free: Callable[[SimpleQueue[Job | None]], None],
    jobs: SimpleQueue[Job | None],
    result: asyncio.Future[Any],
    value: Any,
    error: BaseException | None,
) -> None:
    free(jobs)
    if result.done():
        return  # the waiting task was cancelled
    if error is None:
        result.set_result(value)
    elif isinstance(error, StopIteration):  # futures and coroutines cannot raise StopIteration
        result.set_exception(RuntimeError(f"the function raised {error!r}"))
    else:
        result.set_exception(error)


def _stop_idle_threads(idle: deque[SimpleQueue[Job | None]]) -> None:
    for jobs in idle:
        jobs.put(None)
