"""Fan-out: a batch's events go to those who keep up, once a topic, and their authors are acknowledged.

The work in Python does not depend on the number of subscribers: the extension queues one shared buffer on each member
of a topic's group. Members whose queue is full come back from that call and are handed to ``on_refused``. Not here:
those who lag (readers.py), and who belongs to a group (topics.py).
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any

from broker.hub.topics.state import IngressHandler, TopicState
from broker.protocol.topics.ring import AppendOutcome, Demoted, Disconnect
from broker.runtime.clock import Clock

__all__ = ["ACK_DELAY", "FanOut"]

log = logging.getLogger("broker.hub")

MAX_UNACKED_EVENTS = 256
"""Unacknowledged events of one batch after which the acknowledgement goes out at once."""

ACK_DELAY = 0.003
"""Seconds an acknowledgement may wait for more events, so that a trickle does not cost a message each."""


class FanOut(IngressHandler):
    """The channels of a hub, in the order of their last event, and what of them is still to be sent: ``most_pending``
    events of each at most.

    ``on_refused`` is told of members whose queue was full, and of the ring's entry from which on they got nothing;
    ``on_begun`` of a topic with sequences that begin above 1, before their first events go. ``on_flush`` says the
    ``answers``."""

    def __init__(
        self,
        clock: Clock,
        *,
        send: Callable[[int, str, Any], None],
        disconnect: Callable[[int, str], None],
        demoted: Callable[[int, str, int], None],
        limited: Callable[[str], None],
        on_refused: Callable[[TopicState, Sequence[int], int], None],
        on_begun: Callable[[TopicState], None],
        on_flush: Callable[[], None],
        most_pending: int,
        most_bytes: int,
    ) -> None:
        self._on_refused, self._on_begun, self._on_flush = on_refused, on_begun, on_flush
        self._clock, self.max_pending = clock, most_pending
        self._send, self.disconnect, self._demoted = send, disconnect, demoted
        self._most_bytes = most_bytes
        self.limited = limited
        """Told the name of a bound that was met."""
        self.channels: dict[str, TopicState] = {}
        self.dirty: list[TopicState] = []
        self.ack_due: dict[str, TopicState] = {}
        self.answers: dict[int, list[bytes]] = {}
        """By peer, what has to be said before anything newer."""
        self.moved: dict[TopicState, None] = {}
        """Those that had events since the last mark (marks.py)."""
        self.held: dict[TopicState, None] = {}
        """Those that a reader holds up, whose patience runs."""
        self.bytes = 0
        """Of all rings."""
        self._buffered: OrderedDict[TopicState, None] = OrderedDict()
        """The topics that have events in memory, in the order of their last event."""

    @property
    def over(self) -> bool:
        """The rings hold more than the hub may."""
        return self.bytes > self._most_bytes

    def account(self, channel: TopicState) -> None:
        ring = channel.ring
        self.bytes += ring.bytes - channel.accounted_bytes
        channel.accounted_bytes = ring.bytes
        if ring.bytes:
            self._buffered[channel] = None
        else:
            self._buffered.pop(channel, None)
        if ring.sequences.evicted_count != channel.accounted_forgotten:
            channel.accounted_forgotten = ring.sequences.evicted_count
            self.limited("authors")

    def remove(self, channel: TopicState) -> None:
        """Stop counting the events of a topic that was deleted."""
        self.bytes -= channel.accounted_bytes
        self._buffered.pop(channel, None)

    def shed(self) -> None:
        """Evict events until all rings fit the hub's limit, from the topics that have been quiet for longest.

        Topics that have no events in memory, or that need not give any, are not visited."""
        self.limited("log_bytes")
        excess, visited = self.bytes - self._most_bytes, []
        for channel in self._buffered:
            if excess <= 0:
                break
            ring = channel.ring
            while channel.accounted_bytes - ring.bytes < excess and ring.shed(len(ring) // 4 + 1):
                pass
            excess -= channel.accounted_bytes - ring.bytes
            visited.append(channel)
        for channel in visited:
            self.check_lagging(channel)

    def ingest(self, channel: TopicState, peer: int, author: str, epoch: str, seq: int, frame: bytes) -> None:
        outcome = channel.ring.append(author, epoch, seq, frame)
        key = (author, epoch)
        if channel.publishers.get(key) != peer:
            channel.remember_publisher(key, peer)
        if outcome is AppendOutcome.ACCEPTED:
            if not channel.pending:
                self.dirty.append(channel)
            channel.pending.append(frame)
            channel.unacked += 1
            if len(channel.pending) >= self.max_pending:
                self.flush(channel)
        else:
            channel.counters.duplicates += 1

    def flush(self, channel: TopicState) -> None:
        if self.answers:
            self._on_flush()
        pending, ring, counters = channel.pending, channel.ring, channel.counters
        if not pending:
            return
        if ring.sequences.late_starts:
            self._on_begun(channel)
        channel.pending = []
        self.moved[channel] = None
        if channel in self._buffered:
            self._buffered.move_to_end(channel)
        members = len(channel.fan_out_set)
        refused = channel.fan_out_set.send(pending) if members else []
        count, size = len(pending), sum(map(len, pending))
        channel.published += count
        channel.published_bytes += size
        counters.published += count
        counters.originated += count - channel.replicated
        channel.replicated = 0
        counters.totals.events += count
        counters.totals.bytes += size
        counters.delivered += count * (members - len(refused))
        if refused:
            self._on_refused(channel, refused, ring.next_index - len(pending))

    def schedule_acks(self, channel: TopicState) -> None:
        if channel.unacked >= MAX_UNACKED_EVENTS:
            self.send_acks(channel)
        elif channel.unacked:
            self.ack_due[channel.topic] = channel

    def send_acks(self, channel: TopicState) -> None:
        self.ack_due.pop(channel.topic, None)
        if channel.ring.blocked or channel.acks_withheld:
            return  # withheld: this is what slows publishers down
        channel.ingress.on_acknowledged(channel.unacked)
        channel.unacked = 0
        for head in channel.ring.newly_ackable():
            self.ack(channel, *head)

    def ack(self, channel: TopicState, author: str, epoch: str, seq: int) -> None:
        peer = channel.publishers.get((author, epoch))
        if peer is None:
            return
        detail = {"topic": channel.topic, "epoch": epoch, "seq": seq}
        if (window := channel.ingress.window((author, epoch), seq)) is not None:
            detail["window"] = window
        if channel.durable:
            detail["durable"] = True
        self._send(peer, "topic.ack", detail)

    def check_lagging(self, channel: TopicState) -> None:
        """What the ring has to say about its readers after it changed."""
        for effect in channel.ring.tick(self._clock.monotonic()):
            match effect:
                case Demoted(reader):
                    self._demoted(reader, channel.topic, channel.ring.lag_of(reader))
                case Disconnect(reader, pending):
                    self.disconnect(reader, f"{pending} events behind on {channel.topic}")
        if channel.ring.blocked:
            self.held[channel] = None
        else:
            self.held.pop(channel, None)
        self.account(channel)

    def release_acks(self, channel: TopicState) -> None:
        """A reader moved or left: what it held up may go on."""
        if channel.unacked:
            self.check_lagging(channel)
            self.send_acks(channel)
