"""Hands the new events of stored topics to the store, and applies the result of each commit to their rings.

The store never changes a ring. At the start of a commit, the writer cuts each ring's uncommitted events into runs. When
the store reports them as stored, the ring may evict them, and their publishers are acknowledged.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from broker.hub.sessions import Sessions
from broker.hub.store import BLOCK_OFFSETS, SequenceRow, StoredRun, StoreState
from broker.hub.store.shared_store import SharedStore
from broker.hub.store.shared_topic import SharedTopic
from broker.hub.store.stored_topic import MAX_RUN_BYTES, StoredTopic, by_ttl
from broker.hub.store.topic_store import StoreListener, TopicStore
from broker.hub.topics.commits import CommittedDelivery
from broker.hub.topics.fan_out import FanOut
from broker.hub.topics.ingress import RingIngress
from broker.hub.topics.registry import TopicRegistry
from broker.hub.topics.state import TopicState
from broker.hub.topics.watermarks import Watermarks

__all__ = ["SharedWriter", "StoreWriter"]


class StoreWriter(StoreListener):
    """Connects the rings to a store of this hub alone."""

    def __init__(
        self,
        store: TopicStore,
        registry: TopicRegistry,
        ingress: RingIngress,
        fan_out: FanOut,
        lagging: CommittedDelivery,
        watermarks: Watermarks,
        sessions: Sessions,
    ) -> None:
        self._store = store
        self._registry = registry
        self._by_name = registry.by_name
        self._ingress = ingress
        self._fan_out = fan_out
        self._lagging = lagging
        self._watermarks = watermarks
        self._sessions = sessions
        self._warned: set[int] = set()
        """Connections of publishers that have been told of the current store failure."""

    # From the rings to the store.

    def on_commit_starting(self) -> None:
        store = self._store
        for state in self._ingress.dirty:
            if state.stored and self._by_name.get(state.topic) is state:
                store.on_appended(state.stored)
        now = store.now()  # a jump of the clock is recorded in this commit
        watermark = self._watermarks.number
        runs: list[StoredRun] = []
        for topic in store.due_topics():
            state = self._by_name[topic.name]
            runs += self._cut_runs(state, topic, now, watermark)
            self._update_sequences(state, topic)
            state.changed_sequences = {}
        store.append(runs)

    def _cut_runs(self, state: TopicState, topic: StoredTopic, now: float, watermark: int) -> list[StoredRun]:
        """Return the events that the store does not have yet, as runs whose ``offsets`` hold arrival numbers."""
        ring = state.ring
        runs = []
        taken = topic.runs[-1].end if topic.runs else ring.stored
        arrivals = ring.arrivals(taken, ring.next_index)
        for start, sequence, first, all_frames in ring.runs(taken, BLOCK_OFFSETS, MAX_RUN_BYTES):
            state.changed_sequences[sequence] = None
            for frames, size, ttl in by_ttl(all_frames):
                end = start + (events := len(frames))
                mark = sequence.watermark = ring.watermark_before(end - 1, watermark)
                expires = topic.expires = 0.0 if ttl is None else now + ttl
                row = (
                    topic.name, start, sequence.publisher, sequence.epoch, first, events, size, mark, now, expires,
                    frames, arrivals[start - taken : end - taken],
                )  # fmt: skip
                runs.append(tuple.__new__(StoredRun, row))  # three times as fast as the constructor
                start = end
                first = first + events
        return runs

    def _update_sequences(self, state: TopicState, topic: StoredTopic) -> None:
        """Give the store the rows of a topic's changed sequences."""
        table = state.ring.sequences
        topic.forgot = table.newest_evicted_index
        for changed in state.changed_sequences:
            one = table.get(changed.publisher, changed.epoch)
            key = (topic.name, changed.publisher, changed.epoch)
            if one is not None and (index := one.newest_index) >= 0:
                row = one.first, one.newest, one.removed, index, one.watermark
                topic.sequences[key] = tuple.__new__(SequenceRow, row)
            else:
                topic.sequences[key] = changed.last_evicted_index

    # From the store's results to the rings and the publishers.

    def on_stored(self, written: Mapping[StoredTopic, list[StoredRun]]) -> None:
        by_name = self._by_name
        for topic, runs in written.items():
            by_name[topic.name].ring.on_stored(runs[-1].end)
        for topic in written:  # closing a slow subscriber can publish, and so evict one of them
            if (state := by_name.get(topic.name)) and state.stored is topic:
                if self._lagging.on_committed(state) and state.lagging:
                    self._lagging.feed_all(state)
                self._acknowledge(state)

    def _acknowledge(self, state: TopicState) -> None:
        self._warned.clear()
        state.unacked = state.unacked or 1  # so that acknowledgements withheld now are released later
        self._fan_out.release_acks(state)
        if state.ring.sequences.evicted:
            self._lagging.announce_forgotten_sequences(state)

    def on_events_removed(self, topic: str) -> None:
        state = self._by_name[topic]
        stored = self._store.topics[topic]
        ring = state.ring
        for run, end in stored.removed:
            if (sequence := ring.sequences.get(run.publisher, run.epoch)) is not None:
                sequence.on_removed(run.first, run.last - (run.end - end), run.watermark)
                state.changed_sequences[sequence] = None
        ring.leave_to_store(stored.first)
        ring.watermarks.forget(stored.first)
        self._fan_out.release_acks(state)
        self._registry.account(state)
        if ring.sequences.evicted:
            self._lagging.announce_forgotten_sequences(state)

    def on_store_failed(self, topic: str) -> None:
        if len(self._warned) > 2 * len(self._sessions):
            self._warned = {peer for peer in self._warned if peer in self._sessions}
        for peer in set(self._by_name[topic].publishers.values()) - self._warned:
            if peer in self._sessions:
                self._warned.add(peer)
                detail = {"code": "STORE_FAILS", "message": self._store.failure, "about": topic}
                self._sessions.send(peer, "hub.error", detail)


class SharedWriter(StoreWriter):
    """Connects the rings to a shared log. The log decides the order, which shared_topics.py makes the rings follow."""

    _store: SharedStore

    def _cut_runs(self, state: TopicState, topic: StoredTopic, now: float, watermark: int) -> list[StoredRun]:
        return list(self._runs_to_append(state, self._store.topics[topic.name]))

    def _runs_to_append(self, state: TopicState, topic: SharedTopic) -> Iterator[StoredRun]:
        """Yield the tentative events that this hub appends.

        Those are all that publishers have sent to it, and any that another hub has failed to append in time. Only the
        former are in their publisher's order across topics.
        """
        ring = state.ring
        begin = topic.stored
        owns_all = not self._store.has_other_hubs()
        arrivals = ring.arrivals(begin, ring.next_index)
        for start, sequence, first, all_frames in ring.runs(begin, BLOCK_OFFSETS, MAX_RUN_BYTES):
            at = start - begin
            publisher = sequence.publisher
            epoch = sequence.epoch
            is_own = owns_all or (publisher, epoch) in state.publishers
            count = max(0, sequence.newest_direct + 1 - first) if is_own else 0
            if count < len(all_frames) and self._store.adopt(topic, arrivals[at + count]):
                count = len(all_frames)
            if count:
                for frames, size, ttl in by_ttl(all_frames[:count]):
                    end = at + (events := len(frames))
                    expires = 0.0 if ttl is None else topic.time_of(arrivals[end - 1]) + ttl
                    row = (
                        topic.name,
                        0,
                        publisher,
                        epoch,
                        first,
                        events,
                        size,
                        0,
                        0.0,
                        expires,
                        frames,
                        arrivals[at:end],
                    )
                    yield tuple.__new__(StoredRun, row)
                    at = end
                    first = first + events

    def _update_sequences(self, state: TopicState, topic: StoredTopic) -> None:
        """Tell the log which sequences are forgotten, and how far the others are removed.

        A forgotten sequence may have returned as a new record, which knows nothing of the events that the log has.
        """
        table = state.ring.sequences
        for key in [key for key, row in topic.sequences.items() if isinstance(row, int) and table.get(*key[1:])]:
            del topic.sequences[key]  # from a failed commit
        for one in state.changed_sequences:
            row = SequenceRow(one.first, one.stored, one.removed, one.newest_index, one.watermark)
            is_known = table.get(one.publisher, one.epoch) is not None
            topic.sequences[topic.name, one.publisher, one.epoch] = row if is_known else one.last_evicted_index

    def on_restoring(self, snapshot: StoreState) -> None:
        version = self._store.log_head.version
        for name, row in snapshot.topics.items():
            table = self._by_name[name].ring.sequences
            end = row.next
            snapshot.topics[name] = row._replace(forgot=table.newest_evicted_index)
            for one in table.all():
                if one.watermark:
                    newest = (one.newest_index, one.watermark) if one.newest_index < end else (end - 1, version - 1)
                    key = name, one.publisher, one.epoch
                    snapshot.sequences[key] = SequenceRow(one.first, one.stored, one.removed, *newest)

    def on_stored(self, written: Mapping[StoredTopic, list[StoredRun]]) -> None:
        for topic in written:
            if (state := self._by_name[topic.name]).publishers or state.ring.sequences.evicted:
                self._acknowledge(state)
            else:
                state.unacked = 0
                state.ring.newly_ackable()
