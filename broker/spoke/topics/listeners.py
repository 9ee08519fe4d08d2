"""Runs the event handlers that a program declares with ``@spoke.on``, and subscribes again for those that the hub
refuses. listener.py runs one handler outside a consumer group, and groups/worker.py those of one group."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable
from random import Random
from typing import Any, Final

from broker.protocol.backoff import backoff_delay
from broker.runtime.clock import Clock
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.groups.memberships import Memberships
from broker.spoke.groups.worker import GroupWorker, check_same_policy
from broker.spoke.handlers.declared import Declared, GroupOptions
from broker.spoke.handlers.events import EventHandler
from broker.spoke.handlers.pipeline import Pipeline
from broker.spoke.handlers.stopping import stop
from broker.spoke.topics.listener import Listener
from broker.spoke.topics.subscription import Subscription

__all__ = ["TopicListeners"]

log = logging.getLogger("broker.spoke")

FIRST_RETRY_DELAY: Final = 1.0
MAX_RETRY_DELAY: Final = 30.0
"""The bounds, in seconds, of the backoff between a refused handler's attempts to subscribe."""

Runner = Listener | GroupWorker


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
        self.pipeline, self._subscribe, self._groups, self._clock, self._rng = pipeline, subscribe, groups, clock, rng
        self._declared: list[Declared] = []
        self._runners: dict[Runner, asyncio.Task[None]] = {}
        self._is_running = self._is_draining = False
        self._retries: dict[Runner, asyncio.Event] = {}
        """For each runner, the signal to subscribe again if its current attempt is refused."""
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
        try:
            handler = EventHandler(function, self.pipeline)
        except TypeError:
            if group is not None or not inspect.iscoroutinefunction(function):
                raise
            handler = EventHandler(function, self.pipeline, unchecked=True)  # the program's other handlers work
            log.warning(
                "the listener %s of %s will fail on every event: it must take the event, its payload or both",
                handler.name, ", ".join(patterns),
            )  # fmt: skip
        self._declared.append(declared := Declared(handler, patterns, group, carrier, since))
        if self._is_running:
            self._start(declared)

    # State, which any thread may read.

    def problems(self) -> list[str]:
        """Describe each handler that receives no events, because it is refused or not yet subscribed."""
        return [_describe(one) for one in self._unsubscribed()]

    def refusals(self) -> list[str]:
        """Describe each handler that the hub has refused."""
        return [_describe(one) for one in self._unsubscribed() if one.refusal]

    def _unsubscribed(self) -> list[Declared]:
        served = {one for runner in list(self._runners) for one in list(runner.declared) if runner.is_subscribed(one)}
        return [one for one in list(self._declared) if one not in served]

    def busy_handlers(self) -> list[str]:
        """Name the handlers for which an event is queued, or that are processing one."""
        return [str(one) for runner in list(self._runners) for one in runner.busy()]

    # Lifecycle.

    def on_started(self) -> None:
        self._is_running, self._is_draining, self.unknown_backlogs = True, False, []
        for declared in self._declared:
            declared.refusal = ""
            self._start(declared)

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        self._retry_now()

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
        me, now = asyncio.current_task(), asyncio.get_running_loop().time
        deadline = now() + timeout
        await asyncio.gather(*(one.stop(deadline, is_caller=task is me) for one, task in listeners.items()))
        self.unknown_backlogs = [str(one.declared[0]) for one in listeners if one.has_unknown_backlog]
        if busy := [task for listener, task in listeners.items() if listener.busy() and task is not me]:
            await asyncio.wait(busy, timeout=max(deadline - now(), 0))
        return sum(one.count_unfinished(including_current=task is not me) for one, task in listeners.items())

    async def leave(self) -> None:
        """Cancel all handlers and wait for them, except one that is itself closing the spoke."""
        runners, self._runners, self._is_running = self._runners, {}, False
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
