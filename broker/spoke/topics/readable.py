"""The reading side of a subscription: its queues, and the ways in which a program takes events from them.

subscription.py decides which events are queued, and what happens when there are too many.

Datagrams have no sequence numbers. They wait in a second queue, which is read when the first is empty, so they never
delay other events. When that queue is full, its oldest datagram is discarded and counted.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Sequence
from typing import Any, Self

from broker.errors import BrokerError
from broker.events import Event
from broker.protocol.codec import Run
from broker.spoke.topics.unread import UnreadQueue

__all__ = ["MAX_UNREAD_DATAGRAMS", "ONE_READER", "Readable"]

MAX_UNREAD_DATAGRAMS = 1_024
"""The most unread datagrams that a subscription holds: about one second's worth on a busy topic."""

ONE_READER = "a subscription can have only one reader at a time; subscribe a second time for a second reader"


class Readable:
    """Holds the unread events and datagrams of a `Subscription`, and hands them to one reader at a time."""

    def __init__(self) -> None:
        self.datagrams = 0
        """The number of datagrams received."""
        self.datagrams_dropped = 0
        """The number of datagrams discarded because the program did not read them in time."""
        self._unread = UnreadQueue()
        self._datagrams: deque[Event] = deque()
        self._paused = False
        """Whether each read must call `_resume_if_drained`."""
        self._entered = self._ended = False
        self._error: BrokerError | None = None
        """The error that the reader gets after the last event of a subscription that has ended."""
        self._waiter: asyncio.Future[None] | None = None

    @property
    def queued(self) -> int:
        """The number of events and datagrams that can be read without waiting."""
        return len(self._unread) + len(self._datagrams)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        unread = self._unread
        while not unread.next and not unread.refill():
            if self._datagrams:
                return self._datagrams.popleft()
            await self._wait_for_arrival()
        event = unread.next.popleft()
        if self._paused:
            self._resume_if_drained()
        return event

    async def batches(self) -> AsyncIterator[list[Event]]:
        """Read events in bulk.

        Yields:
            A list of all queued events, whenever there is at least one.
        """
        while await self._wait_readable():
            batch = [*self._unread.pop_all_events(), *self._datagrams]
            self._datagrams.clear()
            if self._paused:
                self._resume_if_drained()
            yield batch

    async def details(self) -> AsyncIterator[list[Any]]:
        """Read payloads in bulk, without topics and metadata. Over gossip this takes half the time of ``async for``.

        Yields:
            A list of the payloads of all queued events, whenever there is at least one. Do not modify them.
        """
        while await self._wait_readable():
            batch = [detail for run in self._unread.pop_all_batches() for detail in _details(run)]
            batch += [event.detail for event in self._datagrams]
            self._datagrams.clear()
            if self._paused:
                self._resume_if_drained()
            yield batch

    async def runs(self) -> AsyncIterator[Sequence[Event]]:
        """Read events in runs: consecutive events of one publisher on one topic, grouped as they arrived.

        An `Event` object is only built when it is accessed, so this also suits programs that merely count events
        (``SpokeOptions.counts_gossip``).

        Yields:
            One run at a time. Do not modify it. A datagram is a run of its own.
        """
        while await self._wait_readable():
            run = self._unread.pop_run() if len(self._unread) else [self._datagrams.popleft()]
            if self._paused:
                self._resume_if_drained()
            yield run

    async def _wait_readable(self) -> bool:
        """Wait until an event is queued. Return False if the subscription has ended and the queue is empty."""
        while not len(self._unread) and not self._datagrams:
            try:
                await self._wait_for_arrival()
            except StopAsyncIteration:
                return False
        return True

    async def _wait_for_arrival(self) -> None:
        """Wait until an event arrives for this subscription or it ends. If the subscription has ended, raise its error
        or StopAsyncIteration."""
        if self._ended:
            if self._error is not None:
                raise self._error
            raise StopAsyncIteration
        if not self._entered:
            raise RuntimeError(
                "this subscription has not been started: write `async with spoke.subscribe(...) as events:`, and then "
                "`async for event in events:`"
            )
        if self._waiter is not None:
            raise RuntimeError(ONE_READER)
        self._waiter = asyncio.get_running_loop().create_future()
        try:
            await self._waiter
        finally:
            self._waiter = None

    def _wake_reader(self) -> None:
        """Wake the reading task if there is something to read, or the subscription has ended."""
        waiter = self._waiter
        if waiter is not None and (len(self._unread) or self._datagrams or self._ended) and not waiter.done():
            waiter.set_result(None)

    def _resume_if_drained(self) -> None:
        """Ask the hub for more events, if enough have been read."""
        raise NotImplementedError

    def receive_datagram(self, event: Event) -> None:
        """Queue an event that arrived as a datagram, discarding the oldest unread one if there are too many."""
        if self._ended:
            return
        self.datagrams += 1
        if len(self._datagrams) >= MAX_UNREAD_DATAGRAMS:
            self._datagrams.popleft()
            self.datagrams_dropped += 1
        self._datagrams.append(event)


def _details(run: Sequence[Event]) -> list[Any]:
    return run.details if isinstance(run, Run) else [event.detail for event in run]
