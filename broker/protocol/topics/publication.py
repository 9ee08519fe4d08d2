"""The publisher's side of one topic: numbers events, and retains them until some time after the hub acknowledges them.

Rules:
1. Sequence numbers are 1, 2, 3, ... without a gap within one (topic, publisher, epoch). An event that cannot be encoded
   or is too large does not use up a number.
2. Unacknowledged events are never discarded. `Publication.full` tells the caller when to wait, so memory is bounded all
   the same. There are two exceptions. An event that exceeds the limit of a later hub (`set_max_event_bytes`) is
   discarded, and subscribers see a gap that nobody can fill. And while the hub is disconnected but a swarm receives the
   events (``gossiped_offline``), the oldest of those are evicted, and `resume` reports them as ``gone``.
3. The newest acknowledged events are retained too, up to a bound. They refill a hub that has lost its memory.
4. After connecting, the caller sends `head()`, waits for the hub's ``topic.ack``, sends what `resume(seq)` returns, and
   only then sends new events. The hub ignores numbers below its newest, so a new event must not overtake the refill.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from itertools import islice, repeat, starmap, takewhile
from typing import Any, Final, NamedTuple

from broker.errors import EventTooLarge
from broker.protocol.codec import encode

__all__ = [
    "ACK_LISTS",
    "FULL_OF_WORK",
    "MAX_RETAINED_EVENTS",
    "MAX_RETAINED_TOPIC_BYTES",
    "MAX_UNACKED_EVENTS",
    "MAX_UNACKED_TOPIC_BYTES",
    "Publication",
    "PublicationLimits",
    "ResumeResult",
]

ACK_LISTS: Final = "topic.acks"
"""The capability of a publisher that accepts several acknowledgements in one ``topic.acks`` message, and of a hub that
sends those and accepts ``topic.flush``."""
FULL_OF_WORK: Final = "is retained until acknowledged (until_acked)"
"""The words by which a hub's notice says that a topic waits for consumer groups, and not for the store."""
MAX_UNACKED_EVENTS: Final = 4_096
"""The number of unacknowledged events per topic at which ``publish`` waits.

At full speed a publisher sends about a tenth of that between two acknowledgements, so it never waits for a prompt hub.
"""
MAX_UNACKED_TOPIC_BYTES: Final = 8 * 1024 * 1024
MAX_RETAINED_EVENTS: Final = 65_536
"""The number of acknowledged events that a publisher retains per topic.

It equals the capacity of a hub's ring, so a refill can restore all that the ring held from this publisher.
"""
MAX_RETAINED_TOPIC_BYTES: Final = 16 * 1024 * 1024
MAX_EVENT_BYTES: Final = 1_048_576
"""The default size limit of an encoded event. It equals the default frame limit, `codec.MAX_FRAME_BYTES`."""
DISCARDED: Final = b""
"""The placeholder in a publisher's send buffer for an event that was discarded because it exceeds the hub's
size limit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PublicationLimits:
    """The bounds on a publisher's buffer for one topic, in events and in bytes."""

    unacked_events: int = MAX_UNACKED_EVENTS
    unacked_bytes: int = MAX_UNACKED_TOPIC_BYTES
    retained_events: int = MAX_RETAINED_EVENTS
    retained_bytes: int = MAX_RETAINED_TOPIC_BYTES
    max_event_bytes: int = MAX_EVENT_BYTES


class ResumeResult(NamedTuple):
    """The events that a publisher must send again after connecting to a hub.

    Attributes:
        frames: The encoded events, without the discarded ones.
        first: The number from which on the publisher still has them, or the next number if it has none.
        gone: The inclusive range between what the hub has and ``first``, or None.
    """

    frames: list[bytes]
    first: int
    gone: tuple[int, int] | None


class Publication:
    """A publisher's buffer for one topic in one epoch. It assigns sequence numbers, and keeps events for resending."""

    __slots__ = (
        "_frames",
        "_limits",
        "_max_event_bytes",
        "_orders",
        "_sizes",
        "acked",
        "epoch",
        "first",
        "gossiped_offline",
        "next_seq",
        "publisher",
        "retained_bytes",
        "topic",
        "unacked_bytes",
    )

    def __init__(self, topic: str, publisher: str, epoch: str, limits: PublicationLimits | None = None) -> None:
        self.topic = topic
        self.publisher = publisher
        self.epoch = epoch
        self.next_seq = 1
        self.gossiped_offline: int | None = None
        """While the hub is disconnected, the highest sequence number that was handed to the topic's gossip swarm;
        otherwise None."""
        self._limits = limits or PublicationLimits()
        self._max_event_bytes = self._limits.max_event_bytes
        self._frames: deque[bytes] = deque()
        self._orders: deque[int] = deque()
        """For each buffered event, its position among all events of the publisher, on any topic."""
        self._sizes: deque[int] = deque()
        """The size in bytes of each published event that the hub has not acknowledged, oldest first.

        Without them each acknowledgement would walk past all retained frames, which took a quarter of the publisher's
        time in a flood.
        """
        self.first = 1
        """The oldest sequence number that is still in the publisher's send buffer."""
        self.acked = 0
        self.unacked_bytes = 0
        self.retained_bytes = 0

    @property
    def unacked(self) -> int:
        """The number of published events that the hub has not acknowledged."""
        return self.next_seq - 1 - self.acked

    @property
    def retained(self) -> int:
        """The number of events that the hub has acknowledged and that the publisher still keeps for resending."""
        return max(0, self.acked + 1 - self.first)

    @property
    def full(self) -> bool:
        """Whether the send buffer is full, so that `publish` must wait for the hub's acknowledgement or for the gossip
        swarm to take more."""
        limits = self._limits
        if self.next_seq - self.acked <= limits.unacked_events and self.unacked_bytes < limits.unacked_bytes:
            return False
        # Without a hub nothing is acknowledged. Events that the swarm has taken then count as settled, and `publish`
        # evicts them to make room (rule 2).
        settled = max(self.acked, self.first - 1, self.gossiped_offline or 0)
        can_evict = self.gossiped_offline is not None and self.first <= settled
        return self.next_seq - 1 - settled >= limits.unacked_events or (
            self.unacked_bytes >= limits.unacked_bytes and not can_evict
        )

    def publish(
        self,
        detail: Any,
        ts_ms: int | None = None,
        id: str | None = None,
        *,
        extra_meta: dict[str, Any] | None = None,
        order: int = 0,
    ) -> bytes:
        """Give an event its sequence number, add it to the send buffer, and return the encoded message without its
        length header. ``order`` is its position among the publisher's events on all topics.

        Raises:
            ValueError: The payload cannot be encoded as JSON. No number is used.
            EventTooLarge: The encoded event exceeds the size limit. No number is used.
            RuntimeError: The buffer is `full`.
        """
        if self.full:
            raise RuntimeError(f"topic {self.topic!r}: publish() while full; wait for an acknowledgement")
        seq = self.next_seq
        meta: dict[str, Any] = {"author": self.publisher, "epoch": self.epoch, "seq": seq}
        if id is not None:
            meta["id"] = id
        if ts_ms is not None:
            meta["ts"] = ts_ms
        if extra_meta:
            meta |= extra_meta
        frame = encode(self.topic, detail, meta)
        size = len(frame)
        if size > (limit := self._max_event_bytes):
            raise EventTooLarge(
                f"topic {self.topic!r}: an event of {size} bytes, the limit is {limit}. "
                "Send a reference to the data, or split it.",
                size=size,
                limit=limit,
            )
        self._frames.append(frame)
        self._orders.append(order)
        self._sizes.append(size)
        self.unacked_bytes += size
        self.next_seq = seq + 1
        if self.gossiped_offline is not None:
            self._evict_gossiped()
        return frame

    def _evict_gossiped(self) -> None:
        """Make room in the send buffer during a hub outage, by evicting the oldest events that gossip has already
        carried.

        The buffer shrinks to the limits for retained events. The remaining events are sent to the hub when it is back.
        """
        limits = self._limits
        settled = max(self.acked, self.gossiped_offline or 0)
        while self.first <= settled and (
            len(self._frames) > limits.retained_events
            or self.retained_bytes + self.unacked_bytes > limits.retained_bytes
        ):
            size = len(self._frames.popleft())
            self._orders.popleft()
            if self.first > self.acked:
                self.unacked_bytes -= self._sizes.popleft()
            else:
                self.retained_bytes -= size
            self.first += 1

    def set_max_event_bytes(self, max_event_bytes: int) -> list[tuple[int, int]]:
        """Apply the size limit of a newly connected hub, discarding the buffered events that exceed it.

        Returns the sequence number and size of each discarded event that was not acknowledged yet.
        """
        self._max_event_bytes = max_event_bytes
        discarded: list[tuple[int, int]] = []
        if all(len(frame) <= max_event_bytes for frame in self._frames):
            return discarded
        for at, frame in enumerate(self._frames):
            if (size := len(frame)) <= max_event_bytes:
                continue
            self._frames[at] = DISCARDED
            if self.first + at > self.acked:
                discarded.append((self.first + at, size))
                self._sizes[at - len(self._frames)] = 0
                self.unacked_bytes -= size
            else:
                self.retained_bytes -= size
        self._skip_discarded()
        return discarded

    def _skip_discarded(self) -> None:
        """Count the oldest unacknowledged events as acknowledged if they were discarded as too large, since the hub
        will never receive them."""
        while self.first <= self.acked + 1 < self.next_seq and (self._frames[self.acked + 1 - self.first] is DISCARDED):
            self._sizes.popleft()
            self.acked += 1

    def ack(self, seq: int) -> int:
        """Record that the hub has all events up to ``seq``, and return how many that newly acknowledges.

        A number that is outdated or was never assigned is ignored.
        """
        if not self.acked < seq < self.next_seq:
            return 0
        settled = seq - self.acked
        left = self.next_seq - 1 - seq
        if left:
            size = sum(starmap(self._sizes.popleft, repeat((), len(self._sizes) - left)))
        else:
            size = self.unacked_bytes
            self._sizes.clear()
        self.acked = seq
        self.unacked_bytes -= size
        self.retained_bytes += size
        self._skip_discarded()
        self.trim(self._limits.retained_bytes)
        return settled

    def trim(self, max_bytes: int) -> None:
        """Drop the oldest acknowledged events from the publisher's buffer until at most ``max_bytes`` of them are
        retained."""
        limits = self._limits
        while self.first <= self.acked and (
            self.acked + 1 - self.first > limits.retained_events or self.retained_bytes > max_bytes
        ):
            self.retained_bytes -= len(self._frames.popleft())
            self._orders.popleft()
            self.first += 1

    def resume(self, acked_seq: int) -> ResumeResult:
        """Return the events to send again to a newly connected hub that has those up to ``acked_seq`` (0 for none).

        A number above the newest cannot refer to this epoch. It is ignored, and nothing is sent.
        """
        if acked_seq >= self.next_seq:
            return ResumeResult([], self.next_seq, None)
        self.ack(acked_seq)
        first = max(acked_seq + 1, self.first)
        gone = (acked_seq + 1, first - 1) if first > acked_seq + 1 else None
        frames = [frame for frame in islice(self._frames, first - self.first, None) if frame is not DISCARDED]
        return ResumeResult(frames, first, gone)

    def orders_from(self, first: int) -> list[int]:
        """Return the ``order`` of each buffered event from sequence number ``first`` on, except the discarded ones."""
        count = max(0, self.next_seq - max(first, self.first))
        newest_first = islice(zip(reversed(self._orders), reversed(self._frames), strict=True), count)
        return [order for order, frame in newest_first if frame is not DISCARDED][::-1]

    def runs(self, first: int, last: int, max_bytes: int | None = None) -> list[tuple[int, list[bytes]]]:
        """Return the buffered events ``first`` to ``last`` as runs of consecutive sequence numbers, each with its first
        number.

        ``max_bytes`` limits the result to the oldest events that fit, but to no less than one.
        """
        runs: list[tuple[int, list[bytes]]] = []
        first, last = max(first, self.first), min(last, self.next_seq - 1)
        left = max_bytes
        end = 0  # the number that would continue the last run
        for seq, frame in enumerate(self._slice(first, last), first):
            if frame is DISCARDED:
                continue
            if left is not None:
                if left < len(frame) and runs:
                    break
                left -= len(frame)
            if runs and seq == end:
                runs[-1][1].append(frame)
            else:
                runs.append((seq, [frame]))
            end = seq + 1
        return runs

    def _slice(self, first: int, last: int) -> list[bytes]:
        """Return the buffered events with the sequence numbers ``first`` to ``last``, walking the deque from its nearer
        end.

        Events that are being sent are at the far end, behind thousands of retained ones.
        """
        if first > last:
            return []
        if first - self.first <= self.next_seq - first:
            return list(islice(self._frames, first - self.first, last + 1 - self.first))
        newest = list(islice(reversed(self._frames), self.next_seq - first))
        newest.reverse()
        return newest[: last + 1 - first]

    def head(self) -> dict[str, Any]:
        """Return the payload of a ``topic.head`` message, which tells the hub the publisher's newest sequence number
        and the oldest that it can resend.

        If the newest events were discarded, the field ``last`` holds the newest one that was not.
        """
        head = {"topic": self.topic, "epoch": self.epoch, "seq": self.next_seq - 1, "first": self.first}
        discarded = sum(1 for _ in takewhile(lambda frame: frame is DISCARDED, reversed(self._frames)))
        return head | {"last": self.next_seq - 1 - discarded} if discarded else head
