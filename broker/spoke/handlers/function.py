"""Adapters that run any callable as a handler: async or plain, decorated, a partial, or an object with ``__call__``.

An async function runs in the event loop. A plain function may block, so it runs in a thread. An operation's plain
function does not if it is marked ``quick`` or uses objects that belong to the event loop's thread.
"""

from __future__ import annotations

import asyncio
import dis
import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from contextlib import aclosing, nullcontext
from functools import partial
from itertools import pairwise
from threading import Lock
from types import CodeType, CoroutineType, FunctionType, ModuleType
from typing import Any, Final

from broker.spoke.handlers.threads import in_thread

__all__ = ["HandlerFunction", "add_thread_note", "run_without_waiting", "uses_asyncio"]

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
        self.in_thread = not (self.is_async or quick or _needs_loop_thread(self.inner))
        self.runs_inline = _never_waits(function) or not (self.is_async or self.in_thread or self.is_generator)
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


def _never_waits(function: Any) -> bool:
    """Return whether ``function`` is an ``async def`` that cannot suspend.

    A coroutine suspends only at a yield in its own bytecode, to which ``await``, ``async with`` and ``async for``
    compile.
    """
    code = getattr(function, "__code__", None)
    if type(code) is not CodeType or not code.co_flags & inspect.CO_COROUTINE:  # a mock's code passes isinstance
        return False
    return all(instruction.opname != "YIELD_VALUE" for instruction in dis.get_instructions(code))


def _needs_loop_thread(function: Any) -> bool:
    """Return whether a plain function's globals or closure refer to asyncio, an asyncio object or a sqlite3 object, all
    of which belong to the event loop's thread. A function that waits for that loop can never run in it."""
    code, used = _references(function)
    needs_loop = any(_is_of_asyncio(one) or type(one).__module__ == "sqlite3" for one in used)
    return needs_loop and code is not None and not _waits_for_loop(code, used)


def uses_asyncio(function: Any) -> bool:
    """Return whether a plain function refers to asyncio or to an event loop, without waiting for that loop."""
    code, used = _references(function)
    if code is None or _waits_for_loop(code, used):
        return False
    return any(map(_is_of_asyncio, used)) or not LOOP_METHODS.isdisjoint(code.co_names)


def _references(function: Any) -> tuple[CodeType | None, list[Any]]:
    """Return a function's code, if it is written in Python, and the globals and closure values that it names."""
    function = inspect.unwrap(getattr(function, "__func__", function))
    code = getattr(function, "__code__", None)
    if type(code) is not CodeType:
        return None, []
    used = [function.__globals__.get(name) for name in code.co_names]
    for cell in function.__closure__ or ():
        try:
            used.append(cell.cell_contents)
        except ValueError:  # the closure variable is not assigned yet
            continue
    return code, used


def _waits_for_loop(code: CodeType, used: list[Any]) -> bool:
    """Return whether code blocks until an event loop has done something, which would deadlock inside that loop."""
    names = [one.argval for part in _with_nested(code) for one in dis.get_instructions(part) if _is_name(one)]
    submits = "run_coroutine_threadsafe" in names or any(one is asyncio.run_coroutine_threadsafe for one in used)
    waits = not {"result", "exception", "wait", "as_completed"}.isdisjoint(names)
    return (submits and waits) or not WAITS_FOR_LOOP.isdisjoint(pairwise(names))


def _is_name(instruction: dis.Instruction) -> bool:
    return instruction.opcode in dis.hasname or instruction.opname == "LOAD_DEREF"


def _with_nested(code: CodeType) -> Iterator[CodeType]:
    """Yield code, and that of the comprehensions in it. A function defined in it may run in any thread."""
    yield code
    for constant in code.co_consts:
        if inspect.iscode(constant) and constant.co_name in ("<listcomp>", "<setcomp>", "<dictcomp>", "<genexpr>"):
            yield from _with_nested(constant)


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
