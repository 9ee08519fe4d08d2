"""`Blocking`: the methods of `Client` and `Spoke.sync`. Each runs an async method on the spoke's event loop."""

from __future__ import annotations

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Generator, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar, cast, overload

from broker.errors import CallTimeout, Closed, ConnectionLost, Refused, Unreachable
from broker.events import Event
from broker.protocol.calls.caller import DEFAULT_TIMEOUT, StrictTimeout, check_target
from broker.protocol.groups.policy import Backoff
from broker.protocol.timeouts import CONNECT_TIMEOUT, ProgressTimeout, StepTimeout, time_left
from broker.runtime.files import StrPath
from broker.runtime.owner_loop import OwnerLoop
from broker.spoke.blocking.subscription import BlockingSubscription
from broker.spoke.calls.client import RollCall
from broker.spoke.direct.manager import Neighbour
from broker.spoke.files.limit_rate import read_limit_rate
from broker.spoke.files.results import Installer, Progress, ReceivedFile, SentFile
from broker.spoke.groups.subscription import GroupSubscription
from broker.spoke.link.link import Link
from broker.spoke.outboxes.outbox import OUTBOX_BYTES, BlockingOutbox
from broker.spoke.reports.receipts import Receipts
from broker.spoke.topics.publisher import Published
from broker.spoke.topics.subscription import Policy, Since, Subscription

if TYPE_CHECKING:
    from broker.spoke.outboxes.manager import OutboxManager

__all__ = ["AsyncSpoke", "Blocking", "SpokeMethods"]

T = TypeVar("T")

PUBLISH_TIMEOUT: Final = ProgressTimeout(10.0)
"""Shorter than that of a flush, so that a request fails before its web server kills the worker, typically at 30 s."""
CALL_TIMEOUT: Final = StepTimeout(DEFAULT_TIMEOUT)
REGISTER_TIMEOUT: Final = 10.0
"""Seconds that `Blocking.subscribe` waits for the hub's answer after it has lost the connection."""


class AsyncSpoke(Protocol):
    """The members of `Spoke` that the blocking methods use. That class imports this module."""

    _link: Link
    _owner: OwnerLoop
    _middleware: tuple[Any, ...]

    @property
    def connected(self) -> bool: ...
    def _manage_outboxes(self) -> OutboxManager: ...
    def neighbours(self) -> list[Neighbour]: ...
    def start(self, *args: Any, **options: Any) -> None: ...
    def subscribe(self, *args: Any, **options: Any) -> Subscription | GroupSubscription: ...
    def stream(self, *args: Any, **options: Any) -> AsyncIterator[Any]: ...
    async def wait_connected(self, timeout: float) -> None: ...
    async def publish(self, *args: Any, **options: Any) -> Published: ...
    async def receipts(self, *args: Any, **options: Any) -> Receipts: ...
    async def call(self, *args: Any, **options: Any) -> Any: ...
    async def roll_call(self, *args: Any, **options: Any) -> RollCall: ...
    async def send_file(self, *args: Any, **options: Any) -> SentFile: ...
    async def receive_file(self, *args: Any, **options: Any) -> ReceivedFile: ...
    async def follow_file(self, *args: Any, **options: Any) -> None: ...


class Blocking(ABC):
    """The blocking methods of `Client` and `Spoke.sync`. Any number of threads may use them at the same time.

    Without a connection to the hub, a method first waits for one: for 10 s, or within the ``timeout`` that it is given.
    It then raises Unreachable, or Refused if the hub does not admit the spoke. In both cases nothing was sent.
    """

    @abstractmethod
    def _spoke(self) -> AsyncSpoke:
        """Return the spoke to use."""

    @abstractmethod
    def _loop(self) -> OwnerLoop:
        """Return the event loop on which the spoke runs."""

    async def _start_outboxes(self, spoke: AsyncSpoke) -> OutboxManager:
        """Prepare the spoke for sending outboxes, without waiting for a connection."""
        return spoke._manage_outboxes()

    async def _connect(self, spoke: AsyncSpoke, timeout: float) -> None:
        spoke._link.hurry(min(timeout, CONNECT_TIMEOUT))
        try:
            await spoke.wait_connected(timeout)
        except ConnectionLost as error:  # the latest failure, until the first dial after it has ended
            raise Unreachable(f"no connection to the hub within {timeout:g} s: {error}") from error

    async def _reach_hub(self, spoke: AsyncSpoke, timeout: Any, operation: str | None = None) -> Any:
        """Wait until the spoke is connected or can call ``operation`` directly, and return the rest of ``timeout``."""
        if spoke.connected or any(operation in neighbour.operations for neighbour in spoke.neighbours()):
            return timeout
        if timeout is None or timeout is PUBLISH_TIMEOUT or timeout is CALL_TIMEOUT:
            await self._connect(spoke, CONNECT_TIMEOUT)
            return timeout
        begun = monotonic()
        await self._connect(spoke, timeout)
        return time_left(timeout, monotonic() - begun)

    def _run(
        self, work: Callable[[AsyncSpoke, Any], Awaitable[T]], timeout: float | None, operation: str | None = None
    ) -> T:
        if isinstance(timeout, str):  # as from an environment variable
            raise TypeError(f"timeout must be a number of seconds, not {timeout!r:.60}")
        spoke = self._spoke()

        async def connected() -> T:
            return await work(spoke, await self._reach_hub(spoke, timeout, operation))

        return self._loop().block(connected)

    def wait_connected(self, timeout: float = CONNECT_TIMEOUT) -> None:
        """Wait until there is a connection to the hub, for example in a readiness check. No other method needs this.

        Args:
            timeout: Seconds to wait. The default, 10 s, is extended on a slow link, as for `connect`.
        Raises:
            Unreachable: The hub did not answer in time.
            Refused: The hub does not admit this identity.
            TicketError: The ticket is missing or cannot be read.
            Closed: The client or spoke is closed.
        """
        self._loop().block(partial(self._connect, self._spoke(), timeout))

    def publish(
        self,
        topic: str,
        detail: Any = None,
        *,
        carrier: str = "auto",
        timeout: float = PUBLISH_TIMEOUT,
        id: str | None = None,
        key: str | None = None,
        ttl: float | timedelta | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Published:
        """Publish an event, and wait until the hub has acknowledged it. On a durable topic it is then stored.

        Args:
            topic: Topic name, without wildcards.
            detail: Payload; must be serialisable as JSON.
            carrier: Delivery mode, as for `Spoke.publish`. A datagram is sent once, and not acknowledged.
            timeout: Seconds for connecting and for the acknowledgement together. By default each has 10 s, and more
                while a slow link makes progress.
            id: An id of your choice, which subscribers read as ``event.id``.
            key: Ordering key. A consumer group processes events with the same key in order.
            ttl: Seconds, or a timedelta, from arrival at the hub until the stored event expires.
            headers: Strings to send with the event, which subscribers read as ``event.headers``.
        Returns:
            The event's epoch and sequence number; ``("", 0)`` for a datagram.
        Raises:
            Unreachable: There was no connection in time. The event was not sent, and never will be.
            CallTimeout: There was no acknowledgement in time. The event may have arrived, or may still arrive.
            AccessDenied: The hub refused the event.
            EventTooLarge: The event exceeds the frame or datagram limit.
            TopicError: The topic is invalid.
            Closed: The client or spoke is closed.
        """
        options: dict[str, Any] = {"carrier": carrier, "id": id, "key": key, "ttl": ttl, "headers": headers}
        confirm = carrier != "datagram"
        return self._run(
            lambda spoke, left: spoke.publish(topic, detail, timeout=left, confirm=confirm, **options), timeout
        )

    def outbox(self, path: StrPath, *, max_bytes: int = OUTBOX_BYTES, adopt: bool = False) -> BlockingOutbox:
        """Open a file that keeps events until the hub has acknowledged them.

        Unlike the other methods, this does not wait for a connection. The events are sent whenever there is one.

        Args:
            path: The file, which is created if necessary. Its directory must exist. A damaged one is set aside and
                reported, and its readable events are sent.
            max_bytes: The size of the file at which ``add`` raises; 256 MiB by default.
            adopt: Send the events that another key has left in the file, under this key.
        Returns:
            The outbox. It is closed with the client or spoke at the latest.
        Raises:
            OutboxError: The file is already open, is not an outbox, has a later format, or cannot be written.
            ValueError: No ``secret`` was given, or ``max_bytes`` is invalid.
            TicketError: The ticket is missing or cannot be read.
        """
        spoke = self._spoke()
        manager = self._loop().block(partial(self._start_outboxes, spoke))
        return BlockingOutbox(manager, manager.open_file(path, max_bytes, adopt), spoke._middleware, self._loop)

    def receipts(
        self,
        topic: str,
        event: Published | None = None,
        last: Published | None = None,
        *,
        timeout: float = 0.0,
        max_offline: float | None = None,
        fail_fast: bool = False,
    ) -> Receipts:
        """Ask the hub which subscribers have received an event or a file.

        Args:
            topic: The event's topic.
            event: What :meth:`publish` returned. None asks for the topic's newest file or event, whoever sent it.
            last: A later event on the topic. A subscriber then needs all events from ``event`` to ``last``.
            timeout: Seconds to wait for subscribers, once there is a connection. With 0 the current state is returned.
            max_offline: Leave out subscribers that have been offline for this long, as for `Spoke.receipts`.
            fail_fast: End the wait as soon as a receiver of this file has the step ``failed``.
        Returns:
            The state of each subscriber, also after the timeout. Check ``complete``.
        Raises:
            Unreachable: There was no connection within 10 s.
            CallError: The query failed, as for `Spoke.receipts`.
            Closed: The client or spoke is closed.
        """
        return self._run(
            lambda spoke, _: spoke.receipts(
                topic, event, last, timeout=timeout, max_offline=max_offline, fail_fast=fail_fast
            ),
            None,
        )

    @overload
    def call(
        self,
        operation: str,
        input: Any = None,
        *,
        timeout: float = CALL_TIMEOUT,
        result: type[T],
        headers: Mapping[str, str] | None = None,
        to: str | None = None,
    ) -> T: ...

    @overload
    def call(
        self,
        operation: str,
        input: Any = None,
        *,
        timeout: float = CALL_TIMEOUT,
        result: Any = None,
        headers: Mapping[str, str] | None = None,
        to: str | None = None,
    ) -> Any: ...

    def call(
        self,
        operation: str,
        input: Any = None,
        *,
        timeout: float = CALL_TIMEOUT,
        result: Any = None,
        headers: Mapping[str, str] | None = None,
        to: str | None = None,
    ) -> Any:
        """Call an operation and return its output. The call runs at most once.

        Args:
            operation: The operation's id.
            input: The input; must be serialisable as JSON. For a typed operation, a dict of its arguments.
            timeout: Seconds for connecting and for the response together. By default they have 10 s and 30 s.
            result: A type to convert the output to: a pydantic model, a dataclass, or any type built from JSON.
            headers: Strings to send with the call, which the handler reads as ``call.headers``.
            to: The name or NodeId of the one spoke that is to answer. The call runs there or fails.
        Returns:
            The output, as an instance of ``result`` if that is given.
        Raises:
            Unreachable: There was no connection in time. The call was not sent.
            CallError: The call failed, as for `Spoke.call`.
            Closed: The client or spoke is closed.
        """
        options = {"result": result, "headers": headers, **_target(operation, to)}
        return self._run(
            lambda spoke, left: spoke.call(operation, input, timeout=_strict(left), **options),
            timeout,
            None if to else operation,
        )

    @overload
    def stream(
        self,
        operation: str,
        input: Any = None,
        *,
        timeout: float | None = None,
        window: int = 256,
        result: type[T],
        headers: Mapping[str, str] | None = None,
        to: str | None = None,
    ) -> Generator[T, None, None]: ...

    @overload
    def stream(
        self,
        operation: str,
        input: Any = None,
        *,
        timeout: float | None = None,
        window: int = 256,
        result: Any = None,
        headers: Mapping[str, str] | None = None,
        to: str | None = None,
    ) -> Generator[Any, None, None]: ...

    def stream(
        self,
        operation: str,
        input: Any = None,
        *,
        timeout: float | None = None,
        window: int = 256,
        result: Any = None,
        headers: Mapping[str, str] | None = None,
        to: str | None = None,
    ) -> Generator[Any, None, None]:
        """Call a streaming operation and iterate over its outputs. The call is sent at the first read.

        Args:
            operation: The id of a streaming operation, such as a generator function.
            input: The input; must be serialisable as JSON.
            timeout: Seconds for the whole stream. With None it lasts as long as both ends stay connected.
            window: The most outputs that are sent ahead of the reader.
            result: A type to convert each output to, as for :meth:`call`.
            headers: Strings to send with the call, which the handler reads as ``call.headers``.
            to: The name or NodeId of the one spoke that is to answer. The call runs there or fails.
        Returns:
            A generator of the outputs, which raises the errors of :meth:`call`. Closing or discarding it aborts the
            call.
        Raises:
            Unreachable: There was no connection in time.
            Closed: The client or spoke is closed.
        """
        options = {"window": window, "result": result, "headers": headers, **_target(operation, to)}

        async def prepare(spoke: AsyncSpoke, left: float | None) -> AsyncIterator[Any]:
            return spoke.stream(operation, input, timeout=_strict(left), **options)

        outputs = cast(AsyncGenerator[Any, None], self._run(prepare, timeout, None if to else operation))
        return self._keep_alive(self._loop().iterate_blocking(outputs))

    def _keep_alive(self, outputs: Generator[T, None, None]) -> Generator[T, None, None]:
        """Yield a stream's outputs from a generator that refers to this object, since a discarded `Client` closes."""
        yield from outputs

    def roll_call(
        self,
        operation: str,
        input: Any = None,
        *,
        timeout: float = 1.0,
        result: Any = None,
        headers: Mapping[str, str] | None = None,
    ) -> RollCall:
        """Call an operation on every spoke that offers it, and collect the answers (scatter-gather).

        Args:
            operation: The operation's id.
            input: The input; must be serialisable as JSON.
            timeout: Seconds to wait for answers, once there is a connection.
            result: A type to convert each output to, as for :meth:`call`.
            headers: Strings to send with the call, which the handler reads as ``call.headers``.
        Returns:
            Each spoke's output or error, and the spokes that did not answer in time.
        Raises:
            Unreachable: There was no connection within 10 s. The call was not sent.
            CallError: The call as a whole failed, as for `Spoke.roll_call`.
            Closed: The client or spoke is closed.
        """
        # No `StrictTimeout`: the hub ends the call at the deadline, and giving up before that would lose all answers.
        return self._run(
            lambda spoke, _: spoke.roll_call(operation, input, timeout=timeout, result=result, headers=headers), None
        )

    def subscribe(
        self,
        *patterns: str,
        since: Since = None,
        policy: Policy = "block",
        max_block: float | None = None,
        carrier: str = "auto",
        group: str | None = None,
        in_order: bool = False,
        max_attempts: float | None = None,
        backoff: Backoff | None = None,
        timeout: float | None = None,
    ) -> BlockingSubscription:
        """Subscribe to topics, and wait until the hub has registered the subscription.

        Args:
            *patterns: Topic names, or patterns in which ``*`` matches one token and a final ``>`` one or more.
            since: Where to start: None for now, "start", "last", a datetime, a timedelta (that long ago), a sequence
                number, or saved positions.
            policy: What happens when unread events fill the queue: "block", "drop_oldest" or "disconnect".
            max_block: Seconds for which this subscriber may delay publishers. None uses the hub's setting.
            carrier: Delivery mode, as for `Spoke.subscribe`.
            group: Consumer group to join. Each subscription is one member, which processes one event at a time.
            in_order: Process all events of the group one at a time; other members stand by.
            max_attempts: Attempts after which an event of the group becomes a dead letter; ``math.inf`` for no limit.
                The hub stores this and the next two settings with the group, for all members. None changes nothing.
            backoff: Seconds before each retry, or a list for the first, second and further retries, whose last repeats.
            timeout: Seconds for which a job may take, after which its attempt has failed; ``math.inf`` for no limit.
        Returns:
            The subscription, which is an iterator and a context manager.
        Raises:
            Unreachable: There was no connection in time.
            CallTimeout: The hub did not confirm the subscription in an hour, or within 10 s of a lost connection.
            AccessDenied: The hub does not allow the subscription.
            TopicError: A pattern or the group is invalid.
            ValueError: An argument is invalid, or conflicts with another one.
            Closed: The client or spoke is closed.
        """
        options: dict[str, Any] = {"since": since, "policy": policy, "max_block": max_block, "carrier": carrier}
        options |= {"max_attempts": max_attempts, "backoff": backoff, "timeout": timeout}
        loop = self._loop()
        # Not the task's result, since a task can outlive its use, and a subscription must end when it is discarded.
        started: list[BlockingSubscription] = []

        async def start(spoke: AsyncSpoke, _: None) -> None:
            events = spoke.subscribe(*patterns, group=group, in_order=in_order, **options)
            await events.__aenter__()
            if isinstance(events, Subscription):  # entering a consumer group has already waited for the hub
                await _wait_registered(events)
            started.append(BlockingSubscription(loop, events, self))

        self._run(start, None)
        return started.pop()

    def send_file(
        self, topic: str, path: StrPath, *, label: str | None = None, progress: Progress | None = None
    ) -> SentFile:
        """Publish a file, and wait until the hub has acknowledged it.

        Args:
            topic: Topic name. Publish nothing else to it.
            path: The file. It must not change until this method returns.
            label: A name for this version, of up to 64 characters, which receipts show.
            progress: Called in the spoke's thread with the acknowledged bytes and the file's size.
        Returns:
            The file's size and hash, and its first and last event for :meth:`receipts`.
        Raises:
            Unreachable: There was no connection within 10 s. Nothing was sent.
            BrokerError: The transfer failed, as for `Spoke.send_file`.
        """
        return self._run(lambda spoke, _: spoke.send_file(topic, path, label=label, progress=progress), None)

    def receive_file(
        self,
        topic: str,
        path: StrPath,
        *,
        until_changed: bool = False,
        timeout: float | None = None,
        progress: Progress | None = None,
        limit_rate: float | str | None = None,
    ) -> ReceivedFile:
        """Replace a path atomically with the newest file of a topic, or wait for the first.

        Args:
            topic: Topic name.
            path: The file to create or replace. Its directory must exist.
            until_changed: Wait for a file that differs from the one at the path, also while none can be had.
            timeout: Seconds for connecting and receiving together. None waits for the file indefinitely.
            progress: Called in the spoke's thread with the bytes that have arrived and the file's size.
            limit_rate: The most bytes a second in each direction, as a number or a text such as ``"500kB"``.
        Returns:
            The file's size, hash and sender, and whether the path has changed.
        Raises:
            Unreachable: There was no connection in time.
            BrokerError: The transfer failed, as for `Spoke.receive_file`.
        """
        rate = read_limit_rate(limit_rate)
        options: dict[str, Any] = {"until_changed": until_changed, "progress": progress, "limit_rate": rate}
        return self._run(lambda spoke, left: spoke.receive_file(topic, path, timeout=left, **options), timeout)

    def follow_file(
        self,
        topic: str,
        path: StrPath,
        install: Installer | None = None,
        *,
        progress: Progress | None = None,
        limit_rate: float | str | None = None,
        may_postpone: bool = True,
    ) -> None:
        """Keep a path at the newest file of a topic, and install each, until the client or spoke closes.

        Unlike the other methods, this waits indefinitely for a connection.

        Args:
            topic: Topic name.
            path: The file to create or replace. Its directory must exist.
            install: Installs the file, as for `Spoke.follow_file`. It runs in another thread, and may use this client.
            progress: Called in the spoke's thread with the bytes that have arrived and the file's size.
            limit_rate: The most bytes a second in each direction, as a number or a text such as ``"500kB"``.
            may_postpone: If False, a `Postpone` from ``install`` is a failure like any other exception.
        Raises:
            BrokerError: The path or the topic cannot be used, as for `Spoke.follow_file`.
        """
        rate = read_limit_rate(limit_rate)
        spoke = self._spoke()
        with suppress(Refused):  # the spoke keeps trying
            self.wait_connected(math.inf)
        with suppress(Closed):  # the event loop may end before the receiver has finished its work on the disk
            follow = partial(spoke.follow_file, topic, path, install)
            self._loop().block(partial(follow, progress=progress, limit_rate=rate, may_postpone=may_postpone))

    def ack(self, event: Event, timeout: float | None = 30.0) -> None:
        """Acknowledge a consumer group's event and wait until the hub has stored that; the blocking `Event.ack`.

        Args:
            event: The event. For one that no consumer group delivered, this does nothing.
            timeout: Seconds to wait for the hub's confirmation; None waits indefinitely.
        Raises:
            CallTimeout: No confirmation in time. The acknowledgement may still be stored.
            Closed: The subscription ended first.
        """
        self._loop().block(partial(event.ack, timeout))


class SpokeMethods(Blocking):
    """The blocking methods of a spoke that the program runs itself."""

    def __init__(self, spoke: AsyncSpoke) -> None:
        self._app = spoke

    def _spoke(self) -> AsyncSpoke:
        return self._app

    def _loop(self) -> OwnerLoop:
        return self._app._owner


def _target(operation: str, to: str | None) -> dict[str, Any]:
    """Return the argument ``to`` only if it is given, because a subclass may override the methods without it."""
    return {} if to is None else {"to": check_target(operation, to)}


def _strict(timeout: Any) -> Any:
    """Return a call's timeout in the form that is kept even if the hub is silent. Other values are left as they are."""
    return StrictTimeout(timeout) if isinstance(timeout, float | int) else timeout


async def _wait_registered(events: Subscription) -> None:
    """Raise, and end a subscription that has been entered, if the hub has refused it or has gone without an answer."""
    limit = asyncio.timeout(REGISTER_TIMEOUT)
    try:
        async with limit:
            await events.wait_registered()
    except BaseException as error:
        await events.__aexit__(None, None, None)
        if isinstance(error, TimeoutError) and limit.expired():
            patterns = ", ".join(events.patterns)
            raise CallTimeout(
                f"the hub has not confirmed the subscription to {patterns} before its connection ended"
            ) from None
        raise
