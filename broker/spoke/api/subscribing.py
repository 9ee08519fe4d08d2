"""The methods of `Spoke` that subscribe to topics."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Any, overload

from broker.protocol.groups.policy import Backoff, GroupPolicy
from broker.protocol.log.progress import is_log_position
from broker.protocol.topics.patterns import check_pattern
from broker.spoke.api.aliases import resolve_alias
from broker.spoke.api.state import SpokeState
from broker.spoke.groups.subscription import GroupSubscription
from broker.spoke.handlers.declared import GroupSince
from broker.spoke.log.subscription import ForeignLogSubscription, LogSubscription
from broker.spoke.topics.foreign_subscription import ForeignSubscription
from broker.spoke.topics.publisher import check_carrier
from broker.spoke.topics.subscription import Policy, Since, Subscription

__all__ = ["Subscribing"]

log = logging.getLogger("broker.spoke")


class Subscribing(SpokeState):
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
        since: GroupSince = None,
        concurrency: int | None = None,
        in_order: bool = False,
        max_attempts: float | None = None,
        backoff: Backoff | None = None,
        timeout: float | None = None,
        at_once: int | None = None,
    ) -> GroupSubscription: ...

    @overload
    def subscribe(
        self,
        *patterns: str,
        name: str,
        since: GroupSince = None,
        concurrency: int | None = None,
        in_order: bool = False,
        max_attempts: float | None = None,
        backoff: Backoff | None = None,
        timeout: float | None = None,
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
        max_attempts: float | None = None,
        backoff: Backoff | None = None,
        timeout: float | None = None,
        patience: float | None = None,
        name: str | None = None,
        at_once: int | None = None,
    ) -> Subscription | GroupSubscription:
        """Create a subscription to topics. It starts when it is entered with ``async with``.

        Args:
            *patterns: Topic names, or patterns in which ``*`` matches one token and a final ``>`` one or more.
            since: Where to start: None for now, "start" to replay all that the hub has, "last" for each topic's newest
                event, a datetime, a timedelta (that long ago), a sequence number, or the result of
                `Subscription.positions`. A consumer group accepts all but the last two, and uses the value only when
                the group is created.
            policy: What happens when unread events fill the queue: "block" (delay publishers), "drop_oldest" or
                "disconnect". Not for consumer groups.
            max_block: Seconds for which this subscriber may delay publishers under the policy "block", from 0 to
                60. None uses the hub's ``topics.max_block``.
            carrier: Delivery mode. "auto" lets the hub choose. "gossip" joins each topic's swarm before it starts, and
                accepts no wildcards. "stream" keeps this spoke out of these swarms until it is closed. "datagram"
                receives datagrams only; the other modes receive them too (see :attr:`Event.reliable`). "log" reads
                only stored events, once committed and in one order across topics; its positions have a constant size.
            group: Consumer group to join. The hub stores the group's progress and delivers each event to one member,
                at least once.
            concurrency: Maximum number of events that this member processes at a time; 1 by default. Above 1, use
                `GroupSubscription.handle` instead of ``async for``. Events with the same key run one at a time.
            in_order: Process all events of the group one at a time; other members stand by.
            max_attempts: Attempts after which an event of the group becomes a dead letter; ``math.inf`` for no limit.
                The hub stores this and the next two settings with the group, for all members. None changes nothing.
            backoff: Seconds before each retry, or a list for the first, second and further retries, whose last repeats.
            timeout: Seconds for which a job may take, after which its attempt has failed; ``math.inf`` for no limit.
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
        group = resolve_alias("group", group, "name", name)
        concurrency = resolve_alias("concurrency", concurrency, "at_once", at_once)
        max_block = resolve_alias("max_block", max_block, "patience", patience)
        self._check_open()
        if not patterns:
            raise ValueError("subscribe() needs at least one pattern")
        for pattern in patterns:
            if isinstance(pattern, list | tuple | set):
                raise TypeError(f"a pattern must be a string; pass several one by one: subscribe(*{pattern!r})")
            check_pattern(pattern)
        if carrier != "log":
            check_carrier(carrier)
            if is_log_position(since):
                raise ValueError("these positions were saved by a subscription with carrier='log'; pass that again")
        group_policy = GroupPolicy.of(max_attempts, backoff, timeout)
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
                patterns, group, since=since, concurrency=concurrency, in_order=in_order, policy=group_policy
            )
        if given := group_policy.given():
            raise ValueError(f"only a consumer group has {' and '.join(given)}: pass group= to subscribe()")
        if concurrency not in (None, 1) or in_order:
            raise ValueError("concurrency and in_order require a consumer group: pass group= to subscribe()")
        if carrier == "log":
            if policy != "block" or max_block is not None:
                raise ValueError(
                    f"carrier 'log' neither drops events nor delays publishers, so it takes no policy and no "
                    f"max_block; got policy={policy!r}, max_block={max_block!r}"
                )
            read = partial(ForeignLogSubscription, self._owner) if self._owner.is_foreign() else LogSubscription
            return read(patterns, since=since, owner=self._runtime.log, max_bytes=self.options.subscription_bytes)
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
