"""Remembers which task published each unacknowledged event, so that the hub's refusal of an event is raised once, in
that task.

An event belongs to the task that published it. When that task has ended, an event from another event loop belongs to
its thread, since a thread may use one ``asyncio.run`` to publish and another to flush. When no owner is left, the next
caller is told. A task that has not published acts for the publishing task that created it, as under ``wait_for``.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final
from weakref import WeakSet, ref

from broker.errors import AccessDenied, BrokerError, EventTooLarge
from broker.protocol.text import format_count
from broker.protocol.topics.publication import MAX_UNACKED_EVENTS
from broker.runtime.owner_loop import Caller, ForeignCaller

__all__ = ["Origins", "Refusal", "Refusals", "Share", "error_for", "remember_publishing_task"]

MAX_REFUSALS: Final = 1_024
"""The most refusals of published events by the hub that a spoke stores until it can report them to the program. For
older refusals, only the number of events is kept."""
MAX_LISTED: Final = 5
"""The most refusals of published events that one error message describes. The rest are only counted."""
OTHER_TOPICS: Final = "other topics"

_publishing_task: ContextVar[ref[asyncio.Task[Any]] | None] = ContextVar("publishing_task", default=None)


def remember_publishing_task() -> None:
    """Record in a context variable that the current task publishes events. If the hub refuses them, the error can then
    also be raised in a child task that flushes for it, as under ``wait_for``."""
    if (task := asyncio.current_task()) is not None:
        _publishing_task.set(ref(task))


class Origins(deque[tuple[int, Caller]]):
    """A record of which task or thread published each unacknowledged event of one topic. Each item is the first
    sequence number of consecutive events by one caller, and that caller."""

    __slots__ = ()

    def __init__(self) -> None:
        super().__init__(maxlen=MAX_UNACKED_EVENTS)

    def forget(self, acked: int, next_seq: int) -> None:
        """Forget which tasks published the events that the hub has acknowledged, up to sequence number ``acked``."""
        if acked + 1 >= next_seq:
            self.clear()
        while len(self) > 1 and self[1][0] <= acked + 1:  # an item ends where the next begins
            self.popleft()

    def callers(self, first: int, last: int) -> Counter[Caller]:
        """Count how many of the events with sequence numbers ``first`` to ``last`` each task or thread published."""
        counts = Counter[Caller]()
        runs: list[tuple[int, Caller]] = [(0, None), *self, (last + 1, None)]
        for (start, caller), (end, _) in pairwise(runs):
            if (count := min(end, last + 1) - max(start, first)) > 0:
                counts[caller] += count
        return counts


@dataclass(eq=False, slots=True)
class Refusal:
    """A record of published events on one topic that the hub did not accept, kept until the program is told."""

    topic: str
    reason: str | EventTooLarge
    """The reason why the events were refused: the hub's error message, or the exception for events above its size
    limit."""
    unreported_by_caller: Counter[Caller]
    """The number of refused events for each publishing task or thread that has not been told of them yet."""
    reported: bool = False
    """Whether the program has been told that the hub refused these events. It may have been told in another task than
    those that published them."""


Share = tuple[Refusal, int]
"""The part of a refusal by the hub that is reported to one caller: the record of the refused events, and the number of
them that the caller's exception covers."""


class Refusals:
    """The refused events of one spoke that have not yet been reported to the callers that published them."""

    def __init__(self) -> None:
        self._pending: dict[Refusal, None] = {}
        self._overflow = Refusal(OTHER_TOPICS, "the log has the hub's reasons", Counter())
        self._publishers: WeakSet[object] = WeakSet()
        """The tasks and threads that have published."""
        self._flushes: dict[object, list[Share]] = {}
        """For each ``flush()`` call in progress, a list of refused events that it must also raise an error for.

        These are events whose publishing task has ended, and that were reported to another caller during that flush.
        """

    def on_publish(self, caller: Caller) -> None:
        """Record that a task or another thread has published, so that `take` gives it no refusals of other owners."""
        if isinstance(caller, ForeignCaller):
            self._publishers.add(caller.thread)
        elif caller is not None and caller not in self._publishers:
            self._publishers.add(caller)
            remember_publishing_task()

    def add(self, refusal: Refusal) -> None:
        self._pending[refusal] = None
        while len(self._pending) > MAX_REFUSALS:
            oldest = next(item for item in self._pending if item is not self._overflow)
            del self._pending[oldest]
            self._overflow.unreported_by_caller[None] += oldest.unreported_by_caller.total()
            self._overflow.reported = False
            self._pending[self._overflow] = None

    def withdraw(self, refusal: Refusal) -> None:
        """Forget a record of events that the hub refused, because they are being sent again."""
        self._pending.pop(refusal, None)

    def dismiss(self, topic: str, callers: Iterable[Caller]) -> None:
        """Forget the refused events of some callers on a topic, because they are reported in another way."""
        for refusal in [item for item in self._pending if item.topic == topic]:
            for caller in callers:
                refusal.unreported_by_caller.pop(caller, None)
            if not refusal.unreported_by_caller:
                del self._pending[refusal]

    @contextmanager
    def flushing(self) -> Iterator[list[Share]]:
        """Yield a list that collects, while a flush runs, additional refusals by the hub that the flush must report.

        If the task that published a refused event has ended, the error goes to whichever caller comes next. The event
        may belong to the flushing caller, though, so that one is told as well.
        """
        key = object()
        try:
            yield self._flushes.setdefault(key, [])
        finally:
            del self._flushes[key]

    def take(self, caller: Caller, topic: str | None = None) -> list[Share]:
        """Return the refused events that the task or thread ``caller`` must be told of now, on one topic or on all, and
        mark them as reported.

        A caller that has never published can only be asking about the events of others. It is told of all that were
        not reported yet, and their owners are still told as well.
        """
        if not self._pending:
            return []
        caller = _acting_for(caller)
        publisher = caller.thread if isinstance(caller, ForeignCaller) else caller
        for_others = topic is None and publisher not in self._publishers
        shares: list[Share] = []
        for refusal in [item for item in self._pending if topic in (None, item.topic)]:
            unreported = refusal.unreported_by_caller
            own = sum(unreported.pop(item) for item in list(unreported) if _belongs_to(item, caller))
            unowned = sum(unreported.pop(item) for item in list(unreported) if not _has_owner(item))
            others = unreported.total() if for_others else 0
            if count := own + (0 if refusal.reported else unowned + others):
                shares.append((refusal, count))
            if unowned and not refusal.reported:
                for flush in self._flushes.values():
                    flush.append((refusal, unowned))
            refusal.reported |= for_others
            if not unreported:
                del self._pending[refusal]
        return shares

    def unreported(self) -> list[Share]:
        """Return the records of events refused by the hub that the program has not been told of."""
        return [(item, item.unreported_by_caller.total()) for item in self._pending if not item.reported]


def error_for(shares: list[Share]) -> BrokerError:
    """Return one exception that describes all these refusals of published events. The first one decides its class."""
    lines = [
        f"{format_count(count, 'event')} of {item.topic} {'was' if count == 1 else 'were'} not accepted: "
        + item.reason.removeprefix(f"{AccessDenied.code}: ")
        if isinstance(item.reason, str)
        else str(item.reason)
        for item, count in shares[:MAX_LISTED]
    ]
    if rest := shares[MAX_LISTED:]:
        more = sum(count for _, count in rest)
        lines.append(f"{format_count(more, 'more event')} {'was' if more == 1 else 'were'} not accepted")
    if isinstance(first := shares[0][0].reason, EventTooLarge):
        return EventTooLarge("\n".join(lines), size=first.size, limit=first.limit)
    return AccessDenied("\n".join(lines))


def _acting_for(caller: Caller) -> Caller:
    """Return the task on whose behalf ``caller`` is told of events that the hub refused. This is the ancestor task that
    published, if it is still running, and otherwise the caller itself."""
    known = _publishing_task.get()
    if known is None or (task := known()) is None or task.done():
        return caller
    return caller._replace(task=task) if isinstance(caller, ForeignCaller) else task


def _belongs_to(origin: Caller, caller: Caller) -> bool:
    if isinstance(origin, ForeignCaller) and isinstance(caller, ForeignCaller):
        return origin.task is caller.task or (origin.thread is caller.thread and not _has_owner(origin.task))
    return origin is not None and origin is caller


def _has_owner(origin: Caller) -> bool:
    if isinstance(origin, ForeignCaller):
        return origin.thread.is_alive()
    return origin is not None and not origin.done()
