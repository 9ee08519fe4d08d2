"""Readers of kept topics: what has left the ring comes from the store, for those who lag, come back or ask for a hole.

The store works for each connection on one thing at a time, in turn, and only while its queue has room. Not here: all
that readers of any topic have (hub/topics/lagging.py).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, TypeVar

from broker.hub.store import StoredRun, StoreReader
from broker.hub.store.stored_topic import MAX_RUN_BYTES, StoredTopic
from broker.hub.store.topic_store import TopicStore, find_first_index
from broker.hub.topics.lagging import LaggingSubscribers
from broker.hub.topics.state import ReadBatch, TopicState, lost_frame
from broker.protocol.topics.cursor import Cursor, RingSequence
from broker.protocol.topics.positions import RingSince

__all__ = ["Backlog"]

T = TypeVar("T")

MAX_QUEUED_GAPS: Final = 8_192
"""Of one connection that wait for the store: one in each sequence of a topic. Further ones are asked for again."""


class _Gap(NamedTuple):
    state: TopicState
    source: RingSequence
    last: int


@dataclass(slots=True)
class _SeekTarget:
    """Where a reader is to begin, in terms that only the store can turn into a place: the earliest counts."""

    watermark: tuple[int, int] | None = None
    """After this mark, which is not before this place."""
    first_seqs: dict[tuple[str, str], int] = field(default_factory=dict)


@dataclass(slots=True)
class _StoreReads:
    """Of one connection."""

    queue: dict[TopicState | _Gap, int] = field(default_factory=dict)
    """Topics to be read, and holes with their first number."""
    seeks: dict[TopicState, _SeekTarget] = field(default_factory=dict)
    seeking: TopicState | None = None
    last_read: TopicState | None = None
    """The last that was read."""
    busy: bool = False
    queue_full: bool = False


class Backlog(LaggingSubscribers):
    """All readers of a hub."""

    def __init__(self, store: TopicStore, *args: Any) -> None:
        super().__init__(*args)
        self._store = store
        self._reads: dict[int, _StoreReads] = {}

    def rewind_into_store(
        self, state: TopicState, peer: int, since: RingSince, after: int | None, mark: int | None
    ) -> None:
        """A reader was placed in the ring by ``since``, or else at ``after``; it may have to begin before the ring.
        With a ``mark``, ``after`` is only the earliest that it can be."""
        ring = state.ring
        if not ring.durable:
            return
        if since == "start" or (since is None and mark is None):
            ring.move_cursor(peer, after or 0, back=True)
        elif since is not None:
            for source, had in ring.received_up_to(since).items():
                if (first := max(had + 1, source.first)) <= source.removed:
                    ring.move_cursor(peer, 0, back=True)
                elif first < ring.oldest_seq(source):
                    numbers, key = self._seek_target(state, peer).first_seqs, (source.publisher, source.epoch)
                    numbers[key] = min(first, numbers.get(key, first))
        elif mark is not None and after is not None and after < ring.first_index:
            start = self._seek_target(state, peer)
            start.watermark = min((mark, after), start.watermark or (mark, after))

    def _reads_of(self, peer: int) -> _StoreReads:
        return self._reads.get(peer) or self._reads.setdefault(peer, _StoreReads())

    def _seek_target(self, state: TopicState, peer: int) -> _SeekTarget:
        return self._reads_of(peer).seeks.setdefault(state, _SeekTarget())

    # -- what readers do

    def announce_forgotten_sequences(self, state: TopicState) -> None:
        if state.stored:
            self._store.mark_changed(state.stored, state.ring.sequences.evicted)
        super().announce_forgotten_sequences(state)

    def feed(self, state: TopicState, peer: int) -> bool:
        if state.stored is None or peer not in state.lagging:
            return super().feed(state, peer)
        state.stored.expire(self._store.now())
        errands = self._reads_of(peer)
        unplaced = state in errands.seeks or state is errands.seeking
        reads = unplaced or super().feed(state, peer)
        if unplaced or state.ring.store_cursor(peer):
            errands.queue.setdefault(state, 0)
        self._start_next_read(peer)
        return reads

    def _repair(self, peer: int, topic: str, publisher: str, epoch: str, first: int, last: int) -> None:
        state = self._registry.by_name.get(topic)
        if state and state.stored and (source := state.ring.sequences.get(publisher, epoch)):
            state.stored.expire(self._store.now())
            if max(first, source.first) <= min(last, state.ring.oldest_seq(source) - 1):
                turns = self._reads_of(peer).queue
                if len(turns) >= MAX_QUEUED_GAPS:
                    self._metrics.record_limit("repairs")
                    return
                turns.setdefault(_Gap(state, source, last), first)  # who asks again while it comes gets it once
                self._start_next_read(peer)
                return
        super()._repair(peer, topic, publisher, epoch, first, last)

    def _has_pending_repairs(self, peer: int) -> bool:
        turns = self._reads[peer].queue if peer in self._reads else ()
        return super()._has_pending_repairs(peer) or any(isinstance(turn, _Gap) for turn in turns)

    def on_drained(self, peer: int) -> None:
        super().on_drained(peer)
        if (errands := self._reads.get(peer)) is not None:
            errands.queue_full = False
            self._start_next_read(peer)

    def remove(self, state: TopicState, peer: int) -> None:
        super().remove(state, peer)
        if (errands := self._reads.get(peer)) is not None:
            errands.seeks.pop(state, None)

    def on_disconnected(self, peer: int) -> None:
        self._reads.pop(peer, None)
        super().on_disconnected(peer)

    # -- errands

    def _start_next_read(self, peer: int) -> None:
        errands = self._reads[peer]
        while errands.queue and not (errands.busy or errands.queue_full or self._has_unsent_batch(errands, peer)):
            turn = next(iter(errands.queue))
            state = turn.state if isinstance(turn, _Gap) else turn
            topic = self._readable_topic(state, peer)
            if topic and isinstance(turn, _Gap):
                self._read_gap(errands, peer, topic, turn)
                return
            del errands.queue[turn]
            if topic and state in errands.seeks:
                self._seek(errands, peer, topic, state)
            elif topic and (cursor := state.ring.store_cursor(peer)) and state.lagging[peer] is None:
                self._read(errands, peer, topic, state, cursor)
        self._answer_sync(peer)

    def _readable_topic(self, state: TopicState, peer: int) -> StoredTopic | None:
        """None if it has ended, or the peer has paused it: then it asks again when it goes on."""
        living = self._registry.by_name.get(state.topic) is state
        return state.stored if living and peer not in state.paused else None

    def _has_unsent_batch(self, errands: _StoreReads, peer: int) -> bool:
        fed = errands.last_read
        return bool(fed and fed not in errands.seeks and fed.lagging.get(peer) and self._readable_topic(fed, peer))

    def _track_read(self, errands: _StoreReads, peer: int, then: Callable[[T], None]) -> Callable[[T], None]:
        def done(answer: T) -> None:
            if self._reads.get(peer) is errands:
                then(answer)
                errands.busy = False
                self._start_next_read(peer)

        errands.busy = True
        return done

    def _seek(self, errands: _StoreReads, peer: int, topic: StoredTopic, state: TopicState) -> None:
        start, errands.seeking = errands.seeks.pop(state), state
        name, end = topic.name, topic.stored

        def place(store: StoreReader) -> int:
            places = [end]
            if start.watermark is not None:
                mark, low = start.watermark
                places.append(find_first_index(store, name, low, end, lambda run: run.watermark >= mark))
            for key, first in start.first_seqs.items():
                places += [run.start + max(0, first - run.first) for run in store.find(name, *key, first, 1)]
            return min(places)

        def found(index: int) -> None:
            errands.seeking = None
            if peer in state.lagging and self._registry.by_name.get(name) is state:
                state.ring.move_cursor(peer, index, back=True)
                self.feed(state, peer)
            self.on_drained(peer)  # its other topics may have waited for this one

        self._store.query(place, self._track_read(errands, peer, found))

    def _read(self, errands: _StoreReads, peer: int, topic: StoredTopic, state: TopicState, cursor: Cursor) -> None:
        index, end = cursor.index, state.ring.first_index

        def found(runs: list[StoredRun]) -> None:
            if not self._readable_topic(state, peer):
                return
            if state.ring.store_cursor(peer) is cursor and cursor.index == index:
                following = runs[-1].end if runs else max(end, topic.first)
                if (feed := self._batch_from_runs(state, peer, topic, cursor, runs)).frames:
                    state.lagging[peer], errands.last_read = feed, state
                state.ring.move_cursor(peer, following)
                if following - max(index, topic.first) > sum(run.events for run in runs):
                    self.send_heads(state, peer)  # the engine has lost some: holes, which it asks for
            self.feed(state, peer)

        self._store.read(topic.name, index, self._track_read(errands, peer, found))

    def _batch_from_runs(
        self, state: TopicState, peer: int, topic: StoredTopic, cursor: Cursor, runs: list[StoredRun]
    ) -> ReadBatch:
        """Of what was removed ahead of it more is named than it missed, in doubt: what a subscriber has, it keeps."""
        authors, now = state.ring.sequences, self._store.now()
        frames: list[bytes] = []
        events = lost = 0
        if cursor.index < topic.first:
            for one in authors.all():
                first = max(one.first, cursor.skip.get(one, 0) + 1)
                if one.newest_index >= cursor.index and first <= one.removed:
                    frames.append(
                        lost_frame(topic.name, one.publisher, one.epoch, first, one.removed, topic.removal_reason)
                    )
                    lost = min(lost + one.removed - first + 1, topic.first - cursor.index)
        for run in runs:
            source = authors.get(run.publisher, run.epoch)
            first = max(run.first, cursor.skip.get(source, 0) + 1) if source else run.first
            if first > run.last:
                continue
            if why := run.loss_reason(now):
                frames.append(lost_frame(topic.name, run.publisher, run.epoch, first, run.last, why))
                lost += run.last - first + 1
            else:
                some, too_large = _sendable_frames(topic, run, first, run.last, self._store.max_frame_bytes)
                frames += some
                events, lost = events + len(some) - too_large, lost + too_large
        self._count_lost(state, peer, lost)
        return ReadBatch(frames, events)

    def _read_gap(self, errands: _StoreReads, peer: int, topic: StoredTopic, hole: _Gap) -> None:
        state, source, _ = hole
        where, first = (topic.name, source.publisher, source.epoch), errands.queue[hole]
        begin, last = max(first, source.removed + 1), min(hole.last, state.ring.oldest_seq(source) - 1)

        def found(runs: list[StoredRun]) -> None:
            until = min(last, runs[-1].last) if runs else last
            kept = self._store
            frames, events = _frames_for_range(
                topic, source, first, until, kept.report_damaged(runs), kept.now(), kept.max_frame_bytes
            )
            if not self.try_send(peer, [*self._begin_frames(state, source.publisher, source.epoch, first), *frames]):
                errands.queue_full = True
                return
            del errands.queue[hole]
            self._count_read(state, events)
            self._count_lost(state, peer, until - first + 1 - events)
            if until < hole.last:
                self._repair(peer, *where, until + 1, hole.last)

        self._store.query(
            lambda store: store.find(*where, begin, MAX_RUN_BYTES), self._track_read(errands, peer, found)
        )

    def _count_lost(self, state: TopicState, peer: int, count: int) -> None:
        state.counters.lost += count
        self._sessions.count_lost(peer, count)


def _sendable_frames(
    topic: StoredTopic, run: StoredRun, first: int, last: int, max_bytes: int
) -> tuple[list[bytes], int]:
    """Return a range of a run's frames, with a ``topic.lost`` for each above ``max_bytes``, and the number of those."""
    frames = run.frames[first - run.first : last - run.first + 1]
    if max(map(len, frames), default=0) <= max_bytes:
        return frames, 0
    sendable = [
        frame if len(frame) <= max_bytes else lost_frame(topic.name, run.publisher, run.epoch, seq, seq, "frame_limit")
        for seq, frame in enumerate(frames, first)
    ]
    return sendable, sum(len(frame) > max_bytes for frame in frames)


def _frames_for_range(
    topic: StoredTopic, source: RingSequence, first: int, last: int, runs: list[StoredRun], now: float, max_bytes: int
) -> tuple[list[bytes], int]:
    """Each number of a range as its event or named lost, in order; and how many are events."""
    frames: list[bytes] = []
    events = 0

    def lose(until: int, why: str) -> None:
        nonlocal first
        if first <= (until := min(until, last)):
            frames.append(lost_frame(topic.name, source.publisher, source.epoch, first, until, why))
            first = until + 1

    lose(source.removed, topic.removal_reason)
    for run in runs:
        lose(run.first - 1, "")
        if why := run.loss_reason(now):
            lose(run.last, why)
        elif first <= last:
            some, too_large = _sendable_frames(topic, run, first, last, max_bytes)
            frames += some
            first, events = first + len(some), events + len(some) - too_large
    lose(last, "")
    return frames, events
