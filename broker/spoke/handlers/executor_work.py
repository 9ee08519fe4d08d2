"""Tracks the executor (thread pool) calls of a consumer group's event handler that keep running after the handler has
failed or was cancelled.

Cancelling ``asyncio.to_thread`` or ``loop.run_in_executor`` does not stop a function that has started, and asyncio has
no way to ask whether it has ended. This module therefore wraps the running loop's ``run_in_executor``. Calls made
outside a tracked job pass through unchanged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any
from weakref import WeakSet

from broker.runtime.cpython import wrap_loop_method

__all__ = ["ExecutorWork", "run_tracked"]

_current: ContextVar[ExecutorWork | None] = ContextVar("executor_work", default=None)
_wrapped_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()


class ExecutorWork:
    """The ``run_in_executor`` calls made during one job, that is, one attempt to process a consumer group's event.
    ``on_call_end`` is called on the event loop after each has ended."""

    __slots__ = ("_calls", "_failed", "_on_call_end")

    def __init__(self, on_call_end: Callable[[], object]) -> None:
        self._on_call_end = on_call_end
        self._calls: dict[asyncio.Future[Any], Future[Any]] = {}
        """Maps the asyncio future of each ``run_in_executor`` call to a future that completes when the function in the
        executor has really ended."""
        self._failed = False

    def track(self) -> None:
        """Start recording here the ``run_in_executor`` calls of the current task, and of tasks that it creates from now
        on."""
        loop = asyncio.get_running_loop()
        if loop not in _wrapped_loops:
            _wrapped_loops.add(loop)
            wrap_loop_method(loop, "run_in_executor", _run_in_executor)
        _current.set(self)

    def on_failure(self) -> None:
        """Record that processing the event has failed, so that all its executor calls count as abandoned. A failure
        need not cancel them: ``asyncio.gather`` does not."""
        self._failed = True

    def abandoned(self) -> list[Future[Any]]:
        """Return the executor calls that still run although processing their event has failed or their caller was
        cancelled."""
        calls = self._calls.items()
        return [call for awaited, call in calls if (self._failed or awaited.cancelled()) and not call.done()]

    def add(self, awaited: asyncio.Future[Any], call: Future[Any]) -> None:
        self._calls[awaited] = call
        awaited.add_done_callback(self._on_done)

    def _on_done(self, awaited: asyncio.Future[Any]) -> None:
        call = self._calls[awaited]
        if call.cancel() or call.done():  # it has not started and never will, or it has ended
            self._forget(awaited)
            return
        loop = awaited.get_loop()

        def forget(_: object) -> None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(self._forget, awaited)

        call.add_done_callback(forget)

    def _forget(self, awaited: asyncio.Future[Any]) -> None:
        del self._calls[awaited]
        awaited.get_loop().call_soon(self._on_call_end)  # after the task that awaited it, which may make another call


def run_tracked(
    start: Callable[[Callable[[], Any]], asyncio.Future[Any]], function: Callable[[], Any]
) -> tuple[asyncio.Future[Any], Future[None]]:
    """Run ``function`` in a thread by means of ``start``, and record that as work of the current job, if it is tracked.

    Returns:
        The future for the result, and a future that completes when the function has really ended.
    """
    call: Future[None] = Future()
    call.set_running_or_notify_cancel()
    awaited = start(partial(_run_then_signal, call, function, ()))
    if (work := _current.get()) is not None:
        work.add(awaited, call)
    return awaited, call


def _run_in_executor(
    run: Callable[..., asyncio.Future[Any]], executor: Executor | None, func: Callable[..., Any], *args: Any
) -> asyncio.Future[Any]:
    """Call an event loop's ``run_in_executor``, and record the call if a consumer group's event is being processed."""
    if (work := _current.get()) is None:
        return run(executor, func, *args)
    if executor is None:  # the loop does not expose its default executor, so the function reports its own end
        call: Future[Any] = Future()
        awaited = run(None, _run_and_signal, call, func, args)
    else:  # a process pool needs the function unchanged
        awaited = run(recorder := _Recorder(executor), func, *args)
        call = recorder.submitted
    work.add(awaited, call)
    return awaited


class _Recorder(Executor):
    """An executor that forwards one call to another executor and keeps its future, so that the real end of the call can
    be observed."""

    submitted: Future[Any]

    def __init__(self, executor: Executor) -> None:
        self._executor = executor

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        self.submitted = self._executor.submit(fn, *args, **kwargs)
        return self.submitted


def _run_and_signal(call: Future[Any], function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
    return _run_then_signal(call, function, args) if call.set_running_or_notify_cancel() else None


def _run_then_signal(call: Future[Any], function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
    try:
        return function(*args)
    finally:
        call.set_result(None)
