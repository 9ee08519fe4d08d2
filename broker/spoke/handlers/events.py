"""`EventHandler`: a program's function for events, with its arguments bound, its thread chosen and the middleware
around it. Listeners and consumer groups both run handlers in this form."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from broker.events import Event
from broker.spoke.handlers.binding import bad_handler_error, bind_event
from broker.spoke.handlers.executor_work import run_tracked
from broker.spoke.handlers.function import HandlerFunction, add_thread_note, uses_asyncio
from broker.spoke.handlers.pipeline import Next, Pipeline
from broker.spoke.handlers.stopping import has_timed_out, was_stopped
from broker.spoke.handlers.threads import in_own_thread

__all__ = ["EventHandler"]

THREAD_NOTE = "a plain function runs in a thread of its own; an async function runs in the event loop's"


class EventHandler:
    """An event handler inside its spoke's pipeline.

    Args:
        function: An async function, or a plain one, which runs in a thread.
        pipeline: The spoke's pipeline.
        may_adapt: Allow for a plain function that only starts asynchronous work, such as ``lambda event:
            process(event, db)``. It runs in the event loop if it uses asyncio, or once it has returned an awaitable.
        unchecked: Pass the Event as the only argument, even if the function cannot take it.
    Raises:
        TypeError: The function cannot be an event handler.
    """

    def __init__(
        self, function: Callable[..., Any], pipeline: Pipeline, *, may_adapt: bool = False, unchecked: bool = False
    ) -> None:
        if not callable(function):
            raise bad_handler_error(function)
        handler, is_async = HandlerFunction(function), inspect.iscoroutinefunction(function)
        if handler.is_generator and not is_async:
            raise TypeError(f"{handler.name} yields, so it cannot be an event handler")
        self.name, self._pipeline, self._may_adapt = handler.name, pipeline, may_adapt
        self._call = function if unchecked else bind_event(handler)
        self._in_thread = not (is_async or handler.is_async or (may_adapt and uses_asyncio(handler.inner)))
        self.run: Next
        """Processes one event. None of the program's code runs until the result is awaited, and unless that is
        cancelled, none runs after it has ended."""
        if self._in_thread:
            self.run = self._run_with_threads
        else:
            self.run = pipeline.wrap(function if is_async and self._call is function else self._call_in_loop)

    async def _call_in_loop(self, event: Event) -> Any:
        result = self._call(event)
        return await result if inspect.isawaitable(result) else result

    async def _run_with_threads(self, event: Event) -> Any:
        """Run a plain function inside the middleware, and wait for its thread even if a middleware has given up on it
        or it has timed out, so that the next event or attempt cannot overlap with it."""
        threads: list[Future[None]] = []
        is_cancelled = False
        try:
            return await self._pipeline.wrap(partial(self._call_in_thread, threads))(event)
        except asyncio.CancelledError:
            is_cancelled = (task := asyncio.current_task()) is None or task.cancelling() > has_timed_out(task)
            raise
        except GeneratorExit:
            is_cancelled = True
            raise
        finally:
            if not (is_cancelled or all(thread.done() for thread in threads) or was_stopped(asyncio.current_task())):
                await _join(threads)

    async def _call_in_thread(self, threads: list[Future[None]], event: Event) -> Any:
        if not self._in_thread:
            return await self._call_in_loop(event)
        await _join(threads)  # of earlier attempts by a middleware
        awaited, ended = run_tracked(in_own_thread, partial(self._call, event))
        threads.append(ended)
        try:
            result = await awaited
        except Exception as error:
            add_thread_note(error, THREAD_NOTE)
            raise
        if not inspect.isawaitable(result):
            return result
        self._in_thread = not self._may_adapt
        return await result


async def _join(threads: list[Future[None]]) -> None:
    for thread in threads:
        if not thread.done():
            await asyncio.wrap_future(thread)
