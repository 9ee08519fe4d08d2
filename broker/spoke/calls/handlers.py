"""Functions as people write them, as what answers calls: async or not, decorated, partial, objects with ``__call__``.

An async function runs in the event loop. A plain one may block, so it has a thread, unless it is said to be quick or
uses what is for the loop's thread alone. Not here: input and output (operations.py), and what a call is (answers.py).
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

from broker.spoke.calls.threads import in_thread

__all__ = ["HandlerFunction", "run_without_waiting"]

END: Final = object()
THREAD_NOTE: Final = "a plain function runs in a thread of its own; with quick=True it runs in the event loop's"
"""For who used something there that is of one thread: a log has it below the error."""


class HandlerFunction:
    """One of them. ``inner`` is what its author wrote: the function under decorators and partials."""

    def __init__(self, function: Callable[..., Any], *, quick: bool = False) -> None:
        if not callable(function):
            raise TypeError(f"{function!r} cannot be called: an operation is a function, or an object with __call__")
        self.call = function
        self.inner = _unwrap(function)
        self.is_async = inspect.iscoroutinefunction(self.inner) or inspect.isasyncgenfunction(self.inner)
        self.is_generator = inspect.isasyncgenfunction(self.inner) or inspect.isgeneratorfunction(self.inner)
        self.in_thread = not (self.is_async or quick or _needs_loop_thread(self.inner))
        self.runs_inline = _never_waits(function) or not (self.is_async or self.in_thread or self.is_generator)
        """Whether it may be called where its call arrives, without a task."""

    @property
    def name(self) -> str:
        return str(getattr(self.inner, "__qualname__", None) or repr(self.call))

    async def result(self, *args: Any, **named: Any) -> Any:
        """Whatever can be awaited is."""
        if self.in_thread:
            try:
                result = await in_thread(partial(self._call_and_collect, *args, **named))
            except Exception as error:
                said = next(iter(error.args), None)
                if isinstance(said, str) and ("event loop" in said or "thread" in said):
                    error.add_note(THREAD_NOTE)
                raise
        else:
            result = self._call_and_collect(*args, **named)
        return await result if inspect.isawaitable(result) else result

    def _call_and_collect(self, *args: Any, **named: Any) -> Any:
        """Of a generator that is no subscription, all that it makes."""
        result = self.call(*args, **named)
        return list(result) if inspect.isgenerator(result) else result

    async def items(self, *args: Any, **named: Any) -> AsyncGenerator[Any, None]:
        """Of a subscription. A plain generator makes each of them in a thread."""
        call = partial(self.call, *args, **named)
        made = await in_thread(call) if self.in_thread and not self.is_generator else call()
        made = await made if inspect.isawaitable(made) else made
        if not hasattr(made, "__aiter__"):
            made = _iterate_in_threads(iter(made)) if self.in_thread else _iterate_inline(made)
        async with aclosing(made) if hasattr(made, "aclose") else nullcontext(made) as items:
            async for item in items:
                yield item


async def _iterate_in_threads(items: Iterator[Any]) -> AsyncGenerator[Any, None]:
    one_at_a_time = Lock()  # who is cancelled leaves a thread that makes an item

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
    """The result of a coroutine that does not wait."""
    assert isinstance(coroutine, CoroutineType)
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    coroutine.close()
    raise RuntimeError(f"{coroutine!r} waits, and has no word for it in its code")


def _unwrap(function: Any) -> Any:
    while True:
        if isinstance(function, partial):
            function = function.func
        elif hasattr(function, "__wrapped__"):
            function = function.__wrapped__
        elif inspect.isroutine(function) or inspect.isclass(function):
            return function
        else:
            function = function.__call__  # an object's


def _never_waits(function: Any) -> bool:
    """Whether this is an ``async def`` without a word on which it could wait: only a yield of its own suspends a
    coroutine, and ``await`` and its kind are made of one."""
    code = getattr(function, "__code__", None)
    if not inspect.iscode(code) or not code.co_flags & inspect.CO_COROUTINE:
        return False
    return all(instruction.opname != "YIELD_VALUE" for instruction in dis.get_instructions(code))


def _needs_loop_thread(function: Any) -> bool:
    """Whether a plain function sees by name what is for one thread alone, which is the loop's: asyncio, something from
    it or an object of its, or a connection of sqlite3."""
    function = inspect.unwrap(getattr(function, "__func__", function))
    code = getattr(function, "__code__", None)
    if not inspect.iscode(code):
        return False
    used = [function.__globals__.get(name) for name in code.co_names]
    for cell in function.__closure__ or ():
        try:
            used.append(cell.cell_contents)
        except ValueError:  # not set yet
            continue
    return any(_module(one).partition(".")[0] == "asyncio" or type(one).__module__ == "sqlite3" for one in used)


def _module(value: Any) -> str:
    """Where it is from, asked of its type where it can be: some objects stand for others, and fail without them."""
    kind = type(value)
    if issubclass(kind, ModuleType):
        return str(value.__name__)
    name = value.__module__ if issubclass(kind, (type, FunctionType)) else kind.__module__
    return name if isinstance(name, str) else ""
