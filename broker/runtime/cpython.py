"""Everything that relies on CPython's internals: bytecode, stack frames, and asyncio's private names and methods.

No other module may do that. Where the interpreter is not as expected, each function here gives a safe answer and no
error, so tests/runtime/test_cpython.py checks the real answers on the oldest and the newest supported Python.
"""

from __future__ import annotations

import asyncio
import dis
import gc
import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from traceback import walk_stack, walk_tb
from types import CodeType, FunctionType, SimpleNamespace
from typing import Any, Final

__all__ = [
    "LOOP_THREAD",
    "before_stop",
    "error_in_progress",
    "exit_in_progress",
    "has_default_gc_threshold",
    "limit_ready",
    "main_task",
    "main_task_of",
    "modules_in_traceback",
    "never_waits",
    "only_forwards_arguments",
    "run_as_task",
    "running_loop",
    "wrap_loop_method",
]

# Bytecode.


def never_waits(function: Any) -> bool:
    """Return whether ``function`` is an ``async def`` that cannot suspend.

    A coroutine suspends only at a yield in its own bytecode, to which ``await``, ``async with`` and ``async for``
    compile.
    """
    code = _code_of(function)
    if code is None or not code.co_flags & inspect.CO_COROUTINE:
        return False
    return all(instruction.opname != "YIELD_VALUE" for instruction in dis.get_instructions(code))


def only_forwards_arguments(wrapper: Any) -> bool:
    """Return whether a decorator's wrapper uses its ``*args`` only in ``wrapped(*args, **kwargs)``; in doubt, False."""
    if type(wrapper) is not FunctionType:
        return False
    code = wrapper.__code__
    if code.co_argcount or not code.co_flags & inspect.CO_VARARGS:
        return False
    args = code.co_varnames[code.co_kwonlyargcount]
    wrapped = {name for name, value in _closure(wrapper) if value is vars(wrapper).get("__wrapped__")}
    steps = [one for one in dis.get_instructions(code) if one.opname not in ("PUSH_NULL", "EXTENDED_ARG")]
    uses = [at for at, one in enumerate(steps) if args in (one.argval if type(one.argval) is tuple else [one.argval])]
    return bool(uses) and all(
        steps[at - 1].opname == "LOAD_DEREF"
        and steps[at - 1].argval in wrapped
        and steps[at].opname in ("LOAD_FAST", "LOAD_FAST_BORROW")
        and steps[at + 1].opname in ("BUILD_MAP", "CALL_FUNCTION_EX")
        for at in uses
    )


def _code_of(function: Any) -> CodeType | None:
    code = getattr(function, "__code__", None)
    return code if type(code) is CodeType else None  # a mock's code passes isinstance


def _closure(function: Any) -> Iterator[tuple[str, Any]]:
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable is not assigned yet
            yield name, cell.cell_contents


# Stack frames.


def main_task() -> asyncio.Task[Any] | None:
    """Return the task until whose end the event loop runs, or None."""
    variables = {"BaseEventLoop.run_until_complete": "future", "Runner.run": "task"}  # uvloop has only the second
    for frame, _ in walk_stack(inspect.currentframe()):
        name = variables.get(frame.f_code.co_qualname)
        if name is not None and isinstance(task := frame.f_locals.get(name), asyncio.Task):
            return task
    return None


def error_in_progress() -> BaseException | None:
    """Return the exception that is making ``asyncio.run`` cancel the remaining tasks, or None.

    That happens when the main task fails or any task raises SystemExit. The other tasks see only the cancellation.
    """
    return _runner_exit_arguments().get("exc_val")


def exit_in_progress() -> tuple[SystemExit, Context] | None:
    """Return the SystemExit after which ``asyncio.run`` is cancelling tasks, and the context that raised it."""
    arguments = _runner_exit_arguments()
    if isinstance(error := arguments.get("exc_val"), SystemExit):
        for frame, _ in walk_tb(arguments.get("exc_tb")):  # awaiting a task resets error.__traceback__
            if frame.f_code.co_qualname == "Handle._run":
                context = getattr(frame.f_locals.get("self"), "_context", None)
                return None if context is None else (error, context)
    return None


def modules_in_traceback(error: BaseException) -> list[str]:
    """Return the name of the module of each function through which an exception has passed."""
    return [str(frame.f_globals.get("__name__")) for frame, _ in walk_tb(error.__traceback__)]


def _runner_exit_arguments() -> dict[str, Any]:
    for frame, _ in walk_stack(inspect.currentframe()):
        if frame.f_code.co_qualname == "Runner.__exit__":
            return dict(frame.f_locals)
    return {}


# Private names and undocumented values.

running_loop: Final[Callable[[], asyncio.AbstractEventLoop | None]] = asyncio._get_running_loop
"""Returns the running event loop, or None where ``asyncio.get_running_loop`` would raise."""

LOOP_THREAD: Final = "_thread_id"
"""The attribute in which asyncio's own loops hold the id of their thread while they run. Other loops lack it."""


def run_as_task(loop: asyncio.AbstractEventLoop, task: asyncio.Task[Any], *call: Any) -> bool:
    """Run ``call``, a function and its arguments, in a copy of the context and with ``task`` as the current task.

    Return False, without running it, inside another task, or on a Python that has removed or changed ``_enter_task``.
    """
    try:
        asyncio._enter_task(loop, task)
    except (RuntimeError, AttributeError, TypeError):
        return False
    try:
        copy_context().run(*call)
    finally:
        asyncio._leave_task(loop, task)
    return True


def main_task_of(handler: object) -> asyncio.Task[Any] | None:
    """Return the task that a signal handler cancels if it is the SIGINT handler of ``asyncio.run``, otherwise None."""
    if isinstance(handler, partial) and isinstance(getattr(handler.func, "__self__", None), asyncio.Runner):
        return handler.keywords.get("main_task")
    return None


def has_default_gc_threshold() -> bool:
    """Return whether the garbage collector's first threshold is the one with which the interpreter starts."""
    return gc.get_threshold()[0] == (2_000 if sys.version_info >= (3, 13) else 700)


# Replaced methods of an event loop.


def wrap_loop_method(loop: asyncio.AbstractEventLoop, name: str, wrapper: Callable[..., Any]) -> bool:
    """Make a method of one event loop call ``wrapper(method, ...)`` instead. Return whether that was possible."""
    try:
        setattr(loop, name, partial(wrapper, getattr(loop, name)))
    except AttributeError:  # a loop class that is written in C may not allow it
        return False
    return True


def limit_ready(selector: Any, count: int) -> None:
    """Make an ``EpollSelector`` report at most ``count`` descriptors at a time, if that is possible."""
    with suppress(AttributeError):
        epoll = selector._selector
        methods = {name: getattr(epoll, name) for name in ("close", "fileno", "modify", "register", "unregister")}
        selector._selector = SimpleNamespace(**methods, poll=lambda timeout, _all: epoll.poll(timeout, count))


def before_stop(loop: asyncio.AbstractEventLoop, action: Callable[[], object]) -> bool:
    """Call ``action`` at the next ``loop.stop()``, which it prevents by raising. Return whether that is possible."""

    def stop(_method: object) -> None:
        del loop.stop
        action()
        loop.stop()

    return wrap_loop_method(loop, "stop", stop)
