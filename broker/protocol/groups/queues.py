"""The records that a consumer group's dispatcher keeps: its unfinished events, their key queues, and its members."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Final

from broker.protocol.groups.messages import EventId
from broker.protocol.groups.tracks import Attempts, TopicProgress

__all__ = ["MEMBER_LOST", "NO_ATTEMPTS", "KeyQueue", "MemberState", "OpenEvent"]

MEMBER_LOST: Final = "its member was lost"
"""The failure reason recorded for an event whose consumer group member timed out, which marks the event as a possible
cause of a crash.

It is stored, so its text must not change.
"""
NO_ATTEMPTS: Final = Attempts()


@dataclass(slots=True, eq=False)
class MemberState:
    """The hub's record of one member of a consumer group, including the events assigned to it."""

    id: str
    expires_at: float
    concurrency: int = 1
    prefetch: int = 0
    last_report: int = 0
    """The serial number (``ref``) of the latest complete report that this consumer group member has sent to the hub."""
    ready: bool = False
    """Whether the consumer group member is connected, has reported which events it holds, and accepts more."""
    is_congested: bool = False
    """Whether the consumer group member's connection is too full to take more events; set by the code that uses the
    `Dispatcher`."""
    is_silent: bool = False
    """Whether the member's spoke has missed its keep-alives; set by the code that uses the `Dispatcher`."""
    last_served: int = 0
    in_flight: dict[EventId, OpenEvent] = field(default_factory=dict)
    queue_count: int = 0
    extendable: dict[KeyQueue, None] = field(default_factory=dict)
    """The ordering keys that this consumer group member is working on and of which it may be sent further events, each
    as its queue."""
    claimed: set[EventId] = field(default_factory=set)
    """The events that the consumer group member says it is processing, collected from the chunks of its
    current report."""
    suspects: dict[EventId, bool] = field(default_factory=dict)
    """The events at this consumer group member that are suspected of having crashed a member before, and whether each
    must run alone."""
    was_removed: bool = False
    """Whether the hub had removed this consumer group member before it rejoined, and has not told it so yet.

    The code that uses the `Dispatcher` maintains it.
    """

    knows_policy: bool = False
    """Whether the member applies the group's policy. One of an earlier release does not, and ignores the timeout."""

    @property
    def can_prefetch(self) -> bool:
        """Whether the consumer group member accepts another event that it cannot start yet."""
        started = self.queue_count if self.queue_count < self.concurrency else self.concurrency
        return len(self.in_flight) - started < self.prefetch


@dataclass(slots=True, eq=False)
class KeyQueue:
    """A consumer group's unfinished events with one ordering key, which are assigned to only one member at a time."""

    key: str | None
    waiting: deque[OpenEvent] = field(default_factory=deque)
    member: MemberState | None = None
    in_flight: int = 0
    is_retrying: bool = False
    """Whether the event of this ordering key that a member is processing now is a retry.

    Later events of the key are then held back, so that the retry is not blamed for a crash that one of them causes.
    """


@dataclass(slots=True, eq=False)
class OpenEvent:
    """An event that a consumer group has not finished yet, as the hub's dispatcher holds it in memory.

    ``order`` is 0 while the event is known only from the report of a member that holds it. ``frame`` is empty then, and
    while the payload is dropped.
    """

    id: EventId
    track: TopicProgress
    queue: KeyQueue
    redelivered: bool
    frame: bytes = b""
    order: int = 0
    stored_at: float = 0.0
    expires: float = 0.0
    offset: int = 0
    member: MemberState | None = None

    @property
    def attempts(self) -> Attempts:
        return self.track.attempts.get(self.id[2], NO_ATTEMPTS)

    @property
    def is_suspect(self) -> bool:
        return self.attempts.reason == MEMBER_LOST

    def __lt__(self, other: OpenEvent) -> bool:
        return self.order < other.order
