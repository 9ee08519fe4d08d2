"""Tells whether a handler's task was cancelled in order to stop it, or because it has timed out.

``Task.cancelling()`` cannot tell that in a task that runs the program's code. It also counts the handler's own timeouts
and cancellations, and an `asyncio.TaskGroup` that has failed can leave it raised for good.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any, Self
from weakref import WeakSet

__all__ = ["TeardownWatch", "has_timed_out", "stop", "time_out", "was_stopped"]

_stopped: WeakSet[asyncio.Task[Any]] = WeakSet()
_timed_out: WeakSet[asyncio.Task[Any]] = WeakSet()


def stop(task: asyncio.Task[Any]) -> None:
    """Cancel a handler's task, and record that the spoke did."""
    _stopped.add(task)
    task.cancel()


def was_stopped(task: asyncio.Task[Any] | None) -> bool:
    """Return whether `stop` was called for a task."""
    return task in _stopped


def time_out(task: asyncio.Task[Any]) -> None:
    """Cancel a handler's task because it has run for too long."""
    _timed_out.add(task)
    task.cancel()


def has_timed_out(task: asyncio.Task[Any] | None) -> bool:
    """Return whether `time_out` was called for a task."""
    return task in _timed_out


class TeardownWatch:
    """A context manager that notices when all tasks are cancelled, as at the end of ``asyncio.run``. It has an idle
    task, which nothing else cancels."""

    def __init__(self) -> None:
        self._task: asyncio.Task[Any] | None = None

    @property
    def has_begun(self) -> bool:
        """Whether all tasks have been cancelled. This is true before any of them gets its CancelledError."""
        return self._task is not None and self._task.cancelling() > 0

    def __enter__(self) -> Self:
        if self._task is None:
            self._task = asyncio.create_task(asyncio.Event().wait(), name="broker-teardown-watch")
        return self

    def __exit__(self, *_exception: object) -> None:
        task = self._task
        self._task = None
        if task is not None:
            with suppress(RuntimeError):  # the loop is closed
                task.cancel()
