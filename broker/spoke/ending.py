"""Decides how long a closing spoke waits for its published events, and who is told of those that remain.

A program that ends normally has lost no event, or gets an exception. One that is failing must not have its own
exception hidden, and one that has had a signal may be killed soon, so both get only `LEAVE_TIMEOUT`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from broker.errors import CallTimeout
from broker.protocol.text import format_count
from broker.protocol.timeouts import ProgressTimeout
from broker.runtime import signals
from broker.runtime.cpython import main_task
from broker.runtime.tasks import in_background
from broker.spoke.link.link import LEAVE_TIMEOUT, QUICK_CLOSE_TIMEOUT, Link
from broker.spoke.topics.deferred import DeferredEvents
from broker.spoke.topics.publisher import Publisher

__all__ = ["DEFAULT_LEAVE_TIMEOUT", "FLUSH_TIMEOUT", "SHORT_TIMEOUT", "Ending", "Leave", "is_normal_end"]

FLUSH_TIMEOUT: Final = ProgressTimeout(30.0)
DEFAULT_LEAVE_TIMEOUT: Final = ProgressTimeout(FLUSH_TIMEOUT)
"""The default of ``leave_timeout``. Its identity tells it from a number that the program has chosen."""
SHORT_TIMEOUT: Final = ProgressTimeout(LEAVE_TIMEOUT)
POLL_INTERVAL: Final = 0.1
"""Seconds between checks whether a signal has ended the wait."""


def is_normal_end(error: BaseException | None) -> bool:
    """Return whether a program that ends with ``error``, or with None, exits with status 0."""
    if isinstance(error, SystemExit):
        return not error.code
    return error is None or getattr(error, "exit_code", 1) == 0  # Click and Typer exit by an Exception


class Leave(NamedTuple):
    """How one close treats the events that the hub has not acknowledged."""

    timeout: float
    is_patient: bool = False
    """Whether to wait as ``flush`` does, even beyond ``timeout``."""
    must_deliver: bool = False
    """Whether it is an error if events remain."""


class Ending:
    """The end of one run of a spoke."""

    def __init__(self, link: Link, deferred: DeferredEvents, publisher: Publisher) -> None:
        self._link = link
        self._deferred = deferred
        self._publisher = publisher
        self._signals_before = signals.count_delivered()
        self.was_interrupted = False
        """Whether the program has had a signal that only the spoke's user has seen. Any thread may set it."""
        self._must_deliver = False
        self._cause = ""
        self._told: WeakSet[asyncio.Task[Any]] = WeakSet()

    def plan(self, error: BaseException | None, timeout: float, short: float | None = None) -> Leave:
        """Return how to close. Call it in the task that ends.

        Args:
            error: The exception with which that task ends, if any.
            timeout: The program's ``leave_timeout``.
            short: The timeout for a program that cannot wait, in place of `SHORT_TIMEOUT`.
        """
        is_default = timeout is DEFAULT_LEAVE_TIMEOUT
        timeout = (short or SHORT_TIMEOUT) if is_default else timeout
        must_deliver = is_default and is_normal_end(error)
        is_cancelled = any(task is not None and task.cancelling() for task in (asyncio.current_task(), main_task()))
        if not is_normal_end(error) or is_cancelled or self._has_had_signal():
            return Leave(float(timeout), must_deliver=must_deliver)
        # A program that handles signals itself, such as a web server, leaves its block normally after one.
        return Leave(timeout, must_deliver and not signals.are_handled_by_program(), must_deliver)

    def _has_had_signal(self) -> bool:
        return self.was_interrupted or signals.is_stopping() or signals.count_delivered() > self._signals_before

    @property
    def unacknowledged(self) -> int:
        """The published events that the hub has not acknowledged, including those that other threads queued."""
        return self._publisher.unacknowledged + len(self._deferred.queue)

    async def wait(self, leave: Leave) -> float:
        """Wait as ``flush`` does if ``leave`` is patient, until a signal. Return the time that is left."""
        if not (leave.is_patient and self.unacknowledged):
            return leave.timeout
        now = asyncio.get_running_loop().time
        deadline = now() + leave.timeout
        self._link.hurry(FLUSH_TIMEOUT)  # the usual backoff could outlast the wait
        async with in_background(self._deliver(), "broker-ending") as delivering:
            while not (delivering.done() or self._has_had_signal()):
                await asyncio.wait([delivering], timeout=POLL_INTERVAL)
        return max(deadline - now(), QUICK_CLOSE_TIMEOUT) if self.unacknowledged else leave.timeout

    async def _deliver(self) -> None:
        with suppress(TimeoutError, CallTimeout):
            await self._deferred.wait(FLUSH_TIMEOUT)
            async with asyncio.timeout(FLUSH_TIMEOUT) as limit:
                await self._publisher.finish(limit, FLUSH_TIMEOUT, is_patient=True)

    def on_closing(self, leave: Leave) -> None:
        """Record the outcome of the close that disconnects the spoke, while the link still knows its state."""
        self._must_deliver = leave.must_deliver
        if leave.must_deliver and self.unacknowledged:
            self._cause = self._link.failure_summary() or (
                "the hub is not answering or cannot store them, or a slow subscriber is delaying publishers"
                if self._link.up
                else "there is no connection to the hub"
            )

    def raise_undelivered(self, *, always_refusals: bool = False) -> None:
        """After the close, raise if it had to deliver events and has not. Each task is told once."""
        if (task := asyncio.current_task()) is None or task in self._told:
            return
        if self._must_deliver or always_refusals:
            self._told.add(task)
            self._publisher.raise_unreported()
        if self._must_deliver and (count := self.unacknowledged):
            raise CallTimeout(
                f"the spoke has closed with {format_count(count, 'event')} that the hub has not acknowledged, "
                f"which may be lost: {self._cause}",
                details={"unacknowledged": count},
            )

    @contextmanager
    def reporting(self) -> Iterator[None]:
        """Call `raise_undelivered` after a block in which the spoke closes, unless that would hide an exception."""
        try:
            yield
        except BaseException as error:
            if is_normal_end(error):
                self.raise_undelivered()
            raise
        self.raise_undelivered()
