"""Runs a handler on one message after another, each in a `contextvars.Context` of its own, within a single task.

A task for each message would give it a context too, but would cost more than delivering it. So the task takes each step
of the handler's coroutine through `Context.run`, and passes on what the coroutine waits for.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Generator
from contextvars import copy_context
from types import coroutine
from typing import Any, Final, cast

from broker.spoke.handlers.pipeline import Next
from broker.spoke.handlers.stopping import TeardownWatch

__all__ = ["SerialRunner"]

DONE: Final = object()
"""Stands for the end of a coroutine, in place of the future that it would wait for."""


class SerialRunner:
    """Awaits ``run`` for one message at a time. ``on_error`` gets its exceptions, in the context of the message.

    Attributes:
        is_waiting: Whether ``run`` has started on a message and is waiting for something.
        current: The message for which ``run`` has neither returned nor failed. One that is cancelled stays here.
        is_cancelled: Set this when cancelling the task. Any other cancellation, except that of all tasks, counts as a
            failure of ``run``.
        teardown: Notices the cancellation of all tasks. Enter it around `process`.
    """

    def __init__(self, run: Next, on_error: Callable[[BaseException], None]) -> None:
        self._run = run
        self._on_error = on_error
        self.is_waiting = self.is_cancelled = False
        self.current: Any = None
        self.teardown = TeardownWatch()

    @coroutine
    def process(self, messages: AsyncIterator[Any]) -> Generator[Any, Any, None]:
        """Process messages until the iterator ends. Await the result."""
        run = self._run
        read = cast("Any", messages.__anext__)
        thrown: Any = None
        while True:  # with a condition here, CPython 3.11 would not specialise the loop
            if self.is_cancelled:
                return
            try:
                message = yield from read()
            except StopAsyncIteration:
                return
            except asyncio.CancelledError as error:  # a handler may have cancelled this task, and then returned
                self._on_exception(error)
                continue
            context = copy_context()
            self.current = message
            try:
                steps = run(message).__await__()
                waits_for = context.run(next, steps, DONE)
                while waits_for is not DONE:
                    self.is_waiting = True
                    try:
                        yield waits_for
                    except BaseException as error:  # a cancellation, or the failure of the future
                        thrown = error
                        self.is_cancelled |= self.teardown.has_begun  # ``run`` may swallow the cancellation
                    else:
                        waits_for = context.run(next, steps, DONE)
                        continue
                    try:  # outside the except clause, or every later exception would be chained to this one
                        waits_for = context.run(steps.throw, thrown)
                    except StopIteration:
                        break
                    finally:
                        thrown = None
            except (KeyboardInterrupt, SystemExit, GeneratorExit):
                raise
            except BaseException as error:
                context.run(self._on_exception, error)
            finally:
                self.is_waiting = False
            self.current = None

    def _on_exception(self, error: BaseException) -> None:
        """Report a failure, or raise it if it is the cancellation that ends the task."""
        if self.is_cancelled or self.teardown.has_begun:
            if isinstance(error, asyncio.CancelledError):
                raise error
        elif (task := asyncio.current_task()) is not None:
            while task.uncancel():  # or the next message's timeouts and task groups would see this one's cancellations
                pass
        self._on_error(error)
