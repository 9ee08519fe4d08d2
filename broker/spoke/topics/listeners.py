"""Runs the event listeners that a program declares with ``@spoke.on``.

Each listener has a subscription while its spoke runs. If the hub refuses that, the listener subscribes again on the
next connection.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from broker.errors import BrokerError
from broker.events import Event
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.groups.subscription import GroupSubscription, check_handler
from broker.spoke.topics.subscription import Subscription

__all__ = ["Listener", "TopicListeners"]

log = logging.getLogger("broker.spoke")

Listener = Callable[[Event], Awaitable[None]]
ListenerLoop = Callable[[], Awaitable[None]]
"""A coroutine function that subscribes, and passes events to one listener until the subscription ends."""


class TopicListeners(Component):
    """The component that runs one task for each ``@spoke.on`` listener. ``subscribe`` creates a subscription to a
    pattern, and ``on_error`` is called whenever a listener outside a consumer group fails."""

    def __init__(self, subscribe: Callable[[str], Subscription], on_error: Callable[[], None]) -> None:
        self._subscribe, self._on_error = subscribe, on_error
        self._all: list[tuple[str, ListenerLoop]] = []
        self._tasks: list[asyncio.Task[None]] | None = None
        """The task of each ``@spoke.on`` listener, or None while the spoke is not running."""
        self._reconnected = asyncio.Event()

    @property
    def patterns(self) -> tuple[str, ...]:
        return tuple(pattern for pattern, _ in self._all)

    def add(self, pattern: str, listener: Listener, join_group: Callable[[], GroupSubscription] | None = None) -> None:
        """Register an async function to be called with each event that matches a topic pattern. For a consumer group,
        ``join_group`` creates its subscription."""
        if not inspect.iscoroutinefunction(listener):
            raise TypeError(f"a listener must be an async function, and {listener!r} is not")
        if join_group is not None:
            check_handler(listener)
        else:
            try:
                check_handler(listener)
            except TypeError:  # only a warning, because the program's other handlers work
                log.warning(
                    "the listener %s of %s will fail on every event: it must take the event as its one argument",
                    getattr(listener, "__qualname__", listener),
                    pattern,
                )
        run_listener = partial(self._deliver_events, pattern, listener, join_group)
        self._all.append((pattern, run_listener))
        self._start(pattern, run_listener)

    def on_started(self) -> None:
        self._tasks = []
        for pattern, run_listener in self._all:
            self._start(pattern, run_listener)

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        """Let the listeners whose subscription was refused try again, since the hub or its rules may have changed."""
        self._reconnected.set()
        self._reconnected = asyncio.Event()

    async def leave(self) -> None:
        """Cancel all listeners and wait for them, except one that is itself closing the spoke."""
        tasks, self._tasks = set(self._tasks or ()) - {asyncio.current_task()}, None
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _start(self, pattern: str, run_listener: ListenerLoop) -> None:
        if self._tasks is not None:
            self._tasks.append(asyncio.create_task(self._listen(pattern, run_listener), name=f"broker-on-{pattern}"))

    async def _listen(self, pattern: str, run_listener: ListenerLoop) -> None:
        while True:
            try:
                await run_listener()
                return
            except BrokerError as error:
                log.warning("the listener of %s receives no events until the spoke reconnects: %s", pattern, error)
            await self._reconnected.wait()

    async def _deliver_events(
        self, pattern: str, listener: Listener, join_group: Callable[[], GroupSubscription] | None
    ) -> None:
        if join_group is not None:
            await join_group().serve(listener)
            return
        async with self._subscribe(pattern) as events:
            async for event in events:
                await self._call_listener(event, pattern, listener)

    async def _call_listener(self, event: Event, pattern: str, listener: Listener) -> None:
        try:
            await listener(event)
        except (Exception, asyncio.CancelledError):
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise
            self._on_error()
            log.exception("the listener of %s failed on an event; it continues with the next one", pattern)
