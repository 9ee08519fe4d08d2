"""The methods of `Spoke` that publish events."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from time import monotonic
from typing import Any

from broker.errors import TopicError
from broker.protocol.connect_timeout import CONNECT_TIMEOUT
from broker.protocol.progress_timeout import ProgressTimeout, time_left
from broker.protocol.topics.retention import event_options
from broker.spoke.api.sending import Sending
from broker.spoke.gossip.swarms import JOIN_TIMEOUT
from broker.spoke.misuse import WrongTypeError
from broker.spoke.outgoing import copy_headers
from broker.spoke.reports.receipts import Receipts, fetch_receipts
from broker.spoke.topics.progress import hard_if_cancelled
from broker.spoke.topics.publisher import Published, check_carrier

__all__ = ["Publishing"]

DEFAULT_FLUSH_TIMEOUT = ProgressTimeout(30.0)


class Publishing(Sending):
    _queued_with_headers = False
    """Whether the program has published an event with headers, since the last flush, while no hub was connected."""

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
        headers: Mapping[str, str] | None = None,
        confirm: bool = False,
    ) -> Published:
        """Queue an event for sending. To wait for the hub's acknowledgement, set ``confirm`` or call :meth:`flush`.

        Args:
            topic: Topic name, without wildcards.
            detail: Payload; must be serialisable as JSON.
            carrier: Delivery mode. "auto" lets the hub choose, "stream" sends to the hub only, "gossip" joins the
                topic's swarm first, "datagram" sends once, unacknowledged, and never waits.
            timeout: Seconds to wait while the send buffer is full; None waits indefinitely. With ``confirm`` it also
                covers the acknowledgement, and None means 30 s without progress, as for :meth:`flush`.
            id: Copied to ``meta["id"]``. Ignored for datagrams.
            key: Ordering key. A consumer group processes events with the same key in order, also across topics. With
                "auto", a topic that has had a key is sent to the hub by stream.
            ttl: Seconds from arrival at the hub until the stored event expires.
            headers: Strings to send with the event, which subscribers read as ``event.headers``; at most 8 KiB.
            confirm: Wait until the hub has acknowledged this event, and raise its refusal of this event only.
        Returns:
            The event's epoch and sequence number; ``("", 0)`` for a datagram, and for an event that another thread
            publishes while the spoke's loop is blocked.
        Raises:
            CallTimeout: The send buffer stayed full. With ``confirm``, also if there was no acknowledgement in time;
                the event may then still arrive.
            EventTooLarge: The event exceeds the frame or datagram limit.
            TopicError: The topic is invalid, or the hub does not support the gossip, ttl or headers asked for.
            AccessDenied: The hub refused an earlier event on this topic and, asked again, still refuses the topic.
                With ``confirm``, also if it refuses this event.
            ValueError: An argument is invalid, such as key, ttl or confirm with a datagram, or oversized headers.
            TypeError: A header's name or value is not a string.
            Closed: The spoke is closed.
        """
        self._check_open()
        check_carrier(carrier)
        extra_meta = None if key is None and ttl is None else event_options(key, ttl, carrier)
        if id is not None and not isinstance(id, str):
            self._warn_once("publish(id=%.60r): event.id is None unless the id is a string; use str(id)", id)
        if timeout is not None:
            self._warn_if_negative(timeout)
        submit = self._submit_and_confirm if confirm else self._submit
        if headers is None and not self._middleware:
            return await submit(topic, carrier, id, extra_meta, detail, timeout)
        if given := copy_headers(headers):
            if not self._publisher.hub_acknowledges:
                raise TopicError(
                    f"{topic}: this hub cannot carry the headers of events; upgrade the hub, or omit headers",
                    code="NO_HEADERS",
                )
            if not self._link.up:
                self._queued_with_headers = True
        with self._sending("publish", topic, given) as sent:
            if sent:
                extra_meta = {**(extra_meta or {}), "headers": sent}
            return await submit(topic, carrier, id, extra_meta, detail, timeout)

    def _submit(
        self,
        topic: str,
        carrier: str,
        id: str | None,
        extra_meta: dict[str, Any] | None,
        detail: Any,
        timeout: float | None,
    ) -> Awaitable[Published]:
        """Publish an event from any thread, after those that other threads have queued."""
        deferred = self._runtime.deferred
        if self._owner.is_foreign():
            return deferred.hand_over(topic, detail, partial(self._publish, topic, carrier, id, extra_meta), timeout)
        if deferred.queue:
            return self._publish_after_deferred(partial(self._publish, topic, carrier, id, extra_meta, detail), timeout)
        return self._publish(topic, carrier, id, extra_meta, detail, timeout)

    async def _submit_and_confirm(
        self,
        topic: str,
        carrier: str,
        id: str | None,
        extra_meta: dict[str, Any] | None,
        detail: Any,
        timeout: float | None,
    ) -> Published:
        """Publish an event from any thread, and wait for the hub's acknowledgement of it."""
        if carrier == "datagram":
            raise ValueError("the hub does not acknowledge datagrams; omit confirm=True, or use another carrier")
        limit = hard_if_cancelled(DEFAULT_FLUSH_TIMEOUT if timeout is None else timeout)

        async def on_own_loop() -> Published:
            begun = monotonic()

            def left() -> float:
                return time_left(limit, monotonic() - begun)

            if not self._link.up:
                self._link.hurry(min(limit, CONNECT_TIMEOUT))
            await self._runtime.deferred.wait(limit)
            if carrier == "gossip" and not self._swarms.renew_request(topic):
                await self._swarms.join(topic, min(left(), JOIN_TIMEOUT), to_publish=True)
            publisher, outcome = self._publisher, asyncio.get_running_loop().create_future()
            published = await publisher.publish(
                topic,
                detail,
                timeout=left(),
                carrier=carrier,
                id=id,
                extra_meta=extra_meta,
                confirmation=outcome,
            )
            await publisher.confirm(topic, published.seq, outcome, left())
            if extra_meta and "headers" in extra_meta:
                self._check_queued_headers()
            return published

        return await self._owner.run(on_own_loop)

    async def _publish_after_deferred(
        self, publish: Callable[[float | None], Awaitable[Published]], timeout: float | None
    ) -> Published:
        await self._runtime.deferred.wait(timeout)
        return await publish(timeout)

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
            return self._datagrams.publish(topic, detail, extra_meta)
        if carrier == "gossip" and not self._swarms.renew_request(topic):
            limit = JOIN_TIMEOUT if timeout is None else min(timeout, JOIN_TIMEOUT)
            await self._swarms.join(topic, limit, to_publish=True)
        return await self._publisher.publish(
            topic, detail, timeout=timeout, carrier=carrier, id=id, extra_meta=extra_meta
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
            TopicError: Events with headers were queued, and then sent to a hub that cannot carry headers.
            Closed: The spoke was closed first.
        """
        self._warn_if_negative(timeout)
        timeout = hard_if_cancelled(timeout)
        if self._owner.is_foreign():
            return await self._owner.run_anywhere(partial(self.flush, timeout), may_wait=False)
        await self._runtime.deferred.wait(timeout)
        await self._publisher.flush(timeout)
        self._check_queued_headers()

    def _check_queued_headers(self) -> None:
        """Raise TopicError, once, if events with headers were queued for a hub that turned out not to carry them."""
        queued_with_headers, self._queued_with_headers = self._queued_with_headers, False
        if queued_with_headers and not self._publisher.hub_acknowledges:
            raise TopicError(
                "events with headers were queued before the spoke connected to this hub, which cannot carry headers; "
                "they were sent, but may arrive without them. Upgrade the hub, or omit headers",
                code="NO_HEADERS",
            )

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
            max_offline: Leave out subscribers that have been offline for this many seconds or longer. None is 24 hours.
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
