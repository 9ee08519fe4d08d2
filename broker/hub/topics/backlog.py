"""Serves subscribers from the store: replays, topics on which a live subscriber was overtaken, last values, and
requests for missing events (repairs).

A `Replay` keeps the order of events across its topics. The rest is read topic by topic, so that
a busy topic never delays a quiet one. All reads wait in the connection's queue (history/reads.py) until its send queue
has capacity. lagging.py has the part that is common to stored and unstored topics.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice, takewhile
from typing import Any, Final, NamedTuple

from broker.hub.history.reads import ReadQueues, Reads
from broker.hub.store import LogPage, StoredRun, StoreReader
from broker.hub.store.stored_topic import MAX_RUN_BYTES, StoredTopic
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.lagging import LaggingSubscribers
from broker.hub.topics.replay import Replay
from broker.hub.topics.state import ReadBatch, TopicState, lost_frame
from broker.hub.topics.stored_frames import StoredFrames, frames_for_range
from broker.protocol.messages import RepairedMessage
from broker.protocol.topics.cursor import Cursor, RingSequence
from broker.protocol.topics.positions import Origin, RingSince
from broker.protocol.topics.trie import TopicTrie

__all__ = ["Backlog"]

MAX_REPAIRED_ROWS: Final = 64
"""Maximum number of stored rows in one batch of a repair. Each needs a further read, for its predecessor."""
MAX_QUEUED_GAPS: Final = 8_192
"""Maximum number of one subscriber's requests for missing events that wait for a store read: enough for one for each
publisher of a topic. The subscriber repeats any further ones."""
MAX_LAST_VALUES: Final = 1_024
"""Maximum number of topics whose last events one store read fetches."""
MAX_LIVE_DELAY: Final = 2.0
"""Seconds after which a topic leaves a replay if its new events wait, and another subscription of the same connection
wants them live."""


class _Gap(NamedTuple):
    """A subscriber's queued request for one publisher's missing events, up to the sequence number ``last``, which must
    be read from the store. ``sequence`` is None if the hub has no record of the first of them."""

    state: TopicState
    publisher: str
    epoch: str
    sequence: RingSequence | None
    last: int


class _Unread(NamedTuple):
    """The topic indexes from a subscriber's cursor to the ring, and whether only the last stored event is unread."""

    topic: StoredTopic
    cursor: Cursor
    start: int
    end: int
    is_last: bool


_Read = Replay | TopicState | _Gap


@dataclass(slots=True)
class _Connection:
    """The replays of one connection, and its queued and running store reads."""

    reads: Reads[_Read]
    gaps: dict[_Gap, int] = field(default_factory=dict)
    """The requests for missing events that are waiting or being read, each with its first sequence number."""
    last_read: TopicState | None = None
    """The topic that was last read by itself."""
    replays: dict[Replay, set[str]] = field(default_factory=dict)
    """The replays, each with its patterns. A new topic that matches one joins that replay."""
    by_topic: dict[TopicState, Replay] = field(default_factory=dict)
    by_name: dict[str, Replay] = field(default_factory=dict)
    by_pattern: dict[str, Replay] = field(default_factory=dict)
    patterns: TopicTrie = field(default_factory=TopicTrie)


class Backlog(LaggingSubscribers):
    """Extends `LaggingSubscribers` with replays, and with events that have left their topic's ring buffer.

    ``schedule_flush`` must arrange for a call of `run_replays`.
    """

    def __init__(self, store: TopicStore, queues: ReadQueues, schedule_flush: Callable[[], None], *args: Any) -> None:
        super().__init__(*args)
        self._store = store
        self._queues = queues
        self._schedule_flush = schedule_flush
        self._connections: dict[int, _Connection] = {}
        self.ready: dict[Replay, None] = {}
        """The replays that may be able to continue."""

    def _connection(self, peer: int) -> _Connection:
        if peer not in self._connections:
            reads = self._queues.open(peer, partial(self._is_blocked, peer), partial(self._start_read, peer))
            self._connections[peer] = _Connection(reads)
        return self._connections[peer]

    # Replays.

    def replay(self, peer: int, name: str, patterns: Sequence[str], states: Sequence[TopicState]) -> None:
        """Send a subscriber that lags on the topics ``states`` their unread events in the order of arrival.

        A subscriber has one cursor in each topic, so replays that share a topic become one. So do those with the same
        ``name``, unless it is empty.
        """
        connection = self._connection(peer)
        found = [connection.by_name.get(name), *map(connection.by_topic.get, states)]
        replay, *others = dict.fromkeys(filter(None, found)) or [self._new_replay(connection, peer, name)]
        for other in others:
            patterns = [*patterns, *connection.replays[other]]
            self._move(connection, list(other.topics), other, replay)
        self._forget_patterns(connection, patterns)
        for pattern in dict.fromkeys(patterns):
            connection.by_pattern[pattern] = replay
            connection.patterns.add(pattern)
        connection.replays[replay].update(patterns)
        for state in states:
            connection.by_topic[state] = replay
            replay.add(state)
        self._wake(replay)

    def _new_replay(self, connection: _Connection, peer: int, name: str = "") -> Replay:
        replay = Replay(self._store, self, peer, name)
        connection.replays[replay] = set()
        if name:
            connection.by_name[name] = replay
        return replay

    def _move(self, connection: _Connection, states: list[TopicState], source: Replay, to: Replay) -> None:
        for state in states:
            source.move(state, to)
            connection.by_topic[state] = to
        self._drop_if_empty(connection, source)
        self._wake(to)

    def _release(self, connection: _Connection, state: TopicState) -> None:
        """Take a topic out of its replay, if it is in one."""
        if replay := connection.by_topic.pop(state, None):
            replay.remove(state)
            self._wake(replay)
            self._drop_if_empty(connection, replay)

    def _drop_if_empty(self, connection: _Connection, replay: Replay) -> None:
        if not replay.topics:
            self._forget_patterns(connection, list(connection.replays[replay]))
            del connection.replays[replay]
            connection.by_name.pop(replay.name, None)
            connection.reads.waiting.pop(replay, None)
            self.ready.pop(replay, None)

    def _forget_patterns(self, connection: _Connection, patterns: Iterable[str]) -> None:
        for pattern in patterns:
            if replay := connection.by_pattern.pop(pattern, None):
                connection.replays[replay].remove(pattern)
                connection.patterns.remove(pattern)

    def on_unsubscribed(self, peer: int, patterns: Iterable[str]) -> None:
        """Stop adding the new topics that match some patterns to a connection's replays."""
        if connection := self._connections.get(peer):
            self._forget_patterns(connection, patterns)

    def adopt(self, state: TopicState, peer: int) -> bool:
        """Add a new topic to the subscriber's replay of a matching pattern, and return whether there is one. The caller
        then makes the subscriber lag on the topic."""
        connection = self._connections.get(peer)
        if not (connection and connection.by_pattern and (found := connection.patterns.patterns_matching(state.topic))):
            return False
        replay = connection.by_topic[state] = connection.by_pattern[found[0]]
        replay.add_new(state)
        return True

    def rewind_into_store(
        self, state: TopicState, peer: int, since: RingSince, after: int | None, watermark: int | None
    ) -> None:
        """Make a subscriber read from the store first, if it asked for events that have already left the topic's
        in-memory ring buffer.

        The caller has set its read position in the ring from ``since``, or else to the log position ``after``. If it
        resumes from a ``watermark``, ``after`` is only a lower bound. Unless the start is ``after`` itself, the topic
        must be in a replay.
        """
        ring = state.ring
        replay = self._connection(peer).by_topic.get(state)
        if replay:
            replay.add(state)
            if not self._store.has_other_hubs():
                self._anticipate_gaps(replay, state, since, after or 0)
        if not ring.durable:
            return
        if since == "start" or (since is None and watermark is None):
            ring.move_cursor(peer, after or 0, back=True)
            return
        assert replay, "only a replay looks up its start"
        oldest = ring.sequences.newest_evicted_index + 1 if state.is_past_forgotten(since) else 0
        if since is not None:
            for sequence, received in ring.received_up_to(since).items():
                if (first := max(received + 1, sequence.first)) <= sequence.removed:
                    ring.move_cursor(peer, oldest, back=True)
                elif first < ring.oldest_seq(sequence):
                    replay.target(state).start_at(sequence.publisher, sequence.epoch, first)
        # Positions say nothing of the sequences that the ring has forgotten, but the store still has their events.
        if since is None or ring.sequences.newest_evicted_index >= max(oldest, after or 0):
            if not watermark:
                ring.move_cursor(peer, 0, back=True)
            elif after is not None and after < ring.first_index:
                target = replay.target(state)
                target.watermark = min((watermark, after), target.watermark or (watermark, after))

    def rewind_to_event(self, state: TopicState, peer: int, event: Origin) -> None:
        """Make a subscriber's replay of a topic start at a stored event at the latest, though its sequence is
        forgotten."""
        replay = self._connection(peer).by_topic.get(state)
        if replay and state.stored and state.ring.sequences.newest_evicted_index >= state.stored.first:
            replay.target(state).start_at(*event)

    def _anticipate_gaps(self, replay: Replay, state: TopicState, since: RingSince, after: int) -> None:
        """Have a replay begin by reporting the events that this hub has given up, which leave gaps in its store."""
        ring = state.ring
        if state.stored and ring.gap_index >= max(state.stored.first, after):
            received = {} if since is None else ring.received_up_to(since)
            for one in ring.sequences.all():
                if one.newest_index >= after and (first := max(one.removed, received.get(one, 0)) + 1) < one.newest:
                    replay.target(state).expected[one.publisher, one.epoch] = first
        if since != "start" or state.ingress.is_direct:
            return
        tails = [
            (*key, *lost)
            for key, (_, _, last) in state.announced.items()
            if ring.newest(*key) < last and state.publishers.get(key) not in self._sessions
            for lost in state.ingress.lost_beyond_ring(key, ring.newest(*key) + 1, last)
        ]
        if tails and self.try_send(replay.peer, [lost_frame(state.topic, *span) for span in tails]):  # or else it asks
            self.count_lost(state, replay.peer, tails)

    def _wake(self, replay: Replay) -> None:
        if not self.ready:
            self._schedule_flush()
        self.ready[replay] = None

    def run_replays(self) -> None:
        """Continue the replays that are `ready`. Call it after each batch of input, so that a replay begins with all
        its topics."""
        while self.ready:
            del self.ready[replay := next(iter(self.ready))]
            connection = self._connections[replay.peer]
            if replay is not connection.reads.running and replay not in connection.reads.waiting:
                self._run(connection, replay)

    def _run(self, connection: _Connection, replay: Replay) -> bool:
        """Continue a replay from the rings, or else from the store in its turn. Return whether a read has started."""
        peer = replay.peer
        if replay.waiting and (overdue := self._take_overdue(connection, replay)):
            self._move(connection, overdue, replay, self._new_replay(connection, peer))
        if self.is_waiting(peer) or not (states := replay.active()):
            return False
        for state in states:
            if state.lagging[peer] and not self.send_batch(state, peer):
                return False
        if not replay.needs_store(states):
            if replay.read_rings(states, self._clock.monotonic()):
                for state in states:
                    self._release(connection, state)
                    self.feed(state, peer)
            return False
        if unstored := [state for state in replay.topics if not state.stored]:
            # These have no place in the log, and would be overwritten while they waited.
            self._move(connection, unstored, replay, self._new_replay(connection, peer))

        def queue() -> None:
            if replay.topics:
                connection.reads.add(replay)

        if replay is not connection.reads.running:
            queue()
            return False
        replay.read_store(states, self._end_read(connection, peer, queue))
        return True

    def _take_overdue(self, connection: _Connection, replay: Replay) -> list[TopicState]:
        """Return the topics of a replay whose new events have waited for `MAX_LIVE_DELAY`, and that match a pattern of
        the connection which no replay has."""
        waiting = replay.waiting
        before = self._clock.monotonic() - MAX_LIVE_DELAY
        overdue = list(takewhile(lambda state: waiting[state] <= before, waiting))
        for state in overdue:
            del waiting[state]
        subscribed = self._subscriptions.count_matching
        replayed = connection.patterns.patterns_matching
        return [state for state in overdue if subscribed(replay.peer, state.topic) > len(replayed(state.topic))]

    # Overrides of LaggingSubscribers.

    def feed_all(self, state: TopicState) -> None:
        for peer in state.lagging:
            connection = self._connections.get(peer)
            if connection and (replay := connection.by_topic.get(state)) and connection.replays[replay]:
                replay.waiting.setdefault(state, self._clock.monotonic())
        super().feed_all(state)

    def announce_forgotten_sequences(self, state: TopicState) -> None:
        if state.stored:
            state.changed_sequences |= dict.fromkeys(state.ring.sequences.evicted)
            self._store.mark_changed(state.stored)
            for one in state.ring.sequences.evicted:
                if state.publishers.get(key := (one.publisher, one.epoch)) in self._sessions:
                    state.forgotten[key] = one.newest
        super().announce_forgotten_sequences(state)

    def feed(self, state: TopicState, peer: int) -> bool:
        """Send a lagging subscriber its events, from a replay, the ring or the store. Return whether it still lags."""
        if (connection := self._connections.get(peer)) and (replay := connection.by_topic.get(state)):
            self._wake(replay)  # only the replay may choose its events, to keep the order across topics
            if state.lagging[peer] and peer not in state.paused and not state.swarm_first:
                self.send_batch(state, peer)
            return True
        if state.stored is None or peer not in state.lagging:
            return super().feed(state, peer)
        state.expire(self._store.now())
        still_lagging = super().feed(state, peer)
        if state.ring.store_cursor(peer):  # its next events have left the ring
            self._connection(peer).reads.add(state)
        elif connection and connection.reads.waiting:
            connection.reads.wake()
        return still_lagging

    def _repair_due(self, peer: int, topic: str, publisher: str, epoch: str, first: int, last: int) -> None:
        state = self._registry.by_name.get(topic)
        if state and state.stored and state.ring.sequences.newest_evicted_index >= state.stored.first:
            # The store has events of forgotten sequences. One that has continued since has a record with a later start.
            sequence = state.ring.sequences.get(publisher, epoch)
            if sequence is None or first < sequence.first:
                self._queue_gap(peer, _Gap(state, publisher, epoch, None, last), first)
                return
        self._repair(peer, topic, publisher, epoch, first, last)

    def _repair(self, peer: int, topic: str, publisher: str, epoch: str, first: int, last: int) -> None:
        state = self._registry.by_name.get(topic)
        if state and state.stored and (sequence := state.ring.sequences.get(publisher, epoch)):
            if self._store.has_other_hubs() and state.ring.has_tentative_gap(sequence):
                return  # the log may fill the gap, and the subscriber asks again
            state.expire(self._store.now())
            if max(first, sequence.first) <= min(last, state.ring.oldest_seq(sequence) - 1):
                self._queue_gap(peer, _Gap(state, publisher, epoch, sequence, last), first)
                return
        super()._repair(peer, topic, publisher, epoch, first, last)

    def _queue_gap(self, peer: int, gap: _Gap, first: int) -> None:
        connection = self._connection(peer)
        if len(connection.gaps) >= MAX_QUEUED_GAPS:
            self._metrics.record_limit("repairs")
        elif gap not in connection.gaps:  # a repeated request is answered once
            connection.gaps[gap] = first
            connection.reads.add(gap)

    def _has_pending_repairs(self, peer: int) -> bool:
        connection = self._connections.get(peer)
        return super()._has_pending_repairs(peer) or bool(connection and connection.gaps)

    def on_drained(self, peer: int) -> None:
        super().on_drained(peer)
        if peer in self._connections:
            for replay in self._connections[peer].replays:
                self._wake(replay)

    def remove(self, state: TopicState, peer: int) -> None:
        super().remove(state, peer)
        if (connection := self._connections.get(peer)) is not None:
            self._release(connection, state)

    def on_topic_evicted(self, state: TopicState) -> None:
        for peer in state.lagging.keys() & self._connections.keys():
            self._release(self._connections[peer], state)
        super().on_topic_evicted(state)

    def on_disconnected(self, peer: int) -> None:
        super().on_disconnected(peer)
        self._connections.pop(peer, None)

    def send_last(self, state: TopicState, peer: int, subscription: str) -> None:
        """Send one subscription a topic's last event, which it may have had before."""
        ring = state.ring
        end = ring.next_index
        if (last := ring.origin_before(end)) is None:
            return

        def send(frame: bytes) -> None:
            if ring.next_index == end and len(frame) <= self._sessions.max_frame_bytes:
                notice = RepairedMessage(state.topic, *last, last.seq, last=subscription)
                if self.try_send(peer, [notice.frame(), frame]):  # or else it asks again
                    self.count_read(state, peer, 1)

        def found(rows: list[StoredRun]) -> None:
            if rows and rows[-1].end == end and rows[-1].frames and peer in self._sessions:
                send(rows[-1].frames[-1])

        if len(ring):
            send(ring.newest_frame())
        elif state.stored and not self.is_waiting(peer):
            self._store.read(state.topic, end - 1, found)

    # Store reads.

    def _is_blocked(self, peer: int) -> bool:
        """Return whether something that was read for a connection earlier still waits to be sent."""
        last = self._connections[peer].last_read
        return self.is_waiting(peer) or bool(last and last.lagging.get(peer) and self._readable_topic(last, peer))

    def _start_read(self, peer: int, read: _Read) -> bool:
        """Start a store read whose turn has come. Return False if it is no longer needed."""
        connection = self._connections[peer]
        if isinstance(read, Replay):
            has_started = self._run(connection, read)
            if self.progressed or not has_started:  # publishers may have waited for it, or it has caught up
                self._schedule_flush()
            return has_started
        if isinstance(read, _Gap):
            return self._read_gap(connection, peer, read)
        return self._read_topic(connection, peer, read)

    def _end_read(self, connection: _Connection, peer: int, then: Callable[..., None]) -> Callable[..., None]:
        """Return the callback for the result of a read. If the connection is still open, it calls ``then``."""

        def done(*answer: Any) -> None:
            if self._connections.get(peer) is connection:
                then(*answer)
                connection.reads.finish()

        return done

    def _readable_topic(self, state: TopicState, peer: int) -> StoredTopic | None:
        """Return the stored topic from which to read for a subscriber, or None if the topic was evicted or the
        subscriber has paused it. A subscriber repeats its requests when it resumes."""
        exists = self._registry.by_name.get(state.topic) is state
        return state.stored if exists and peer not in state.paused else None

    def _unread_in_store(self, connection: _Connection, state: TopicState, peer: int) -> _Unread | None:
        """Return a subscriber's unread events in a stored topic, if they must be read by themselves now."""
        topic = self._readable_topic(state, peer)
        cursor = state.ring.store_cursor(peer)
        if not (topic and cursor) or state.lagging[peer] or state in connection.by_topic:
            return None
        is_last = topic.first <= cursor.index == topic.stored - 1
        return _Unread(topic, cursor, cursor.index, state.ring.first_index, is_last)

    def _read_topic(self, connection: _Connection, peer: int, state: TopicState) -> bool:
        """Read and send the stored events at a subscriber's cursor in one topic. If only the last is unread, do so for
        the other waiting topics in that state too."""
        if not (unread := self._unread_in_store(connection, state, peer)):
            return False
        wanted = {state: unread}
        if unread.is_last:
            for other in list(islice(connection.reads.waiting, MAX_LAST_VALUES - 1)):
                if (
                    isinstance(other, TopicState)
                    and (one := self._unread_in_store(connection, other, peer))
                    and one.is_last
                ):
                    del connection.reads.waiting[other]
                    wanted[other] = one
        indexes = {one.topic.name: max(one.start, one.topic.first) for one in wanted.values()}

        def read(store: StoreReader) -> dict[str, list[StoredRun]]:
            if unread.is_last:  # as many as fit in one batch
                return {name: [row] if row else [] for name, row in store.rows_at(indexes, MAX_RUN_BYTES).items()}
            return {name: store.read(name, index, MAX_RUN_BYTES) for name, index in indexes.items()}

        def found(rows: dict[str, list[StoredRun]]) -> None:
            for state, asked in wanted.items():
                now = self._unread_in_store(connection, state, peer)
                if now and now.cursor is asked.cursor and now.start == asked.start and state.topic in rows:
                    batch = self._batch(state, peer, asked, rows[state.topic])
                    if batch.frames:
                        state.lagging[peer] = batch
                        connection.last_read = state
                if self._readable_topic(state, peer):
                    self.feed(state, peer)

        self._store.query(read, self._end_read(connection, peer, found))
        return True

    def _batch(self, state: TopicState, peer: int, unread: _Unread, rows: list[StoredRun]) -> ReadBatch:
        """Build a subscriber's next batch from the rows that were read at its cursor, and move the cursor past them."""
        topic = unread.topic
        builder = StoredFrames(self._store, self, peer, {unread.topic: (state, unread.cursor)})
        if committed := [row for row in rows if row.end <= topic.stored]:
            runs = [row.from_index(topic.first) for row in committed if row.end > topic.first]
            builder.cursor.take(LogPage(self._store.report_damaged(runs), -1), {topic.name: topic})
        else:
            builder.cursor.pass_to(topic, max(unread.end, topic.first), -1)
        frames, events = builder.finish()
        state.ring.move_cursor(peer, unread.cursor.index)
        return ReadBatch(frames, events.get(state, 0))

    def _read_gap(self, connection: _Connection, peer: int, gap: _Gap) -> bool:
        """Read and send one batch of the missing events that a subscriber requested, and queue the rest."""
        state, publisher, epoch, sequence, _ = gap
        if not (topic := self._readable_topic(state, peer)):
            del connection.gaps[gap]
            self._answer_sync(peer)
            return False
        key = (topic.name, publisher, epoch)
        first = connection.gaps[gap]
        if sequence:
            begin = max(first, sequence.removed + 1)
            last = min(gap.last, state.ring.oldest_seq(sequence) - 1)
        else:
            continued = state.ring.sequences.get(publisher, epoch)
            begin = first
            last = min(gap.last, continued.first - 1) if continued else gap.last

        rows_before: dict[int, StoredRun | None] = {}

        def read(store: StoreReader) -> list[StoredRun]:
            runs = store.find(*key, begin, MAX_RUN_BYTES)[:MAX_REPAIRED_ROWS]
            for index in (run.start for run in runs if run.start and run.first <= last):
                rows_before[index] = store.rows_at({topic.name: index - 1}, None)[topic.name]
            return runs

        def notice(run: StoredRun) -> bytes:
            row = rows_before.get(run.start)
            previous = Origin(row.publisher, row.epoch, row.last) if row and row.end == run.start else None
            return state.repaired_frame(publisher, epoch, run.first, run.last, previous)

        def send(record: RingSequence, start: int, runs: list[StoredRun], before: list[bytes]) -> None:
            self.omissions.name_all(state, [peer])
            until = min(last, runs[-1].last) if runs else last
            self._store.report_damaged(runs)
            frames, events, lost = frames_for_range(self._store, topic, record, start, until, runs, notice)
            self.send_in_order(peer, [*before, *frames], {state: events})
            self.count_lost(state, peer, lost)
            if until < gap.last:
                (self._repair if sequence else self._repair_due)(peer, *key, until + 1, gap.last)

        def found(runs: list[StoredRun]) -> None:
            del connection.gaps[gap]
            kept = [] if sequence else [run.from_index(topic.first) for run in runs if run.end > topic.first]
            if sequence:
                send(sequence, first, runs, self._begin_frames(state, publisher, epoch, first))
            elif kept and (start := max(first, kept[0].first)) <= last:
                send(RingSequence(publisher, epoch, start), start, kept, [])
            else:  # the sequence may be new, so what the store lacks is not known to be lost
                self._repair(peer, *key, first, gap.last)
            self._answer_sync(peer)

        self._store.query(read, self._end_read(connection, peer, found))
        return True
