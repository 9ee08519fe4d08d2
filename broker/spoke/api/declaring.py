"""The methods of `Spoke` that declare event handlers, and announce declarations to the hub."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Literal, TypeVar

from broker.protocol.codec import encode
from broker.protocol.registration import check_size
from broker.protocol.topics.patterns import check_pattern
from broker.spoke.api.aliases import resolve_alias
from broker.spoke.api.state import SpokeState
from broker.spoke.calls.offering import Offering
from broker.spoke.calls.operations import Offer
from broker.spoke.handlers.declared import GroupOptions

__all__ = ["Declaring"]


F = TypeVar("F", bound=Callable[..., Any])


class Declaring(SpokeState, Offering):
    def on(
        self,
        pattern: str,
        *patterns: str,
        group: str | None = None,
        since: Literal["start", "last"] | None = None,
        concurrency: int | None = None,
        in_order: bool = False,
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
                with all their patterns. The next three arguments require it.
            since: Where the group starts if it is new: "start", "last", or None for now.
            concurrency: Maximum number of events that the handler processes at a time; 1 by default.
            in_order: Process all events of the group one at a time; other members stand by.
            name: Alias of ``group``.
            at_once: Alias of ``concurrency``.
        Returns:
            A decorator that returns the function unchanged. It raises TypeError if the function takes neither an event
            nor its payload.
        Raises:
            TopicError: A pattern or the group name is invalid.
            ValueError: An argument is invalid, requires a group, or differs from its alias.
        """
        group = resolve_alias("group", group, "name", name)
        concurrency = resolve_alias("concurrency", concurrency, "at_once", at_once)
        for one in (pattern, *patterns):
            check_pattern(one)
        patterns, options = tuple(dict.fromkeys((pattern, *patterns))), None
        if group is not None:
            # This raises for invalid arguments, and sends nothing.
            self._runtime.groups.subscribe(patterns, group, since=since, concurrency=concurrency, in_order=in_order)
            options = GroupOptions(group, since, concurrency or 1, bool(in_order))
        elif since or concurrency not in (None, 1) or in_order:
            raise ValueError("since, concurrency and in_order require a consumer group: pass group= to on()")

        def declare(function: F) -> F:
            self._owner.call(partial(add, function))
            return function

        def add(function: F) -> None:
            self._listeners.add(function, patterns, options)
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
