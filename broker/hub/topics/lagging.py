"""Readers: subscribers that are behind, fed from a topic's ring as their queues drain.

Resume, repair, late joiners and slow consumers are all readers. One that has caught up joins its topic's group again.
Not here: what may be overwritten while they read (protocol/topics/ring.py), and who subscribes to what (topics.py).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence

from broker import _gossip_ext as ext
from broker.hub.topics.fan_out import FanOut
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
        fan_out: FanOut,
        subscriptions: SubscriptionTable,
        clock: Clock,
        *,
        dropped: Callable[[int, int], None],
        slow: Callable[[int], None],
        queue: Callable[[int, bytes], None],
    ) -> None:
        self._transport, self._fan_out, self._subscriptions = transport, fan_out, subscriptions
        self._dropped, self._slow, self._queue = dropped, slow, queue
        self._clock = clock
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

    def on_fell_behind(self, channel: TopicState, peers: Sequence[int], index: int) -> None:
        """Members whose queue was full become readers, from the first event that they did not get."""
        for peer in self._start_lagging(channel, peers, index):
            self._slow(peer)

    def _start_lagging(self, channel: TopicState, peers: Sequence[int], index: int) -> list[int]:
        """Makes readers of those peers that subscribe, and returns them."""
        now, options = self._clock.monotonic(), self._subscriptions.match(channel.topic)
        readers = [peer for peer in peers if peer in options]
        for peer in readers:
            channel.ring.start_lagging(peer, index, options[peer], now)
            self.add(channel, peer)
            self._unread_topics.setdefault(peer, set()).add(channel.topic)
        return readers

    def hold_back(self, channel: TopicState) -> None:
        """Sends no events of a topic by stream until `let_go`, so that its swarm has the hub's uplink."""
        self._fan_out.flush(channel)
        channel.swarm_first = True
        for peer in self._start_lagging(channel, channel.fan_out_set.members(), channel.ring.next_index):
            channel.fan_out_set.remove(peer)
            channel.held_back.add(peer)

    def end_hold_back(self, channel: TopicState) -> None:
        """Ends `hold_back`: the streams are served, and then the repairs."""
        channel.swarm_first = False
        for peer in list(channel.lagging):  # also those whose queue was full: it may have drained meanwhile
            self.feed(channel, peer)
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
            channel = self._fan_out.channels.get(topic)
            if channel is None or not self.feed(channel, peer):
                self._unread_topics[peer].discard(topic)
            elif peer in channel.paused:
                self._unread_topics[peer].discard(
                    topic
                )  # fed when it goes on; the other topics are not to wait for that
            elif channel.lagging.get(peer) and not channel.swarm_first:
                return  # its queue is full again

    def feed_all(self, channel: TopicState) -> None:
        for peer in list(channel.lagging):
            if not channel.lagging.get(peer) and peer not in channel.paused:
                self.feed(channel, peer)

    def feed(self, channel: TopicState, peer: int) -> bool:
        """Hands a reader what it has not read, until its queue is full or it has caught up. False: no reader any
        more."""
        if peer in channel.paused or channel.swarm_first or peer not in channel.lagging:
            return peer in channel.lagging
        self._fan_out.flush(channel)
        ring, now = channel.ring, self._clock.monotonic()
        while peer in channel.lagging:
            caught_up = False
            if (feed := channel.lagging[peer]) is None:
                batch = ring.read(peer, MAX_READ_EVENTS, MAX_READ_BYTES, now)
                feed, caught_up = self._pack_batch(channel, peer, batch), batch.caught_up
                channel.counters.dropped += batch.too_slow
            if feed.frames and (peer in self._notices or not self._transport.send(peer, feed.frames, TOPICS)):
                channel.lagging[peer] = feed
                self._unread_topics.setdefault(peer, set()).add(channel.topic)
                break
            channel.lagging[peer] = None
            self._count_read(channel, feed.events, repaired=peer not in channel.held_back)
            if caught_up:
                self.rejoin(channel, peer)
            elif not feed.frames:
                break  # the ring has nothing for it now
        self.progressed[channel] = None
        return peer in channel.lagging

    def _pack_batch(self, channel: TopicState, peer: int, batch: ReadResult) -> ReadBatch:
        """Many read the same when the publishers are faster than the connections: it is framed once for all of them,
        and they share the buffer."""
        frames, events = batch.frames, len(batch.frames)
        if batch.lost:
            return ReadBatch([*self._lost_frames(channel, peer, batch.lost), *frames], events)
        if not events or batch.indexes[-1] - batch.indexes[0] >= events:
            return ReadBatch(frames, events)  # it has some of it already: nobody else's feed
        key = (channel, batch.indexes[0], events)
        if (packed := self._packed.get(key)) is None:
            while len(self._packed) >= MAX_PACKED_BATCHES:
                del self._packed[next(iter(self._packed))]
            packed = self._packed[key] = self._transport.pack(frames)
        return ReadBatch(packed, events)

    def _count_read(self, channel: TopicState, events: int, *, repaired: bool = True) -> None:
        channel.counters.delivered += events
        channel.counters.repaired += events if repaired else 0

    def add(self, channel: TopicState, peer: int) -> None:
        channel.lagging.setdefault(peer, None)
        self.behind.setdefault(peer, set()).add(channel)
        self.topics[channel] = None

    def remove(self, channel: TopicState, peer: int) -> None:
        channel.ring.remove_cursor(peer)
        channel.paused.discard(peer)
        channel.held_back.discard(peer)
        channel.lagging.pop(peer, None)
        self._clear_behind(channel, peer)
        if not channel.ring.lagging_count:
            self.topics.pop(channel, None)

    def on_topic_evicted(self, channel: TopicState) -> None:
        """The topic has ended."""
        self.topics.pop(channel, None)
        self.progressed.pop(channel, None)
        for peer in channel.lagging:
            self._clear_behind(channel, peer)

    def _clear_behind(self, channel: TopicState, peer: int) -> None:
        if (channels := self.behind.get(peer)) is not None:
            channels.discard(channel)
            if not channels:
                del self.behind[peer]

    def rejoin(self, channel: TopicState, peer: int) -> None:
        self.remove(channel, peer)
        self.join(channel, peer)
        if channel.announced:
            self.send_ranges(channel, [peer], channel.expected_ranges())
        if (topics := self._unread_topics.get(peer)) is not None:
            topics.discard(channel.topic)

    def join(self, channel: TopicState, peer: int) -> None:
        """From here on the fan-out feeds it; or the swarm, if it hears that: then it is told how far all are, so that
        it misses nothing between the two."""
        if peer not in channel.gossip_subscribers:
            channel.fan_out_set.add(peer)
            return
        self.send_heads(channel, peer)

    def send_heads(self, channel: TopicState, peer: int) -> None:
        """How far every author is: what of it the peer does not have is a hole to it."""
        self.send_ranges(channel, [peer], channel.beginnings("start"), with_baseline=False)

    def send_ranges(
        self, channel: TopicState, peers: Iterable[int], rows: Sequence[SequenceStart], *, with_baseline: bool = True
    ) -> None:
        """Where sequences begin and how far they are, ahead of what these peers have yet to read from the ring, and
        after what they have been sent: that may be from before such a beginning. ``begins``: they may not know these
        sequences."""
        if not rows:
            return
        topic, sent = channel.topic, channel.without_unsent(rows)
        whole, shortened = [begin_frame(topic, rows)], [begin_frame(topic, sent)]
        heads = head_frames(topic, sent, with_baseline=with_baseline, with_newest=True)
        for peer in peers:
            frames = whole if peer in self.supports_pending else shortened
            self.send_in_order(peer, frames if peer in self.last_watermarks else heads)

    def rows_for(self, channel: TopicState, peer: int, rows: Sequence[SequenceStart]) -> Sequence[SequenceStart]:
        """Return rows as a subscriber is sent them. One without ``topic.pending`` would give up an event that is slow
        to reach the hub, so it is not told of events that have never left their publisher."""
        return rows if peer in self.supports_pending else channel.without_unsent(rows)

    def _lost_frames(self, channel: TopicState, peer: int, ranges: Sequence[tuple[str, str, int, int]]) -> list[bytes]:
        """What names to a reader the ranges that it will not get. They travel in order with the events."""
        frames = []
        for author, epoch, first, last in ranges:
            count = last - first + 1
            channel.counters.lost += count
            self._dropped(peer, count)
            frames.append(lost_frame(channel.topic, author, epoch, first, last))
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
            self._fan_out.disconnect(peer, f"{MAX_QUEUED_NOTICES} words about sequences behind")

    def send_now(self, peer: int, frames: list[bytes]) -> None:
        """The same, or when its queue of events is full, ahead of them. Never later: it is about what comes next."""
        if not self.try_send(peer, frames) and not self._transport.send(peer, frames, CALLS):
            for frame in frames:
                self._queue(peer, frame)

    def pause(self, channel: TopicState, peer: int) -> None:
        channel.fan_out_set.remove(peer)
        channel.ring.pause(peer)
        channel.paused.add(peer)
        self.add(channel, peer)

    def leave(self, channel: TopicState, peer: int) -> None:
        channel.fan_out_set.remove(peer)
        self.remove(channel, peer)

    def repair(self, peer: int, topic: str, author: str, epoch: str, first: int, last: int) -> None:
        """A hole that a subscriber saw: what is in the ring is sent, the rest is named lost."""
        channel = self._fan_out.channels.get(topic)
        if channel is not None:
            channel.ingress.on_repair_requested()
        self._repair(peer, topic, author, epoch, first, last)

    def _repair(self, peer: int, topic: str, author: str, epoch: str, first: int, last: int) -> None:
        channel = self._fan_out.channels.get(topic)
        if channel is None:
            return  # its author may yet come back and refill; the subscriber asks again, and gives up in the end
        self._fan_out.flush(channel)
        while first <= last:
            (frames, missing, following), told = self._build_repair_reply(channel, author, epoch, first, last)
            if not told:
                return
            if channel.swarm_first or not self.try_send(peer, told):
                # Its queue is full: answered when it has room. What overflows here is asked for again.
                waiting = self._repairs.setdefault(peer, deque(maxlen=MAX_QUEUED_REPAIRS))
                if len(waiting) == MAX_QUEUED_REPAIRS:
                    self._fan_out.limited("repairs")
                waiting.append((topic, author, epoch, first, last))
                return
            if not frames and not missing:
                return
            self._count_read(channel, len(frames))
            channel.ingress.on_repair_sent(peer, sum(map(len, frames)))
            lost = sum(b - a + 1 for a, b in missing)
            channel.counters.lost += lost
            self._dropped(peer, lost)
            first = following

    def _build_repair_reply(self, channel: TopicState, author: str, epoch: str, first: int, last: int) -> _RepairReply:
        """What can be answered at a time, and the frames that say so. Many ask for the same when gossip lost something:
        it is looked up once."""
        key = (channel, author, epoch, first, last)
        if (known := self._repair_cache.get(key)) is not None:
            channel.ingress.on_repair_cache_hit()
            return known[1]
        frames, missing, _ = span = self._read_range(channel, author, epoch, first, last)
        gone = [lost_frame(channel.topic, author, epoch, a, b) for a, b in missing]
        answer = (span, [*self._begin_frames(channel, author, epoch, first), *frames, *gone])
        if frames or missing:  # what is not there yet may be there in a moment
            while len(self._repair_cache) >= MAX_CACHED_REPAIRS:
                del self._repair_cache[next(iter(self._repair_cache))]
            self._repair_cache[key] = self._clock.monotonic() + REPAIR_CACHE_TTL, answer
        return answer

    def _begin_frames(self, channel: TopicState, author: str, epoch: str, asked: int) -> list[bytes]:
        """Who asks for what was before a sequence's beginning may have taken it for a hole."""
        source = channel.ring.sequences.get(author, epoch)
        if source is None or source.first <= asked:
            return []
        return [begin_frame(channel.topic, [SequenceStart(author, epoch, source.first, source.newest)], asked=True)]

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
        for channel in moved:
            self._fan_out.release_acks(channel)

    def _read_range(self, channel: TopicState, author: str, epoch: str, first: int, last: int) -> RangeResult:
        """What can be answered at a time."""
        frames, missing = channel.ring.read_range(author, epoch, first, last, MAX_READ_EVENTS)
        if not frames and not missing:
            return channel.ingress.read_beyond_ring(author, epoch, first, last)
        size = 0
        for fit, frame in enumerate(frames):
            size += len(frame)
            if size > MAX_READ_BYTES and fit:
                frames, missing = channel.ring.read_range(author, epoch, first, last, fit)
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
        for channel in list(self.topics):
            if peer in channel.lagging:
                self.leave(channel, peer)
                self.progressed[channel] = None

    @property
    def count(self) -> int:
        """Subscribers that are read from a ring now, counted once a topic."""
        return sum(len(channel.lagging) for channel in self.topics)

    def lag_of(self, peer: int) -> int:
        """How many events this peer is behind, in all topics."""
        return sum(channel.ring.lag_of(peer) for channel in self.topics if peer in channel.lagging)
