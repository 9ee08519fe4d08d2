"""Runs a coroutine in a `contextvars.Context` of its own without creating a task for it, which would cost more than
delivering its event.

The owner takes the first step itself, with ``context.run(next, steps, DONE)``. Most handlers end in that step. For the
others it awaits `resume`.
"""

from __future__ import annotations

from collections.abc import Generator
from contextvars import Context
from types import coroutine
from typing import Any, Final

__all__ = ["DONE", "resume"]

DONE: Final = object()
"""Stands for the end of a coroutine, in place of the future that it would wait for."""


@coroutine
def resume(context: Context, steps: Generator[Any, Any, Any], waits_for: Any) -> Generator[Any, Any, None]:
    """Run the rest of a suspended coroutine as part of the current task, with each step in ``context``.

    Args:
        context: The context in which the first step ran.
        steps: The coroutine's ``__await__()``.
        waits_for: The value that the first step yielded.
    """
    while waits_for is not DONE:
        try:
            yield waits_for
        except GeneratorExit:
            context.run(steps.close)
            raise
        except BaseException as error:  # a cancellation, or the failure of the future
            thrown = error
        else:
            waits_for = context.run(next, steps, DONE)
            continue
        try:  # outside the except clause, or every later exception would be chained to this one
            waits_for = context.run(steps.throw, thrown)
        except StopIteration:
            return
        finally:
            del thrown
