"""Adapters that run any callable as a handler: async or plain, decorated, a partial, or an object with ``__call__``.

An async function runs in the event loop. A plain function may block, so it runs in a thread. An operation's plain
function does not if it is marked ``quick`` or uses objects that belong to the event loop's thread.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from contextlib import aclosing, nullcontext
from functools import partial
from itertools import pairwise
from threading import Lock
from types import CoroutineType, FunctionType, ModuleType
from typing import Any, Final

from broker.runtime.cpython import named_values, names_in_order, never_waits, own_names
from broker.spoke.handlers.threads import in_thread

__all__ = ["HandlerFunction", "add_thread_note", "find_asyncio_use", "run_without_waiting"]

END: Final = object()
THREAD_NOTE: Final = "a plain function runs in a thread of its own; with quick=True it runs in the event loop's"
SYNC_METHODS: Final = ("publish", "receipts", "call", "stream", "roll_call", "subscribe")
WAITS_FOR_LOOP: Final = frozenset([("asyncio", "run"), *(("sync", method) for method in SYNC_METHODS)])
"""The attribute accesses with which a function blocks on an event loop, so that it cannot run inside one."""
LOOP_METHODS: Final = frozenset(["run_in_executor", "create_task", "create_future"])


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
        self.loop_object = None if self.is_async or quick else _find_loop_object(self.inner)
        """The object that keeps a plain function in the event loop although it is not ``quick``, or None."""
        self.in_thread = not (self.is_async or quick or self.loop_object)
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


def _find_loop_object(function: Any) -> str | None:
    """Describe the first thing that ties a plain function to the event loop's thread, or return None.

    That is a global or closure variable that holds asyncio, an asyncio object or a sqlite3 object.
    """
    function = _undecorated(function)
    for name, value in named_values(function):
        if _is_of_asyncio(value) or type(value).__module__ == "sqlite3":
            return None if _waits_for_loop(function) else _describe(name, value)
    return None


def find_asyncio_use(function: Any) -> str | None:
    """Describe how a plain function refers to asyncio or to an event loop. Return None if it does not, or waits."""
    function = _undecorated(function)
    uses = [_describe(name, value) for name, value in named_values(function) if _is_of_asyncio(value)]
    uses += [f"{name}()" for name in own_names(function) if name in LOOP_METHODS]
    return uses[0] if uses and not _waits_for_loop(function) else None


def _undecorated(function: Any) -> Any:
    return inspect.unwrap(getattr(function, "__func__", function))


def _describe(name: str, value: Any) -> str:
    return name if name == _module(value) else f"{name} (from {_module(value).partition('.')[0]})"


def _waits_for_loop(function: Any) -> bool:
    """Return whether a function blocks until an event loop has done something, and so can never run inside it."""
    names = names_in_order(function)
    values = [value for _, value in named_values(function)]
    submits = "run_coroutine_threadsafe" in names or any(one is asyncio.run_coroutine_threadsafe for one in values)
    waits = not {"result", "exception", "wait", "as_completed"}.isdisjoint(names)
    return (submits and waits) or not WAITS_FOR_LOOP.isdisjoint(pairwise(names))


def _is_of_asyncio(value: Any) -> bool:
    return _module(value).partition(".")[0] == "asyncio"


def _module(value: Any) -> str:
    """Return the name of the module that ``value`` comes from. Its type is asked where possible, because proxy objects
    can raise on attribute access."""
    kind = type(value)
    if issubclass(kind, ModuleType):
        return str(value.__name__)
    name = value.__module__ if issubclass(kind, (type, FunctionType)) else kind.__module__
    return name if isinstance(name, str) else ""
