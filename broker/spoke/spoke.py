"""A spoke: offers operations, asks for others', publishes and subscribes, over one connection that it keeps alive.

This file is what a program holds. The parts that do it are built in life.py.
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
from random import Random, SystemRandom
from typing import Any, Literal, TypeVar, overload

from broker import _gossip_ext as ext
from broker.discovery.ticket_file import TicketFile, read_ticket
from broker.errors import Closed, Unreachable
from broker.protocol.codec import encode
from broker.protocol.groups.messages import Presence
from broker.protocol.registration import MAX_OPERATIONS
from broker.protocol.ticket import Ticket
from broker.protocol.topics.patterns import check_pattern
from broker.protocol.topics.retention import event_options
from broker.runtime.clock import Clock, SystemClock
from broker.spoke.calls.client import Answer, RollCall
from broker.spoke.calls.offering import Offering
from broker.spoke.calls.operations import Offer, check_size
from broker.spoke.calls.server import CallEndedListener, parent_call
from broker.spoke.direct.manager import Neighbour
from broker.spoke.draining import LEAVE_TIMEOUT
from broker.spoke.gossip.swarms import JOIN_TIMEOUT
from broker.spoke.groups.presence import Will, is_crash
from broker.spoke.groups.subscription import GroupSubscription
from broker.spoke.link.network import Network, bind_for_ticket
from broker.spoke.options import SpokeOptions
from broker.spoke.reports.receipts import Receipts, fetch_receipts
from broker.spoke.runtime import SpokeRuntime
from broker.spoke.topics.foreign_subscription import ForeignSubscription
from broker.spoke.topics.listeners import Listener, TopicListeners
from broker.spoke.topics.publisher import Published, check_carrier
from broker.spoke.topics.subscription import Policy, Since, Subscription
from broker.transport import Stats

__all__ = ["Spoke", "connect"]

log = logging.getLogger("broker.spoke")

DEFAULT_TIMEOUT = 30.0
START_POLL = 0.005
"""Seconds between checks whether a spoke has started, which it may do in any thread."""

T = TypeVar("T")


def _resolve_alias(name: str, value: T | None, alias: str, alias_value: T | None) -> T | None:
    """Return the value of an argument that has two spellings, or None if it was given under neither."""
    if value is not None and alias_value is not None and value != alias_value:
        raise ValueError(f"{name}={value!r} conflicts with its alias {alias}={alias_value!r}; pass only {name}")
    return alias_value if value is None else value


class Spoke(Offering):
    """One identity with its operations and listeners. Use :meth:`run` to serve, or :func:`connect` for a session.

    With ``presence`` or a ``will`` the hub says on ``hub.presence.NODEID`` whether it is online.

    A spoke belongs to the event loop that started it. Its async methods can be awaited on any other loop, in any
    thread: they are handed to the spoke's loop, which must be running. A subscription is read on the loop that created
    it, and a consumer group on the spoke's loop."""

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
        self.network, self._clock, self._rng = network, clock or SystemClock(), chance or SystemRandom()
        self.name = name
        self.options = options or SpokeOptions()
        self._secret = secret or ext.generate_secret()
        self._presence = will.presence() if will else Presence() if presence else None
        self._listeners = TopicListeners(self.subscribe)
        self._call_observers: list[CallEndedListener] = []
        self._build_runtime()

    def _build_runtime(self) -> None:
        self._runtime = life = SpokeRuntime(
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
        self._link, self._calls, self._answers, self._directs = life.link, life.calls, life.answers, life.directs
        self._publisher, self._subscriptions, self._datagrams = life.publisher, life.subscriptions, life.datagrams
        self._swarms, self._repairs = life.swarms, life.repairs
        self._owner = life.owner

    # Declaring.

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
        """For whoever runs a spoke that somebody else has written, before it starts. None leaves a thing as it is."""
        self.name = name or self.name
        self.options = options or self.options
        self._secret = secret or self._secret
        self._link.configure(self._secret, self.options)

    # Life.

    @property
    def node_id(self) -> str:
        """This spoke's identity; empty before it has started."""
        return self._link.node_id

    @property
    def hub_node_id(self) -> str:
        return self._link.hub_node_id

    @property
    def denied(self) -> frozenset[str]:
        """Those of its operations that the hub does not let it offer, and those that are too many."""
        return frozenset([*self._answers.denied, *self.operations[MAX_OPERATIONS:]])

    @property
    def connected(self) -> bool:
        return self._link.up

    def trouble(self) -> str | None:
        """Why it is not connected, as far as that is known; None while it is."""
        return self._link.failure_summary()

    def start(self, ticket: str | Ticket) -> None:
        """Begins to connect, and from then on stays connected as far as the network lets; also after :meth:`close`.
        Does nothing if it has begun already. Inside a running loop.

        ``ticket`` may be ``"@FILE"``, here and in :meth:`run` and :func:`connect`, which wait for the file. When a hub
        is gone and another one has written its ticket there, this spoke goes to that one. It may also be a hub's
        ``wss://`` URL."""
        file = TicketFile.named(ticket)
        parsed = file.read() if file else ticket if isinstance(ticket, Ticket) else Ticket.read(read_ticket(ticket))
        self._rebuild_if_closed()
        hub = self._link.hubs.primary
        if hub is None:
            self._bind(parsed)
            self._link.start(parsed, file)
        elif hub != parsed.node_id and not file:
            raise RuntimeError(f"this spoke runs already, with hub {hub[:10]}: close it, or make another one")

    def listen(self) -> Ticket:
        """Waits to be dialled instead (options.accept). Returns the ticket for ``broker hub --dial``: who has it may be
        this spoke's hub."""
        self._rebuild_if_closed()
        self._bind(None)
        addrs = () if self.endpoint is None else tuple(self.endpoint.addrs())
        return Ticket(self.node_id, addrs, self.options.relays, self._link.hub_admission.secret)

    def _bind(self, ticket: Ticket | None) -> None:
        if self._link.transport is None:
            if self.options is not self._link.options:
                self.configure()
            self._runtime.start(ticket)

    def _rebuild_if_closed(self) -> None:
        """It may have ended before."""
        if self._runtime.closing:
            raise RuntimeError("this spoke is being closed: await that before it starts again")
        if self._runtime.closed.is_set():
            self._build_runtime()

    def run(self, ticket: str | Ticket, *, insist: bool = False) -> Coroutine[Any, Any, None]:
        """Serves until :meth:`close`; connects again for ever. Joins what :meth:`start` has begun. Raises Refused if
        never let in, without ``insist``."""
        self._rebuild_if_closed()  # at once: who makes a task of this may go on before that has its first turn
        return self._run(ticket, insist)

    async def _run(self, ticket: str | Ticket, insist: bool) -> None:
        if self._owner.is_foreign():
            return await self._owner.run(partial(self._run, ticket, insist))
        life = self._runtime
        if file := TicketFile.named(ticket):
            await file.wait(None, life.closed)
        if life.closed.is_set():
            return  # it was closed meanwhile
        self.start(ticket)
        try:
            await life.link.wait_closed(insist)
        except asyncio.CancelledError as error:
            life.presence.crashed |= not life.closing and is_crash(error)
            raise
        finally:
            if life.closing or life.closed.is_set():
                await life.closed.wait()
            else:
                await life.close(LEAVE_TIMEOUT)

    async def wait_connected(self, timeout: float | None = None) -> None:
        """Raises what stands in the way at the deadline: Refused, Unreachable."""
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
        """Offers nothing any more and finishes what it answers. Returns how many were cancelled at the deadline."""
        if self._owner.is_foreign():
            return await self._owner.run(partial(self.drain, timeout))
        return await self._runtime.drain(timeout)

    async def close(self, timeout: float = LEAVE_TIMEOUT) -> None:
        """Ends it. The hub gets what was published, for which there are ``timeout`` seconds; the log names what is left
        then. Who cancels this has it end at once."""
        life = self._runtime
        if not life.owner.is_foreign():
            return await life.close(timeout)
        try:
            await life.owner.run_anywhere(partial(life.close, timeout), may_wait=True)
        except Closed:
            if not life.closed.is_set():  # else another close finished first, and the loop ended with it
                raise

    def _check_open(self) -> None:
        if self._runtime.closed.is_set():
            raise Closed("the spoke was closed")

    # Asking, publishing, subscribing.

    @overload
    async def call(self, operation: str, input: Any = None, *, timeout: float = DEFAULT_TIMEOUT) -> Any: ...
    @overload
    async def call(
        self, operation: str, input: Any = None, *, timeout: float = DEFAULT_TIMEOUT, result: type[T]
    ) -> T: ...
    async def call(
        self, operation: str, input: Any = None, *, timeout: float = DEFAULT_TIMEOUT, result: Any = None
    ) -> Any:
        """The output, as a ``result`` if that is given: a pydantic model, a dataclass, any type that JSON can be.
        Raises CallError with the remote's code, CallTimeout after ``timeout`` seconds, HubAway without a hub."""
        if self._owner.is_foreign():
            return await self._owner.run(partial(self.call, operation, input, timeout=timeout, result=result))
        way = self._runtime.shortcuts.find_route(operation)
        return await self._calls.call(operation, input, timeout=timeout, parent=parent_call(), route=way, result=result)

    def stream(
        self, operation: str, input: Any = None, *, timeout: float | None = None, window: int = 256, result: Any = None
    ) -> AsyncIterator[Any]:
        """The outputs of a subscription operation. At most ``window`` are under way unread. Without a timeout it lives
        as long as both its ends are connected."""
        self._check_open()
        way = partial(self._directs.find_route, operation, stream=True)
        asked = {"timeout": timeout, "window": window, "parent": parent_call(), "find_route": way, "result": result}
        return self._calls.stream(operation, input, **asked)

    async def roll_call(
        self, operation: str, input: Any = None, *, timeout: float = 1.0, result: Any = None
    ) -> RollCall:
        """One answer from each spoke that offers ``operation``, and the names of those that did not answer in time. A
        hub that knows no roll-call is asked plainly: one answer, in the hub's name."""
        if self._owner.is_foreign():
            return await self._owner.run(partial(self.roll_call, operation, input, timeout=timeout, result=result))
        self._check_open()
        if not self._calls.hub_supports_roll_call:
            output = await self._calls.call(operation, input, timeout=timeout, parent=parent_call(), result=result)
            return RollCall([Answer(self.hub_node_id, None, output)])
        return await self._calls.roll_call(operation, input, timeout=timeout, parent=parent_call(), result=result)

    async def direct(self, spoke: str, *, timeout: float = 10.0) -> Neighbour:
        """From now on there is a connection of its own to another spoke (its name or NodeId), as far as the hub and the
        networks let: calls and streams of what it offers take it by themselves, and go by way of the hub when there is
        none. Raises CallError when the hub or that spoke refuses, Unreachable or Refused when they cannot connect."""
        if self._owner.is_foreign():
            return await self._owner.run(partial(self.direct, spoke, timeout=timeout))
        self._check_open()
        return await self._directs.connect(spoke, timeout)

    def part(self, spoke: str) -> None:
        """Ends what :meth:`direct` began."""
        self._owner.call(partial(self._directs.disconnect, spoke))

    def neighbours(self) -> list[Neighbour]:
        """Whom it can call directly now."""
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
        more = None if key is None and ttl is None else event_options(key, ttl, carrier)
        deferred = self._runtime.deferred
        if self._owner.is_foreign():
            return await deferred.hand_over(topic, detail, partial(self._publish, topic, carrier, id, more), timeout)
        if deferred.queue:
            await deferred.wait(timeout)
        return await self._publish(topic, carrier, id, more, detail, timeout)

    async def _publish(
        self, topic: str, carrier: str, id: str | None, more: dict[str, Any] | None, detail: Any, timeout: float | None
    ) -> Published:
        if carrier == "datagram":
            return self._datagrams.publish(topic, detail)
        if carrier == "gossip" and not self._swarms.join_finished(topic):
            await self._swarms.join(topic, JOIN_TIMEOUT if timeout is None else min(timeout, JOIN_TIMEOUT))
        return await self._publisher.publish(
            topic, detail, timeout=timeout, stream_only=carrier == "stream", id=id, extra_meta=more
        )

    async def flush(self, timeout: float | None = DEFAULT_TIMEOUT) -> None:
        """Wait until the hub has acknowledged or refused every event published so far.

        A refusal is raised once, to the task or thread that published the event. If that one has ended, or if the
        caller has never published, it is raised here. The refused events are not sent again.

        Args:
            timeout: Seconds to wait; None waits indefinitely.
        Raises:
            AccessDenied: The hub refused events.
            EventTooLarge: Queued events exceed the limit of a hub that the spoke connected to later.
            CallTimeout: Events are still unacknowledged. The spoke goes on sending them.
            Closed: The spoke was closed first.
        """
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
            max_block: Seconds for which this subscriber may delay publishers under the policy "block". None uses the
                hub's ``topics.max_block``.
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
            raise ValueError("subscribe to at least one pattern")
        for pattern in patterns:
            if isinstance(pattern, list | tuple | set):
                raise TypeError(f"a pattern is a string, and several are given one by one: subscribe(*{pattern!r})")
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

    def counts(self) -> dict[str, int]:
        """What it has done so far: ``connects``, ``calls_running``, ``published``, ``given_up`` (published, and then
        larger than the hub takes), ``received``; and ``datagrams_sent``, ``_unsent``, ``_received``, ``_bad``."""
        return {
            "connects": self._link.connects,
            "calls_running": self._answers.running + self._directs.running,
            "published": self._publisher.published,
            "given_up": self._publisher.given_up,
            "received": self._subscriptions.received + self._runtime.groups.received,
            **self._datagrams.counts(),
        }

    def gossip_counts(self) -> dict[str, int]:
        """Of the swarms that it is in (``Swarm.counters`` summed, ``swarms``, ``neighbours``), and of repairs:
        ``repairs_wanted`` here, ``repairs_asked`` of it and ``repairs_answered``."""
        return {
            **self._swarms.counts(),
            **self._repairs.counts,
            "repairs_wanted": self._subscriptions.repairs,
            "gone": self._publisher.gone,
        }

    def direct_counts(self) -> dict[str, int]:
        """Of direct connections: ``connections`` now; calls ``asked`` and ``answered`` over them, ``again`` (asked once
        more by way of the hub), ``resumed`` (the same, here), ``forgotten`` (not asked again, and stopped), ``denied``;
        ``by_hub``, calls asked of the hub; grants ``refused_...`` by their reason, connections ``cut`` by the hub;
        ``shortcuts`` that its calls take now."""
        calls, directs = self._calls, self._directs
        own = {"connections": len(directs.neighbours()), "asked": calls.direct_count, "again": calls.resumed_count}
        own["shortcuts"] = len(self._runtime.shortcuts)
        return {**own, "by_hub": calls.started_count - calls.direct_count, **directs.resumer.counts, **directs.counts}

    def verdict_counts(self) -> dict[str, int]:
        """How many sequences of the present subscriptions are complete, repaired, lost, pending or unknown."""
        return self._subscriptions.verdict_counts()

    def carrier(self, topic: str) -> str:
        """The way that a topic's events take to and from here now: ``stream`` or ``gossip``."""
        return "gossip" if self._swarms.carries(topic) else "stream"

    def on_call_ended(self, listener: Callable[[str, str, float], None]) -> None:
        """``listener(operation, code, seconds)`` is called for each call that was answered here."""
        self._call_observers[:] = [listener]

    @property
    def endpoint(self) -> ext.Endpoint | None:
        """The extension's, for readings; None before it is bound and after close."""
        return self._link.endpoint

    def stats(self) -> Stats | None:
        """A reading of the connection; None while there is none."""
        return self._link.stats()


@asynccontextmanager
async def connect(
    ticket: str | Ticket,
    *,
    name: str | None = None,
    secret: bytes | None = None,
    timeout: float | None = 10.0,
    options: SpokeOptions | None = None,
    leave_timeout: float = LEAVE_TIMEOUT,
    direct: bool | None = None,
    presence: bool = False,
    will: Will | None = None,
    network: Network = bind_for_ticket,
) -> AsyncIterator[Spoke]:
    """A connected spoke for the time of the block. Raises Unreachable, Refused, TicketError. However the block ends,
    the hub gets what was published in it, for which there are ``leave_timeout`` seconds (:meth:`Spoke.close`).
    ``direct`` is short for that of the options: False keeps all calls at the hub.

    If the hub refused an event and the program has not been told, a normal exit from the block (``sys.exit(0)`` too)
    raises AccessDenied or EventTooLarge, as :meth:`Spoke.flush` would. If the block ends with an ``Exception`` or a
    failing exit status, the hub publishes the ``will``. It also does if the block is cancelled because another task
    ends ``asyncio.run`` in that way. After any other cancellation, Ctrl-C or SIGTERM it does not."""
    if direct is not None:
        options = replace(options or SpokeOptions(), direct=direct)
    spoke = Spoke(name, secret=secret, options=options, presence=presence, will=will, network=network)
    succeeded = True
    try:
        begun = time.monotonic()
        if file := TicketFile.named(ticket):
            await file.wait(timeout)
        spoke.start(ticket)
        await spoke.wait_connected(timeout and max(timeout - (time.monotonic() - begun), 0.1))
        yield spoke
    except BaseException as error:
        spoke._runtime.presence.crashed = is_crash(error)
        succeeded = isinstance(error, SystemExit) and not error.code
        raise
    finally:
        await spoke.close(leave_timeout)
        if succeeded:
            spoke._publisher.raise_unreported()
