"""All subscriptions with a name of one spoke, and their way to and from the hub."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from broker.errors import AccessDenied, Closed, TopicError
from broker.protocol.groups.messages import (
    MAX_AT_ONCE,
    MAX_PATTERNS,
    REJOIN,
    Join,
    Report,
    Standing,
    Work,
    check_name,
)
from broker.protocol.wire import LASTING
from broker.spoke.link.link import Link
from broker.spoke.groups.subscription import NamedSubscription
from broker.spoke.part import Part, Welcome

__all__ = ["Memberships"]

LARGEST_EVENT = 64 * 1024 * 1024
"""Of any hub: one that is stored may be from a time when this one's limit was higher."""


class Memberships(Part):
    """``received`` counts events."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._hub: Welcome | None = None
        self._all: dict[str, NamedSubscription] = {}
        self._closed = False
        self.received = 0
        self.controls = {"topic.work": self._work, "topic.standing": self._standing}

    def subscribe(
        self, patterns: Sequence[str], name: str, *, since: Any, in_order: bool, at_once: int
    ) -> NamedSubscription:
        """Of patterns that are checked. Nothing is sent until it begins."""
        check_name(name)
        if since not in (None, "start", "last"):
            raise ValueError(f"since {since!r:.60}: a name remembers its place; a new one has 'start', 'last' or None")
        if type(at_once) is not int or not 1 <= at_once <= (1 if in_order else MAX_AT_ONCE):
            raise ValueError(f"at_once {at_once!r}: 1 to {MAX_AT_ONCE}, and with in_order 1")
        if len(patterns) > MAX_PATTERNS:
            raise ValueError(f"a name has {MAX_PATTERNS} patterns at most")
        join = Join(self._link.chance.randbytes(8).hex(), name, list(patterns), since, bool(in_order), at_once)
        return NamedSubscription(join, self, self._link.clock)

    # What a subscription asks.

    def begin(self, subscription: NamedSubscription) -> None:
        if self._closed:
            raise Closed("the spoke was closed")
        self._all[subscription.id] = subscription
        self._join(subscription)

    def end(self, subscription: NamedSubscription) -> None:
        self._all.pop(subscription.id, None)

    def report(self, report: Report) -> None:
        for frame in report.frames(self._link.max_frame_bytes):
            self._link.in_order(frame)

    # The hub.

    def hub_up(self, hub: Welcome) -> None:
        self._hub = hub
        for subscription in list(self._all.values()):
            self._join(subscription)

    def hub_down(self) -> None:
        self._hub = None
        for subscription in self._all.values():
            subscription.member.disconnected()
            subscription.moved()

    def _join(self, subscription: NamedSubscription) -> None:
        if self._hub is None:
            return
        if LASTING not in self._hub.said.capabilities:
            subscription.finish(TopicError("this hub is of a version that knows no names", code="NOT_KEPT"))
        elif len(frame := subscription.member.join().frame()) > self._hub.max_frame_bytes:
            subscription.finish(TopicError("the name's patterns are more than a frame of this hub takes", code="LIMIT"))
        else:
            self._link.in_order(frame)
            subscription.moved()

    def _work(self, detail: Any) -> None:
        work = Work.read(detail)
        if (subscription := self._all.get(work.member)) is not None:
            self.received += len(work.events)
            subscription.member.work(work, LARGEST_EVENT, self._link.clock.monotonic())
            subscription.moved()

    def _standing(self, detail: Any) -> None:
        said = Standing.read(detail)
        for subscription in [one for id in ([said.member] if said.member else self._all) if (one := self._all.get(id))]:
            if said.code == REJOIN:
                self._join(subscription)
            elif said.code == AccessDenied.code:
                subscription.finish(AccessDenied(said.why))
            elif said.code:
                subscription.finish(TopicError(said.why, code=said.code))
            else:
                subscription.answered(said)
                subscription.moved()

    # The end.

    async def drain(self, timeout: float) -> int:
        return sum(await asyncio.gather(*(one.drain(timeout) for one in self._all.values())))

    async def leave(self) -> None:
        for subscription in self._all.values():
            subscription.spare(asyncio.current_task())
        await asyncio.gather(*(one.leave() for one in self._all.values()))

    def close(self) -> None:
        self._closed = True
        for subscription in list(self._all.values()):
            subscription.finish(None)
