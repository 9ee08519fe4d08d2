"""A subscription with a name, as a program holds it: one member of that name.

Not here: what may begin and what is reported (protocol/names/member.py), which message is whose (memberships.py).
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import textwrap
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from types import TracebackType
from typing import Final, NamedTuple, Protocol, Self

from broker.errors import BrokerError, CallTimeout, Closed, Retry
from broker.events import Event
from broker.protocol.groups.member import GroupMember, Job
from broker.protocol.groups.messages import GroupJoin, GroupStatus, MemberReport, describe_skipped
from broker.runtime.clock import Alarm, Clock, Timer
from broker.runtime.owner_loop import OwnerLoop
from broker.runtime.signals import Stopped
from broker.spoke.groups.executor_work import ExecutorWork
from broker.spoke.groups.exits import exit_in_progress

__all__ = ["GroupSubscription", "NamedSubscription", "check_handler"]

log = logging.getLogger("broker.spoke")

JOIN_TIMEOUT: Final = 30.0
LEAVE_TIMEOUT: Final = 2.0
"""Seconds for the hub to store the last outcomes. What it has not by then comes again."""
YIELD_INTERVAL: Final = 0.005
"""Seconds after which a loop over events lets reports go out, though it has more to do."""
SETTLE_POLL_INTERVAL: Final = 0.1
LOSS_LOG_INTERVAL: Final = 60.0
"""Seconds between two lines in the log about losses."""
THREAD_WAIT_ON_FAILURE: Final = 30.0
THREAD_WAIT_ON_LEAVE: Final = 600.0
"""Seconds for which a key stays held for a thread that outlives its job. The first is short because a handler may
use a timeout to get past a thread that hangs."""

_handler_job: ContextVar[Job | None] = ContextVar("handler_job", default=None)


def check_handler(function: Callable[..., object]) -> None:
    """One that cannot be called would make a dead letter of every event."""
    try:
        with suppress(ValueError):  # it has no signature
            inspect.signature(function, follow_wrapped=False).bind(None)
    except TypeError:
        raise _bad_handler_error(function) from None


def _bad_handler_error(function: object) -> TypeError:
    return TypeError(f"a name needs an async function that takes an event; {function!r:.80} is none")


def _is_failure(error: BaseException | None) -> bool:
    """Return whether an exception is the job's own failure, as opposed to a request to stop."""
    return error is not None and not isinstance(
        error, asyncio.CancelledError | GeneratorExit | KeyboardInterrupt | Stopped
    )


def _describe(error: BaseException) -> str:
    """Return the reason that the hub stores for a failed attempt."""
    try:
        return str(error) if isinstance(error, Retry) else f"{type(error).__name__}: {error}"
    except Exception:
        return f"{type(error).__name__}: <exception str() failed>"


def _list_jobs(jobs: Iterable[Job]) -> str:
    listed = ", ".join(f"{job.event.type} (key {job.key!r})" if job.key else job.event.type for job in jobs)
    return textwrap.shorten(listed, 500, placeholder=" ...") or "none"


def _exit_caused_by(job: Job) -> SystemExit | None:
    """Return the SystemExit that is ending the program, if the job's handler started the task that raised it."""
    if (found := exit_in_progress()) is None:
        return None
    error, context = found
    return error if _is_failure(error) and context.get(_handler_job) is job else None


class GroupOwner(Protocol):
    def begin(self, subscription: GroupSubscription) -> None: ...
    def end(self, subscription: GroupSubscription) -> None: ...
    def report(self, report: MemberReport) -> None: ...


class _HeldFailure(NamedTuple):
    """A failed attempt that is reported when the job's executor calls have ended, or at its deadline."""

    error: BaseException
    deadline: Timer


class _GroupEvent(Event):
    """An event that knows whose it is."""

    _job: Job
    _subscription: GroupSubscription

    @property
    def redelivered(self) -> bool:
        return self._job.redelivered

    @property
    def tries(self) -> int:
        return self._job.failed_attempts

    async def ack(self, timeout: float | None = 30.0) -> None:
        if self._subscription._owner_loop.is_foreign():
            return await self._subscription._owner_loop.run(partial(self.ack, timeout))
        self._subscription.ended(self._job, None)
        await self._subscription.stored(timeout)

    def retry(self, after: float | None = None) -> None:
        self._subscription._owner_loop.call(partial(self._subscription.ended, self._job, Retry(after=after)))


class _LoopIterator:
    """The iterator of one ``async for``. It lets the subscription tell a loop's next turn from a new loop."""

    def __init__(self, subscription: GroupSubscription, source: object) -> None:
        self._subscription, self._source = subscription, source

    def __aiter__(self) -> _LoopIterator:
        return _LoopIterator(self._subscription, self)

    def __anext__(self) -> Awaitable[Event]:
        return self._subscription._advance(self, self._source)


class GroupSubscription:
    """``async with spoke.subscribe(..., name=...) as events``, and then ``async for`` or :meth:`handle`.

    The next turn of a loop acknowledges the previous event, and so does the next call of ``anext(events)``. An event at
    which a loop ends is acknowledged only by :meth:`Event.done`. Without that it is delivered again, and counts a
    failed attempt if an exception leaves the ``async with`` block or if the subscription is read again."""

    def __init__(self, join: GroupJoin, owner: GroupOwner, clock: Clock) -> None:
        self.id, self.name, self.patterns = join.member, join.name, tuple(join.topics)
        self.member, self._concurrency = GroupMember(join), join.at_once
        self._owner, self._clock = owner, clock
        self._owner_loop = OwnerLoop("this subscription")
        self._alarm = Alarm(clock, self._send_report)
        self._change = asyncio.Event()
        self._current: Job | None = None
        self._current_reader: object = None
        """The iterator that returned ``_current``: a `_Loop`, or this object for ``anext(events)``."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._executor_work: dict[int, ExecutorWork] = {}
        """The executor calls of the running jobs that have a key, by `Job.order`."""
        self._held_failures: dict[int, _HeldFailure] = {}
        self._in_handler: set[int] = set()
        """The jobs whose handler has not returned."""
        self._dispatcher: asyncio.Task[object] | None = None
        """The task that runs `handle`."""
        self._entered = self._reading = self._waits_to_leave = False
        self._last_verdict = ""
        """Empty until it has ended."""
        self._error: Exception | None = None
        self._yielded_at = self._logged_lost_at = -math.inf
        self._logged_lost = 0

    # What the program uses.

    @property
    def verdict(self) -> str:
        """Of the whole name, when the hub last said how it stands: ``lost(n)`` since it was made or rewound, else
        ``pending`` while events wait or the hub is away, ``unknown`` if a hub had forgotten it, else ``complete``: all
        that the hub has stored is handled or a dead letter."""
        return self._last_verdict or self.member.verdict(self._clock.monotonic())

    @property
    def why(self) -> str:
        """What was lost last, or why nobody knows."""
        lost = self.member.status.why if self.member.status else ""
        return lost or ("the hub has lost its store, or is another one" if self.member.unknown_history else "")

    async def settle(self, timeout: float = 5.0) -> str:
        """Asks the hub how the name stands, until the verdict is not ``pending`` or the time is up."""
        with suppress(TimeoutError, Closed):
            async with asyncio.timeout(timeout):
                await self.stored(None)
                while self.verdict == "pending":
                    await asyncio.sleep(SETTLE_POLL_INTERVAL)
                    await self.stored(None)
                return self.verdict
        return self._last_verdict or self.verdict.replace("complete", "pending")

    async def __aenter__(self) -> Self:
        """Returns when the name is stored: nothing published from then on is missed."""
        await self._enter(JOIN_TIMEOUT)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._current is not None and _is_failure(error):
            self.ended(self._current, error)
        await self.leave()

    def __aiter__(self) -> AsyncIterator[Event]:
        if self._concurrency > 1:
            raise ValueError("a loop handles one event at a time; with at_once use `await events.handle(function)`")
        return _LoopIterator(self, self)

    async def __anext__(self) -> Event:
        return await self._advance(self, self)

    async def handle(self, function: Callable[[Event], Awaitable[object]]) -> None:
        """Gives events to a coroutine function, ``at_once`` at a time, until the spoke ends. What it returns from is
        handled; what it raises for is tried again. Who cancels this cancels those that run, and leaves the name."""
        try:
            check_handler(function)
            self._dispatcher = asyncio.current_task()
            self._end_current(self, self)
            while (job := await self._next_job()) is not None:
                task = asyncio.create_task(self._run_handler(function, job), name=f"broker-name-{self.name}")
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
            if self._tasks:
                await asyncio.wait(self._tasks)
        finally:
            await self.leave()

    # What its spoke does with it.

    async def serve(self, function: Callable[[Event], Awaitable[object]]) -> None:
        """For a listener, which waits for a hub however long that takes."""
        with suppress(Closed):
            await self._enter(None)
            await self.handle(function)

    async def stored(self, timeout: float | None) -> None:
        """Returns when the hub has stored all outcomes so far."""
        ref = self.member.request_report()
        self.moved()
        try:
            async with asyncio.timeout(timeout):
                while self.member.status is None or self.member.status.ref < ref:
                    if self._last_verdict:
                        raise self._error or Closed(f"this member has left the name {self.name}")
                    await self._change.wait()
        except TimeoutError:
            raise CallTimeout(
                f"name {self.name}: no confirmation for {timeout} s: the hub is away, its store fails, or it cannot "
                "reach the hub that coordinates consumer groups (see its log)"
            ) from None

    async def drain(self, timeout: float) -> int:
        """Takes no more, and finishes what it has begun. Returns how many are not finished at the deadline."""
        self.member.drain()
        self.moved()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while self._count_unfinished() and not self._last_verdict:
                    await self._change.wait()
        return self._count_unfinished()

    def spare(self, task: asyncio.Task[object] | None) -> None:
        """A function that itself ends its spoke goes on."""
        self._tasks -= {task}

    async def leave(self) -> None:
        try:
            self.member.drain()
            await self._cancel_handlers()  # before others get their keys
            await self._wait_for_threads()
            self.member.leave()
            self.moved()
            async with asyncio.timeout(LEAVE_TIMEOUT):
                while self.member.connected and not self.member.has_left:
                    await self._change.wait()
        except TimeoutError:
            log.warning("name %s: the hub has not confirmed the last outcomes; these events may come again", self.name)
        finally:
            self._leave_now()

    def _leave_now(self) -> None:
        """Leave without waiting, so that the events count no attempt. If a thread still works on a key, do not tell
        the hub: it then holds the key until it takes this member for lost."""
        if not any(work.abandoned() for work in self._executor_work.values()):
            self.member.leave()
        self._send_report()
        self.finish(None)

    def finish(self, error: BrokerError | None) -> None:
        if not self._last_verdict:
            self._last_verdict, self._error = self.verdict, error
            self._alarm.cancel()
            while self._held_failures:
                self._held_failures.popitem()[1].deadline.cancel()
            self.member.on_disconnected()
            self._owner.end(self)
            self.moved()

    def ended(self, job: Job, error: BaseException | None) -> None:
        """Record a job's outcome; only the first counts. A failure is held back while the job's executor calls run,
        so that they cannot overlap with the next attempt."""
        if job.order in self._held_failures:
            return
        if error is not None and not self._last_verdict and (work := self._executor_work.get(job.order)) is not None:
            work.on_failure()
            if count := len(work.abandoned()):
                self._warn_of_threads(count, THREAD_WAIT_ON_FAILURE)
                deadline = self._clock.call_later(THREAD_WAIT_ON_FAILURE, self._release_failure, job)
                self._held_failures[job.order] = _HeldFailure(error, deadline)
                return
        self._record(job, error)

    def answered(self, standing: GroupStatus) -> None:
        if standing.skipped and self.member.status is None:
            log.warning("%s", describe_skipped(self.name, standing.skipped))
        if standing.removed and (count := self.member.unconfirmed):
            log.warning(
                "consumer group %s: the hub removed this member while it was out of contact, so other members may "
                "have run %d of its jobs, and later events of their keys, at the same time. Still running here: %s",
                self.name, count, _list_jobs(self.member.running.values()),
            )  # fmt: skip
        was_unsure = self.member.unknown_history
        self.member.on_status(standing)
        if self.member.unknown_history and not was_unsure:
            log.warning("consumer group %s may have missed events: %s", self.name, self.why)
        if (
            standing.lost > self._logged_lost
            and (now := self._clock.monotonic()) >= self._logged_lost_at + LOSS_LOG_INTERVAL
        ):
            self._logged_lost, self._logged_lost_at = standing.lost, now
            log.warning("name %s has lost %d events so far; the last: %s", self.name, standing.lost, standing.why)

    def moved(self) -> None:
        """Something has happened to its member."""
        self._alarm.set(self.member.next_due())
        self._change.set()
        self._change.clear()

    # Inside.

    async def _enter(self, timeout: float | None) -> None:
        if self._entered:
            raise RuntimeError("a subscription begins once; subscribe anew")
        self._entered = True
        self._owner_loop.claim()
        try:
            self._owner.begin(self)
            await self.stored(timeout)
        except BaseException:
            self._leave_now()
            raise

    def _send_report(self) -> None:
        if (report := self.member.take_report(self._clock.monotonic())) is not None:
            self._owner.report(report)
        self._alarm.set(self.member.next_due())

    async def _next_job(self) -> Job | None:
        """None at the end."""
        if not self._entered:
            raise RuntimeError("this subscription has not begun: `async with spoke.subscribe(...) as events:`")
        if self._reading:
            raise RuntimeError("one subscription has one reader; subscribe twice for two")
        self._reading = True
        try:
            if self._clock.monotonic() > self._yielded_at + YIELD_INTERVAL:
                self._send_report()
                await asyncio.sleep(0)
                self._yielded_at = self._clock.monotonic()
            while (job := self.member.start_next(self._clock.monotonic())) is None:
                if self._error is not None:
                    raise self._error
                if self._last_verdict or self.member.draining:
                    break
                await self._change.wait()
        finally:
            self._reading = False
        return job

    def _count_unfinished(self) -> int:
        """Count the jobs that a drain waits for. A handler may acknowledge its event and then drain its own spoke."""
        caller = _handler_job.get()
        return len(self.member.running) + sum(job is not caller for job in self.member.finishing.values())

    async def _advance(self, reader: object, source: object) -> Event:
        """End the previous event and return the next one to ``reader``, an iterator that was made from ``source``."""
        self._end_current(reader, source)
        if (job := await self._next_job()) is None:
            raise StopAsyncIteration
        self._current, self._current_reader = job, reader
        return self._start(job)

    def _record(self, job: Job, error: BaseException | None) -> None:
        """Report an outcome, which frees the job's key. A handler keeps its slot until it returns."""
        self._executor_work.pop(job.order, None)
        if job.order in self._in_handler:
            self.member.retain_slot(job)
        if error is None:
            self.member.ack(job, self._clock.monotonic())
        else:
            self.member.fail(job, _describe(error), error.after if isinstance(error, Retry) else None)
        self.moved()

    def _end_current(self, reader: object, source: object) -> None:
        """Acknowledge the previous event if its iterator continues; otherwise fail it.

        An iterator cannot see whether its loop ended by ``break`` or by an exception. Both count an attempt, or an
        event that always raises would come back without delay and for ever."""
        if (job := self._current) is None:
            return
        if self._current_reader is reader or self._current_reader is source:
            self.ended(job, None)
        elif job.order in self.member.running and job.order not in self._held_failures:
            log.warning(
                "consumer group %s: a loop ended at an event of %s without acknowledging it, so attempt %d has failed. "
                "If the event was finished, call `await event.done()` before leaving the loop",
                self.name, job.event.type, job.failed_attempts + 1,
            )  # fmt: skip
            self.ended(job, Retry("the loop ended without acknowledging the event"))
        self._current = None

    def _on_call_end(self, job: Job) -> None:
        if job.order in self._held_failures and not self._executor_work[job.order].abandoned():
            self._release_failure(job)
        elif self._waits_to_leave:
            self.moved()

    def _release_failure(self, job: Job) -> None:
        held = self._held_failures.pop(job.order)
        held.deadline.cancel()
        if self._executor_work[job.order].abandoned():
            self._warn_of_release()
        self._record(job, held.error)

    async def _wait_for_threads(self) -> None:
        """Hold the keys of a leaving member while executor calls work on them. Several callers may wait at once."""

        def count_cancelled() -> int:
            works = self._executor_work.items()
            return sum(len(work.abandoned()) for order, work in works if order not in self._held_failures)

        first, self._waits_to_leave = not self._waits_to_leave, True
        if first and not self._last_verdict and (count := count_cancelled()):
            self._warn_of_threads(count, THREAD_WAIT_ON_LEAVE)
        try:
            async with asyncio.timeout(THREAD_WAIT_ON_LEAVE):
                while not self._last_verdict and (self._held_failures or count_cancelled()):
                    await self._change.wait()
        except TimeoutError:
            if first:
                self._warn_of_release()

    def _warn_of_threads(self, count: int, timeout: float) -> None:
        log.warning(
            "consumer group %s: %d executor calls of failed or cancelled jobs still run; "
            "holding their keys for up to %.0f s",
            self.name, count, timeout,
        )  # fmt: skip

    def _warn_of_release(self) -> None:
        log.warning("consumer group %s: releasing keys although their executor calls still run", self.name)

    def _start(self, job: Job) -> Event:
        """Return the job's event. Call it in the task that will process the event."""
        if job.key is not None:
            work = self._executor_work[job.order] = ExecutorWork(partial(self._on_call_end, job))
            work.track()
        event = _GroupEvent(*job.event)
        event._job, event._subscription = job, self
        return event

    async def _run_handler(self, function: Callable[[Event], Awaitable[object]], job: Job) -> None:
        _handler_job.set(job)
        try:
            self._in_handler.add(job.order)
            try:
                work: object = function(self._start(job))
                if not inspect.isawaitable(work):
                    self._error = _bad_handler_error(function)
                    await self.drain(0)
                    return
                await work
            finally:
                self._in_handler.remove(job.order)
        except (KeyboardInterrupt, Stopped, GeneratorExit):
            raise  # the program is being stopped; the event comes again and counts no attempt
        except SystemExit as error:
            self._on_exit(job, error)
            raise
        except BaseException as error:
            if self._is_stopping():
                if job.order in self.member.finishing:
                    log.warning(
                        "consumer group %s: cancelled a handler that had already reported its event of %s",
                        self.name, job.event.type,
                    )  # fmt: skip
                return  # without an outcome, the event comes again when this member has left
            if not isinstance(error, Retry):
                log.exception(
                    "name %s: try %d of an event of %s failed", self.name, job.failed_attempts + 1, job.event.type
                )
            self.ended(job, error)
        else:
            self.ended(job, None)
        finally:
            if job.order in self.member.finishing:
                self.member.release_slot(job)
                self.moved()
            elif job.order in self.member.running and (cause := _exit_caused_by(job)) is not None:
                self._on_exit(job, cause)

    def _on_exit(self, job: Job, error: SystemExit) -> None:
        log.warning("consumer group %s: the handler of an event of %s raised %r", self.name, job.event.type, error)
        self.ended(job, error)
        self._send_report()

    def _is_stopping(self) -> bool:
        """Return whether the current handler was cancelled because this member stops. At the end of a program, asyncio
        cancels all tasks in any order, so a handler may notice before `handle` does."""
        task = asyncio.current_task()
        leaving = self.member.draining or (self._dispatcher is not None and self._dispatcher.cancelling() > 0)
        return leaving and task is not None and task.cancelling() > 0

    async def _cancel_handlers(self) -> None:
        for task in self._tasks:
            if not task.cancelling():
                task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)


NamedSubscription = GroupSubscription
"""An alias of `GroupSubscription`."""
