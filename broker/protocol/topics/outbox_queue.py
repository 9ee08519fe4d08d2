"""Decides which of an outbox's stored events to send, and which of them the hub has acknowledged.

Rules:
1. Events leave in the order of the file. The others pass a topic only if it is refused, or if the hub has said that it
   makes the topic wait. Such a topic is *parked*. Silence parks nothing, because a slow or absent line looks the same.
2. A topic sends one sequence at a time, and begins each with ``topic.head``. The answer says what the hub has already.
3. That message announces no waiting event. Subscribers would give it up when the device is switched off, and skip it
   when it arrives.
4. An acknowledgement covers all lower numbers, even those that the hub has dropped. So no event may follow a dropped
   one in its sequence.
5. No event passes a waiting one with the same ordering key. The hub ensures that only for the events that it has got.
6. A hub without a store says so in that answer, and is sent no event of the topic.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from broker.errors import AccessDenied, BrokerError, EventTooLarge, OutboxDamaged, OutboxError
from broker.protocol.codec import encode
from broker.protocol.topics.outbox_window import Departure, OutboxWindow

__all__ = ["OutboxQueue", "RefusedEvents", "StoredEvent"]

WINDOW_EVENTS: Final = 2_048
WINDOW_BYTES: Final = 1024 * 1024
"""A topic waits while this many of its events or bytes are sent and not acknowledged. All topics also share an
`OutboxWindow`."""
MAX_IN_FLIGHT: Final = 16 * WINDOW_EVENTS
"""The number of such events on all topics at which reading pauses. Only their numbers are in memory."""
MAX_IDLE_TOPICS: Final = 1_024
MAX_WAITING_KEYS: Final = 10_000
"""The most ordering keys of passed events that are remembered. Beyond that, every event with a key waits."""
STALL_TIMEOUT: Final = 10.0
"""Seconds for which a topic holds up the others after the hub has said that it waits. A short wait keeps the order."""
RETRY_INTERVAL: Final = 60.0
"""Seconds between questions to the hub about a topic that is parked or unacknowledged."""
NO_STORE: Final = (
    "the hub has no store, so its next restart would lose the events; "
    'start it with --data, or accept that with store.engine = "memory" in its config'
)


class StoredEvent(NamedTuple):
    """An event as it was read from an outbox's file, whose order ``position`` gives."""

    position: int
    topic: str
    epoch: str
    seq: int
    frame: bytes
    is_intact: bool
    key: str | None = None


class RefusedEvents(NamedTuple):
    """Why the event at ``position`` cannot be sent, and whether that also applies to the rest of its topic."""

    position: int
    error: BrokerError
    is_whole_topic: bool


class _Sent(NamedTuple):
    position: int
    seq: int
    size: int
    departure: Departure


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
    held_since: float | None = None
    """When the hub said that the topic waits. It sends no more until all that it has sent is acknowledged."""

    @property
    def oldest_position(self) -> int:
        return self.in_flight[0].position if self.in_flight else self.next_position

    @property
    def awaits_hub(self) -> bool:
        return bool(self.in_flight) or (self.epoch is not None and not self.is_answered)

    @property
    def is_window_full(self) -> bool:
        return len(self.in_flight) >= WINDOW_EVENTS or self.bytes_in_flight >= WINDOW_BYTES

    def remove_acked(self) -> list[_Sent]:
        """Remove and return the events in flight that ``acked`` covers."""
        arrived = []
        while self.in_flight and self.in_flight[0].seq <= self.acked:
            arrived.append(self.in_flight.popleft())
            self.bytes_in_flight -= arrived[-1].size
        return arrived

    def recall(self) -> None:
        """Count the events in flight as unsent, which also ends their wait at the hub."""
        self.next_position = self.oldest_position
        self.in_flight.clear()
        self.bytes_in_flight = 0
        self.is_answered = False
        self.held_since = None


class OutboxQueue:
    """The sending state of one outbox. Its caller reads the file, and carries out the lists below.

    Args:
        backlog_bytes: As for `OutboxWindow`.
    Attributes:
        frames: The messages to send, in order.
        acknowledged: The positions of the events to delete before the next read.
        broken_epochs: The sequences to renumber after that, and also before the next read.
        cursor: The position from which to read on.
        rewinds: A counter. If it changes during a read, the result must be dropped.
        parked: The topics that the others pass.
        refused: Those of them that waiting will not help. A read may leave them out.
    """

    def __init__(self, backlog_bytes: int = 0) -> None:
        self.frames: list[bytes] = []
        self.acknowledged: list[int] = []
        self.broken_epochs: list[str] = []
        self.cursor = 0
        self.rewinds = 0
        self.parked: set[str] = set()
        self.refused: dict[str, RefusedEvents] = {}
        self._topics: dict[str, _Topic] = {}
        self._unsent: deque[StoredEvent] = deque()
        self._window = OutboxWindow(backlog_bytes)
        self._waiting_keys: set[str] = set()
        """The ordering keys of the events that were passed while their topics wait."""
        self._wait_reason = ""
        self._stalls_at: float | None = None
        self._retry_at: float | None = None

    def reset(self) -> None:
        """Start again from the oldest event, because the connection has ended."""
        self.frames.clear()
        self.parked.clear()
        self.refused.clear()
        self._topics.clear()
        self._window.reset()
        self._waiting_keys.clear()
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
    def wait_notice(self) -> str | None:
        """The hub's latest reason for making a topic wait, while one does."""
        is_any_held = any(topic.held_since is not None for topic in self._topics.values())
        return f"the hub makes publishers wait: {self._wait_reason}" if is_any_held else None

    @property
    def acked_bytes(self) -> int:
        """The bytes of all events that were sent and acknowledged so far."""
        return self._window.acked_bytes

    @property
    def bytes_on_line(self) -> int:
        """The bytes of the unacknowledged events, without those that are known to wait at the hub."""
        return sum(topic.bytes_in_flight for topic in self._topics.values() if topic.held_since is None)

    @property
    def largest_on_line(self) -> int:
        """The size of the largest of those events."""
        moving = (topic for topic in self._topics.values() if topic.held_since is None)
        return max((sent.size for topic in moving for sent in topic.in_flight), default=0)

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

    def advance(self, now: float, max_frame_bytes: int, *, others_wait: bool = False) -> None:
        """Add all that can be sent now to ``frames``.

        ``others_wait`` says that published events wait for the connection's queue to drain. Topping that up at each
        acknowledgement would starve them, so the outbox first lets all its events arrive.
        """
        self._stalls_at = None
        on_line = self.bytes_on_line
        has_turn = not (others_wait and on_line)
        departure = self._window.departure(now)
        while self._unsent:
            event = self._unsent[0]
            topic = self._topic_of(event)
            bytes_before = topic.bytes_in_flight
            if self._is_passed(topic, event, now):
                self._pass(topic, event)
            elif topic.held_since is not None:
                self._stalls_at = topic.held_since + STALL_TIMEOUT
                break
            elif has_turn and self._window.admits(on_line) and self._take(topic, event, max_frame_bytes, departure):
                on_line += topic.bytes_in_flight - bytes_before
            else:
                break
            self._unsent.popleft()
        self._begin_sequences(now, max_frame_bytes)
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

    def on_ack(self, name: str, epoch: str, seq: int, now: float) -> None:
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
        self._window.on_answered(now)
        topic.acked = max(topic.acked, seq)
        if arrived := topic.remove_acked():
            self.acknowledged.extend(sent.position for sent in arrived)
            self._window.on_acked(sum(sent.size for sent in arrived), arrived[-1].departure, now)
        if topic.held_since is not None and not topic.in_flight:
            topic.held_since = None
            self._resume_passed()

    def on_held(self, name: str, reason: str, now: float) -> None:
        """Handle the hub's notice that a topic waits, which may concern another publisher on this connection."""
        topic = self._topics.get(name)
        if topic is not None and topic.awaits_hub and topic.held_since is None and name not in self.refused:
            topic.held_since = now
            self._wait_reason = reason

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
        self._refuse_all(topic, AccessDenied(f"{name}: {reason}"))

    def on_storeless(self, name: str, epoch: str, now: float) -> None:
        """Handle the answer of a hub that would have a sequence's events only in memory."""
        topic = self._topics.get(name)
        if topic is not None and topic.epoch == epoch:
            self._window.on_answered(now)
            self._refuse_all(topic, OutboxError(f"{name}: {NO_STORE}"))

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

    def _is_passed(self, topic: _Topic, event: StoredEvent, now: float) -> bool:
        """Return whether later events may go ahead of one, by rules 1 and 5."""
        if topic.name in self.parked:
            return True
        if topic.held_since is not None and now >= topic.held_since + STALL_TIMEOUT:
            return True
        if event.key is None:
            return False
        return event.key in self._waiting_keys or len(self._waiting_keys) >= MAX_WAITING_KEYS

    def _pass(self, topic: _Topic, event: StoredEvent) -> None:
        if topic.name not in self.parked:
            self.parked.add(topic.name)
            topic.next_position = event.position
        # A refusal can last for good, so it holds up no key.
        if event.key is not None and topic.name not in self.refused and len(self._waiting_keys) < MAX_WAITING_KEYS:
            self._waiting_keys.add(event.key)

    def _resume_passed(self) -> None:
        """Go back to the oldest passed event that is not refused. A topic that still waits is then passed again."""
        self._waiting_keys.clear()
        if waiting := self.parked - self.refused.keys():
            self.parked -= waiting
            self._rewind(min(self._topics[name].next_position for name in waiting))

    def _take(self, topic: _Topic, event: StoredEvent, max_frame_bytes: int, departure: Departure) -> bool:
        """Send, delete or refuse a topic's next event. Return False if it must wait."""
        size = len(event.frame)
        if not event.is_intact:
            return self._refuse(topic, event, OutboxDamaged(f"{topic.name}: the oldest event is damaged"))
        if topic.epoch != event.epoch or not topic.is_answered or topic.is_window_full:
            return False
        if event.seq > (topic.in_flight[-1].seq if topic.in_flight else topic.acked) + 1:
            if not topic.in_flight:  # damage has left a gap, and a new head keeps the hub from waiting for it
                topic.epoch = None
            return False
        if event.seq <= topic.acked:
            self.acknowledged.append(event.position)
        elif size > max_frame_bytes:
            message = f"{topic.name}: the oldest event has {size} bytes, and max_frame_bytes is {max_frame_bytes}"
            return self._refuse(topic, event, EventTooLarge(message, size=size, limit=max_frame_bytes))
        else:
            self.frames.append(event.frame)
            topic.in_flight.append(_Sent(event.position, event.seq, size, departure))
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

    def _refuse_all(self, topic: _Topic, error: BrokerError) -> None:
        topic.recall()
        self._resume_passed()
        self.parked.add(topic.name)
        self.refused[topic.name] = RefusedEvents(topic.next_position, error, is_whole_topic=True)

    def _begin_sequences(self, now: float, max_frame_bytes: int) -> None:
        """Ask about the next sequence of all topics that have finished their last, so that they share a round trip."""
        oldest = {event.topic: event for event in reversed(self._unsent)}
        for name, event in oldest.items():
            topic = self._topic_of(event)
            is_free = not topic.in_flight and topic.held_since is None and name not in self.parked
            if is_free and event.is_intact and topic.epoch != event.epoch:
                self._topics[name] = _Topic(name, event.position, event.epoch, acked=event.seq - 1)
                self._ask(self._topics[name], self._window.take_probe(now, max_frame_bytes))

    def _ask(self, topic: _Topic, padding: str = "") -> None:
        if topic.epoch is None:
            return
        numbers = {"seq": topic.acked, "acked": topic.acked, "first": topic.acked + 1}
        head = {"topic": topic.name, "epoch": topic.epoch, **numbers, "outbox": True}
        if padding:
            head["padding"] = padding
        self.frames.append(encode("topic.head", head))

    def _resend(self, topic: _Topic) -> None:
        topic.recall()
        self._resume_passed()
        self._ask(topic)
        self._rewind(topic.next_position)

    def _next_position(self) -> int:
        return self._unsent[0].position if self._unsent else self.cursor

    def _rewind(self, position: int) -> None:
        self.cursor = min(position, self._next_position())
        self.rewinds += 1
        self._unsent.clear()
        self._stalls_at = None
