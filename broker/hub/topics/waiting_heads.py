"""Keeps the ``topic.head`` messages that wait for the store, and tells their publishers if the store fails.

A publisher sends nothing until all its heads are answered, to keep its order. A busy store will answer, so that wait is
right. A failing one may not answer for hours, and only the hub's notice lets the publisher's other topics pass.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Final, Literal

from broker.hub.component import Component, Scheduler
from broker.hub.sessions import Sessions
from broker.hub.store.topic_store import TopicStore

__all__ = ["Cause", "WaitingHead", "WaitingHeads"]

PATIENCE: Final = 10.0
"""Seconds for which a head waits for a failing store before its publisher is told."""
CHECK_INTERVAL: Final = 1.0

Cause = Literal["expired", "overflowed"]
"""Why the hub has evicted sequences of a topic from memory: their events have expired, or the table was full."""


@dataclass(frozen=True, slots=True, eq=False)
class WaitingHead:
    peer: int
    topic: str
    cause: Cause
    since: float


class WaitingHeads(Component):
    """The heads for which the hub has asked its store."""

    def __init__(self, sessions: Sessions, store: TopicStore, scheduler: Scheduler) -> None:
        self._sessions = sessions
        self._store = store
        self._scheduler = scheduler
        self.counts = Counter[Cause]()
        self._untold: dict[WaitingHead, int] = {}
        """The heads whose publisher has not been told, oldest first, each with the store's errors before it."""

    def add(self, head: WaitingHead) -> None:
        self.counts[head.cause] += 1
        self._untold[head] = self._store.errors
        self._scheduler.schedule_flush(self)

    def remove(self, head: WaitingHead) -> None:
        self.counts[head.cause] -= 1
        self._untold.pop(head, None)

    def flush(self, now: float) -> float | None:
        return now + CHECK_INTERVAL if self._untold else None

    def tick(self, now: float) -> None:
        overdue = []
        for head, errors_before in self._untold.items():
            has_failed = self._store.failure or self._store.errors > errors_before
            if now < head.since + PATIENCE or not has_failed:
                break  # the same holds for all later ones
            overdue.append(head)
        for head in overdue:
            del self._untold[head]
            if (session := self._sessions.get(head.peer)) is not None:
                reason = f"the hub's store is failing, and only it knows where {head.topic} continues"
                self._sessions.tell_waiting(session, reason, head.topic)
