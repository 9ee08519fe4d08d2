"""Readers: subscribers that are behind, fed from a topic's ring as their queues drain.

Resume, repair, late joiners and slow consumers are all readers. One that has caught up joins its topic's group again.
Not here: what may be overwritten while they read (protocol/topics/ring.py), and who subscribes to what (topics.py).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence

from broker import _gossip_ext as ext
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.sessions import Sessions
from broker.hub.topics.fan_out import FanOut
from broker.hub.topics.registry import TopicRegistry
from broker.hub.topics.state import RangeResult, ReadBatch, TopicState, begin_frame, head_frames, lost_frame
from broker.protocol.messages import SyncMessage
from broker.protocol.topics.cursor import ReadResult
from broker.protocol.topics.patterns import SubscriptionTable
from broker.protocol.topics.positions import SequenceStart
from broker.runtime.clock import Clock
from broker.transport import CALLS, TOPICS, Transport

__all__ = ["LaggingSubscribers"]

MAX_READ_EVENTS, MAX_READ_BYTES = 512, 262_144
"""What a reader is fed at a time: a quarter of a connection's lane, so that the feeds of several topics fit in it."""

MAX_PACKED_BATCHES = 16
"""Feeds that are kept framed: 4 MiB, or as many frames if those are larger. They go when nobody is behind any more."""

MAX_QUEUED_REPAIRS = 512
"""Repairs of one peer that wait for room in its queue."""

MAX_QUEUED_NOTICES = 1_000
"""Words about sequences that do so. Who takes none of so many is disconnected: it comes back, and asks."""

MAX_CACHED_REPAIRS = 64
"""Answers to repairs that are kept, 16 MiB at the very worst."""
REPAIR_CACHE_TTL = 0.6
"""Seconds that they are kept: those who miss the same ask for it within the jitter of a spoke (GAP_PATIENCE of
spoke/gossip/swarms.py, 0.5 s at most). They go with the next batch after that."""

_RepairReply = tuple[RangeResult, list[bytes]]


class LaggingSubscribers:
    """All readers of a hub."""

    def __init__(
        self,
        transport: Transport,
        registry: TopicRegistry,
        fan_out: FanOut,
        subscriptions: SubscriptionTable,
        sessions: Sessions,
        metrics: HubMetrics,
        clock: Clock,
    ) -> None:
        self._transport, self._registry, self._fan_out = transport, registry, fan_out
        self._subscriptions, self._sessions, self._metrics, self._clock = subscriptions, sessions, metrics, clock
        self.replies: dict[int, list[bytes]] = {}
        """Replies to subscribe requests, by connection, which must be sent before any newer event."""
        self.last_watermarks: dict[int, int] = {}
        """Subscribers that are told where sequences begin, each with its last mark (marks.py). Others know heads."""
        self.supports_pending: set[int] = set()
        """Subscribers with the capability ``topic.pending``."""
        self._unread_topics: dict[int, set[str]] = {}
        """Topics that have something for a peer."""
        self._repairs: dict[int, deque[tuple[str, str, str, int, int]]] = {}
        """Repairs that a peer asked for and whose answer its queue did not take yet."""
        self._syncs: set[int] = set()
        """Peers whose ``topic.sync`` is answered when their repairs are."""
        self._notices: dict[int, deque[list[bytes]]] = {}
        """What a peer is told of sequences when its queue has room."""
        self._repair_cache: dict[tuple[TopicState, str, str, int, int], tuple[float, _RepairReply]] = {}
        """What was asked for of late, and until when it is kept."""
        self._packed: dict[tuple[TopicState, int, int], ext.Frames] = {}
        """By the place of the first and their number."""
        self.topics: dict[TopicState, None] = {}
        """Those that have readers: the ones to look after as time passes."""
        self.behind: dict[int, set[TopicState]] = {}
        """Who has something left to read, and where."""
        self.progressed: dict[TopicState, None] = {}
        """Those whose readers have read, or have gone, in this batch: what they held up is looked at once after it."""

    # Ordering of live events and control messages.

    def flush_topic(self, state: TopicState) -> None:
        """Fan out a topic's pending events, after the replies and announcements that must precede them.

        Subscribers whose queue is full become lagging subscribers."""
        if self.replies:
            self.send_replies()
        if not (count := len(state.pending)):
            return
        if state.ring.sequences.late_starts:
            self._announce_new_sequences(state)
        if fell_behind := self._fan_out.send_pending(state):
            self.on_fell_behind(state, fell_behind, state.ring.next_index - count)

    def queue_reply(self, peer: int, frames: Iterable[bytes]) -> None:
        """Queue frames of the reply to a subscribe request, for `send_replies`."""
        self.replies.setdefault(peer, []).extend(frames)

    def send_replies(self) -> None:
        """Send the queued replies to subscribe requests. Nothing newer than a request may overtake its reply."""
        replies, self.replies = self.replies, {}
        for peer, frames in replies.items():
            self.send_now(peer, frames)

    def announce(self, state: TopicState, rows: list[SequenceStart], pending: int = 0) -> None:
        """Send sequence ranges to all subscribers of a topic: live, lagging and gossip ones.

        ``pending`` is the number of events in the ring that the fan-out set will get after the announcement."""
        sent = state.without_unsent(rows)  # see `rows_for`
        if sent != rows:  # the full ranges go first: events that a later range adds would count as repaired
            self.send_ranges(state, self.supports_pending.intersection(state.fan_out_set.members()), rows)
        frames = [begin_frame(state.topic, sent), *head_frames(state.topic, sent, with_baseline=True, with_newest=True)]
        if fell_behind := state.fan_out_set.send(frames):
            self.on_fell_behind(state, fell_behind, state.ring.next_index - pending)
        self.send_ranges(state, {*state.lagging, *state.gossip_subscribers}, rows)

    def _announce_new_sequences(self, state: TopicState) -> None:
        """Announce the sequences that begin above 1. Without that, subscribers would have to guess where they begin."""
        sequences = state.ring.sequences
        if sequences.evicted:  # a forgotten sequence may be among the new ones
            self.announce_forgotten_sequences(state)
        started, sequences.late_starts = sequences.late_starts, []
        rows = [SequenceStart(one.publisher, one.epoch, one.first, one.first - 1) for one in started]
        self.announce(state, rows, len(state.pending))

    def announce_forgotten_sequences(self, state: TopicState) -> None:
        """Send the final ranges of sequences that a ring has just forgotten to its lagging and gossip subscribers, who
        may lack events of them and can no longer request those."""
        forgotten, state.ring.sequences.evicted = state.ring.sequences.evicted, []
        for one in forgotten:  # announced events that have arrived are no longer expected
            if (announced := state.announced.get((one.publisher, one.epoch))) and announced[-1] <= one.newest:
                del state.announced[one.publisher, one.epoch]
        rows = [SequenceStart(one.publisher, one.epoch, one.first, one.newest) for one in forgotten]
        self.send_ranges(state, {*state.lagging, *state.gossip_subscribers}, rows)

    # Subscribers that are behind.

    def on_fell_behind(self, state: TopicState, peers: Sequence[int], index: int) -> None:
        """Members whose queue was full become readers, from the first event that they did not get."""
        for peer in self._start_lagging(state, peers, index):
            self._sessions.count_queue_full(peer)

    def _start_lagging(self, state: TopicState, peers: Sequence[int], index: int) -> list[int]:
        """Makes readers of those peers that subscribe, and returns them."""
        now, options = self._clock.monotonic(), self._subscriptions.match(state.topic)
        readers = [peer for peer in peers if peer in options]
        for peer in readers:
            state.ring.start_lagging(peer, index, options[peer], now)
            self.add(state, peer)
            self._unread_topics.setdefault(peer, set()).add(state.topic)
        return readers

    def hold_back(self, state: TopicState) -> None:
        """Sends no events of a topic by stream until `let_go`, so that its swarm has the hub's uplink."""
        self.flush_topic(state)
        state.swarm_first = True
        for peer in self._start_lagging(state, state.fan_out_set.members(), state.ring.next_index):
            state.fan_out_set.remove(peer)
            state.held_back.add(peer)

    def end_hold_back(self, state: TopicState) -> None:
        """Ends `hold_back`: the streams are served, and then the repairs."""
        state.swarm_first = False
        for peer in list(state.lagging):  # also those whose queue was full: it may have drained meanwhile
            self.feed(state, peer)
        for peer in list(self._repairs):
            self.on_drained(peer)

    def sync(self, peer: int) -> None:
        """Answers ``topic.sync`` behind the events that a peer was sent, as soon as its repairs are answered."""
        self._syncs.add(peer)
        self._answer_sync(peer)

    def _answer_sync(self, peer: int) -> None:
        if peer in self._syncs and not self._has_pending_repairs(peer):
            self._syncs.remove(peer)
            self.send_in_order(peer, [SyncMessage().frame()])

    def _has_pending_repairs(self, peer: int) -> bool:
        return peer in self._repairs

    def on_drained(self, peer: int) -> None:
        """A connection has room again: it hears what waited, its repairs are answered and its readers fed."""
        for frames in self._notices.pop(peer, ()):
            self.send_in_order(peer, frames)
        for repair in self._repairs.pop(peer, ()):
            self._repair(peer, *repair)
        self._answer_sync(peer)
        for topic in list(self._unread_topics.get(peer, ())):
            state = self._registry.by_name.get(topic)
            if state is None or not self.feed(state, peer):
                self._unread_topics[peer].discard(topic)
            elif peer in state.paused:
                # A paused topic is fed when it resumes. The other topics must not wait for that.
                self._unread_topics[peer].discard(topic)
            elif state.lagging.get(peer) and not state.swarm_first:
                return  # its queue is full again

    def feed_all(self, state: TopicState) -> None:
        for peer in list(state.lagging):
            if not state.lagging.get(peer) and peer not in state.paused:
                self.feed(state, peer)

    def feed(self, state: TopicState, peer: int) -> bool:
        """Hands a reader what it has not read, until its queue is full or it has caught up. False: no reader any
        more."""
        if peer in state.paused or state.swarm_first or peer not in state.lagging:
            return peer in state.lagging
        self.flush_topic(state)
        ring, now = state.ring, self._clock.monotonic()
        while peer in state.lagging:
            caught_up = False
            if (feed := state.lagging[peer]) is None:
                batch = ring.read(peer, MAX_READ_EVENTS, MAX_READ_BYTES, now)
                feed, caught_up = self._pack_batch(state, peer, batch), batch.caught_up
                state.counters.dropped += batch.too_slow
            if feed.frames and (peer in self._notices or not self._transport.send(peer, feed.frames, TOPICS)):
                state.lagging[peer] = feed
                self._unread_topics.setdefault(peer, set()).add(state.topic)
                break
            state.lagging[peer] = None
            self._count_read(state, feed.events, repaired=peer not in state.held_back)
            if caught_up:
                self.rejoin(state, peer)
            elif not feed.frames:
                break  # the ring has nothing for it now
        self.progressed[state] = None
        return peer in state.lagging

    def _pack_batch(self, state: TopicState, peer: int, batch: ReadResult) -> ReadBatch:
        """Many read the same when the publishers are faster than the connections: it is framed once for all of them,
        and they share the buffer."""
        frames, events = batch.frames, len(batch.frames)
        if batch.lost:
            return ReadBatch([*self._lost_frames(state, peer, batch.lost), *frames], events)
        if not events or batch.indexes[-1] - batch.indexes[0] >= events:
            return ReadBatch(frames, events)  # it has some of it already: nobody else's feed
        key = (state, batch.indexes[0], events)
        if (packed := self._packed.get(key)) is None:
            while len(self._packed) >= MAX_PACKED_BATCHES:
                del self._packed[next(iter(self._packed))]
            packed = self._packed[key] = self._transport.pack(frames)
        return ReadBatch(packed, events)

    def _count_read(self, state: TopicState, events: int, *, repaired: bool = True) -> None:
        state.counters.delivered += events
        state.counters.repaired += events if repaired else 0

    def add(self, state: TopicState, peer: int) -> None:
        state.lagging.setdefault(peer, None)
        self.behind.setdefault(peer, set()).add(state)
        self.topics[state] = None

    def remove(self, state: TopicState, peer: int) -> None:
        state.ring.remove_cursor(peer)
        state.paused.discard(peer)
        state.held_back.discard(peer)
        state.lagging.pop(peer, None)
        self._clear_behind(state, peer)
        if not state.ring.lagging_count:
            self.topics.pop(state, None)

    def on_topic_evicted(self, state: TopicState) -> None:
        """The topic has ended."""
        self.topics.pop(state, None)
        self.progressed.pop(state, None)
        for peer in state.lagging:
            self._clear_behind(state, peer)

    def _clear_behind(self, state: TopicState, peer: int) -> None:
        if (states := self.behind.get(peer)) is not None:
            states.discard(state)
            if not states:
                del self.behind[peer]

    def rejoin(self, state: TopicState, peer: int) -> None:
        self.remove(state, peer)
        self.join(state, peer)
        if state.announced:
            self.send_ranges(state, [peer], state.expected_ranges())
        if (topics := self._unread_topics.get(peer)) is not None:
            topics.discard(state.topic)

    def join(self, state: TopicState, peer: int) -> None:
        """From here on the fan-out feeds it; or the swarm, if it hears that: then it is told how far all are, so that
        it misses nothing between the two."""
        if peer not in state.gossip_subscribers:
            state.fan_out_set.add(peer)
            return
        self.send_heads(state, peer)

    def send_heads(self, state: TopicState, peer: int) -> None:
        """How far every publisher is: what of it the peer does not have is a hole to it."""
        self.send_ranges(state, [peer], state.beginnings("start"), with_baseline=False)

    def send_ranges(
        self, state: TopicState, peers: Iterable[int], rows: Sequence[SequenceStart], *, with_baseline: bool = True
    ) -> None:
        """Where sequences begin and how far they are, ahead of what these peers have yet to read from the ring, and
        after what they have been sent: that may be from before such a beginning. ``begins``: they may not know these
        sequences."""
        if not rows:
            return
        topic, sent = state.topic, state.without_unsent(rows)
        whole, shortened = [begin_frame(topic, rows)], [begin_frame(topic, sent)]
        heads = head_frames(topic, sent, with_baseline=with_baseline, with_newest=True)
        for peer in peers:
            frames = whole if peer in self.supports_pending else shortened
            self.send_in_order(peer, frames if peer in self.last_watermarks else heads)

    def rows_for(self, state: TopicState, peer: int, rows: Sequence[SequenceStart]) -> Sequence[SequenceStart]:
        """Return rows as a subscriber is sent them. One without ``topic.pending`` would give up an event that is slow
        to reach the hub, so it is not told of events that have never left their publisher."""
        return rows if peer in self.supports_pending else state.without_unsent(rows)

    def _lost_frames(self, state: TopicState, peer: int, ranges: Sequence[tuple[str, str, int, int]]) -> list[bytes]:
        """What names to a reader the ranges that it will not get. They travel in order with the events."""
        frames = []
        for publisher, epoch, first, last in ranges:
            count = last - first + 1
            state.counters.lost += count
            self._sessions.count_lost(peer, count)
            frames.append(lost_frame(state.topic, publisher, epoch, first, last))
        return frames

    def try_send(self, peer: int, frames: list[bytes]) -> bool:
        """Sends in order with the events. False: its queue is full."""
        return not frames or (peer not in self._notices and self._transport.send(peer, frames, TOPICS))

    def send_in_order(self, peer: int, frames: list[bytes]) -> None:
        """The same, or when its queue has room."""
        if self.try_send(peer, frames):
            return
        waiting = self._notices.setdefault(peer, deque(maxlen=MAX_QUEUED_NOTICES))
        waiting.append(frames)
        if len(waiting) == MAX_QUEUED_NOTICES:
            self._sessions.close_slow_consumer(peer, f"{MAX_QUEUED_NOTICES} words about sequences behind")

    def send_now(self, peer: int, frames: list[bytes]) -> None:
        """The same, or when its queue of events is full, ahead of them. Never later: it is about what comes next."""
        if not self.try_send(peer, frames) and not self._transport.send(peer, frames, CALLS):
            for frame in frames:
                self._sessions.queue(peer, frame)

    def pause(self, state: TopicState, peer: int) -> None:
        state.fan_out_set.remove(peer)
        state.ring.pause(peer)
        state.paused.add(peer)
        self.add(state, peer)

    def leave(self, state: TopicState, peer: int) -> None:
        state.fan_out_set.remove(peer)
        self.remove(state, peer)

    def repair(self, peer: int, topic: str, publisher: str, epoch: str, first: int, last: int) -> None:
        """A hole that a subscriber saw: what is in the ring is sent, the rest is named lost."""
        state = self._registry.by_name.get(topic)
        if state is not None:
            state.ingress.on_repair_requested()
        self._repair(peer, topic, publisher, epoch, first, last)

    def _repair(self, peer: int, topic: str, publisher: str, epoch: str, first: int, last: int) -> None:
        state = self._registry.by_name.get(topic)
        if state is None:
            return  # its publisher may yet come back and refill; the subscriber asks again, and gives up in the end
        self.flush_topic(state)
        while first <= last:
            (frames, missing, following), told = self._build_repair_reply(state, publisher, epoch, first, last)
            if not told:
                return
            if state.swarm_first or not self.try_send(peer, told):
                # Its queue is full: answered when it has room. What overflows here is asked for again.
                waiting = self._repairs.setdefault(peer, deque(maxlen=MAX_QUEUED_REPAIRS))
                if len(waiting) == MAX_QUEUED_REPAIRS:
                    self._metrics.record_limit("repairs")
                waiting.append((topic, publisher, epoch, first, last))
                return
            if not frames and not missing:
                return
            self._count_read(state, len(frames))
            state.ingress.on_repair_sent(peer, sum(map(len, frames)))
            lost = sum(b - a + 1 for a, b in missing)
            state.counters.lost += lost
            self._sessions.count_lost(peer, lost)
            first = following

    def _build_repair_reply(self, state: TopicState, publisher: str, epoch: str, first: int, last: int) -> _RepairReply:
        """What can be answered at a time, and the frames that say so. Many ask for the same when gossip lost something:
        it is looked up once."""
        key = (state, publisher, epoch, first, last)
        if (known := self._repair_cache.get(key)) is not None:
            state.ingress.on_repair_cache_hit()
            return known[1]
        frames, missing, _ = span = self._read_range(state, publisher, epoch, first, last)
        gone = [lost_frame(state.topic, publisher, epoch, a, b) for a, b in missing]
        answer = (span, [*self._begin_frames(state, publisher, epoch, first), *frames, *gone])
        if frames or missing:  # what is not there yet may be there in a moment
            while len(self._repair_cache) >= MAX_CACHED_REPAIRS:
                del self._repair_cache[next(iter(self._repair_cache))]
            self._repair_cache[key] = self._clock.monotonic() + REPAIR_CACHE_TTL, answer
        return answer

    def _begin_frames(self, state: TopicState, publisher: str, epoch: str, asked: int) -> list[bytes]:
        """Who asks for what was before a sequence's beginning may have taken it for a hole."""
        source = state.ring.sequences.get(publisher, epoch)
        if source is None or source.first <= asked:
            return []
        return [begin_frame(state.topic, [SequenceStart(publisher, epoch, source.first, source.newest)], asked=True)]

    def expire_caches(self) -> None:
        """The batch is over: answers that were kept long enough go, the oldest first, and feeds that nobody needs."""
        if not self.topics:
            self._packed.clear()
        now = self._clock.monotonic() if self._repair_cache else 0.0
        while self._repair_cache and self._repair_cache[oldest := next(iter(self._repair_cache))][0] <= now:
            del self._repair_cache[oldest]

    def release_acks(self) -> None:
        """After the batch: what its readers held up goes on. To find that out takes a step for each reader of a topic,
        so it must not be asked after each that reads."""
        moved, self.progressed = self.progressed, {}
        for state in moved:
            self._fan_out.release_acks(state)

    def _read_range(self, state: TopicState, publisher: str, epoch: str, first: int, last: int) -> RangeResult:
        """What can be answered at a time."""
        frames, missing = state.ring.read_range(publisher, epoch, first, last, MAX_READ_EVENTS)
        if not frames and not missing:
            return state.ingress.read_beyond_ring(publisher, epoch, first, last)
        size = 0
        for fit, frame in enumerate(frames):
            size += len(frame)
            if size > MAX_READ_BYTES and fit:
                frames, missing = state.ring.read_range(publisher, epoch, first, last, fit)
                break
        return frames, missing, first + len(frames) + sum(b - a + 1 for a, b in missing)

    def on_disconnected(self, peer: int) -> None:
        """A connection ended; the extension has taken it out of its groups already."""
        self._unread_topics.pop(peer, None)
        self.last_watermarks.pop(peer, None)
        self.supports_pending.discard(peer)
        self._repairs.pop(peer, None)
        self._notices.pop(peer, None)
        self._syncs.discard(peer)
        self.replies.pop(peer, None)
        for state in list(self.topics):
            if peer in state.lagging:
                self.leave(state, peer)
                self.progressed[state] = None

    @property
    def count(self) -> int:
        """Subscribers that are read from a ring now, counted once a topic."""
        return sum(len(state.lagging) for state in self.topics)

    def lag_of(self, peer: int) -> int:
        """How many events this peer is behind, in all topics."""
        return sum(state.ring.lag_of(peer) for state in self.topics if peer in state.lagging)
