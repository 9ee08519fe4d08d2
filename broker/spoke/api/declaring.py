"""The methods of `Spoke` that declare event handlers, and announce declarations to the hub."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Literal, TypeVar, cast

from broker.protocol.codec import encode
from broker.protocol.groups.policy import Backoff, GroupPolicy
from broker.protocol.log.progress import parse_log_since
from broker.protocol.registration import check_size
from broker.protocol.topics.patterns import check_pattern
from broker.spoke.api.aliases import resolve_alias
from broker.spoke.api.state import SpokeState
from broker.spoke.calls.offering import Offering
from broker.spoke.calls.operations import Offer
from broker.spoke.handlers.declared import GroupOptions, GroupSince

__all__ = ["Declaring"]


F = TypeVar("F", bound=Callable[..., Any])


class Declaring(SpokeState, Offering):
    def on(
        self,
        pattern: str,
        *patterns: str,
        group: str | None = None,
        since: GroupSince | Mapping[str, Any] = None,
        concurrency: int | None = None,
        in_order: bool = False,
        max_attempts: float | None = None,
        backoff: Backoff | None = None,
        timeout: float | None = None,
        carrier: Literal["auto", "log"] = "auto",
        name: str | None = None,
        at_once: int | None = None,
    ) -> Callable[[F], F]:
        """Return a decorator that registers a function as the handler of the events of one or more topics.

        A parameter annotated with a pydantic model or a dataclass receives the validated payload, and any other the
        `Event`. An async function runs in the event loop, and a plain function in a thread.

        Without a group, the handler receives every matching event, one at a time, and its exceptions are logged. In a
        consumer group, returning acknowledges the event and raising has it retried.

        Args:
            pattern: Topic name, or a pattern in which ``*`` matches one token and a final ``>`` one or more.
            patterns: Further patterns. An event that matches several is delivered once.
            group: Consumer group to join, as in :meth:`subscribe`. Handlers that name the same group join it together,
                with all their patterns. The next six arguments require it, except as they say.
            since: Where the group starts if it is new: "start", "last", a datetime, a timedelta (that long ago), or
                None for now. Without a group, "last" starts the handler with each topic's last value.
            concurrency: Maximum number of events that the handler processes at a time; 1 by default.
            in_order: Process all events of the group one at a time; other members stand by.
            max_attempts: Attempts after which an event of the group becomes a dead letter; ``math.inf`` for no limit.
                The hub stores this and the next two settings with the group, for all members. None changes nothing.
            backoff: Seconds before each retry, or a list for the first, second and further retries, whose last repeats.
            timeout: Seconds for which a job may take, after which its attempt has failed; ``math.inf`` for no limit.
            carrier: "log" gives a handler without a group only stored events, in the order of the hub's log. Its
                ``since`` is then that of :meth:`subscribe`.
            name: Alias of ``group``.
            at_once: Alias of ``concurrency``.
        Returns:
            A decorator that returns the function unchanged. It raises TypeError if the function takes neither an event
            nor its payload.
        Raises:
            TopicError: A pattern or the group name is invalid.
            ValueError: An argument is invalid, requires a group, or differs from its alias. The decorator raises it if
                another handler of the group has other retry settings or another timeout.
        """
        group = resolve_alias("group", group, "name", name)
        concurrency = resolve_alias("concurrency", concurrency, "at_once", at_once)
        for one in (pattern, *patterns):
            check_pattern(one)
        patterns, options = tuple(dict.fromkeys((pattern, *patterns))), None
        policy = GroupPolicy.of(max_attempts, backoff, timeout)
        if carrier not in ("auto", "log") or (carrier == "log" and group is not None):
            raise ValueError(f"carrier must be 'auto', or 'log' for a handler without a group; got {carrier!r}")
        if group is not None:
            # This raises for invalid arguments, and sends nothing.
            self._runtime.groups.subscribe(patterns, group, since=since, concurrency=concurrency, in_order=in_order)
            options = GroupOptions(group, cast(GroupSince, since), concurrency or 1, bool(in_order), policy)
        elif given := policy.given():
            raise ValueError(f"only a consumer group has {' and '.join(given)}: pass group= to on()")
        elif (since and since != "last" and carrier != "log") or concurrency not in (None, 1) or in_order:
            raise ValueError(
                "concurrency, in_order and a since other than 'last' require a consumer group: pass group= to on()"
            )
        elif carrier == "log":
            parse_log_since(since)  # raises if it is invalid

        def declare(function: F) -> F:
            self._owner.call(partial(add, function))
            return function

        def add(function: F) -> None:
            self._listeners.add(
                function, patterns, options, carrier, since if carrier == "log" or since == "last" else None
            )
            self._offers_changed()

        return declare

    def _add(self, offer: Offer) -> None:
        self._owner.call(partial(super()._add, offer.within(self._pipeline)))

    def _check_described(self, size: int) -> None:
        if self._link.up:
            rest = self._runtime.registration(offering=False)
            check_size(len(encode("hub.register", rest)) + size, self._link.max_frame_bytes)

    def _offers_changed(self) -> None:
        if self._link.up:
            self._link.coalesce(self._runtime.announce_offers)
