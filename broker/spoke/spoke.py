"""`Spoke` and `connect`: the client API for calls, publishing and subscribing, over one connection that reconnects.

The components that do the work are built in runtime.py.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import PurePath
from random import Random, SystemRandom
from typing import TYPE_CHECKING, Any, Literal, TypeVar, overload

from broker import _gossip_ext as ext
from broker.discovery.ticket_file import TicketFile, read_ticket
from broker.errors import Closed, Unreachable
from broker.protocol.codec import encode
from broker.protocol.connect_timeout import CONNECT_TIMEOUT, StepTimeout
from broker.protocol.groups.messages import Presence
from broker.protocol.progress_timeout import ProgressTimeout
from broker.protocol.registration import MAX_OPERATIONS, check_size
from broker.protocol.ticket import Ticket
from broker.protocol.topics.patterns import check_pattern
from broker.protocol.topics.retention import event_options
from broker.runtime.clock import Clock, SystemClock
from broker.spoke.calls.client import Answer, RollCall
from broker.spoke.calls.offering import Offering
from broker.spoke.calls.operations import Offer
from broker.spoke.calls.server import CallEndedListener, parent_call
from broker.spoke.direct.manager import Neighbour
from broker.spoke.draining import LEAVE_TIMEOUT
from broker.spoke.gossip.swarms import JOIN_TIMEOUT
from broker.spoke.groups.presence import Will, is_crash
from broker.spoke.groups.subscription import GroupSubscription
from broker.spoke.link.network import Network, bind_for_ticket
from broker.spoke.listening import listening_ticket
from broker.spoke.misuse import WrongTypeError
from broker.spoke.options import SpokeOptions
from broker.spoke.reports.receipts import Receipts, fetch_receipts
from broker.spoke.runtime import SpokeRuntime
from broker.spoke.topics.foreign_subscription import ForeignSubscription
from broker.spoke.topics.listeners import Listener, TopicListeners
from broker.spoke.topics.progress import hard_if_cancelled
from broker.spoke.topics.publisher import Published, check_carrier
from broker.spoke.topics.subscription import Policy, Since, Subscription
from broker.transport import Stats

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

    from broker.spoke.metrics import MetricsExporter

__all__ = ["Spoke", "connect"]

log = logging.getLogger("broker.spoke")

DEFAULT_TIMEOUT = 30.0
DEFAULT_FLUSH_TIMEOUT = ProgressTimeout(DEFAULT_TIMEOUT)
DEFAULT_LEAVE_TIMEOUT = ProgressTimeout(LEAVE_TIMEOUT)
START_POLL = 0.005
"""Seconds between checks whether a spoke has started, which it may do in any thread."""

T = TypeVar("T")


def _resolve_alias(name: str, value: T | None, alias: str, alias_value: T | None) -> T | None:
    """Return the value of an argument that has two spellings, or None if it was given under neither."""
    if value is not None and alias_value is not None and value != alias_value:
        raise ValueError(f"{name}={value!r} conflicts with its alias {alias}={alias_value!r}; pass only {name}")
    return alias_value if value is None else value


class Spoke(Offering):
    """A client of a hub. It offers and calls operations (RPC), and publishes and subscribes to topics.

    For a service, create a spoke, declare handlers with :meth:`operation` and :meth:`on`, and await :meth:`run`. For a
    short session, use :func:`connect`. A spoke reconnects by itself.

    A spoke belongs to the event loop that started it. Its async methods can be awaited on any other loop, in any
    thread: they are handed to the spoke's loop, which must be running. A subscription is read on the loop that created
    it, and a consumer group on the spoke's loop.

    Args:
        name: A label for listings, logs and :meth:`direct`.
        secret: The 32-byte secret key from which the spoke's NodeId is derived. None generates a new identity.
        options: Connection and buffer settings.
        presence: Have the hub publish on ``hub.presence.NODEID`` whether this spoke is online.
        will: An event for the hub to publish if this spoke disappears without being closed. Implies ``presence``.
        network: Opens the transport; for tests.
        clock: The source of time and timers; for tests.
        chance: The random number generator; for tests.
    """

    def __init__(
        self,
        name: str | None = None,
        *,
        secret: bytes | None = None,
        options: SpokeOptions | None = None,
        presence: bool = False,
        will: Will | None = None,
        network: Network = bind_for_ticket,
        clock: Clock | None = None,
        chance: Random | None = None,
    ) -> None:
        super().__init__()
        if will and not hasattr(will, "presence"):
            raise WrongTypeError(f"will must be a Will, such as Will(topic, detail); got {will!r:.80}")
        self.network, self._clock, self._rng = network, clock or SystemClock(), chance or SystemRandom()
        self.name = name
        self.options = options or SpokeOptions()
        self._secret = secret or ext.generate_secret()
        self._presence = will.presence() if will else Presence() if presence else None
        self._listeners = TopicListeners(self.subscribe, self._count_listener_error)
        self._call_observers: list[CallEndedListener] = []
        self._call_listener: CallEndedListener | None = None
        self._exporter: MetricsExporter | None = None
        self._build_runtime()

    def _build_runtime(self) -> None:
        self._runtime = runtime = SpokeRuntime(
            secret=self._secret,
            options=self.options,
            name=lambda: self.name,
            offers=self._offers,
            listeners=self._listeners,
            call_observers=self._call_observers,
            presence=self._presence,
            network=lambda *args: self.network(*args),
            clock=self._clock,
            rng=self._rng,
        )
        self._link, self._calls, self._answers, self._directs = (
            runtime.link,
            runtime.calls,
            runtime.answers,
            runtime.directs,
        )
        self._publisher, self._subscriptions, self._datagrams = (
            runtime.publisher,
            runtime.subscriptions,
            runtime.datagrams,
        )
        self._swarms, self._repairs = runtime.swarms, runtime.repairs
        self._owner = runtime.owner
        if self._exporter is not None:
            self._exporter.follow(runtime)

    def _count_listener_error(self) -> None:
        self._runtime.listener_errors += 1

    # Declaring handlers.

    def on(
        self,
        pattern: str,
        *,
        group: str | None = None,
        since: Literal["start", "last"] | None = None,
        concurrency: int | None = None,
        in_order: bool = False,
        name: str | None = None,
        at_once: int | None = None,
    ) -> Callable[[Listener], Listener]:
        """Return a decorator that registers an async function as the handler of a topic's events.

        Without a group, the handler receives every matching event, one at a time, and its exceptions are logged. In a
        consumer group, returning acknowledges the event and raising has it retried.

        Args:
            pattern: Topic name, or a pattern in which ``*`` matches one token and a final ``>`` one or more.
            group: Consumer group to join, as in :meth:`subscribe`. The next three arguments require it.
            since: Where the group starts if it is new: "start", "last", or None for now.
            concurrency: Maximum number of events that the handler processes at a time; 1 by default.
            in_order: Process all events of the group one at a time; other members stand by.
            name: Alias of ``group``.
            at_once: Alias of ``concurrency``.
        Returns:
            A decorator that returns the function unchanged. It raises TypeError if the function is not async.
        Raises:
            TopicError: The pattern or the group name is invalid.
            ValueError: An argument is invalid, requires a group, or differs from its alias.
        """
        group = _resolve_alias("group", group, "name", name)
        concurrency = _resolve_alias("concurrency", concurrency, "at_once", at_once)
        check_pattern(pattern)
        if group is not None:

            def join_group() -> GroupSubscription:
                groups = self._runtime.groups
                return groups.subscribe([pattern], group, since=since, concurrency=concurrency, in_order=in_order)

            join_group()  # raises for invalid arguments now, and sends nothing
        elif since or concurrency not in (None, 1) or in_order:
            raise ValueError("since, concurrency and in_order require a consumer group: pass group= to on()")

        def declare(listener: Listener) -> Listener:
            return self._owner.call(partial(add, listener))

        def add(listener: Listener) -> Listener:
            self._listeners.add(pattern, listener, None if group is None else join_group)
            self._offers_changed()
            return listener

        return declare

    def _add(self, offer: Offer) -> None:
        self._owner.call(partial(super()._add, offer))

    def _check_described(self, size: int) -> None:
        if self._link.up:
            rest = self._runtime.registration(offering=False)
            check_size(len(encode("hub.register", rest)) + size, self._link.max_frame_bytes)

    def _offers_changed(self) -> None:
        if self._link.up:
            self._link.coalesce(self._runtime.announce_offers)

    def configure(
        self, *, name: str | None = None, secret: bytes | None = None, options: SpokeOptions | None = None
    ) -> None:
        """Change the spoke's settings before it starts, for example to run a spoke that another module has created.

        Args:
            name: The new label, or None to keep the present one.
            secret: The new secret key, or None to keep the present one.
            options: The new options, or None to keep the present ones.
        """
        self.name = name or self.name
        self.options = options or self.options
        self._secret = secret or self._secret
        self._link.configure(self._secret, self.options)

    # Lifecycle.

    @property
    def node_id(self) -> str:
        """This spoke's NodeId, which is its public key in hexadecimal; empty before the spoke has started."""
        return self._link.node_id

    @property
    def hub_node_id(self) -> str:
        """The NodeId of the hub that this spoke is, or was last, connected to; empty before the first connection."""
        return self._link.hub_node_id

    @property
    def denied(self) -> frozenset[str]:
        """The ids of the operations that this spoke declared but cannot serve, because the hub does not allow them or
        they exceed the limit on operations per spoke."""
        return frozenset([*self._answers.denied, *self.operations[MAX_OPERATIONS:]])

    @property
    def connected(self) -> bool:
        """Whether the spoke is connected to a hub and registered with it now."""
        return self._link.up

    def trouble(self) -> str | None:
        """Return why the spoke is not connected, in one line; None if it is connected or no attempt has failed yet."""
        return self._link.failure_summary()

    def start(self, ticket: str | Ticket) -> None:
        """Start connecting in the background, and reconnect whenever the connection is lost.

        Call it inside a running event loop. It does nothing if the spoke has already started, and restarts one that was
        closed. Use :meth:`wait_connected` to wait for the connection.

        Args:
            ticket: The hub's ticket, ``"NODE_ID@HOST:PORT"``, its ``wss://`` URL, or ``"@FILE"`` for a file that holds
                one of these. If that hub is gone and another one has written its ticket to the file, the spoke connects
                to the new one.
        Raises:
            TicketError: The ticket or its file cannot be read.
            BindError: The local address cannot be bound.
            DeclarationError: The spoke's name or operations are invalid.
            TypeError: The ticket is neither a string nor a Ticket.
            RuntimeError: The spoke is running with another hub, or is being closed.
        """
        if not isinstance(ticket, str | Ticket):
            hint = (
                f"; to read the ticket from that file, pass {'@' + str(ticket)!r}"
                if isinstance(ticket, PurePath)
                else ""
            )
            raise WrongTypeError(f"ticket must be a string or a Ticket, not {type(ticket).__name__}{hint}")
        file = TicketFile.from_argument(ticket)
        parsed = file.read() if file else ticket if isinstance(ticket, Ticket) else Ticket.read(read_ticket(ticket))
        self._rebuild_if_closed()
        hub = self._link.hubs.primary
        if hub is None:
            self._bind(parsed)
            self._link.start(parsed, file)
        elif hub != parsed.node_id and not file:
            raise RuntimeError(f"this spoke is already running with hub {hub[:10]}; close it, or create another spoke")

    def listen(self) -> Ticket:
        """Start the spoke and wait in the background for a hub to dial it. This requires `SpokeOptions.accept`.

        Returns:
            The ticket for ``broker hub --dial``. Whoever has it can become this spoke's hub. It names the addresses of
            `SpokeOptions.advertise` and `SpokeOptions.bind`, and the spoke's relays.
        Raises:
            BindError: The local address cannot be bound.
            ValueError: An address in the options is malformed.
            RuntimeError: The spoke is being closed.
        """
        self._rebuild_if_closed()
        self._bind(None)
        return listening_ticket(self.node_id, self.endpoint, self.options, self._link.hub_admission.secret)

    def _bind(self, ticket: Ticket | None) -> None:
        if self._link.transport is None:
            if self.options is not self._link.options:
                self.configure()
            self._runtime.start(ticket)

    def _rebuild_if_closed(self) -> None:
        """Create new components and connection state for a closed spoke, so that it can start again."""
        if self._runtime.closing:
            raise RuntimeError("this spoke is being closed; await close() before starting it again")
        if self._runtime.closed.is_set():
            self._build_runtime()

    def run(self, ticket: str | Ticket, *, insist: bool = False) -> Coroutine[Any, Any, None]:
        """Start the spoke unless it is running, and serve until it is closed. Await the result; cancelling closes the
        spoke.

        Args:
            ticket: The hub's ticket or URL, as for :meth:`start`. For ``"@FILE"``, this waits until the file exists.
            insist: Keep trying even if the hub refuses the spoke before it was ever connected.
        Raises:
            Refused: The hub refused the spoke before it was ever connected, and ``insist`` is false.
            TicketError: The ticket cannot be read.
        """
        self._rebuild_if_closed()  # now, because a caller that creates a task may use the spoke before the task runs
        return self._run(ticket, insist)

    async def _run(self, ticket: str | Ticket, insist: bool) -> None:
        if self._owner.is_foreign():
            return await self._owner.run(partial(self._run, ticket, insist))
        runtime = self._runtime
        if file := TicketFile.from_argument(ticket):
            await file.wait(None, runtime.closed)
        if runtime.closed.is_set():
            return  # it was closed meanwhile
        self.start(ticket)
        try:
            await runtime.link.wait_closed(insist)
        except asyncio.CancelledError as error:
            runtime.presence.crashed |= not runtime.closing and is_crash(error)
            raise
        finally:
            if runtime.closing or runtime.closed.is_set():
                await runtime.closed.wait()
            else:
                await runtime.close(LEAVE_TIMEOUT)

    async def wait_connected(self, timeout: float | None = None) -> None:
        """Wait until the spoke is connected to a hub.

        Args:
            timeout: Seconds to wait; None waits indefinitely.
        Raises:
            Refused: The hub refused the spoke.
            Unreachable: The hub did not answer in time, or the spoke was not started.
            Closed: The spoke was closed.
        """
        if not self._owner.claimed:
            timeout = await self._wait_started(timeout)
        if self._owner.is_foreign():
            return await self._owner.run(partial(self.wait_connected, timeout))
        await self._link.wait_up(timeout)

    async def _wait_started(self, timeout: float | None) -> float | None:
        """Wait until the spoke has started or is closed, and return what is left of ``timeout``."""
        now = asyncio.get_running_loop().time
        deadline = now() + (math.inf if timeout is None else timeout)
        await asyncio.sleep(0)  # usually it is started by a task that was just created
        while not (self._owner.claimed or self._runtime.closed.is_set()):
            if now() >= deadline:
                raise Unreachable(
                    f"the spoke did not start within {timeout} s: it needs start() or run(), and a ticket"
                )
            await asyncio.sleep(START_POLL)
        return timeout and round(max(deadline - now(), 0), 3)

    async def drain(self, timeout: float) -> int:
        """Prepare for a graceful shutdown: accept no further calls or consumer group events, and finish those in
        progress.

        Args:
            timeout: Seconds to wait for running handlers.
        Returns:
            The number of handlers that had not finished by then. Those of calls are cancelled at the deadline, and
            those of consumer groups by :meth:`close`.
        """
        if self._owner.is_foreign():
            return await self._owner.run(partial(self.drain, timeout))
        return await self._runtime.drain(timeout)

    async def close(self, timeout: float = DEFAULT_LEAVE_TIMEOUT) -> None:
        """Send the remaining published events, cancel running handlers, and disconnect. Cancelling this disconnects
        immediately.

        Args:
            timeout: Seconds for the hub to acknowledge the published events. Those that remain are logged. The
                default, 3 s, counts only while they do not advance, unless the calling task has been cancelled.
        """
        runtime, timeout = self._runtime, hard_if_cancelled(timeout)
        if not runtime.owner.is_foreign():
            return await runtime.close(timeout)
        try:
            await runtime.owner.run_anywhere(partial(runtime.close, timeout), may_wait=True)
        except Closed:
            if not runtime.closed.is_set():  # else another close finished first, and the loop ended with it
                raise

    def _check_open(self) -> None:
        if self._runtime.closed.is_set():
            raise Closed("the spoke was closed")

    # Calling, publishing and subscribing.

    @overload
    async def call(self, operation: str, input: Any = None, *, timeout: float = DEFAULT_TIMEOUT) -> Any: ...
    @overload
    async def call(
        self, operation: str, input: Any = None, *, timeout: float = DEFAULT_TIMEOUT, result: type[T]
    ) -> T: ...
    async def call(
        self, operation: str, input: Any = None, *, timeout: float = DEFAULT_TIMEOUT, result: Any = None
    ) -> Any:
        """Call an operation and return its output (RPC, request/reply). The call runs at most once.

        Args:
            operation: The operation's id. Of the spokes that offer it, the least busy one answers.
            input: The input; must be serialisable as JSON. For a typed operation, a dict of its arguments.
            timeout: Seconds to wait for the response.
            result: A type to convert the output to: a pydantic model, a dataclass, or any type built from JSON.
        Returns:
            The output, as an instance of ``result`` if that is given.
        Raises:
            OperationNotFound: No connected spoke offers the operation.
            ValidationFailed: The input does not match the operation's schema, or the output does not match ``result``.
            CallTimeout: No response arrived in time.
            HubAway: There is no connection to the hub.
            CallError: The call failed otherwise; ``code`` says how. This is the base class of the errors above.
        """
        if self._owner.is_foreign():
            return await self._owner.run(partial(self.call, operation, input, timeout=timeout, result=result))
        route = self._runtime.shortcuts.find_route(operation)
        return await self._calls.call(
            operation, input, timeout=timeout, parent=parent_call(), route=route, result=result
        )

    def stream(
        self, operation: str, input: Any = None, *, timeout: float | None = None, window: int = 256, result: Any = None
    ) -> AsyncIterator[Any]:
        """Call a streaming operation and iterate over its outputs with ``async for``.

        Args:
            operation: The id of an operation of the kind "subscription", such as an async generator.
            input: The input; must be serialisable as JSON.
            timeout: Seconds for the whole stream. With None it lasts as long as both ends stay connected.
            window: The most outputs that are sent ahead of the reader.
            result: A type to convert each output to, as for :meth:`call`.
        Returns:
            An async iterator of the outputs. It raises the same errors as :meth:`call`.
        Raises:
            Closed: The spoke is closed.
        """
        self._check_open()
        find_route = partial(self._directs.find_route, operation, stream=True)
        options = {
            "timeout": timeout,
            "window": window,
            "parent": parent_call(),
            "find_route": find_route,
            "result": result,
        }
        return self._calls.stream(operation, input, **options)

    async def roll_call(
        self, operation: str, input: Any = None, *, timeout: float = 1.0, result: Any = None
    ) -> RollCall:
        """Call an operation on every spoke that offers it, and collect the answers (scatter-gather).

        A hub that does not support this gets an ordinary call, whose one answer carries the hub's NodeId.

        Args:
            operation: The operation's id.
            input: The input; must be serialisable as JSON.
            timeout: Seconds to wait for answers.
            result: A type to convert each output to, as for :meth:`call`.
        Returns:
            Each spoke's output or error, and the spokes that did not answer in time.
        Raises:
            CallError: The call as a whole failed, for example with AccessDenied or HubAway.
            Closed: The spoke is closed.
        """
        if self._owner.is_foreign():
            return await self._owner.run(partial(self.roll_call, operation, input, timeout=timeout, result=result))
        self._check_open()
        if not self._calls.hub_supports_roll_call:
            output = await self._calls.call(operation, input, timeout=timeout, parent=parent_call(), result=result)
            return RollCall([Answer(self.hub_node_id, None, output)])
        return await self._calls.roll_call(operation, input, timeout=timeout, parent=parent_call(), result=result)

    async def direct(self, spoke: str, *, timeout: float = 10.0) -> Neighbour:
        """Open a direct connection to another spoke, and keep it up as far as the hub and the network allow.

        Calls and streams of that spoke's operations then use it automatically, and go through the hub while it is down.

        Args:
            spoke: The other spoke's name or NodeId.
            timeout: Seconds to wait for the connection.
        Returns:
            The other spoke's NodeId, name and operations.
        Raises:
            CallError: The hub or the other spoke refused the request.
            Unreachable: No connection was established in time.
            Refused: The other spoke rejected the connection.
            Closed: This spoke is closed.
        """
        if self._owner.is_foreign():
            return await self._owner.run(partial(self.direct, spoke, timeout=timeout))
        self._check_open()
        return await self._directs.connect(spoke, timeout)

    def part(self, spoke: str) -> None:
        """Close a direct connection that :meth:`direct` opened. Does nothing if there is none.

        Args:
            spoke: The other spoke's name or NodeId.
        """
        self._owner.call(partial(self._directs.disconnect, spoke))

    def neighbours(self) -> list[Neighbour]:
        """Return the spokes to which this one has a usable direct connection now."""
        return self._directs.neighbours()

    async def publish(
        self,
        topic: str,
        detail: Any = None,
        *,
        carrier: str = "auto",
        timeout: float | None = None,
        id: str | None = None,
        key: str | None = None,
        ttl: float | None = None,
    ) -> Published:
        """Queue an event for sending. Call :meth:`flush` to wait for the hub's acknowledgement.

        Args:
            topic: Topic name, without wildcards.
            detail: Payload; must be serialisable as JSON.
            carrier: Delivery mode. "auto" lets the hub choose, "stream" sends to the hub only, "gossip" joins the
                topic's swarm first, "datagram" sends once, unacknowledged, and never waits.
            timeout: Seconds to wait while the send buffer is full; None waits indefinitely.
            id: Copied to ``meta["id"]``. Ignored for datagrams.
            key: Ordering key. A consumer group processes events with the same key in order.
            ttl: Seconds from arrival at the hub until the stored event expires.
        Returns:
            The event's epoch and sequence number; ``("", 0)`` for a datagram, and for an event that another thread
            publishes while the spoke's loop is blocked.
        Raises:
            CallTimeout: The send buffer stayed full.
            EventTooLarge: The event exceeds the frame or datagram limit.
            TopicError: The topic is invalid, or the hub does not support the gossip or ttl asked for.
            AccessDenied: The hub refused an earlier event on this topic and, asked again, still refuses the topic.
            ValueError: An argument is invalid, such as key or ttl with a datagram.
            Closed: The spoke is closed.
        """
        self._check_open()
        check_carrier(carrier)
        extra_meta = None if key is None and ttl is None else event_options(key, ttl, carrier)
        deferred = self._runtime.deferred
        if self._owner.is_foreign():
            return await deferred.hand_over(
                topic, detail, partial(self._publish, topic, carrier, id, extra_meta), timeout
            )
        if deferred.queue:
            await deferred.wait(timeout)
        return await self._publish(topic, carrier, id, extra_meta, detail, timeout)

    async def _publish(
        self,
        topic: str,
        carrier: str,
        id: str | None,
        extra_meta: dict[str, Any] | None,
        detail: Any,
        timeout: float | None,
    ) -> Published:
        if carrier == "datagram":
            return self._datagrams.publish(topic, detail)
        if carrier == "gossip" and not self._swarms.join_finished(topic):
            await self._swarms.join(topic, JOIN_TIMEOUT if timeout is None else min(timeout, JOIN_TIMEOUT))
        return await self._publisher.publish(
            topic, detail, timeout=timeout, stream_only=carrier == "stream", id=id, extra_meta=extra_meta
        )

    async def flush(self, timeout: float | None = DEFAULT_FLUSH_TIMEOUT) -> None:
        """Wait until the hub has acknowledged or refused every event published so far.

        A refusal is raised once, to the task or thread that published the event. If that one has ended, or if the
        caller has never published, it is raised here. The refused events are not sent again.

        Args:
            timeout: Seconds to wait; None waits indefinitely. The default, 30 s, counts only while the events do not
                advance, unless the calling task has been cancelled.
        Raises:
            AccessDenied: The hub refused events.
            EventTooLarge: Queued events exceed the limit of a hub that the spoke connected to later.
            CallTimeout: Events are still unacknowledged. The spoke goes on sending them.
            Closed: The spoke was closed first.
        """
        timeout = hard_if_cancelled(timeout)
        if self._owner.is_foreign():
            return await self._owner.run_anywhere(partial(self.flush, timeout), may_wait=False)
        await self._runtime.deferred.wait(timeout)
        await self._publisher.flush(timeout)

    async def receipts(
        self,
        topic: str,
        event: Published,
        last: Published | None = None,
        *,
        timeout: float = 0.0,
        max_offline: float | None = None,
    ) -> Receipts:
        """Ask the hub which subscribers have received an event that this spoke published.

        A receipt means that the event reached the subscribing spoke, not that its program has processed it.

        Args:
            topic: The event's topic.
            event: What :meth:`publish` returned.
            last: A later event on the topic. A subscriber then needs all events from ``event`` to ``last``.
            timeout: Seconds to wait for subscribers that are behind or offline, or for a first subscriber.
                With 0 the current state is returned.
            max_offline: Leave out subscribers that have been offline for this many seconds or longer.
        Returns:
            The state of each subscriber, also after the timeout. Check ``complete``.
        Raises:
            AccessDenied: This spoke may not publish to the topic.
            OperationNotFound: The hub is too old to support receipts.
            HubAway: There was no connection to the hub when the timeout passed.
            ValueError: The event is a datagram, or ``last`` does not follow it.
        """
        if self._owner.is_foreign():
            ask = partial(self.receipts, topic, event, last, timeout=timeout, max_offline=max_offline)
            return await self._owner.run(ask)
        self._check_open()
        for argument, value in (("event", event), ("last", last or event)):
            if not hasattr(value, "seq"):
                raise WrongTypeError(f"{argument} must be the Published that publish() returned; got {value!r:.80}")
        return await fetch_receipts(
            self._calls, self._runtime.reporter, topic, event, last or event, timeout=timeout, max_offline=max_offline
        )

    @overload
    def subscribe(
        self,
        *patterns: str,
        since: Since = None,
        policy: Policy = "block",
        max_block: float | None = None,
        carrier: str = "auto",
        patience: float | None = None,
    ) -> Subscription: ...
    @overload
    def subscribe(
        self,
        *patterns: str,
        group: str,
        since: Literal["start", "last"] | None = None,
        concurrency: int | None = None,
        in_order: bool = False,
        at_once: int | None = None,
    ) -> GroupSubscription: ...
    @overload
    def subscribe(
        self,
        *patterns: str,
        name: str,
        since: Literal["start", "last"] | None = None,
        concurrency: int | None = None,
        in_order: bool = False,
        at_once: int | None = None,
    ) -> GroupSubscription: ...
    def subscribe(
        self,
        *patterns: str,
        since: Any = None,
        policy: Policy = "block",
        max_block: float | None = None,
        carrier: str = "auto",
        group: str | None = None,
        concurrency: int | None = None,
        in_order: bool = False,
        patience: float | None = None,
        name: str | None = None,
        at_once: int | None = None,
    ) -> Subscription | GroupSubscription:
        """Create a subscription to topics. It starts when it is entered with ``async with``.

        Args:
            *patterns: Topic names, or patterns in which ``*`` matches one token and a final ``>`` one or more.
            since: Where to start: None for now, "start" to replay all that the hub has, "last" for each topic's newest
                event, a sequence number, or the result of `Subscription.positions`. A consumer group accepts the first
                three, and uses the value only when the group is created.
            policy: What happens when unread events fill the queue: "block" (delay publishers), "drop_oldest" or
                "disconnect". Not for consumer groups.
            max_block: Seconds for which this subscriber may delay publishers under the policy "block", from 0 to
                60. None uses the hub's ``topics.max_block``.
            carrier: Delivery mode. "auto" lets the hub choose. "gossip" joins each topic's swarm before it starts, and
                accepts no wildcards. "stream" keeps this spoke out of these swarms until it is closed. "datagram"
                receives datagrams only; the other modes receive them too (see :attr:`Event.reliable`).
            group: Consumer group to join. The hub stores the group's progress and delivers each event to one member,
                at least once.
            concurrency: Maximum number of events that this member processes at a time; 1 by default. Above 1, use
                `GroupSubscription.handle` instead of ``async for``. Events with the same key run one at a time.
            in_order: Process all events of the group one at a time; other members stand by.
            patience: Alias of ``max_block``.
            name: Alias of ``group``.
            at_once: Alias of ``concurrency``.
        Returns:
            A `GroupSubscription` if a group is given, otherwise a `Subscription`.
        Raises:
            TopicError: A pattern or the group name is invalid.
            ValueError: An argument is invalid, conflicts with another one, or differs from its alias.
            TypeError: Several patterns were passed as a list instead of one by one.
            Closed: The spoke is closed.
        """
        group = _resolve_alias("group", group, "name", name)
        concurrency = _resolve_alias("concurrency", concurrency, "at_once", at_once)
        max_block = _resolve_alias("max_block", max_block, "patience", patience)
        self._check_open()
        if not patterns:
            raise ValueError("subscribe() needs at least one pattern")
        for pattern in patterns:
            if isinstance(pattern, list | tuple | set):
                raise TypeError(f"a pattern must be a string; pass several one by one: subscribe(*{pattern!r})")
            check_pattern(pattern)
        check_carrier(carrier)
        if group is not None:
            if policy != "block" or carrier not in ("auto", "stream"):
                raise ValueError(
                    f"a consumer group reads the hub's store, so it takes no policy and no carrier; "
                    f"got policy={policy!r}, carrier={carrier!r}"
                )
            if self._owner.is_foreign() and asyncio._get_running_loop() is not None:
                log.warning(
                    "consumer group %s is joined outside the spoke's event loop, which is not safe; "
                    "read it on that loop, or declare a handler with on()",
                    group,
                )
            return self._runtime.groups.subscribe(
                patterns, group, since=since, concurrency=concurrency, in_order=in_order
            )
        if concurrency not in (None, 1) or in_order:
            raise ValueError("concurrency and in_order require a consumer group: pass group= to subscribe()")
        if carrier == "gossip" and (wild := [one for one in patterns if "*" in one or ">" in one]):
            raise ValueError(f"carrier 'gossip' takes the names of topics, not the pattern {wild[0]!r}")
        for pattern in patterns if carrier == "stream" else ():
            self._owner.call(partial(self._swarms.use_stream_only, pattern))
        make = partial(ForeignSubscription, self._owner) if self._owner.is_foreign() else Subscription
        return make(
            patterns,
            since=since,
            policy=policy,
            patience=max_block,
            bound=self.options.subscription_events,
            max_bytes=self.options.subscription_bytes,
            owner=self._subscriptions,
            gap_patience=self._subscriptions.repair_delays,
            gossip=carrier == "gossip",
            only_datagrams=carrier == "datagram",
        )

    # Metrics and statistics.

    def export_metrics(self, registry: CollectorRegistry | None = None) -> None:
        """Add this spoke's Prometheus metrics to a registry of ``prometheus_client``, which the application serves.

        Call it before or after the start; calling it again has no effect. The registry can be scraped from any thread,
        even while the spoke's event loop is blocked. It shows the sum of all spokes that export to it, and keeps the
        counts of closed ones.

        Args:
            registry: The registry. None uses the default one, ``prometheus_client.REGISTRY``.
        Raises:
            TypeError: ``registry`` is not a ``CollectorRegistry``.
            ValueError: The registry has another metric with the name of one of the spoke's, all of which begin with
                ``broker_``.
        """
        from broker.spoke.metrics import MetricsExporter

        def export() -> None:
            if self._exporter is None:
                self._exporter = MetricsExporter(self, self._runtime)
                self._update_call_observers()
            self._exporter.export_to(registry)

        self._owner.call(export)

    def counts(self) -> dict[str, int]:
        """Return this spoke's counters since it started.

        Returns:
            ``connects``: connections made to hubs. ``calls_running``: calls that it is answering now. ``published`` and
            ``received``: events. ``given_up``: published events that were dropped because they exceed the hub's size
            limit. ``datagrams_sent``, ``datagrams_unsent``, ``datagrams_received`` and ``datagrams_bad`` (malformed).
            ``dropped``: unread events that subscriptions discarded under the policy "drop_oldest". ``lost``: other
            events that they missed. ``listener_errors`` and ``group_errors``: failures of event handlers outside and in
            consumer groups.
        """
        return {
            "connects": self._link.connects,
            "calls_running": self._answers.running + self._directs.running,
            "published": self._publisher.published,
            "given_up": self._publisher.given_up,
            "received": self._subscriptions.received + self._runtime.groups.received,
            **self._datagrams.counts(),
            **self._subscriptions.loss_counts(),
            "listener_errors": self._runtime.listener_errors,
            "group_errors": self._runtime.groups.handler_errors,
        }

    def gossip_counts(self) -> dict[str, int]:
        """Return this spoke's gossip counters.

        Returns:
            The sums of ``Swarm.counters`` over its swarms, and the numbers of ``swarms`` and ``neighbours``.
            ``repairs_wanted``: repair requests that it made. ``repairs_asked`` and ``repairs_answered``: those that it
            received and answered. ``gone``: events published while the hub was disconnected that it can no longer send.
        """
        return {
            **self._swarms.counts(),
            **self._repairs.counts,
            "repairs_wanted": self._subscriptions.repairs,
            "gone": self._publisher.gone,
        }

    def direct_counts(self) -> dict[str, int]:
        """Return this spoke's counters for direct connections.

        Returns:
            ``connections``: direct connections now. ``shortcuts``: automatic direct routes that its calls use now.
            ``asked``, ``answered`` and ``denied``: calls made, answered and denied over direct connections. ``by_hub``:
            calls made through the hub. ``again``: direct calls that it resumed through the hub. ``resumed``: calls that
            their callers resumed here. ``forgotten``: calls that were stopped because nobody resumed them.
            ``refused_...``: rejected grants, by reason. ``cut``: connections that the hub revoked.
        """
        calls, directs = self._calls, self._directs
        own = {"connections": len(directs.neighbours()), "asked": calls.direct_count, "again": calls.resumed_count}
        own["shortcuts"] = len(self._runtime.shortcuts)
        return {**own, "by_hub": calls.started_count - calls.direct_count, **directs.resumer.counts, **directs.counts}

    def verdict_counts(self) -> dict[str, int]:
        """Count the event sequences (one per topic, publisher and epoch) in the open subscriptions by delivery status
        (verdict).

        Returns:
            The number of sequences that are complete, repaired, lost, pending and unknown.
        """
        return self._subscriptions.verdict_counts()

    def carrier(self, topic: str) -> str:
        """Return the delivery mode that a topic's events use to and from this spoke now.

        Args:
            topic: Topic name, without wildcards.
        Returns:
            "stream" (through the hub) or "gossip" (through the topic's swarm).
        """
        return "gossip" if self._swarms.carries(topic) else "stream"

    def on_call_ended(self, listener: Callable[[str, str, float], None]) -> None:
        """Set the function that is called after each call that this spoke has answered, replacing any previous one.

        Args:
            listener: Receives the operation's id, the call's result code, and its duration in seconds.
        """
        self._call_listener = listener
        self._update_call_observers()

    def _update_call_observers(self) -> None:
        observers = (self._exporter.on_call_ended if self._exporter else None, self._call_listener)
        self._call_observers[:] = [one for one in observers if one is not None]

    @property
    def endpoint(self) -> ext.Endpoint | None:
        """The Rust extension's iroh endpoint, for statistics; None before the start, after the close, and
        without iroh."""
        return self._link.endpoint

    def stats(self) -> Stats | None:
        """Return statistics of the connection to the hub, such as round-trip time and bytes; None while
        disconnected."""
        return self._link.stats()


@asynccontextmanager
async def connect(
    ticket: str | Ticket,
    *,
    name: str | None = None,
    secret: bytes | None = None,
    timeout: float | None = CONNECT_TIMEOUT,
    options: SpokeOptions | None = None,
    leave_timeout: float = DEFAULT_LEAVE_TIMEOUT,
    direct: bool | None = None,
    presence: bool = False,
    will: Will | None = None,
    network: Network = bind_for_ticket,
) -> AsyncIterator[Spoke]:
    """Connect a new spoke to a hub for the duration of an ``async with`` block.

    However the block ends, the events published in it are sent before the spoke disconnects.

    If the block ends with an ``Exception`` or a failing exit status, the hub publishes the ``will``. It also does if
    the block is cancelled because another task ends ``asyncio.run`` in that way. After any other cancellation, Ctrl-C
    or SIGTERM it does not.

    Args:
        ticket: The hub's ticket, its ``wss://`` URL, or ``"@FILE"`` for a file that holds the ticket or soon will.
        name: A label for listings, logs and :meth:`Spoke.direct`.
        secret: The 32-byte secret key from which the spoke's NodeId is derived. None generates a new identity.
        timeout: Seconds to wait for the connection; None waits indefinitely. The default, 10 s, starts again when a
            relay answers and when the hub does, so a slow link has up to 30 s.
        options: Connection and buffer settings.
        leave_timeout: Seconds for the hub to acknowledge the published events when the block ends. The default,
            3 s, counts only while they do not advance, unless the block ends with an exception or is cancelled.
        direct: Overrides `SpokeOptions.direct`. False keeps all calls at the hub.
        presence: Have the hub publish on ``hub.presence.NODEID`` whether this spoke is online.
        will: An event for the hub to publish if this spoke crashes or disappears. Implies ``presence``.
        network: Opens the transport; for tests.
    Yields:
        The connected `Spoke`.
    Raises:
        TicketError: The ticket cannot be read.
        Unreachable: The hub did not answer in time.
        Refused: The hub refused the spoke.
        AccessDenied: On a normal exit from the block (``sys.exit(0)`` too), if the hub refused an event and the program
            has not been told, as :meth:`Spoke.flush` would raise it.
        EventTooLarge: Likewise, if an event was dropped for its size.
    """
    if direct is not None:
        options = replace(options or SpokeOptions(), direct=direct)
    spoke = Spoke(name, secret=secret, options=options, presence=presence, will=will, network=network)
    succeeded = True
    try:
        begun = time.monotonic()
        if file := TicketFile.from_argument(ticket):
            await file.wait(timeout)
        spoke.start(ticket)
        left = timeout and max(timeout - (time.monotonic() - begun), 0.1)
        await spoke.wait_connected(StepTimeout(left or 0) if isinstance(timeout, StepTimeout) else left)
        yield spoke
    except BaseException as error:
        spoke._runtime.presence.crashed = is_crash(error)
        succeeded = isinstance(error, SystemExit) and not error.code
        raise
    finally:
        is_hard = not succeeded and isinstance(leave_timeout, ProgressTimeout)
        await spoke.close(float(leave_timeout) if is_hard else leave_timeout)
        if succeeded:
            spoke._publisher.raise_unreported()
