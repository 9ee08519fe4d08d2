"""Runs a storage engine's blocking calls outside the event loop, one at a time.

A long read *gives way*: between two of its steps, it lets the jobs that have arrived since run first. So a read must
expect that rows are added and deleted between its steps, and that a later read ends first. A commit never gives way.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from queue import SimpleQueue
from typing import Any, Final, Protocol, TypeVar

from broker.hub.store import StoreError
from broker.runtime.clock import Clock

__all__ = ["LoopWorker", "StoreWorker", "ThreadWorker", "in_steps"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")
_Job = tuple[Callable[[], Any], Callable[[Any], object]]

MIN_TURN: Final = 0.02
"""Seconds for which a read always runs before it gives way at the end of a step."""
MAX_TURNS: Final = 0.15
"""The most seconds that the reads share in return for their wait. With short turns alone, slow commits starve them."""
STEP_ITEMS: Final = 128
"""The most topics or scattered rows in one step of a read. Each can cost a read from the disk."""


class StoreWorker(Protocol):
    """Runs jobs on a storage engine one at a time. They begin in the order in which they were submitted."""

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
        self._jobs: SimpleQueue[tuple[float, _Job | threading.Event] | None] = SimpleQueue()
        """The waiting jobs with their arrival times. An event is a read that has given way, and None the end."""
        self._turn_ends = 0.0
        self._paused_reads = 0
        self._are_reads_ended = False
        self._start_thread()

    def submit(self, job: Callable[[], T], then: Callable[[T | StoreError], object]) -> None:
        self._jobs.put((time.monotonic(), (job, then)))

    async def run(self, job: Callable[[], T]) -> T:
        """Run a job in the worker thread, and return its result. Raises StoreError if it fails."""
        done: asyncio.Future[T | StoreError] = self._loop.create_future()
        self.submit(job, lambda outcome: None if done.done() else done.set_result(outcome))
        if isinstance(outcome := await done, StoreError):
            raise outcome
        return outcome

    def give_way(self) -> None:
        """Let the waiting jobs run first, if the calling read has had its turn. Raises StoreError after `end_reads`.

        The read keeps its thread, and a new one serves the queue until the read is next. So only one runs at a time.
        """
        if not (self._jobs.empty() or self._are_reads_ended) and time.monotonic() >= self._turn_ends:
            self._wait_for_next_turn()
        if self._are_reads_ended:
            raise StoreError("the store is closing")

    def _wait_for_next_turn(self) -> None:
        self._paused_reads += 1
        try:
            self._start_thread()
        except RuntimeError:  # without a further thread, the read carries on
            self._paused_reads -= 1
            return
        next_turn = threading.Event()
        self._jobs.put((time.monotonic(), next_turn))
        next_turn.wait()
        self._paused_reads -= 1

    def end_reads(self) -> None:
        """Make every read fail at its next step, so that the engine can be closed."""
        self._are_reads_ended = True

    def stop(self) -> None:
        """End the worker thread after the jobs that have already been submitted."""
        self._jobs.put(None)

    def _start_thread(self) -> None:
        threading.Thread(target=self._work, name="broker-store", daemon=True).start()

    def _work(self) -> None:
        while entry := self._jobs.get():
            arrival, waiting = entry
            now = time.monotonic()
            share = min(now - arrival, MAX_TURNS) / max(1, self._paused_reads)
            self._turn_ends = now + max(MIN_TURN, share)
            if isinstance(waiting, threading.Event):
                waiting.set()
                return
            job, then = waiting
            outcome = _outcome(job)
            with contextlib.suppress(RuntimeError):  # the loop has ended
                self._loop.call_soon_threadsafe(then, outcome)


def in_steps(items: Sequence[T], give_way: Callable[[], None]) -> Iterator[list[T]]:
    """Yield the topics or rows for each step of a read, and give way between two steps."""
    for begin in range(0, len(items), STEP_ITEMS):
        if begin:
            give_way()
        yield list(items[begin : begin + STEP_ITEMS])


def _outcome(job: Callable[[], T]) -> T | StoreError:
    try:
        return job()
    except StoreError as error:
        return error
    except Exception as error:  # a bug or a damaged row: the caller must still get a result
        log.exception("a store operation failed with an unexpected error")
        return StoreError(repr(error))
