"""Connects a spoke's subscriptions to the log with its hub."""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable
from typing import Any, cast

from broker.errors import AccessDenied, BrokerError, Closed, TopicError
from broker.protocol.log.messages import LOG_CAPABILITY, LogBatch, LogClose, LogCredit, LogOpen
from broker.protocol.messages import MAX_PATTERNS_PER_MESSAGE
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.link.link import Link
from broker.spoke.log.subscription import LogSubscription
from broker.spoke.topics.subscription import Subscription

__all__ = ["LogSubscriptions"]


class LogSubscriptions(Component):
    """The component that owns a spoke's subscriptions with ``carrier="log"``. It is their
    `broker.spoke.topics.subscription.SubscriptionOwner`.

    ``received`` counts the events delivered to them.
    """

    swarm: Callable[[str], Awaitable[None]]
    """Never called: the log is read by stream."""

    def __init__(self, link: Link) -> None:
        self._link, self.clock = link, link.clock
        self._hub: ConnectedHub | None = None
        self._subscriptions: dict[str, LogSubscription] = {}
        self._ids = itertools.count(1)
        self._closed = False
        self.received = self._ended_lost = 0
        self.controls = {LogBatch.TYPE: self._on_batch}

    @property
    def lost(self) -> int:
        """The number of events that all subscriptions to the log, past and present, have lost."""
        return self._ended_lost + sum(one.losses()[0] for one in list(self._subscriptions.values()))

    # Called by subscriptions.

    @property
    def connected(self) -> bool:
        return self._hub is not None

    def begin(self, subscription: Subscription) -> None:
        if subscription.tag:
            raise RuntimeError("this subscription has already been started; call subscribe() again for another one")
        if self._closed:
            raise Closed("the spoke was closed")
        subscription.tag = str(next(self._ids))
        self._open(self._subscriptions.setdefault(subscription.tag, cast(LogSubscription, subscription)))

    def end(self, subscription: Subscription) -> None:
        if self._subscriptions.pop(subscription.tag, None) is not None:
            self._ended_lost += subscription.losses()[0]
            if self._hub is not None and LOG_CAPABILITY in self._hub.registration.capabilities:
                self._link.send_control_frame(LogClose(subscription.tag).frame())

    def resubscribe(self, subscription: Subscription) -> None:
        if self._hub is not None and (one := self._subscriptions.get(subscription.tag)):
            one.progress.asked += 1
            self._link.send_control_frame(LogCredit(one.tag, one.take_credit(), one.progress.asked).frame())

    def pause(self, subscription: Subscription) -> None:
        """Do nothing: the hub stops when its credit is used up."""

    def resume(self, subscription: Subscription, *, again: bool) -> None:
        if (one := self._subscriptions.get(subscription.tag)) is not None:
            credit = one.take_credit()
            if self._hub is not None:
                self._link.send_control_frame(LogCredit(one.tag, credit).frame())

    # Messages to and from the hub.

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        self._hub = hub
        for subscription in list(self._subscriptions.values()):
            self._open(subscription)

    def on_hub_disconnected(self) -> None:
        self._hub = None

    def _open(self, subscription: LogSubscription) -> None:
        if (hub := self._hub) is None:
            return
        subscription.take_credit()
        progress, patterns = subscription.progress, list(subscription.patterns)
        credit = progress.window - progress.used_credit
        frame = LogOpen(subscription.tag, patterns, credit, progress.on_connected(), hub.max_event_bytes).frame()
        if LOG_CAPABILITY not in hub.registration.capabilities:
            message = "this hub is too old for carrier='log'; upgrade it, or use another carrier"
            self._fail(subscription, TopicError(message, code="NOT_KEPT"))
        elif len(frame) > hub.max_frame_bytes or len(patterns) > MAX_PATTERNS_PER_MESSAGE:
            message = f"{len(patterns)} patterns do not fit into one message to the hub; use fewer, with wildcards"
            self._fail(subscription, TopicError(message, code="LIMIT"))
        else:
            self._link.send_control_frame(frame)

    def _on_batch(self, detail: Any) -> None:
        batch = LogBatch.read(detail)
        if (subscription := self._subscriptions.get(batch.id)) is None:
            return
        if not batch.code:
            self.received += subscription.on_batch(batch)
            return
        text = f"the hub has refused the subscription: {batch.why}"
        self._fail(
            subscription, AccessDenied(text) if batch.code == "ACCESS_DENIED" else TopicError(text, code=batch.code)
        )

    def _fail(self, subscription: LogSubscription, error: BrokerError) -> None:
        self.end(subscription)
        subscription.finish(error)

    async def leave(self) -> None:
        self.close()

    def close(self) -> None:
        self._closed = True
        for subscription in list(self._subscriptions.values()):
            subscription.finish(None)
