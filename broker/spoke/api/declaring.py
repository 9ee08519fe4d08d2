"""The methods of `Spoke` that declare event handlers, and announce declarations to the hub."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Literal

from broker.protocol.codec import encode
from broker.protocol.registration import check_size
from broker.protocol.topics.patterns import check_pattern
from broker.spoke.api.aliases import resolve_alias
from broker.spoke.api.state import SpokeState
from broker.spoke.calls.offering import Offering
from broker.spoke.calls.operations import Offer
from broker.spoke.groups.subscription import GroupSubscription
from broker.spoke.topics.listeners import Listener

if TYPE_CHECKING:
    pass

__all__ = ["Declaring"]


class Declaring(SpokeState, Offering):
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
        group = resolve_alias("group", group, "name", name)
        concurrency = resolve_alias("concurrency", concurrency, "at_once", at_once)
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
