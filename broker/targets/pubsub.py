"""Publish/subscribe on any event target, and the stream operators ``filter``, ``map`` and ``pipe``.

A subscription is an async iterator with a bounded queue. Its listener is removed by ``aclose``, by leaving ``async
with``, or by dropping the last reference to it, as ``break`` does in ``async for x in pubsub.subscribe(...)``. A remote
target sends ``__subscribe`` for the first listener of a topic and ``__unsubscribe`` after the last, whichever
subscriptions they belong to.

A consumer that falls behind reads the queued events and then gets SlowConsumer. If the target fails, the consumer gets
the target's error. Only a spoke's subscriptions order and repair events, and resume after a reconnect.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
import weakref
from collections import deque
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Mapping
from types import TracebackType
from typing import Any, Generic, Self, TypeVar

from broker.errors import BrokerError, SlowConsumer
from broker.protocol.headers import check_headers
from broker.runtime.owner_loop import OwnerLoop
from broker.targets.event_target import CLOSE, Event, EventTarget

__all__ = ["SUBSCRIPTION_EVENTS", "PubSub", "Stream", "TargetSubscription", "create_pubsub", "filter", "map", "pipe"]

SUBSCRIPTION_EVENTS = 1_024
"""The default limit on a subscription's unread events. graphql-yoga's Repeater has the same limit, but drops further
events silently."""

T = TypeVar("T")
U = TypeVar("U")


class Stream(AsyncIterator[T]):
    """An async iterator for a single consumer, which can be stopped with ``aclose`` or ``async with``."""

    async def aclose(self) -> None:
        """Stop the stream, so that iteration ends immediately. A second call does nothing."""
        raise NotImplementedError

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()


class _Queue(Generic[T]):
    """The bounded queue that a subscription's listener fills. It is a separate object so that the event target's
    reference to the listener does not keep the subscription alive."""

    __slots__ = ("_extract", "_limit", "_reader", "error", "finished", "items", "stop", "waiter")

    def __init__(self, extract: Callable[[Event], T], limit: int) -> None:
        self.items: deque[T] = deque()
        self.finished = False
        self.error: BrokerError | None = None
        self.waiter: asyncio.Future[None] | None = None
        self.stop: Callable[[], None] = _noop
        self._extract = extract
        self._limit = limit
        self._reader = OwnerLoop("this subscription").claim()

    def on_event(self, event: Event) -> None:
        if len(self.items) < self._limit:
            self.items.append(self._extract(event))
            self.wake()
            return
        self.finish(
            SlowConsumer(
                f"the reader of {event.type} fell {self._limit} events behind and its subscription was ended; "
                "read faster, or subscribe with a larger limit",
                pending=len(self.items) + 1,
            )
        )

    def on_target_closed(self, event: Event) -> None:
        self.finish(event.detail.error)

    def finish(self, error: BrokerError | None) -> None:
        """End the subscription's queue and remove its listener from the event target. The consumer reads the queued
        items and then gets ``error``, if there is one."""
        if not self.finished:
            self.finished = True
            self.error = error
            self.stop()
            self.stop = _noop  # break the reference cycle through the closure
            self.wake()

    def wake(self) -> None:
        """Wake the task that waits to read from the subscription's queue, which may run in another thread than the
        listener."""
        self._reader.post(self._wake)

    def _wake(self) -> None:
        if self.waiter is not None and not self.waiter.done():
            self.waiter.set_result(None)


def _noop() -> None:
    """Do nothing. This is a subscription queue's ``stop`` function while it has no listener to remove."""


class TargetSubscription(Stream[T]):
    """An async iterator over the events of one topic or pattern on an event target. It queues events from its creation,
    before the first read."""

    def __init__(self, target: EventTarget, type: str, extract: Callable[[Event], T], limit: int) -> None:
        if limit < 1:
            raise ValueError(f"limit must be at least 1; got {limit}")
        queue = self._queue = _Queue(extract, limit)
        on_event = queue.on_event
        on_close = queue.on_target_closed
        target.add_event_listener(type, on_event)
        target.add_event_listener(CLOSE, on_close)

        def stop() -> None:
            target.remove_event_listener(type, on_event)
            target.remove_event_listener(CLOSE, on_close)

        queue.stop = stop
        if queue.finished:  # the target was closed already
            stop()
        weakref.finalize(self, _stop_on_loop, asyncio.get_running_loop(), threading.get_ident(), stop).atexit = False

    @property
    def queued(self) -> int:
        """The number of events that have been received but not yet read."""
        return len(self._queue.items)

    async def __anext__(self) -> T:
        queue = self._queue
        while not queue.items:
            if queue.finished and not queue.items:  # another thread may just have added the last one
                error = queue.error
                queue.error = None
                raise error or StopAsyncIteration
            if queue.waiter is not None:
                raise RuntimeError(
                    "a subscription can have only one reader at a time; subscribe again for a second reader"
                )
            queue.waiter = asyncio.get_running_loop().create_future()
            try:
                await queue.waiter
            finally:
                queue.waiter = None
        return queue.items.popleft()

    async def aclose(self) -> None:
        self._queue.items.clear()
        self._queue.finish(None)
        self._queue.error = None


def _stop_on_loop(loop: asyncio.AbstractEventLoop, thread: int, stop: Callable[[], None]) -> None:
    """Call ``stop`` in the event loop's thread, which owns the listeners. A finalizer may run in any thread."""
    if threading.get_ident() == thread:
        stop()
    elif not loop.is_closed():
        loop.call_soon_threadsafe(stop)


class PubSub:
    """Publishes events to an event target, and subscribes to its events as async iterators.

    Args:
        event_target: The target that carries the events.
    """

    def __init__(self, event_target: EventTarget) -> None:
        self.event_target = event_target

    def publish(
        self, type: str, detail: Any = None, *, reliable: bool = True, headers: Mapping[str, str] | None = None
    ) -> bool:
        """Publish an event without waiting for its delivery.

        Args:
            type: The topic.
            detail: The payload.
            reliable: If False, the event may be lost or reordered.
            headers: Strings to send with the event, which receivers read as ``event.headers``; at most 8 KiB.
        Returns:
            False if the send queue is full and the event was not sent. Try again after the target's ``DRAIN`` event.
        Raises:
            TopicError: The topic is invalid.
            EventTooLarge: The encoded event exceeds the frame or datagram limit.
            ValueError: The payload cannot be serialised as JSON, or the headers are too large.
            TypeError: A header's name or value is not a string.
            Closed: The target is closed.
            ConnectionLost: The target has lost its connection.
        """
        meta = {"headers": checked} if headers is not None and (checked := check_headers(headers)) else None
        return self.event_target.dispatch_event(Event(type, detail, meta), reliable=reliable)

    def subscribe(self, type: str, *, limit: int = SUBSCRIPTION_EVENTS) -> TargetSubscription[Any]:
        """Subscribe to the payloads of a topic's events.

        Args:
            type: A topic or pattern.
            limit: The maximum number of unread events. Beyond it the subscription ends, and raises SlowConsumer after
                the queued events have been read.
        Returns:
            An async iterator of each event's ``detail``. Stop it with ``aclose`` or ``async with``.
        Raises:
            TopicError: The topic or pattern is invalid.
            ValueError: ``limit`` is less than 1.
        """
        return TargetSubscription(self.event_target, type, lambda event: event.detail, limit)

    def events(self, type: str, *, limit: int = SUBSCRIPTION_EVENTS) -> TargetSubscription[Event]:
        """Subscribe to whole events rather than payloads, for example to see which topic matched a pattern.

        Args:
            type: A topic or pattern.
            limit: The maximum number of unread events, as in :meth:`subscribe`.
        Returns:
            An async iterator of events. Stop it with ``aclose`` or ``async with``.
        Raises:
            TopicError: The topic or pattern is invalid.
            ValueError: ``limit`` is less than 1.
        """
        return TargetSubscription(self.event_target, type, lambda event: event, limit)


def create_pubsub(event_target: EventTarget) -> PubSub:
    """Add ``publish`` and ``subscribe`` to an event target.

    Args:
        event_target: Any event target. Several `PubSub` objects on one target share its subscriptions at the peer.
    Returns:
        A `PubSub` that uses the target.
    """
    return PubSub(event_target)


class _OperatorStream(Stream[U], Generic[T, U]):
    """A stream that applies ``step`` to each value of another stream. ``step`` returns whether to yield a result, and
    the result.

    It is not an async generator, because a dropped generator, and therefore its source, would be closed only in a later
    event loop iteration.
    """

    def __init__(self, source: AsyncIterable[T], step: Callable[[T], Awaitable[tuple[bool, U]]]) -> None:
        self._source = source.__aiter__()
        self._step = step
        self._stopped = False

    async def __anext__(self) -> U:
        while not self._stopped:
            keep, result = await self._step(await self._source.__anext__())
            if keep:
                return result
        raise StopAsyncIteration

    async def aclose(self) -> None:
        self._stopped = True
        close: Callable[[], Awaitable[None]] | None = getattr(self._source, "aclose", None)
        if close is not None:
            await close()


def filter(predicate: Callable[[T], bool | Awaitable[bool]]) -> Callable[[AsyncIterable[T]], Stream[T]]:
    """Create a stream operator that keeps only the values that satisfy a condition.

    Args:
        predicate: A plain or async function that returns True for the values to keep.
    Returns:
        An operator for `pipe`.
    """

    async def step(value: T) -> tuple[bool, T]:
        return await _maybe_await(predicate(value)), value

    return lambda source: _OperatorStream(source, step)


def map(function: Callable[[T], U | Awaitable[U]]) -> Callable[[AsyncIterable[T]], Stream[U]]:
    """Create a stream operator that transforms each value.

    Args:
        function: A plain or async function whose result replaces the value.
    Returns:
        An operator for `pipe`.
    """

    async def step(value: T) -> tuple[bool, U]:
        return True, await _maybe_await(function(value))

    return lambda source: _OperatorStream(source, step)


async def _maybe_await(result: U | Awaitable[U]) -> U:
    return await result if inspect.isawaitable(result) else result


def pipe(source: AsyncIterable[Any], *operators: Callable[[AsyncIterable[Any]], Stream[Any]]) -> Stream[Any]:
    """Apply stream operators to an async iterable, from left to right.

    The value types are deliberately ``Any``: the typed equivalent in ``@alkdev/pubsub`` takes 288 lines of overloads.

    Args:
        source: A subscription or any other async iterable.
        *operators: Operators such as those made by `filter` and `map`.
    Returns:
        The resulting stream. Stopping it also stops ``source``.
    """
    stream: AsyncIterable[Any] = source
    for operator in operators:
        stream = operator(stream)
    return stream if isinstance(stream, Stream) else _OperatorStream(stream, _identity)


async def _identity(value: Any) -> tuple[bool, Any]:
    return True, value
