"""Lets the store reads of each connection take turns: replays, lagging topics, repairs and readers of the log.

A connection has at most one read in flight, so the hub holds little for it, and it cannot crowd out the others. Reads
start only in a flush, when every component has heard of the last commit.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Generic, TypeVar

from broker.hub.component import Component, Scheduler
from broker.hub.session import Session

__all__ = ["ReadQueues", "Reads"]

T = TypeVar("T")


class Reads(Generic[T]):
    """One component's part of a connection's queue of reads. `ReadQueues.open` describes the arguments."""

    def __init__(self, is_blocked: Callable[[], bool], start: Callable[[T], bool], wake: Callable[[], None]) -> None:
        self.is_blocked = is_blocked
        self.start = start
        self.wake = wake
        """Has the queue looked at again. Call it when the reads may no longer be blocked, except after a drain."""
        self.waiting: dict[T, None] = {}
        """The reads in the order of their turns. The component may remove any."""
        self.running: T | None = None

    def add(self, read: T) -> None:
        """Queue a read, unless it is waiting already."""
        self.waiting[read] = None
        if self.running is None:
            self.wake()

    def finish(self) -> None:
        """End the turn of the running read."""
        self.running = None
        self.wake()


class ReadQueues(Component):
    """Owns each connection's queue of reads. The components alternate, and one that is blocked delays no other."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._queues: dict[int, list[Reads[Any]]] = {}
        self._ready: dict[int, None] = {}

    def open(self, peer: int, is_blocked: Callable[[], bool], start: Callable[[T], bool]) -> Reads[T]:
        """Give a component a part of a connection's queue, until the connection ends.

        Args:
            is_blocked: Returns whether its reads must wait, because an earlier result has not been sent.
            start: Starts a read, which ends with `Reads.finish`; or returns False if there is nothing to read.
        """
        self._queues.setdefault(peer, []).append(reads := Reads(is_blocked, start, partial(self._wake, peer)))
        return reads

    def _wake(self, peer: int) -> None:
        if not self._ready:
            self._scheduler.schedule_flush(self)
        self._ready[peer] = None

    def on_drained(self, conn: int) -> None:
        self._ready[conn] = None

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        self._queues.pop(session.peer, None)

    def flush(self, now: float) -> None:
        while self._ready:
            del self._ready[peer := next(iter(self._ready))]
            _start_next(self._queues.get(peer, []))


def _start_next(queue: list[Reads[Any]]) -> None:
    """Start a connection's next read, unless one is running. Its component then goes to the end of the queue."""
    for reads in queue:
        if reads.running is not None:
            return
    for reads in queue:
        while reads.waiting and not reads.is_blocked():
            reads.running = read = next(iter(reads.waiting))
            del reads.waiting[read]
            if reads.start(read):
                queue.remove(reads)
                queue.append(reads)
                return
            reads.finish()
