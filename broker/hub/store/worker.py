"""Runs a storage engine's blocking calls outside the event loop, one at a time and in order."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, Protocol, TypeVar

from broker.hub.store import StoreError
from broker.runtime.clock import Clock

__all__ = ["LoopWorker", "StoreWorker", "ThreadWorker"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")


class StoreWorker(Protocol):
    """Runs jobs on a storage engine one at a time, in the order in which they were submitted."""

    def submit(self, job: Callable[[], T], then: Callable[[T | StoreError], object]) -> None:
        """Queue a job. ``then`` gets its result or StoreError later on the event loop, never from inside this call."""


class LoopWorker:
    """A `StoreWorker` that runs jobs on the event loop itself, for an engine that never blocks."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock

    def submit(self, job: Callable[[], T], then: Callable[[T | StoreError], object]) -> None:
        self._clock.call_soon(lambda: then(_outcome(job)))


class ThreadWorker:
    """A `StoreWorker` that runs jobs in a daemon thread, so that a hanging disk cannot keep the process from exiting.

    Its queue is unbounded: callers must limit the jobs that they submit.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._jobs: SimpleQueue[tuple[Callable[[], Any], Callable[[Any], object]] | None] = SimpleQueue()
        threading.Thread(target=self._work, name="broker-store", daemon=True).start()

    def submit(self, job: Callable[[], T], then: Callable[[T | StoreError], object]) -> None:
        self._jobs.put((job, then))

    async def run(self, job: Callable[[], T]) -> T:
        """Run a job in the worker thread, and return its result. Raises StoreError if it fails."""
        done: asyncio.Future[T | StoreError] = self._loop.create_future()
        self.submit(job, lambda outcome: None if done.done() else done.set_result(outcome))
        if isinstance(outcome := await done, StoreError):
            raise outcome
        return outcome

    def stop(self) -> None:
        """End the worker thread after the jobs that have already been submitted."""
        self._jobs.put(None)

    def _work(self) -> None:
        for job, then in iter(self._jobs.get, None):
            outcome = _outcome(job)
            with contextlib.suppress(RuntimeError):  # the loop has ended
                self._loop.call_soon_threadsafe(then, outcome)


def _outcome(job: Callable[[], T]) -> T | StoreError:
    try:
        return job()
    except StoreError as error:
        return error
    except Exception as error:  # a bug or a damaged row: the caller must still get a result
        log.exception("a store operation failed with an unexpected error")
        return StoreError(repr(error))
