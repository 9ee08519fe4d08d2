"""Runs what blocks beside the loop, one job at a time and in order. Not here: what the jobs are (kept.py)."""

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
    def submit(self, job: Callable[[], T], then: Callable[[T | StoreError], object]) -> None:
        """``then`` is called on the loop, and never from in here."""


class LoopWorker:
    """For an engine that never waits."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock

    def submit(self, job: Callable[[], T], then: Callable[[T | StoreError], object]) -> None:
        self._clock.call_soon(lambda: then(_outcome(job)))


class ThreadWorker:
    """Its thread is a daemon: a disk that hangs does not keep the process from ending. Who submits bounds the queue."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._jobs: SimpleQueue[tuple[Callable[[], Any], Callable[[Any], object]] | None] = SimpleQueue()
        threading.Thread(target=self._work, name="broker-store", daemon=True).start()

    def submit(self, job: Callable[[], T], then: Callable[[T | StoreError], object]) -> None:
        self._jobs.put((job, then))

    async def run(self, job: Callable[[], T]) -> T:
        """The same for who can wait. Raises StoreError."""
        done: asyncio.Future[T | StoreError] = self._loop.create_future()
        self.submit(job, lambda outcome: None if done.done() else done.set_result(outcome))
        if isinstance(outcome := await done, StoreError):
            raise outcome
        return outcome

    def stop(self) -> None:
        """After what was submitted."""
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
    except Exception as error:  # a bug of ours, or a damaged row: who waits must hear of it all the same
        log.exception("the store failed in an unforeseen way")
        return StoreError(repr(error))
