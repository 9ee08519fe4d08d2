"""Adapters that run any callable as a handler: async or plain, decorated, a partial, or an object with ``__call__``.

An async function runs in the event loop. A plain function may block, so it runs in a thread, unless it is an
operation that is marked ``quick``.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from contextlib import aclosing, nullcontext
from functools import partial
from threading import Lock
from types import CoroutineType
from typing import Any, Final

from broker.runtime.cpython import never_waits
from broker.spoke.handlers.threads import in_thread

__all__ = ["HandlerFunction", "add_thread_note", "run_without_waiting"]

END: Final = object()
THREAD_NOTE: Final = "a plain function runs in a thread of its own; with quick=True it runs in the event loop's"


class HandlerFunction:
    """A wrapper for a handler that decides whether it runs in the event loop or in a worker thread.
    ``inner`` is the function beneath decorators and partials."""

    def __init__(self, function: Callable[..., Any], *, quick: bool = False) -> None:
        if not callable(function):
            raise TypeError(
                f"{function!r} cannot be called: an operation must be a function, or an object with __call__"
            )
        self.call = function
        self.inner = _unwrap(function)
        self.is_async = inspect.iscoroutinefunction(self.inner) or inspect.isasyncgenfunction(self.inner)
        self.is_generator = inspect.isasyncgenfunction(self.inner) or inspect.isgeneratorfunction(self.inner)
        self.in_thread = not (self.is_async or quick)
        self.runs_inline = never_waits(function) or not (self.is_async or self.in_thread or self.is_generator)
        """Whether the handler can be called directly when its request arrives, without an asyncio task."""

    @property
    def name(self) -> str:
        return str(getattr(self.inner, "__qualname__", None) or repr(self.call))

    @property
    def namespace(self) -> dict[str, Any]:
        """The globals in which the function's annotations are evaluated."""
        inner = self.inner.__init__ if inspect.isclass(self.inner) else self.inner
        return getattr(inner, "__globals__", {})

    async def result(self, *args: Any, **named: Any) -> Any:
        """Call the operation's handler, in a thread if necessary, and return its result, awaiting it if it is
        awaitable."""
        if self.in_thread:
            try:
                result = await in_thread(partial(self._call_and_collect, *args, **named))
            except Exception as error:
                add_thread_note(error, THREAD_NOTE)
                raise
        else:
            result = self._call_and_collect(*args, **named)
        return await result if inspect.isawaitable(result) else result

    def _call_and_collect(self, *args: Any, **named: Any) -> Any:
        """Call the operation's handler, and collect the result into a list if it is a generator."""
        result = self.call(*args, **named)
        return list(result) if inspect.isgenerator(result) else result

    async def items(self, *args: Any, **named: Any) -> AsyncGenerator[Any, None]:
        """Call a streaming handler and yield its items. A plain generator is advanced in a worker thread unless it is
        quick."""
        call = partial(self.call, *args, **named)
        produced = await in_thread(call) if self.in_thread and not self.is_generator else call()
        produced = await produced if inspect.isawaitable(produced) else produced
        if not hasattr(produced, "__aiter__"):
            produced = _iterate_in_threads(iter(produced)) if self.in_thread else _iterate_inline(produced)
        async with aclosing(produced) if hasattr(produced, "aclose") else nullcontext(produced) as items:
            async for item in items:
                yield item


async def _iterate_in_threads(items: Iterator[Any]) -> AsyncGenerator[Any, None]:
    one_at_a_time = Lock()  # after a cancellation, a thread may still be producing an item

    def step() -> Any:
        with one_at_a_time:
            return next(items, END)

    def end() -> None:
        with one_at_a_time:
            getattr(items, "close", int)()

    try:
        while (item := await in_thread(step)) is not END:
            yield item
    finally:
        await in_thread(end)


async def _iterate_inline(items: Iterable[Any]) -> AsyncGenerator[Any, None]:
    for item in items:
        yield item


def run_without_waiting(coroutine: Awaitable[Any]) -> Any:
    """Run a coroutine that never suspends and return its result. Raise RuntimeError if it does suspend."""
    assert isinstance(coroutine, CoroutineType)
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    coroutine.close()
    raise RuntimeError(f"{coroutine!r} suspended, although its code has no await")


def add_thread_note(error: Exception, note: str) -> None:
    """Add ``note`` to an exception which suggests that a worker thread used an object of another thread."""
    message = next(iter(error.args), None)
    if isinstance(message, str) and ("event loop" in message or "thread" in message):
        error.add_note(note)


def _unwrap(function: Any) -> Any:
    while True:
        if isinstance(function, partial):
            function = function.func
        elif hasattr(function, "__wrapped__"):
            function = function.__wrapped__
        elif inspect.isroutine(function) or inspect.isclass(function):
            return function
        else:
            function = function.__call__  # a callable object
