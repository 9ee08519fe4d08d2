"""Reads from the store the events that have left a topic's in-memory ring buffer, for subscribers that are behind or
that request missing events (repairs).

Each connection has at most one store read in flight. Its topics and gaps take turns, and only while its send queue has
capacity. lagging.py has the part that is common to stored and unstored topics.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, TypeVar

from broker.hub.store import StoredRun, StoreReader
from broker.hub.store.stored_topic import MAX_RUN_BYTES, StoredTopic
from broker.hub.store.topic_store import TopicStore, find_first_index
from broker.hub.topics.lagging import LaggingSubscribers, Span
from broker.hub.topics.state import ReadBatch, TopicState, lost_frame
from broker.protocol.topics.cursor import Cursor, RingSequence
from broker.protocol.topics.positions import RingSince

__all__ = ["Backlog"]

T = TypeVar("T")

MAX_QUEUED_GAPS: Final = 8_192
"""Maximum number of one subscriber's requests for missing events that wait for a store read: enough for one for each
publisher of a topic. The subscriber repeats any further ones."""


class _Gap(NamedTuple):
    """A subscriber's queued request for one publisher's missing events, up to the sequence number ``last``, which must
    be read from the store."""

    state: TopicState
    sequence: RingSequence
    last: int


@dataclass(slots=True)
class _SeekTarget:
    """The point at which a subscriber asked to start on a topic, while its position in the stored log has yet to be
    looked up.

    If the fields give several starting points, the earliest is used.
    """

    watermark: tuple[int, int] | None = None
    """The value of the hub-wide resume counter (watermark) after which a subscriber wants to start, paired with a lower
    bound for the matching position in the topic's log."""
    first_seqs: dict[tuple[str, str], int] = field(default_factory=dict)
    """The sequence number at which a subscriber starts, by (publisher, epoch)."""


@dataclass(slots=True)
class _StoreReads:
    """The queued and running store reads of one connection."""

    queue: dict[TopicState | _Gap, int] = field(default_factory=dict)
    """A subscriber's pending store reads, in the order in which they are served: topics to catch up on, and requests
    for missing events, each with its first sequence number."""
    seeks: dict[TopicState, _SeekTarget] = field(default_factory=dict)
    seeking: TopicState | None = None
    last_read: TopicState | None = None
    """The topic that was last read from the store for this connection."""
    busy: bool = False
    queue_full: bool = False


class Backlog(LaggingSubscribers):
    """Extends `LaggingSubscribers` to send subscribers older events from the store, once those have left the topic's
    in-memory ring buffer."""

    def __init__(self, store: TopicStore, *args: Any) -> None:
        super().__init__(*args)
        self._store = store
        self._reads: dict[int, _StoreReads] = {}

    def rewind_into_store(
        self, state: TopicState, peer: int, since: RingSince, after: int | None, watermark: int | None
    ) -> None:
        """Make a subscriber read from the store first, if it asked for events that have already left the topic's
        in-memory ring buffer.

        The caller has set its read position in the ring from ``since``, or else to the log position ``after``. If it
        resumes from a ``watermark`` (a value of the hub-wide resume counter), ``after`` is only a lower bound.
        """
        ring = state.ring
        if not ring.durable:
            return
        if since == "start" or (since is None and watermark is None):
            ring.move_cursor(peer, after or 0, back=True)
        elif since is not None:
            for sequence, received in ring.received_up_to(since).items():
                if (first := max(received + 1, sequence.first)) <= sequence.removed:
                    ring.move_cursor(peer, 0, back=True)
                elif first < ring.oldest_seq(sequence):
                    first_seqs, key = self._seek_target(state, peer).first_seqs, (sequence.publisher, sequence.epoch)
                    first_seqs[key] = min(first, first_seqs.get(key, first))
        elif watermark is not None and after is not None and after < ring.first_index:
            start = self._seek_target(state, peer)
            start.watermark = min((watermark, after), start.watermark or (watermark, after))

    def _reads_of(self, peer: int) -> _StoreReads:
        return self._reads.get(peer) or self._reads.setdefault(peer, _StoreReads())

    def _seek_target(self, state: TopicState, peer: int) -> _SeekTarget:
        return self._reads_of(peer).seeks.setdefault(state, _SeekTarget())

    # Overrides of LaggingSubscribers.

    def announce_forgotten_sequences(self, state: TopicState) -> None:
        if state.stored:
            self._store.mark_changed(state.stored, state.ring.sequences.evicted)
        super().announce_forgotten_sequences(state)

    def feed(self, state: TopicState, peer: int) -> bool:
        if state.stored is None or peer not in state.lagging:
            return super().feed(state, peer)
        state.stored.expire(self._store.now())
        reads = self._reads_of(peer)
        is_seeking = state in reads.seeks or state is reads.seeking
        still_lagging = is_seeking or super().feed(state, peer)
        if is_seeking or state.ring.store_cursor(peer):
            reads.queue.setdefault(state, 0)
        self._start_next_read(peer)
        return still_lagging

    def _repair(self, peer: int, topic: str, publisher: str, epoch: str, first: int, last: int) -> None:
        state = self._registry.by_name.get(topic)
        if state and state.stored and (sequence := state.ring.sequences.get(publisher, epoch)):
            state.stored.expire(self._store.now())
            if max(first, sequence.first) <= min(last, state.ring.oldest_seq(sequence) - 1):
                queue = self._reads_of(peer).queue
                if len(queue) >= MAX_QUEUED_GAPS:
                    self._metrics.record_limit("repairs")
                    return
                queue.setdefault(_Gap(state, sequence, last), first)  # a repeated request is answered once
                self._start_next_read(peer)
                return
        super()._repair(peer, topic, publisher, epoch, first, last)

    def _has_pending_repairs(self, peer: int) -> bool:
        queue = self._reads[peer].queue if peer in self._reads else ()
        return super()._has_pending_repairs(peer) or any(isinstance(entry, _Gap) for entry in queue)

    def on_drained(self, peer: int) -> None:
        super().on_drained(peer)
        if (reads := self._reads.get(peer)) is not None:
            reads.queue_full = False
            self._start_next_read(peer)

    def remove(self, state: TopicState, peer: int) -> None:
        super().remove(state, peer)
        if (reads := self._reads.get(peer)) is not None:
            reads.seeks.pop(state, None)

    def on_disconnected(self, peer: int) -> None:
        self._reads.pop(peer, None)
        super().on_disconnected(peer)

    # Store reads.

    def _start_next_read(self, peer: int) -> None:
        """Start a connection's next queued store read, unless one is running or its send queue is full."""
        reads = self._reads[peer]
        while reads.queue and not (reads.busy or reads.queue_full or self._has_unsent_batch(reads, peer)):
            entry = next(iter(reads.queue))
            state = entry.state if isinstance(entry, _Gap) else entry
            topic = self._readable_topic(state, peer)
            if topic and isinstance(entry, _Gap):
                self._read_gap(reads, peer, topic, entry)
                return
            del reads.queue[entry]
            if topic and state in reads.seeks:
                self._seek(reads, peer, topic, state)
            elif topic and (cursor := state.ring.store_cursor(peer)) and state.lagging[peer] is None:
                self._read(reads, peer, topic, state, cursor)
        self._answer_sync(peer)

    def _readable_topic(self, state: TopicState, peer: int) -> StoredTopic | None:
        """Return the stored topic from which to read for a subscriber, or None if the topic was evicted or the
        subscriber has paused it. A subscriber repeats its requests when it resumes."""
        exists = self._registry.by_name.get(state.topic) is state
        return state.stored if exists and peer not in state.paused else None

    def _has_unsent_batch(self, reads: _StoreReads, peer: int) -> bool:
        last_read = reads.last_read
        return bool(
            last_read
            and last_read not in reads.seeks
            and last_read.lagging.get(peer)
            and self._readable_topic(last_read, peer)
        )

    def _track_read(self, reads: _StoreReads, peer: int, then: Callable[[T], None]) -> Callable[[T], None]:
        """Mark a subscriber's connection as having a store read in progress, and return the callback for the result. If
        the connection is still open, that calls ``then`` and starts its next read."""

        def done(answer: T) -> None:
            if self._reads.get(peer) is reads:
                then(answer)
                reads.busy = False
                self._start_next_read(peer)

        reads.busy = True
        return done

    def _seek(self, reads: _StoreReads, peer: int, topic: StoredTopic, state: TopicState) -> None:
        """Look up a subscriber's requested start in the store, and move its read position in the topic's log there."""
        start, reads.seeking = reads.seeks.pop(state), state
        name, end = topic.name, topic.stored

        def find_index(store: StoreReader) -> int:
            indexes = [end]
            if start.watermark is not None:
                watermark, low = start.watermark
                indexes.append(find_first_index(store, name, low, end, lambda run: run.watermark >= watermark))
            for key, first in start.first_seqs.items():
                indexes += [run.start + max(0, first - run.first) for run in store.find(name, *key, first, 1)]
            return min(indexes)

        def found(index: int) -> None:
            reads.seeking = None
            if peer in state.lagging and self._registry.by_name.get(name) is state:
                state.ring.move_cursor(peer, index, back=True)
                self.feed(state, peer)
            self.on_drained(peer)  # the connection's other topics may have waited for this one

        self._store.query(find_index, self._track_read(reads, peer, found))

    def _read(self, reads: _StoreReads, peer: int, topic: StoredTopic, state: TopicState, cursor: Cursor) -> None:
        """Read the stored events at a lagging subscriber's read position, and send them to it."""
        index, end = cursor.index, state.ring.first_index

        def found(runs: list[StoredRun]) -> None:
            if not self._readable_topic(state, peer):
                return
            if state.ring.store_cursor(peer) is cursor and cursor.index == index:
                next_index = runs[-1].end if runs else max(end, topic.first)
                if (feed := self._batch_from_runs(state, peer, topic, cursor, runs)).frames:
                    state.lagging[peer], reads.last_read = feed, state
                state.ring.move_cursor(peer, next_index)
                if next_index - max(index, topic.first) > sum(run.events for run in runs):
                    self.send_heads(state, peer)  # the engine has lost events: the subscriber will request the gaps
            self.feed(state, peer)

        self._store.read(topic.name, index, self._track_read(reads, peer, found))

    def _batch_from_runs(
        self, state: TopicState, peer: int, topic: StoredTopic, cursor: Cursor, runs: list[StoredRun]
    ) -> ReadBatch:
        """Build the next frames for a lagging subscriber from events read from the store, with ``topic.lost`` messages
        for deleted, expired and damaged events.

        In doubt, more removed events are reported than the subscriber missed. That is safe, because it ignores a loss
        report for events that it has.
        """
        sequences, now = state.ring.sequences, self._store.now()
        frames: list[bytes] = []
        events, removed, lost = 0, list[Span](), list[Span]()
        if cursor.index < topic.first:
            for one in sequences.all():
                first = max(one.first, cursor.skip.get(one, 0) + 1)
                if one.newest_index >= cursor.index and first <= one.removed:
                    removed.append((one.publisher, one.epoch, first, one.removed))
            frames += (lost_frame(topic.name, *span, topic.removal_reason) for span in removed)
            self.count_lost(state, peer, removed, at_most=topic.first - cursor.index)
        for run in runs:
            sequence = sequences.get(run.publisher, run.epoch)
            first = max(run.first, cursor.skip.get(sequence, 0) + 1) if sequence else run.first
            if first > run.last:
                continue
            if reason := run.loss_reason(now):
                frames.append(lost_frame(topic.name, run.publisher, run.epoch, first, run.last, reason))
                lost.append((run.publisher, run.epoch, first, run.last))
            else:
                sendable, too_large = _sendable_frames(topic, run, first, run.last, self._store.max_frame_bytes)
                frames += sendable
                events += len(sendable) - len(too_large)
                lost += too_large
        self.count_lost(state, peer, lost)
        return ReadBatch(frames, events)

    def _read_gap(self, reads: _StoreReads, peer: int, topic: StoredTopic, gap: _Gap) -> None:
        """Send a subscriber one batch of the missing events that it requested, read from the store, and queue the rest
        of the request."""
        state, sequence, _ = gap
        where, first = (topic.name, sequence.publisher, sequence.epoch), reads.queue[gap]
        begin, last = max(first, sequence.removed + 1), min(gap.last, state.ring.oldest_seq(sequence) - 1)

        def found(runs: list[StoredRun]) -> None:
            until = min(last, runs[-1].last) if runs else last
            store = self._store
            frames, events, lost = _frames_for_range(
                topic, sequence, first, until, store.report_damaged(runs), store.now(), store.max_frame_bytes
            )
            if not self.try_send(
                peer, [*self._begin_frames(state, sequence.publisher, sequence.epoch, first), *frames]
            ):
                reads.queue_full = True
                return
            del reads.queue[gap]
            self._count_read(state, peer, events)
            self.count_lost(state, peer, lost)
            if until < gap.last:
                self._repair(peer, *where, until + 1, gap.last)

        self._store.query(lambda store: store.find(*where, begin, MAX_RUN_BYTES), self._track_read(reads, peer, found))


def _sendable_frames(
    topic: StoredTopic, run: StoredRun, first: int, last: int, max_bytes: int
) -> tuple[list[bytes], list[Span]]:
    """Return the frames of the stored events ``first`` to ``last``, with each one larger than ``max_bytes`` replaced by
    a ``topic.lost`` message, and the replaced events."""
    frames = run.frames[first - run.first : last - run.first + 1]
    if max(map(len, frames), default=0) <= max_bytes:
        return frames, []
    sendable = [
        frame if len(frame) <= max_bytes else lost_frame(topic.name, run.publisher, run.epoch, seq, seq, "frame_limit")
        for seq, frame in enumerate(frames, first)
    ]
    too_large = (seq for seq, frame in enumerate(frames, first) if len(frame) > max_bytes)
    return sendable, [(run.publisher, run.epoch, seq, seq) for seq in too_large]


def _frames_for_range(
    topic: StoredTopic, sequence: RingSequence, first: int, last: int, runs: list[StoredRun], now: float, max_bytes: int
) -> tuple[list[bytes], int, list[Span]]:
    """Build the reply to a request for a publisher's events ``first`` to ``last``: the stored events in order, and
    ``topic.lost`` messages for the rest. Return the frames, how many of them are events, and what is lost."""
    frames: list[bytes] = []
    lost: list[Span] = []
    events = 0

    def lose(until: int, reason: str) -> None:
        nonlocal first
        if first <= (until := min(until, last)):
            frames.append(lost_frame(topic.name, sequence.publisher, sequence.epoch, first, until, reason))
            lost.append((sequence.publisher, sequence.epoch, first, until))
            first = until + 1

    lose(sequence.removed, topic.removal_reason)
    for run in runs:
        lose(run.first - 1, "")
        if reason := run.loss_reason(now):
            lose(run.last, reason)
        elif first <= last:
            sendable, too_large = _sendable_frames(topic, run, first, last, max_bytes)
            frames += sendable
            lost += too_large
            first, events = first + len(sendable), events + len(sendable) - len(too_large)
    lose(last, "")
    return frames, events, lost
