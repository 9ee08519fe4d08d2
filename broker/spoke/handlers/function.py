"""Adapters that run any callable as an operation handler: async or plain, decorated, a partial, or an object with
``__call__``.

An async function runs in the event loop. A plain function may block, so it runs in a thread, unless it is marked
``quick`` or uses objects that belong to the event loop's thread.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from contextlib import aclosing, nullcontext
from functools import partial
from threading import Lock
from types import CoroutineType, FunctionType, ModuleType
from typing import Any, Final

from broker.spoke.handlers.threads import in_thread

__all__ = ["HandlerFunction", "run_without_waiting"]

END: Final = object()
THREAD_NOTE: Final = "a plain function runs in a thread of its own; with quick=True it runs in the event loop's"
"""The note added to an exception that suggests a handler in a worker thread used an object of another thread."""


class HandlerFunction:
    """A wrapper for an operation's handler that decides whether it runs in the event loop or in a worker thread.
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
        self.in_thread = not (self.is_async or quick or _needs_loop_thread(self.inner))
        self.runs_inline = _never_waits(function) or not (self.is_async or self.in_thread or self.is_generator)
        """Whether the handler can be called directly when its request arrives, without an asyncio task."""

    @property
    def name(self) -> str:
        return str(getattr(self.inner, "__qualname__", None) or repr(self.call))

    async def result(self, *args: Any, **named: Any) -> Any:
        """Call the operation's handler, in a thread if necessary, and return its result, awaiting it if it is
        awaitable."""
        if self.in_thread:
            try:
                result = await in_thread(partial(self._call_and_collect, *args, **named))
            except Exception as error:
                message = next(iter(error.args), None)
                if isinstance(message, str) and ("event loop" in message or "thread" in message):
                    error.add_note(THREAD_NOTE)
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


def _never_waits(function: Any) -> bool:
    """Return whether ``function`` is an ``async def`` that cannot suspend.

    A coroutine suspends only at a yield in its own bytecode, to which ``await``, ``async with`` and ``async for``
    compile.
    """
    code = getattr(function, "__code__", None)
    if not inspect.iscode(code) or not code.co_flags & inspect.CO_COROUTINE:
        return False
    return all(instruction.opname != "YIELD_VALUE" for instruction in dis.get_instructions(code))


def _needs_loop_thread(function: Any) -> bool:
    """Return whether a plain function's globals or closure refer to asyncio, an asyncio object or a sqlite3 object, all
    of which belong to the event loop's thread."""
    function = inspect.unwrap(getattr(function, "__func__", function))
    code = getattr(function, "__code__", None)
    if not inspect.iscode(code):
        return False
    used = [function.__globals__.get(name) for name in code.co_names]
    for cell in function.__closure__ or ():
        try:
            used.append(cell.cell_contents)
        except ValueError:  # the closure variable is not assigned yet
            continue
    return any(_module(one).partition(".")[0] == "asyncio" or type(one).__module__ == "sqlite3" for one in used)


def _module(value: Any) -> str:
    """Return the name of the module that ``value`` comes from. Its type is asked where possible, because proxy objects
    can raise on attribute access."""
    kind = type(value)
    if issubclass(kind, ModuleType):
        return str(value.__name__)
    name = value.__module__ if issubclass(kind, (type, FunctionType)) else kind.__module__
    return name if isinstance(name, str) else ""
