"""Runs the event handlers that a program declares with ``@spoke.on``, and subscribes again for those that the hub
refuses. A `Listener` runs one handler outside a consumer group, and groups/worker.py those of one group.

A listener that stops first receives its *backlog*: the events that were published before, and have not reached its
queue yet. Only the hub knows them, so it is asked as in `Subscription.settle`. Its answer fixes the end of the backlog,
so that a busy publisher cannot prolong the wait.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from random import Random
from typing import Any, Final

from broker.errors import BrokerError, Closed
from broker.events import Event
from broker.protocol.backoff import backoff_delay
from broker.protocol.log.progress import LogProgress
from broker.protocol.reports.message import SequenceKey
from broker.protocol.topics.handshake import Phase
from broker.runtime.clock import Clock
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.groups.memberships import Memberships
from broker.spoke.groups.worker import GroupWorker, check_same_policy
from broker.spoke.handlers.context import SerialRunner
from broker.spoke.handlers.events import Declared, EventHandler, GroupOptions
from broker.spoke.handlers.pipeline import Pipeline
from broker.spoke.handlers.stopping import stop
from broker.spoke.topics.subscription import Subscription

__all__ = ["START_WAIT", "TopicListeners"]

log = logging.getLogger("broker.spoke")

START_WAIT: Final = 3.0
"""Seconds that a starting service waits to become ready, before the program goes on without it."""
FIRST_RETRY_DELAY: Final = 1.0
MAX_RETRY_DELAY: Final = 30.0
"""The bounds, in seconds, of the backoff between a refused handler's attempts to subscribe."""
POLL_INTERVAL: Final = 0.005
"""Seconds between checks whether the hub has answered, and whether the backlog has arrived."""


class TopicListeners(Component):
    """The component that runs a spoke's ``@spoke.on`` handlers. It outlives each run of the spoke.

    Args:
        pipeline: The spoke's handler pipeline.
        subscribe: Creates a subscription to the given patterns.
        groups: Returns the consumer group component of the current run.
    """

    def __init__(
        self,
        pipeline: Pipeline,
        subscribe: Callable[..., Subscription],
        groups: Callable[[], Memberships],
        clock: Clock,
        rng: Random,
    ) -> None:
        self.pipeline = pipeline
        self._subscribe = subscribe
        self._groups = groups
        self._clock = clock
        self._rng = rng
        self._declared: list[Declared] = []
        self._runners: dict[Runner, asyncio.Task[None]] = {}
        self._is_running = self._is_draining = False
        self._retries: dict[Runner, asyncio.Event] = {}
        """For each runner, the signal to subscribe again if its current attempt is refused."""
        self._loading: list[Listener] = []
        """The listeners with ``since="last"`` whose initial values the start still waits for."""
        self._loading_deadline = 0.0
        self.unknown_backlogs: list[str] = []
        """The handlers that may have missed events in the last drain, because the hub did not say which exist."""

    @property
    def patterns(self) -> tuple[str, ...]:
        return tuple(pattern for one in self._declared for pattern in one.patterns)

    def add(
        self,
        function: Callable[..., Any],
        patterns: tuple[str, ...],
        group: GroupOptions | None,
        carrier: str = "auto",
        since: Any = None,
    ) -> None:
        """Register a function as the handler of the events that match ``patterns``. Raise TypeError if it cannot be
        one, and ValueError if its policy contradicts that of another handler of its group."""
        if group is not None:
            check_same_policy(group, self._declared)
        handler = EventHandler(function, self.pipeline)
        self._declared.append(declared := Declared(handler, patterns, group, carrier, since))
        if self._is_running:
            self._start(declared)

    # State, which any thread may read.

    def problems(self) -> list[str]:
        """Describe each handler that is refused, is not yet subscribed, or has not had its initial values."""
        loading = {one.declared[0]: f"{one.declared[0]} has not had its initial values yet" for one in self._loading}
        return list((loading | {one: _describe(one) for one in self._unsubscribed()}).values())

    def refusals(self) -> list[str]:
        """Describe each handler that the hub has refused."""
        return [_describe(one) for one in self._unsubscribed() if one.refusal]

    def _unsubscribed(self) -> list[Declared]:
        served = {one for runner in list(self._runners) for one in list(runner.declared) if runner.is_subscribed(one)}
        return [one for one in list(self._declared) if one not in served]

    def busy_handlers(self) -> list[str]:
        """Name the handlers for which an event is queued, or that are processing one."""
        return [str(one) for runner in list(self._runners) for one in runner.busy()]

    def count_queued(self) -> int:
        """Count the events that wait for handlers outside consumer groups."""
        return sum(one.queued for one in list(self._runners) if isinstance(one, Listener))

    # Lifecycle.

    def on_started(self) -> None:
        self._is_running = True
        self._is_draining = False
        self.unknown_backlogs = []
        for declared in self._declared:
            declared.refusal = ""
            self._start(declared)
        self._loading = [one for one in self._runners if isinstance(one, Listener) and one.declared[0].since == "last"]
        self._loading_deadline = self._clock.monotonic() + START_WAIT

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        self._retry_now()
        if (now := self._clock.monotonic()) >= self._loading_deadline:  # the hub was away at the start
            self._loading_deadline = now + START_WAIT
        self._check_loading()

    def _check_loading(self) -> None:
        left = self._loading_deadline - self._clock.monotonic()
        self._loading = [one for one in self._loading if left > 0 and self._is_running and not one.is_up_to_date()]
        if self._loading:
            self._clock.call_later(min(POLL_INTERVAL, left), self._check_loading)

    def on_drain_started(self) -> None:
        """Note that the spoke has begun to drain. The listeners go on receiving until `drain` is called."""
        for runner in self._runners:
            if isinstance(runner, Listener):
                runner.on_drain_started()

    async def drain(self, timeout: float) -> int:
        """Let the handlers outside consumer groups finish the events published so far, and unsubscribe them.

        Args:
            timeout: Seconds to wait.
        Returns:
            The number of events that are unfinished by then, or were lost during the drain. The caller's own, if it is
            a handler, does not count.
        """
        self._is_draining = True
        self._retry_now()
        listeners = {one: task for one, task in self._runners.items() if isinstance(one, Listener)}
        me = asyncio.current_task()
        now = asyncio.get_running_loop().time
        deadline = now() + timeout
        await asyncio.gather(*(one.stop(deadline, is_caller=task is me) for one, task in listeners.items()))
        self.unknown_backlogs = [str(one.declared[0]) for one in listeners if one.has_unknown_backlog]
        if busy := [task for listener, task in listeners.items() if listener.busy() and task is not me]:
            await asyncio.wait(busy, timeout=max(deadline - now(), 0))
        return sum(one.count_unfinished(including_current=task is not me) for one, task in listeners.items())

    async def leave(self) -> None:
        """Cancel all handlers and wait for them, except one that is itself closing the spoke."""
        runners = self._runners
        self._runners = {}
        self._is_running = False
        for runner in runners:
            if isinstance(runner, Listener):
                runner.abandon()
        tasks = set(runners.values()) - {asyncio.current_task()}
        for task in tasks:
            stop(task)
        await asyncio.gather(*tasks, return_exceptions=True)

    def _start(self, declared: Declared) -> None:
        runner: Runner
        if declared.group is None:
            runner = Listener(declared, self._subscribe, self.pipeline)
        elif (worker := self._find_open_worker(declared.group.name)) is not None:
            worker.declared.append(declared)
            return
        else:
            runner = GroupWorker(declared, self._groups())
        self._runners[runner] = asyncio.create_task(self._run(runner), name=f"broker-on-{declared.patterns[0]}")

    def _find_open_worker(self, name: str) -> GroupWorker | None:
        """Return the worker for a consumer group that can still take a further handler, if there is one."""
        workers = (one for one in self._runners if isinstance(one, GroupWorker) and not one.has_begun)
        return next((one for one in workers if one.group == name), None)

    async def _run(self, runner: Runner) -> None:
        """Serve until the spoke stops, subscribing again after each refusal."""
        failures = 0
        while not self._is_draining:
            retry = self._retries[runner] = asyncio.Event()  # first, so that a change during the attempt is not missed
            try:
                if await runner.serve():
                    return
                delay = backoff_delay(self._rng.uniform, failures, FIRST_RETRY_DELAY, MAX_RETRY_DELAY, floor=0.5)
                failures += 1
                timer = self._clock.call_later(delay, retry.set)
                try:
                    await retry.wait()
                finally:
                    timer.cancel()
            finally:
                del self._retries[runner]

    def on_access_changed(self) -> None:
        self._retry_now()

    def _retry_now(self) -> None:
        """Let the refused handlers subscribe again without delay, since the hub or its access rules have changed."""
        for retry in self._retries.values():
            retry.set()


def _describe(declared: Declared) -> str:
    return f"{declared} is refused: {declared.refusal}" if declared.refusal else f"{declared} is not subscribed yet"


class _Backlog:
    """The backlog of one subscription. Creating it asks the hub which events exist."""

    def __init__(self, events: Subscription) -> None:
        self._events = events
        handshake = events.handshake
        self._requests: set[str] = set()
        self._was_asked = events._owner.connected and not events._ended
        if self._was_asked and handshake.phase is not Phase.ASSUMED:
            earlier = set(handshake.open_requests)  # the reply to a resume comes only when the hub has sent everything
            events._owner.resubscribe(events)
            self._requests = handshake.open_requests - earlier
        self._ends: dict[SequenceKey, int] | None = None
        """The last sequence number of each publisher of which events were missing when the hub answered."""

    @property
    def is_known(self) -> bool:
        """Whether `count` covers all events, because the hub has answered or never had the subscription."""
        phase = self._events.handshake.phase
        if phase is Phase.ASSUMED:  # this hub gives no answer, but has been sending unless it was asked to pause
            return self._was_asked and not self._events.paused
        return phase is Phase.UNCONFIRMED or self._ends is not None

    def count(self) -> int:
        """Count the events of the backlog that are missing, or wait behind a missing one."""
        ends = self._find_ends() if self._ends is None else self._ends
        verdicts = ((self._events.verdict_of(key), end) for key, end in ends.items())
        return sum(max(end - one.missing[0][0] + 1, 0) for one, end in verdicts if one is not None and one.missing)

    async def wait(self, deadline: float, *, is_read: bool) -> None:
        """Wait for the hub's answer and, if the subscription ``is_read`` meanwhile, until the backlog is in its queue.
        ``deadline`` is a time of the event loop."""
        events = self._events

        def is_answered() -> bool:
            return self._was_asked and self._requests.isdisjoint(events.handshake.open_requests)

        async def wait_until(condition: Callable[[], bool]) -> None:
            while not (events._ended or condition()) and asyncio.get_running_loop().time() < deadline:  # noqa: ASYNC110
                await asyncio.sleep(POLL_INTERVAL)

        await wait_until(lambda: is_answered() or not (self._was_asked and events._owner.connected))
        if is_answered():
            self._ends = self._find_ends()
        if is_read:
            await wait_until(lambda: not self.count())

    def _find_ends(self) -> dict[SequenceKey, int]:
        return {(one.topic, one.author, one.epoch): one.known for one in self._events.verdicts if one.missing}


class _LogBacklog:
    """The events that wait in the log for a listener that stops. Creating it asks the hub where the log ends."""

    def __init__(self, events: Subscription, progress: LogProgress[Event]) -> None:
        self._events = events
        self._progress = progress
        events._owner.resubscribe(events)

    @property
    def is_known(self) -> bool:
        """Whether `count` covers all events, because the hub has answered."""
        return self._events._owner.connected and self._progress.answered >= self._progress.asked

    def count(self) -> int:
        """Count the events of the backlog that have not arrived."""
        return self._progress.waiting

    async def wait(self, deadline: float, *, is_read: bool) -> None:
        """Wait for the hub's answer and, if the subscription ``is_read`` meanwhile, until the backlog is in its queue.
        ``deadline`` is a time of the event loop."""
        events = self._events
        while events._owner.connected and not events._ended and asyncio.get_running_loop().time() < deadline:
            if self.is_known and (self._progress.has_reached_head or not is_read):
                return
            await asyncio.sleep(POLL_INTERVAL)


def _request_backlog(events: Subscription) -> _Backlog | _LogBacklog:
    """Ask the hub which events wait for a subscription, and return the object that tracks their arrival."""
    progress = getattr(events, "progress", None)  # only a subscription to the log has it
    return _Backlog(events) if progress is None else _LogBacklog(events, progress)


class Listener:
    """One event handler outside a consumer group, during one run of its spoke. It processes one event at a time, each
    in a context of its own."""

    def __init__(self, declared: Declared, subscribe: Callable[..., Subscription], pipeline: Pipeline) -> None:
        self.declared = [declared]
        self._subscribe = subscribe
        self._pipeline = pipeline
        self._events: Subscription | None = None
        self._runner = SerialRunner(declared.handler.run, self._on_error)
        self._since = declared.since
        self._has_receipts = declared.carrier != "log"
        self._is_stopped = False
        self._discarded = 0
        """The number of events that were lost during the drain, or had not arrived when the subscription ended."""
        self._draining: tuple[Subscription, int] | None = None
        """The subscription at the start of the drain, and the number of events that it had lost by then."""
        self.has_unknown_backlog = False
        """Whether the listener was stopped without learning from the hub which events were waiting for it."""

    def is_subscribed(self, _declared: Declared | None = None) -> bool:
        return (events := self._events) is not None and events._is_subscribed()

    def is_up_to_date(self) -> bool:
        """Return whether the handler has finished every event that the hub has announced."""
        return self._events is not None and self._events._is_settled() and not self.busy()

    @property
    def queued(self) -> int:
        return 0 if (events := self._events) is None else events.queued

    def busy(self) -> list[Declared]:
        """Return the handler if it is running or an event is queued for it."""
        return self.declared if self._runner.is_waiting or self.queued else []

    def count_unfinished(self, *, including_current: bool) -> int:
        """Count the events from before the stop that the handler has not finished."""
        return self._discarded + self.queued + (self._runner.is_waiting and including_current)

    def on_drain_started(self) -> None:
        """Start counting lost events, and learn the size of the backlog in case `stop` gets no time to ask."""
        if (events := self._events) is not None and self._draining is None:
            self._draining = events, events.losses()[0]
            _request_backlog(events)

    async def stop(self, deadline: float, *, is_caller: bool) -> None:
        """Receive the events that wait at the hub, and no more. `serve` returns when it has processed the queue.

        Args:
            deadline: The time of the event loop at which to give up on the hub's events.
            is_caller: The handler itself waits for this call, and so reads nothing meanwhile.
        """
        if (events := self._events) is not None and not self._is_stopped:
            drained, lost_before = self._draining or (None, 0)
            lost_before = lost_before if drained is events else events.losses()[0]
            backlog = _request_backlog(events)
            await backlog.wait(deadline, is_read=not is_caller)
            if not self._is_stopped:  # by a concurrent drain
                self._discarded = backlog.count() + events.losses()[0] - lost_before
                self.has_unknown_backlog = not backlog.is_known
                if self._has_receipts:  # the hub takes receipts only until `serve` unsubscribes
                    events.finish(None)
                else:
                    await events.__aexit__(None, None, None)
        self._is_stopped = True

    def abandon(self) -> None:
        """Start no further event, even one that is queued."""
        self._runner.is_cancelled = True

    async def serve(self) -> bool:
        """Subscribe and process events. Return True if the spoke stops, and False if the hub has refused the
        subscription."""
        (declared,) = self.declared
        if self._is_stopped:
            return True
        try:
            events = self._subscribe(*declared.patterns, carrier=declared.carrier, since=self._since)
            events._waits_on_entry = False  # the handler must be set, and a drain find it, before the hub answers
            async with events as self._events:
                if self._has_receipts:
                    self._events.set_handler(lambda: self._runner.current)
                try:
                    with self._runner.teardown:
                        await self._runner.process(self._events)
                finally:
                    if declared.carrier == "log":  # after a refusal, it continues where it was
                        self._since = self._events.positions()
                    if self.is_subscribed():
                        declared.refusal = ""
        except Closed:
            pass
        except BrokerError as error:
            declared.on_refused(error)
            return self._is_stopped
        finally:
            self._events = None
        return True

    def _on_error(self, error: BaseException) -> None:
        self._pipeline.errors["listener"] += 1
        if self._has_receipts and self._events is not None and (event := self._runner.current) is not None:
            self._events.on_handler_failed(event, f"{type(error).__name__}: {error}".removesuffix(": "))
        message = "the listener of %s failed on an event; it continues with the next one"
        self._pipeline.report(error, message, ", ".join(self.declared[0].patterns))


Runner = Listener | GroupWorker
