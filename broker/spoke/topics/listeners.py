"""The functions of a program that get events (``@spoke.on``). Each has a subscription while its spoke runs, and when a
hub does not take it asks again at the next connection. Not here: subscriptions (subscription.py)."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from broker.errors import BrokerError
from broker.events import Event
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.groups.subscription import NamedSubscription, check_handler
from broker.spoke.topics.subscription import Subscription

__all__ = ["Listener", "TopicListeners"]

log = logging.getLogger("broker.spoke")

Listener = Callable[[Event], Awaitable[None]]
ListenerLoop = Callable[[], Awaitable[None]]
"""Subscribes, and gives a listener its events until the subscription ends."""


class TopicListeners(Component):
    """``subscribe`` gives a subscription to a pattern."""

    def __init__(self, subscribe: Callable[[str], Subscription]) -> None:
        self._subscribe = subscribe
        self._all: list[tuple[str, ListenerLoop]] = []
        self._tasks: list[asyncio.Task[None]] | None = None
        """None: the spoke does not run."""
        self._reconnected = asyncio.Event()

    @property
    def patterns(self) -> tuple[str, ...]:
        return tuple(pattern for pattern, _ in self._all)

    def add(self, pattern: str, listener: Listener, join_group: Callable[[], NamedSubscription] | None = None) -> None:
        """``named`` gives its subscription, if that has a name."""
        if not inspect.iscoroutinefunction(listener):
            raise TypeError(f"a listener is an async function; {listener!r} is not")
        if join_group is not None:
            check_handler(listener)
        hear = partial(self._deliver_events, pattern, listener, join_group)
        self._all.append((pattern, hear))
        self._start(pattern, hear)

    def on_started(self) -> None:
        self._tasks = []
        for pattern, hear in self._all:
            self._start(pattern, hear)

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        """It may have another mind."""
        self._reconnected.set()
        self._reconnected = asyncio.Event()

    async def leave(self) -> None:
        """A listener that itself ends its spoke goes on."""
        tasks, self._tasks = set(self._tasks or ()) - {asyncio.current_task()}, None
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _start(self, pattern: str, hear: ListenerLoop) -> None:
        if self._tasks is not None:
            self._tasks.append(asyncio.create_task(self._listen(pattern, hear), name=f"broker-on-{pattern}"))

    async def _listen(self, pattern: str, hear: ListenerLoop) -> None:
        while True:
            try:
                await hear()
                return
            except BrokerError as error:
                log.warning("the listener of %s hears nothing until the spoke connects anew: %s", pattern, error)
            await self._reconnected.wait()

    async def _deliver_events(
        self, pattern: str, listener: Listener, named: Callable[[], NamedSubscription] | None
    ) -> None:
        if named is not None:
            await named().serve(listener)
            return
        async with self._subscribe(pattern) as events:
            async for event in events:
                await _call_listener(event, pattern, listener)


async def _call_listener(event: Event, pattern: str, listener: Listener) -> None:
    try:
        await listener(event)
    except (Exception, asyncio.CancelledError):
        if (task := asyncio.current_task()) is not None and task.cancelling():
            raise
        log.exception("the listener of %s failed on an event; it goes on with the next", pattern)
