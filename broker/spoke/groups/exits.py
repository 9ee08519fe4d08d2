"""Finds the exception that is ending the program, and the task whose ``sys.exit`` raised it.

When the main task fails or any task raises SystemExit, ``asyncio.run`` cancels all other tasks, and they see only the
cancellation. asyncio has no interface for the cause, so this module reads it from the stack. Where the stack is not as
expected, it finds nothing.
"""

from __future__ import annotations

import inspect
import traceback
from contextvars import Context
from types import TracebackType
from typing import Any

__all__ = ["error_in_progress", "exit_in_progress"]


def error_in_progress() -> BaseException | None:
    """Return the exception that is making ``asyncio.run`` cancel the remaining tasks, or None."""
    return _runner_exit_arguments().get("exc_val")


def exit_in_progress() -> tuple[SystemExit, Context] | None:
    """Return the SystemExit after which ``asyncio.run`` is cancelling tasks, and the context that raised it."""
    arguments = _runner_exit_arguments()
    error = arguments.get("exc_val")
    context = _callback_context(arguments.get("exc_tb"))  # awaiting a task resets error.__traceback__
    return (error, context) if isinstance(error, SystemExit) and context is not None else None


def _runner_exit_arguments() -> dict[str, Any]:
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_code.co_qualname == "Runner.__exit__":
            return dict(frame.f_locals)
    return {}


def _callback_context(trace: TracebackType | None) -> Context | None:
    for frame, _ in traceback.walk_tb(trace):
        if frame.f_code.co_qualname == "Handle._run":
            return getattr(frame.f_locals.get("self"), "_context", None)
    return None
