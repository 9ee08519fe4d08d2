"""`BlockingSubscription`: reads a subscription or a consumer group from synchronous code.

Every step runs on the spoke's event loop, so the async classes alone decide what is delivered and acknowledged.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Final, Self

from broker.errors import Closed, Retry
from broker.events import Event
from broker.protocol.topics.sequence import Verdict
from broker.runtime.owner_loop import OwnerLoop
from broker.spoke.groups.subscription import GroupSubscription
from broker.spoke.topics.readable import Readable
from broker.spoke.topics.subscription import Subscription

__all__ = ["BlockingSubscription"]

MIN_WAIT: Final = 0.001
"""The shortest wait for an event, in seconds. A consumer group yields to the event loop before it returns a queued
event, so a read with no time at all would never get one."""


class BlockingSubscription:
    """A subscription that one thread at a time reads with ``for`` or :meth:`get`, as `Client.subscribe` returns it.

    It has already started. End it with a ``with`` block or :meth:`close`.

    In a consumer group, the next turn of a loop acknowledges the previous event, and so does the next :meth:`get`. An
    event at which a loop ends is acknowledged only by `Client.ack`. Without that it is delivered again, and counts a
    failed attempt if an exception leaves the ``with`` block or if the subscription is read again.
    """

    def __init__(self, owner: OwnerLoop, events: Subscription | GroupSubscription, client: object) -> None:
        self._owner = owner
        self._events = events
        self._client = client
        """The object that created the subscription, kept because a discarded `Client` closes."""
        self._taken: tuple[AsyncIterator[Event], Event] | None = None
        """An event that the loop has taken from the queue and the program has not received, with the iterator that
        returned it. It outlives a read only if Ctrl-C interrupts that read."""
        abandoned = Retry("the subscription was discarded without acknowledging the event")
        self._finalizer = weakref.finalize(self, owner.spawn, partial(events.__aexit__, Retry, abandoned, None))
        self._finalizer.atexit = False

    def get(self, timeout: float | None = None) -> Event | None:
        """Wait for the next event. In a consumer group, this first acknowledges the one that it returned before.

        Args:
            timeout: Seconds to wait; None waits indefinitely.
        Returns:
            The event, or None if the time has passed.
        Raises:
            Closed: The subscription has ended.
            AccessDenied: The hub refused a pattern.
            SlowConsumer: The queue overflowed under the policy "disconnect".
        """
        return self._read(self._events, timeout)

    def __next__(self) -> Event:
        return self._next(self._events)

    def __iter__(self) -> Iterator[Event]:
        return _LoopIterator(self, aiter(self._events))

    @property
    def verdict(self) -> str:
        """The delivery status; see `Subscription.verdict`, or `GroupSubscription.verdict` for a consumer group."""
        return self._owner.call(lambda: self._events.verdict)

    @property
    def why(self) -> str:
        """The reason why :attr:`verdict` can no longer be ``complete``; empty if there is none."""
        return self._owner.call(lambda: self._events.why)

    @property
    def verdicts(self) -> list[Verdict]:
        """One delivery report for each topic, publisher and epoch. For a consumer group this raises TypeError."""
        return self._owner.call(lambda: self._outside_group("verdicts").verdicts)

    def settle(self, timeout: float = 5.0) -> str:
        """Ask the hub which events exist, and wait until each has arrived or is known to be lost. In a consumer group,
        wait until the group has no events left.

        Args:
            timeout: Seconds to wait. A timeout raises nothing.
        Returns:
            The :attr:`verdict`.
        """
        try:
            return self._owner.block(partial(self._events.settle, timeout))
        except Closed:
            return self.verdict

    def positions(self) -> dict[str, dict[str, tuple[str, int]]]:
        """Return the offsets up to which the program has read.

        Returns:
            A value that can be stored as JSON and passed as ``since=`` to resume, also in another process.
        Raises:
            TypeError: The subscription is a member of a consumer group.
        """
        return self._owner.call(self._outside_group("positions()").positions)

    def close(self) -> None:
        """End the subscription, which also ends a loop over it in another thread. This acknowledges nothing."""
        self.__exit__(None, None, None)

    def __enter__(self) -> Self:
        if isinstance(self._events, Readable):
            self._events._warn_if_ended()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._finalizer.alive and not self._owner.inherited:
            with suppress(Closed):  # the subscription has ended with its spoke
                self._owner.block(partial(self._events.__aexit__, kind, error, trace))
            self._finalizer.detach()

    def _outside_group(self, member: str) -> Subscription:
        if isinstance(self._events, GroupSubscription):
            raise TypeError(f"a consumer group has no {member}, because the hub stores its progress; use verdict")
        return self._events

    def _next(self, source: AsyncIterator[Event]) -> Event:
        with suppress(Closed):
            if (event := self._read(source, None)) is not None:
                return event
        raise StopIteration

    def _read(self, source: AsyncIterator[Event], timeout: float | None) -> Event | None:
        event = self._owner.block(partial(self._take, source, timeout))
        if isinstance(self._events, GroupSubscription):
            self._events.mark_turn()
        self._taken = None
        return event

    async def _take(self, source: AsyncIterator[Event], timeout: float | None) -> Event | None:
        if self._taken is not None:
            taken_from, event = self._taken
            if taken_from is source:
                return event
            self._taken = None
            event.retry(0)  # only a consumer group has several iterators, and a new one might acknowledge the event
        try:
            async with asyncio.timeout(None if timeout is None else max(timeout, MIN_WAIT)):
                event = await anext(source)
        except TimeoutError:
            return None
        except StopAsyncIteration:
            raise Closed("the subscription has ended") from None
        self._taken = source, event
        return event


class _LoopIterator:
    """The iterator of one ``for`` loop. Each has an async iterator of its own, by which a consumer group tells the next
    turn of a loop from a new loop."""

    def __init__(self, subscription: BlockingSubscription, source: AsyncIterator[Event]) -> None:
        self._subscription = subscription
        self._source = source

    def __iter__(self) -> _LoopIterator:
        return _LoopIterator(self._subscription, aiter(self._source))

    def __next__(self) -> Event:
        return self._subscription._next(self._source)
