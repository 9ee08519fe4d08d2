"""The default handler of a topic's incoming events, which appends them straight to its in-memory ring buffer."""

from __future__ import annotations

from typing import Final

from broker.hub.topics.lagging import LaggingSubscribers
from broker.hub.topics.state import IngressHandler, TopicState
from broker.protocol.codec import MAX_FRAME_BYTES
from broker.protocol.topics.resent import ResentEvents
from broker.protocol.topics.ring import AppendOutcome

__all__ = ["RingIngress"]

MAX_PENDING_EVENTS: Final = 512
"""Number of a topic's unsent events at which the hub sends them to subscribers without waiting for the end of the input
batch. That is well before the ring buffer could overwrite them."""


class RingIngress(IngressHandler):
    """Appends incoming events to their topic's ring buffer, drops duplicates, and tracks which topics have new events
    to send to subscribers.

    ``ring_events`` is the capacity of each ring, in events.
    """

    is_direct = True

    def __init__(self, lagging: LaggingSubscribers, ring_events: int, max_frame_bytes: int = MAX_FRAME_BYTES) -> None:
        self._lagging = lagging
        self.resent = ResentEvents(max_frame_bytes)
        self._max_pending = min(MAX_PENDING_EVENTS, max(1, ring_events // 2))
        self.dirty: list[TopicState] = []
        """The topics that have received events since the last flush, and so have some to send to subscribers. A topic
        may appear twice, or may have been evicted since."""

    def take_dirty(self) -> list[TopicState]:
        """Return the topics that have received events since the previous call, and start a new list."""
        dirty = self.dirty
        self.dirty = []
        return dirty

    def ingest(self, state: TopicState, peer: int, publisher: str, epoch: str, seq: int, frame: bytes) -> None:
        if self.resent.expected:
            frame = self.resent.mark(state.topic, publisher, epoch, seq, frame)
        outcome = state.ring.append(publisher, epoch, seq, frame)
        key = (publisher, epoch)
        if state.publishers.get(key) != peer:
            state.remember_publisher(key, peer)
        if outcome is AppendOutcome.ACCEPTED:
            if not state.pending:
                self.dirty.append(state)
            state.pending.append(frame)
            state.unacked += 1
            if len(state.pending) >= self._max_pending:
                self._lagging.flush_topic(state)
        else:
            state.counters.duplicates += 1

    def ingest_run(
        self, state: TopicState, peer: int, publisher: str, epoch: str, first: int, frames: list[bytes]
    ) -> None:
        self.extend(state, publisher, epoch, first, frames, replicated=False)

    def extend(
        self, state: TopicState, publisher: str, epoch: str, first_seq: int, frames: list[bytes], *, replicated: bool
    ) -> None:
        """Append consecutive events of one publisher and epoch to a topic's ring buffer, dropping duplicates.
        ``replicated`` means that they were published at another hub."""
        if (state.topic, publisher, epoch) in self.resent.expected:  # some may have been acknowledged before
            numbered = enumerate(frames, first_seq)
            frames = [self.resent.mark(state.topic, publisher, epoch, seq, frame) for seq, frame in numbered]
        done = 0
        # Subscribers are served after each chunk that fills `pending`, before the ring can overwrite its events.
        while chunk := frames[done : done + self._max_pending - len(state.pending)]:
            new = state.ring.extend(publisher, epoch, first_seq + done, chunk)
            done += len(chunk)
            state.counters.duplicates += len(chunk) - new
            if not new:
                continue
            if not state.pending:
                self.dirty.append(state)
            state.pending += chunk[-new:]  # the duplicates are at the front
            state.unacked += new
            if replicated:
                state.replicated += new
            if len(state.pending) >= self._max_pending:
                self._lagging.flush_topic(state)
