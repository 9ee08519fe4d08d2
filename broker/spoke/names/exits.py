"""Finds the task whose ``sys.exit`` is ending the program.

asyncio lets a SystemExit out of the event loop directly. A handler that awaits the exiting task never sees it, and is
only cancelled afterwards like every other task. asyncio has no interface for the cause, so this module reads it from
the stack. Where the stack is not as expected, it finds nothing.
"""

from __future__ import annotations

import inspect
import traceback
from contextvars import Context
from types import TracebackType

__all__ = ["exit_in_progress"]


def exit_in_progress() -> tuple[SystemExit, Context] | None:
    """Return the SystemExit after which ``asyncio.run`` is cancelling tasks, and the context that raised it."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_code.co_qualname == "Runner.__exit__":
            error = frame.f_locals.get("exc_val")
            context = _callback_context(frame.f_locals.get("exc_tb"))  # awaiting a task resets error.__traceback__
            return (error, context) if isinstance(error, SystemExit) and context is not None else None
    return None


def _callback_context(trace: TracebackType | None) -> Context | None:
    for frame, _ in traceback.walk_tb(trace):
        if frame.f_code.co_qualname == "Handle._run":
            return getattr(frame.f_locals.get("self"), "_context", None)
    return None
