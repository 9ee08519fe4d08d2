"""Decides which of an outbox's stored events to send, and which of them the hub has acknowledged.

Rules:
1. Events leave in the order of the file. A topic that is refused or stalled is *parked*, and the others pass it.
2. A topic sends one sequence at a time, and begins each with ``topic.head``. The answer says what the hub has already.
3. That message announces no waiting event. Subscribers would give it up when the device is switched off, and skip it
   when it arrives.
4. An acknowledgement covers all lower numbers, even those that the hub has dropped. So no event may follow a dropped
   one in its sequence.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from broker.errors import AccessDenied, BrokerError, EventTooLarge, OutboxDamaged
from broker.protocol.codec import encode

__all__ = ["OutboxQueue", "RefusedEvents", "StoredEvent"]

WINDOW_EVENTS: Final = 2_048
WINDOW_BYTES: Final = 1024 * 1024
"""A topic waits while this many events or bytes are sent and not acknowledged."""
MAX_IN_FLIGHT: Final = 16 * WINDOW_EVENTS
"""The number of such events on all topics at which reading pauses. Only their numbers are in memory."""
MAX_IDLE_TOPICS: Final = 1_024
STALL_TIMEOUT: Final = 10.0
"""Seconds without an acknowledgement for which one topic may hold up the others."""
RETRY_INTERVAL: Final = 60.0
"""Seconds between questions to the hub about a topic that is parked or unacknowledged."""


class StoredEvent(NamedTuple):
    """An event as it was read from an outbox's file, whose order ``position`` gives."""

    position: int
    topic: str
    epoch: str
    seq: int
    frame: bytes
    is_intact: bool


class RefusedEvents(NamedTuple):
    """Why the event at ``position`` cannot be sent, and whether that also applies to the rest of its topic."""

    position: int
    error: BrokerError
    is_whole_topic: bool


class _Sent(NamedTuple):
    position: int
    seq: int
    size: int


@dataclass(slots=True)
class _Topic:
    """The progress of one topic on the current connection."""

    name: str
    next_position: int
    """The topic's events before this position are acknowledged or in flight."""
    epoch: str | None = None
    acked: int = 0
    newest_sent: int = 0
    is_answered: bool = False
    in_flight: deque[_Sent] = field(default_factory=deque)
    bytes_in_flight: int = 0

    @property
    def oldest_position(self) -> int:
        return self.in_flight[0].position if self.in_flight else self.next_position

    @property
    def awaits_hub(self) -> bool:
        return bool(self.in_flight) or (self.epoch is not None and not self.is_answered)

    @property
    def is_window_full(self) -> bool:
        return len(self.in_flight) >= WINDOW_EVENTS or self.bytes_in_flight >= WINDOW_BYTES

    def recall(self) -> None:
        """Count the events in flight as unsent."""
        self.next_position = self.oldest_position
        self.in_flight.clear()
        self.bytes_in_flight = 0
        self.is_answered = False


class OutboxQueue:
    """The sending state of one outbox. Its caller reads the file, and carries out the lists below.

    Attributes:
        frames: The messages to send, in order.
        acknowledged: The positions of the events to delete before the next read.
        broken_epochs: The sequences to renumber after that, and also before the next read.
        cursor: The position from which to read on.
        rewinds: A counter. If it changes during a read, the result must be dropped.
        parked: The topics that a read may leave out.
        refused: Those of them that waiting will not help.
    """

    def __init__(self) -> None:
        self.frames: list[bytes] = []
        self.acknowledged: list[int] = []
        self.broken_epochs: list[str] = []
        self.cursor = 0
        self.rewinds = 0
        self.parked: set[str] = set()
        self.refused: dict[str, RefusedEvents] = {}
        self._topics: dict[str, _Topic] = {}
        self._unsent: deque[StoredEvent] = deque()
        self._stalls_at: float | None = None
        self._retry_at: float | None = None

    def reset(self) -> None:
        """Start again from the oldest event, because the connection has ended."""
        self.frames.clear()
        self.parked.clear()
        self.refused.clear()
        self._topics.clear()
        self._retry_at = None
        self._rewind(0)

    @property
    def wants_events(self) -> bool:
        if self._unsent or self.frames:
            return False
        return sum(len(topic.in_flight) for topic in self._topics.values()) < MAX_IN_FLIGHT

    @property
    def is_blocked(self) -> bool:
        """Whether the next event waits for an answer from the hub."""
        return bool(self._unsent)

    @property
    def deadline(self) -> float | None:
        """The time at which `advance` is due, even if nothing happens."""
        return min((due for due in (self._stalls_at, self._retry_at) if due is not None), default=None)

    def oldest_open(self) -> int:
        """Return the position before which all events are acknowledged or refused."""
        stalled = self.parked - self.refused.keys()
        waiting = [topic.oldest_position for topic in self._topics.values() if topic.in_flight or topic.name in stalled]
        return min([self._next_position(), *waiting])

    def on_read(self, events: list[StoredEvent], cursor: int) -> None:
        """Take the next events of the file, and the position that follows them."""
        self.cursor = cursor
        self._unsent.extend(event for event in events if event.position >= self._topic_of(event).next_position)
        if len(self._topics) > MAX_IDLE_TOPICS:
            needed = self.parked | {event.topic for event in self._unsent}
            self._topics = {name: topic for name, topic in self._topics.items() if topic.in_flight or name in needed}

    def advance(self, now: float, max_frame_bytes: int) -> None:
        """Add all that can be sent now to ``frames``."""
        while self._unsent:
            event = self._unsent[0]
            topic = self._topic_of(event)
            if event.topic not in self.parked and not self._take(topic, event, max_frame_bytes):
                if self._stalls_at is None:
                    self._stalls_at = now + STALL_TIMEOUT
                if now < self._stalls_at or not topic.awaits_hub:
                    break
                topic.next_position = event.position
                self.parked.add(event.topic)
            self._unsent.popleft()
            self._stalls_at = None
        self._begin_sequences()
        if self._retry_at is not None and now >= self._retry_at:
            self._retry_at = None
            if not self.frames:
                self.ask_again()
        if self._retry_at is None and (self.parked or self.frames):
            self._retry_at = now + RETRY_INTERVAL

    def ask_again(self) -> None:
        """Ask the hub about the parked and unacknowledged topics. Its answer lets a denied one continue."""
        for topic in self._topics.values():
            if topic.awaits_hub:
                self._ask(topic)

    def on_ack(self, name: str, epoch: str, seq: int) -> None:
        """Handle an acknowledgement, which may be for another publisher on this connection."""
        topic = self._topics.get(name)
        if topic is None or topic.epoch != epoch:
            return
        if name in self.refused:
            self.lift_refusal(name)
            return
        if topic.is_answered and seq <= topic.acked:
            return
        topic.is_answered = True
        topic.acked = max(topic.acked, seq)
        while topic.in_flight and topic.in_flight[0].seq <= seq:
            sent = topic.in_flight.popleft()
            topic.bytes_in_flight -= sent.size
            self.acknowledged.append(sent.position)
        if name in self.parked:
            self.parked.remove(name)
            self._rewind(topic.next_position)
        elif self._unsent and self._unsent[0].topic == name:
            self._stalls_at = None

    def on_denied(self, name: str, reason: str) -> None:
        """Handle the hub's refusal of a topic, which follows the acknowledgement of all that it has accepted."""
        topic = self._topics.get(name)
        if topic is None or topic.epoch is None or name in self.refused:
            return
        if not topic.awaits_hub:  # it concerns another publisher on this connection
            topic.epoch = None
            return
        if topic.newest_sent > topic.acked + 1:  # the permission may return between two events that are on their way
            self.broken_epochs.append(topic.epoch)
        topic.recall()
        self.parked.add(name)
        self.refused[name] = RefusedEvents(topic.next_position, AccessDenied(f"{name}: {reason}"), is_whole_topic=True)

    def lift_refusal(self, name: str) -> None:
        """Try a refused topic again from its oldest event."""
        if (refused := self.refused.pop(name, None)) is not None:
            self.parked.remove(name)
            del self._topics[name]
            self._rewind(refused.position)

    def on_rewind(self) -> None:
        """Send all events in flight again, because the hub has dropped some."""
        self.frames.clear()
        for topic in self._topics.values():
            if topic.in_flight:
                self._resend(topic)
            elif not topic.is_answered:
                self._ask(topic)

    def on_repair(self, name: str, epoch: str, last: int) -> int | None:
        """Handle a request for events up to ``last``. Return the newest deleted number, if the sequence is known."""
        topic = self._topics.get(name)
        if topic is None or topic.epoch != epoch:
            return None
        if topic.in_flight and topic.in_flight[0].seq <= last:
            self._resend(topic)
        return topic.acked

    def _topic_of(self, event: StoredEvent) -> _Topic:
        if event.topic not in self._topics:
            self._topics[event.topic] = _Topic(event.topic, event.position)
        return self._topics[event.topic]

    def _take(self, topic: _Topic, event: StoredEvent, max_frame_bytes: int) -> bool:
        """Send, delete or refuse a topic's next event. Return False if it must wait."""
        size = len(event.frame)
        if not event.is_intact:
            return self._refuse(topic, event, OutboxDamaged(f"{topic.name}: the oldest event is damaged"))
        if topic.epoch != event.epoch or not topic.is_answered or topic.is_window_full:
            return False
        if event.seq <= topic.acked:
            self.acknowledged.append(event.position)
        elif size > max_frame_bytes:
            message = f"{topic.name}: the oldest event has {size} bytes, and max_frame_bytes is {max_frame_bytes}"
            return self._refuse(topic, event, EventTooLarge(message, size=size, limit=max_frame_bytes))
        else:
            self.frames.append(event.frame)
            topic.in_flight.append(_Sent(event.position, event.seq, size))
            topic.bytes_in_flight += size
            topic.newest_sent = max(topic.newest_sent, event.seq)
        topic.next_position = event.position + 1
        return True

    def _refuse(self, topic: _Topic, event: StoredEvent, error: BrokerError) -> bool:
        """Park a topic at an event that cannot be sent. Return False while earlier ones are unacknowledged."""
        if topic.in_flight:
            return False
        topic.epoch = None
        self.parked.add(topic.name)
        self.refused[topic.name] = RefusedEvents(event.position, error, is_whole_topic=False)
        return True

    def _begin_sequences(self) -> None:
        """Ask about the next sequence of all topics that have finished their last, so that they share a round trip."""
        oldest = {event.topic: event for event in reversed(self._unsent)}
        for name, event in oldest.items():
            topic = self._topic_of(event)
            is_free = not topic.in_flight and name not in self.parked
            if is_free and event.is_intact and topic.epoch != event.epoch:
                self._topics[name] = _Topic(name, event.position, event.epoch, acked=event.seq - 1)
                self._ask(self._topics[name])

    def _ask(self, topic: _Topic) -> None:
        if topic.epoch is not None:
            numbers = {"seq": topic.acked, "acked": topic.acked, "first": topic.acked + 1}
            self.frames.append(encode("topic.head", {"topic": topic.name, "epoch": topic.epoch, **numbers}))

    def _resend(self, topic: _Topic) -> None:
        topic.recall()
        self._ask(topic)
        self._rewind(topic.next_position)

    def _next_position(self) -> int:
        return self._unsent[0].position if self._unsent else self.cursor

    def _rewind(self, position: int) -> None:
        self.cursor = min(position, self._next_position())
        self.rewinds += 1
        self._unsent.clear()
        self._stalls_at = None
