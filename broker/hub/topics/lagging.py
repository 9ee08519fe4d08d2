"""Delivers events to lagging subscribers, which catch up from a topic's in-memory ring buffer as their send queues
drain.

A subscriber lags when it is slow, joins late or resumes; once it has caught up, it rejoins the topic's fan-out set.
Repair requests are served here too, and so are the control messages that must stay in order with the events.
protocol/topics/ring.py decides which events may be overwritten while a subscriber lags.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Final

from broker import _gossip_ext as ext
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.sessions import Sessions
from broker.hub.topics.fan_out import FanOut
from broker.hub.topics.omissions import Omissions
from broker.hub.topics.registry import TopicRegistry
from broker.hub.topics.state import RangeResult, ReadBatch, TopicState, begin_frame, head_frames, lost_frame
from broker.protocol.messages import FollowsMessage, PendingMessage, SyncMessage
from broker.protocol.topics.cursor import ReadResult, RingSequence
from broker.protocol.topics.patterns import SubscriptionTable
from broker.protocol.topics.positions import SequenceStart
from broker.runtime.clock import Clock
from broker.transport import CALLS, TOPICS, Transport

__all__ = ["MAX_READ_BYTES", "LaggingSubscribers", "Span"]

MAX_READ_EVENTS, MAX_READ_BYTES = 512, 262_144
"""Maximum events and bytes that are sent to a lagging subscriber at a time: a quarter of a connection's send queue for
events, so that several topics fit."""

MAX_PACKED_BATCHES = 16
"""Maximum number of encoded batches of events that are cached for sharing between lagging subscribers: 4 MiB, or as
many frames if those are larger. The cache is cleared when no subscriber lags."""

MAX_QUEUED_REPAIRS = 512
"""Maximum number of one subscriber's requests for missing events whose replies wait for capacity in its send queue."""

MAX_QUEUED_NOTICES = 1_000
"""Maximum number of control messages about publishers' sequence numbers that wait for capacity in one subscriber's send
queue. At the limit the connection is closed, and the spoke reconnects and subscribes again."""

MAX_NOTICE_BYTES = 4_096
"""The size up to which waiting control messages count as one, such as the replies to thousands of subscriptions."""

MAX_CACHED_REPAIRS = 64
"""Maximum number of cached replies to subscribers' requests for missing events: 16 MiB in the worst case."""
REPAIR_CACHE_TTL = 0.6
"""Seconds for which the reply to a request for missing events is cached for other subscribers. Spokes that miss the
same events ask within 0.5 s of each other (``REPAIR_DELAY_RANGE`` in spoke/gossip/swarms.py). An expired reply is
dropped with the next batch."""

MAX_REMEMBERED: Final = 100_000
"""Maximum number of replays and their sequences that a hub remembers, over all subscribers and topics: about 25 MB.

The oldest replays are forgotten first. Missing history is reported at the start of a replay, so they rarely matter.
"""

Span = tuple[str, str, int, int]
"""A publisher, its epoch, and the first and last of a range of its sequence numbers."""
_RepairReply = tuple[RangeResult, list[bytes] | ext.Frames]
_Newest = Mapping[tuple[str, str], int]


class Replays:
    """The newest sequence number of each (publisher, epoch) at the start of each replay, by connection and topic.

    A subscriber with ``since="start"`` asks for whichever of those events the hub still has, so the metrics do not
    count the others as lost. No delivery or verdict depends on this record.
    """

    def __init__(self) -> None:
        self._replays: OrderedDict[tuple[int, str], _Newest] = OrderedDict()
        self._topics: dict[int, set[str]] = {}
        self._size = 0

    def add(self, peer: int, topic: str, sequences: Iterable[RingSequence]) -> None:
        """Record that a connection starts to replay a topic that has these sequences."""
        self._forget(peer, topic)
        newest = {(one.publisher, one.epoch): one.newest for one in sequences}
        self._size += 1 + len(newest)
        while self._size > MAX_REMEMBERED and self._replays:
            self._forget(*next(iter(self._replays)))
        self._replays[peer, topic] = newest
        self._topics.setdefault(peer, set()).add(topic)

    def newest(self, peer: int, topic: str) -> _Newest:
        """Return how far each sequence went when a connection last replayed a topic; nothing if that is not known."""
        return self._replays.get((peer, topic), {})

    def remove(self, peer: int) -> None:
        """Forget the replays of a connection that has closed."""
        for topic in list(self._topics.get(peer, ())):
            self._forget(peer, topic)
        self._topics.pop(peer, None)

    def _forget(self, peer: int, topic: str) -> None:
        if (newest := self._replays.pop((peer, topic), None)) is not None:
            self._size -= 1 + len(newest)
            self._topics[peer].remove(topic)


class LaggingSubscribers:
    """Serves the subscribers that are behind on a topic, answers requests for missing events (repairs), and keeps
    control messages in order with each connection's events."""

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
        self._transport = transport
        self._registry = registry
        self._fan_out = fan_out
        self._subscriptions = subscriptions
        self._sessions = sessions
        self._metrics = metrics
        self._clock = clock
        self.replies: dict[int, list[bytes]] = {}
        """Replies to subscribe requests, by connection, which must be sent before any newer event."""
        self.last_watermarks: dict[int, int] = {}
        """By connection, the last resume position (watermark) that the subscriber was sent. Only those that understand
        ``topic.begin`` are listed; others are sent ``topic.head``."""
        self.supports_pending: set[int] = set()
        """The subscribers that understand ``topic.pending``, the reply that requested events are still on their way
        from the publisher."""
        self.from_last = SubscriptionTable()
        """The patterns to which each connection has subscribed from the last values."""
        self.withholding: dict[TopicState, None] = {}
        """The topics whose live subscribers wait for a commit (commits.py)."""
        self._unread_topics: dict[int, set[str]] = {}
        """By connection, the topics whose unread events are sent to it when its send queue drains."""
        self._repairs: dict[int, deque[tuple[str, str, str, int, int]]] = {}
        """By connection, the requests for missing events whose replies did not fit in its send queue."""
        self._syncs: set[int] = set()
        """The connections that wait for a reply to ``topic.sync``, an ordering barrier that is answered only after
        their requests for missing events."""
        self._notices: dict[int, deque[tuple[list[bytes] | ext.Frames, Mapping[TopicState, int] | None]]] = {}
        """By connection, the control messages that wait for capacity in its send queue, and the last batches of a
        replay."""
        self._repair_cache: dict[tuple[TopicState, str, str, int, int], tuple[float, _RepairReply]] = {}
        """Recent replies to requests for missing events, with their expiry times, by topic, publisher, epoch and range
        of sequence numbers."""
        self._packed: dict[tuple[TopicState, int, int], ext.Frames] = {}
        """Encoded batches of events that lagging subscribers share, by topic, first log position and number
        of events."""
        self.replays = Replays()
        self.omissions = Omissions(self.send_now, lambda: sessions.max_frame_bytes)
        self.has_caches = False
        """Whether any encoded events are cached for resending to subscribers, so that `expire_caches` has
        work to do."""
        self.topics: dict[TopicState, None] = {}
        """The topics on which some subscriber is behind, including a disconnected one for which the hub keeps unread
        events.

        Such subscribers may delay publishers only for a limited time, so these topics must be checked.
        """
        self.behind: dict[int, dict[TopicState, None]] = {}
        """By connection, the topics on which it still has events to read."""
        self.progressed: dict[TopicState, None] = {}
        """The topics on which a slow subscriber has read on or left, so that publishers who were waiting for it may be
        able to continue.

        `release_acks` checks each once, and sends the acknowledgements that the hub held back to slow those publishers
        down.
        """

    # Live events, and the control messages that are ordered with them.

    def flush_topic(self, state: TopicState) -> None:
        """Send a topic's new events to its live subscribers, after the subscribe replies and sequence number
        announcements that must precede them.

        Subscribers whose queue is full become lagging subscribers.
        """
        if self.replies:
            self.send_replies()
        if state.ring.sequences.returned:
            self.omissions.name_returned(state)
        if not (count := len(state.pending)):
            return
        if state.ring.sequences.late_starts:
            self._announce_new_sequences(state)
        if not state.counters.labelled:  # these events may earn the topic its own label in the metrics
            state.counters = self._metrics.topic_with_events(state.topic, state.ingress.name, count)
        index = state.ring.next_index - count
        is_withheld = state.durable and self._withhold(state, index)
        frames = self._fan_out.take_pending(state)
        if not is_withheld and (fell_behind := self._fan_out.send(state, frames)):
            self.on_fell_behind(state, fell_behind, index)

    def _withhold(self, state: TopicState, index: int) -> bool:
        """Return whether a durable topic's events from the log position ``index`` on must wait for their commit."""
        return False

    def awaits_commit(self, state: TopicState, peer: int | None = None) -> bool:
        """Return whether a subscriber or, without ``peer``, the topic's swarm gets only committed events."""
        return False

    def queue_reply(self, peer: int, frames: Iterable[bytes]) -> None:
        """Queue frames of the reply to a subscribe request, for `send_replies`."""
        self.replies.setdefault(peer, []).extend(frames)

    def send_replies(self) -> None:
        """Send the queued replies to subscribe requests. Nothing newer than a request may overtake its reply."""
        replies = self.replies
        self.replies = {}
        for peer, frames in replies.items():
            if not self.try_send(peer, frames):  # the reply overtakes queued events, which may be of any sequence
                self.send_now(peer, [*self.omissions.take_all(peer), *frames])

    def announce(self, state: TopicState, rows: list[SequenceStart]) -> None:
        """Tell all subscribers of a topic (live, lagging and gossip) the first and newest sequence number of the
        publishers in ``rows``."""
        sent = state.without_unsent(rows)  # see `rows_for`
        if sent != rows:  # send the full ranges first: events that a later range adds would count as repaired
            self.send_ranges(state, self.supports_pending.intersection(state.fan_out_set.members()), rows)
        frames = [begin_frame(state.topic, sent), *head_frames(state.topic, sent, with_baseline=True, with_newest=True)]
        if fell_behind := state.fan_out_set.send(frames):
            self.on_fell_behind(state, fell_behind, state.live_index)
        self.send_ranges(state, {*state.lagging, *state.gossip_subscribers}, rows)

    def _announce_new_sequences(self, state: TopicState) -> None:
        """Tell a topic's subscribers the first sequence number of each new publisher that starts above 1. Without that,
        they would have to guess where its events begin."""
        sequences = state.ring.sequences
        if sequences.evicted:  # a forgotten sequence may be among the new ones
            self.announce_forgotten_sequences(state)
        started = sequences.late_starts
        sequences.late_starts = []
        rows = [SequenceStart(one.publisher, one.epoch, one.first, one.first - 1) for one in started]
        self.announce(state, rows)

    def announce_forgotten_sequences(self, state: TopicState) -> None:
        """Send a topic's lagging and gossip subscribers the final range of sequence numbers of each publisher that the
        topic has just stopped tracking. They may lack some of those events, and can no longer request them."""
        forgotten = state.ring.sequences.evicted
        state.ring.sequences.evicted = []
        self.omissions.name_returned(state, forgotten)
        for one in forgotten:  # announced events that have arrived are no longer expected
            if (announced := state.announced.get((one.publisher, one.epoch))) and announced[-1] <= one.newest:
                del state.announced[one.publisher, one.epoch]
        rows = [SequenceStart(one.publisher, one.epoch, one.first, one.newest) for one in forgotten]
        self.send_ranges(state, {*state.lagging, *state.gossip_subscribers}, rows)

    # Subscribers that are behind.

    def on_fell_behind(self, state: TopicState, peers: Sequence[int], index: int) -> None:
        """Switch subscribers whose send queue was full from live delivery to catching up, starting at ``index``, the
        first position in the topic's log that they missed."""
        for peer in self._start_lagging(state, peers, index):
            self._sessions.count_queue_full(peer)

    def _start_lagging(self, state: TopicState, peers: Sequence[int], index: int) -> list[int]:
        """Make connections catch up on a topic from log position ``index``, if they still subscribe to it, and return
        those that do."""
        now = self._clock.monotonic()
        options_of = self._subscriptions.options_of
        subscribed = {peer: options for peer in peers if (options := options_of(peer, state.topic)) is not None}
        for peer, options in subscribed.items():
            state.ring.start_lagging(peer, index, options, now)
            self.add(state, peer)
            self._unread_topics.setdefault(peer, set()).add(state.topic)
        return list(subscribed)

    def send_from(self, state: TopicState, index: int) -> None:
        """Make a topic's live subscribers catch up from the log position ``index``. The caller then feeds them."""
        for peer in self._start_lagging(state, state.fan_out_set.members(), index):
            state.fan_out_set.remove(peer)

    def on_reordered(self, state: TopicState, index: int) -> None:
        """Handle the news that a topic's log positions from ``index`` on hold other events than before."""
        self._packed.clear()
        if state.withheld_from is not None:
            state.withheld_from = min(state.withheld_from, index)

    def hold_back(self, state: TopicState) -> None:
        """Pause a topic's delivery by stream until `end_hold_back`, so that its gossip swarm gets all of the hub's
        outgoing bandwidth."""
        self.flush_topic(state)
        state.swarm_first = True
        self._hold(state, state.fan_out_set.members(), state.live_index)

    def _hold(self, state: TopicState, peers: Sequence[int], index: int) -> None:
        for peer in self._start_lagging(state, peers, index):
            state.fan_out_set.remove(peer)
            state.held_back.add(peer)

    def single_out(self, state: TopicState, peer: int) -> None:
        """Prepare to move a subscriber's place in a topic's stream. Call `flush_topic` first.

        A live subscriber may still be owed withheld events. A swarm's member may lack any event so far.
        """
        if peer in state.fan_out_set and state.withheld_from is not None:
            self._hold(state, [peer], state.withheld_from)
        elif peer in state.gossip_subscribers and peer not in state.lagging:
            self.send_in_order(peer, self.follows_frames(state, peer))

    def follows_frames(self, state: TopicState, peer: int) -> list[bytes]:
        """Return the notice that what a subscriber's stream brings next comes after all live events so far."""
        if (previous := state.ring.origin_before(max(state.live_index, state.ring.first_index))) is None:
            return []
        self.omissions.name_all(state, [peer])
        return [FollowsMessage(state.topic, previous).frame()]

    def start_live(self, state: TopicState, peer: int) -> None:
        """Send a new subscriber a topic's events from now on, and not those that the others still wait for."""
        if state.withheld_from is None:
            state.fan_out_set.add(peer)
        elif peer not in state.fan_out_set:
            self._hold(state, [peer], state.ring.next_index)

    def skip_gossiped(self, state: TopicState, index: int) -> None:
        """End `hold_back` for the swarm's members, which get the events from the log position ``index`` by gossip."""
        for peer in (state.held_back & state.gossip_subscribers) - state.paused:
            if state.ring.cursor(peer).index >= index:  # otherwise it has more to read
                self.rejoin(state, peer)

    def end_hold_back(self, state: TopicState) -> None:
        """Resume a topic's delivery by stream after `hold_back`: serve its lagging subscribers first, and then the
        waiting requests for missing events."""
        state.swarm_first = False
        for peer in list(state.lagging):  # also those whose queue was full: it may have drained meanwhile
            self.feed(state, peer)
        for peer in list(self._repairs):
            self.on_drained(peer)

    def sync(self, peer: int) -> None:
        """Answer a subscriber's ordering barrier ``topic.sync``, after the events already sent to it and the replies to
        its requests for missing events."""
        self._syncs.add(peer)
        self._answer_sync(peer)

    def _answer_sync(self, peer: int) -> None:
        if peer in self._syncs and not self._has_pending_repairs(peer):
            self._syncs.remove(peer)
            self.send_in_order(peer, [SyncMessage().frame()])

    def owes_old_events(self, peer: int) -> bool:
        """Return whether events that were read or requested for a connection wait to be sent to it."""
        return self.is_waiting(peer) or self._has_pending_repairs(peer)

    def _has_pending_repairs(self, peer: int) -> bool:
        return peer in self._repairs

    def on_drained(self, peer: int) -> None:
        """Refill a subscriber's send queue that has capacity again: first with waiting control messages, then with
        missing events that it requested, then with unread events."""
        for frames, events in self._notices.pop(peer, ()):
            self.send_in_order(peer, frames, events)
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
                return  # the queue is full again

    def feed_all(self, state: TopicState) -> None:
        """Send new events to those lagging subscribers of a topic that are neither paused nor waiting for queue
        capacity."""
        for peer in list(state.lagging):
            if not state.lagging.get(peer) and peer not in state.paused:
                self.feed(state, peer)

    def feed(self, state: TopicState, peer: int) -> bool:
        """Send a lagging subscriber its unread events until its queue is full or it has caught up. Return whether it
        still lags."""
        if peer in state.paused or state.swarm_first or peer not in state.lagging:
            return peer in state.lagging
        self.flush_topic(state)
        while peer in state.lagging:
            caught_up = False
            if (batch := state.lagging[peer]) is None:
                batch = state.lagging[peer] = self.read_ring(state, peer)
                cursor = state.ring.cursor(peer)
                caught_up = cursor.index == state.live_index and not cursor.reads_store
            if not self.send_batch(state, peer):
                break
            if caught_up:
                self.rejoin(state, peer)
            elif not batch.frames:
                break  # the ring has nothing for this subscriber now
        self.progressed[state] = None
        return peer in state.lagging

    def feed_unless_full(self, state: TopicState, peer: int, *, is_full: bool) -> bool:
        """Feed a subscriber, or leave that to `on_drained` if its queue ``is_full``. Return whether it is full now."""
        if is_full:
            self._unread_topics.setdefault(peer, set()).add(state.topic)
            return True
        self.feed(state, peer)
        return bool(state.lagging.get(peer)) and peer not in state.paused and not state.swarm_first

    def send_ahead(self, state: TopicState, peer: int, max_bytes: int) -> int:
        """Send one subscriber some of the events that `hold_back` keeps from all, and return about their size."""
        if peer not in state.held_back or peer in state.paused or state.lagging[peer] is not None:
            return 0
        ring = state.ring
        self.flush_topic(state)
        unread = ring.bytes_from(ring.cursor(peer).index)
        state.lagging[peer] = self.read_ring(state, peer, min(max_bytes, MAX_READ_BYTES))
        self.send_batch(state, peer)
        return unread - ring.bytes_from(ring.cursor(peer).index)

    def readable_end(self, state: TopicState, peer: int) -> int:
        """Return the log position before which a subscriber may be sent a topic's events."""
        return state.ring.stored if self.awaits_commit(state, peer) else state.ring.next_index

    def read_ring(self, state: TopicState, peer: int, max_bytes: int = MAX_READ_BYTES) -> ReadBatch:
        """Read a lagging subscriber's next batch from a topic's ring buffer. The caller must send it."""
        end = self.readable_end(state, peer)
        batch = state.ring.read(peer, MAX_READ_EVENTS, max_bytes, self._clock.monotonic(), end)
        state.counters.dropped += batch.too_slow
        return self._pack_batch(state, peer, batch)

    def send_batch(self, state: TopicState, peer: int) -> bool:
        """Send the batch that was read for a subscriber on a topic. Return False if its queue is full."""
        if (batch := state.lagging[peer]) is not None:
            if not self.try_send(peer, batch.frames):
                self._unread_topics.setdefault(peer, set()).add(state.topic)
                return False
            state.lagging[peer] = None
            self.count_read(state, peer, batch.events, repaired=peer not in state.held_back)
        return True

    def _pack_batch(self, state: TopicState, peer: int, batch: ReadResult) -> ReadBatch:
        """Turn the events read from a topic's ring buffer for a lagging subscriber into frames to send.

        When publishers outrun the connections, many subscribers read the same events. Those are framed once, and the
        subscribers share the buffer.
        """
        frames = batch.frames
        events = len(batch.frames)
        if batch.lost:
            self.count_lost(state, peer, batch.lost)
            return ReadBatch([*(lost_frame(state.topic, *span) for span in batch.lost), *frames], events)
        if not events or batch.indexes[-1] - batch.indexes[0] >= events:
            return ReadBatch(frames, events)  # events were skipped, so the batch cannot be shared
        key = (state, batch.indexes[0], events)
        if (packed := self._packed.get(key)) is None:
            while len(self._packed) >= MAX_PACKED_BATCHES:
                del self._packed[next(iter(self._packed))]
            packed = self._packed[key] = self._transport.pack(frames)
            self.has_caches = True
        return ReadBatch(packed, events)

    def count_read(self, state: TopicState, peer: int, events: int, *, repaired: bool = True) -> None:
        """Count the events that a subscriber was sent other than live."""
        state.counters.delivered += events
        state.counters.repaired += events if repaired else 0

    def count_reads(self, peer: int, events: Mapping[TopicState, int]) -> None:
        """Do what `count_read` does, for many topics."""
        for state, count in events.items():
            state.counters.delivered += count
            state.counters.repaired += count

    def count_lost(self, state: TopicState, peer: int, spans: Iterable[Span], at_most: float = math.inf) -> None:
        """Count the events that a subscriber is told are lost, except history that it only asked to have replayed."""
        history = self.replays.newest(peer, state.topic)
        count = sum(
            max(0, last - max(first - 1, history.get((publisher, epoch), 0))) for publisher, epoch, first, last in spans
        )
        if count := int(min(count, at_most)):
            state.counters.lost += count
            self._sessions.count_lost(peer, count)

    def add(self, state: TopicState, peer: int) -> None:
        """Register a subscriber as lagging on a topic. The caller has already set its read position in the topic's ring
        buffer."""
        state.lagging.setdefault(peer, None)
        self.behind.setdefault(peer, {})[state] = None
        self.topics[state] = None

    def remove(self, state: TopicState, peer: int) -> None:
        """Discard a subscriber's read position and catch-up state on a topic. ``peer`` may also be the id of a
        reservation for a disconnected subscriber."""
        state.ring.remove_cursor(peer)
        state.paused.discard(peer)
        state.held_back.discard(peer)
        state.lagging.pop(peer, None)
        self._clear_behind(state, peer)
        if not state.ring.lagging_count:
            self.topics.pop(state, None)

    def on_topic_evicted(self, state: TopicState) -> None:
        """Forget the lagging subscribers of a topic that was evicted."""
        self.topics.pop(state, None)
        self.progressed.pop(state, None)
        self.omissions.on_topic_evicted(state)
        for peer in state.lagging:
            self._clear_behind(state, peer)

    def _clear_behind(self, state: TopicState, peer: int) -> None:
        if (states := self.behind.get(peer)) is not None:
            states.pop(state, None)
            if not states:
                del self.behind[peer]

    def rejoin(self, state: TopicState, peer: int) -> None:
        """Return a subscriber that has caught up to live delivery, and tell it which announced events are still to
        come."""
        self.remove(state, peer)
        self.join(state, peer)
        if state.announced:
            self.send_ranges(state, [peer], state.expected_ranges())
        if (topics := self._unread_topics.get(peer)) is not None:
            topics.discard(state.topic)

    def join(self, state: TopicState, peer: int) -> None:
        """Start sending a topic's events live to a subscriber. If it receives the topic by gossip, send it the newest
        sequence numbers instead, so that it misses nothing in the changeover."""
        if peer not in state.gossip_subscribers:
            state.fan_out_set.add(peer)
            return
        self.send_heads(state, peer)

    def send_heads(self, state: TopicState, peer: int) -> None:
        """Send a subscriber the newest sequence number of every publisher on a topic, so that it sees what it lacks as
        a gap."""
        self.omissions.name_all(state, [peer])
        self.send_ranges(state, [peer], state.beginnings("start"), with_baseline=False)

    def heads_for(self, state: TopicState, peer: int) -> list[bytes]:
        """Return the frames that `send_heads` would send."""
        self.omissions.name_all(state, [peer])
        rows = self.rows_for(state, peer, state.beginnings("start"))
        if peer in self.last_watermarks:
            return [begin_frame(state.topic, rows)]
        return head_frames(state.topic, rows, with_baseline=False, with_newest=True)

    def send_ranges(
        self, state: TopicState, peers: Iterable[int], rows: Sequence[SequenceStart], *, with_baseline: bool = True
    ) -> None:
        """Tell subscribers the first and newest sequence number of each publisher in ``rows``.

        The message is queued ahead of the events that they have yet to read from the topic's ring buffer. It follows
        the events already sent to them, which may be older than the announced first number. ``with_baseline`` means
        that the subscribers may not know these publishers and epochs yet.
        """
        if not rows:
            return
        topic = state.topic
        sent = state.without_unsent(rows)
        whole = [begin_frame(topic, rows)]
        shortened = [begin_frame(topic, sent)]
        heads = head_frames(topic, sent, with_baseline=with_baseline, with_newest=True)
        for peer in peers:
            frames = whole if peer in self.supports_pending else shortened
            self.send_in_order(peer, frames if peer in self.last_watermarks else heads)

    def rows_for(self, state: TopicState, peer: int, rows: Sequence[SequenceStart]) -> Sequence[SequenceStart]:
        """Return the publishers' ranges of sequence numbers in ``rows`` as they should be announced to one subscriber.

        A subscriber that does not understand ``topic.pending`` (the reply "still on its way") would give up on an event
        that is slow to reach the hub. Its ranges therefore omit the events that have never left their publisher.
        """
        return rows if peer in self.supports_pending else state.without_unsent(rows)

    def is_waiting(self, peer: int) -> bool:
        """Return whether frames from `send_in_order` wait for capacity in a connection's send queue."""
        return peer in self._notices

    def try_send(self, peer: int, frames: list[bytes] | ext.Frames) -> bool:
        """Send frames to a connection in order with its events. Return False if its queue is full."""
        return not frames or (peer not in self._notices and self._transport.send(peer, frames, TOPICS))

    def send_in_order(
        self, peer: int, frames: list[bytes] | ext.Frames, events: Mapping[TopicState, int] | None = None
    ) -> None:
        """Send frames to a connection in order with its events, waiting for queue capacity if necessary. ``events`` has
        the number of events among them by topic, which count as delivered once they are sent."""
        if self.try_send(peer, frames):
            if events:
                self.count_reads(peer, events)
            return
        waiting = self._notices.setdefault(peer, deque(maxlen=MAX_QUEUED_NOTICES))
        last = waiting[-1][0] if waiting and not (events or waiting[-1][1]) else None
        if isinstance(last, list) and isinstance(frames, list) and sum(map(len, [*last, *frames])) <= MAX_NOTICE_BYTES:
            waiting[-1] = [*last, *frames], None
            return
        waiting.append((frames, events))
        if len(waiting) == MAX_QUEUED_NOTICES:
            self._sessions.close_slow_consumer(peer, f"{MAX_QUEUED_NOTICES} sequence announcements behind")

    def send_now(self, peer: int, frames: list[bytes]) -> None:
        """Send control frames in order with a connection's events or, if that queue is full, ahead of them in the queue
        for calls.

        The frames describe the events that follow, so they must never arrive after those.
        """
        if not self.try_send(peer, frames) and not self._transport.send(peer, frames, CALLS):
            for frame in frames:
                self._sessions.queue(peer, frame)

    def pause(self, state: TopicState, peer: int) -> None:
        """Stop sending a topic to a subscriber, keeping its position in the topic's ring buffer."""
        state.fan_out_set.remove(peer)
        state.ring.pause(peer)
        state.paused.add(peer)
        self.add(state, peer)

    def leave(self, state: TopicState, peer: int) -> None:
        """Stop all delivery of a topic to a subscriber, live or lagging."""
        state.fan_out_set.remove(peer)
        self.omissions.remove(state, peer)
        self.remove(state, peer)

    def repair(
        self, peer: int, topic: str, publisher: str, epoch: str, first: int, last: int, *, due: bool = False
    ) -> None:
        """Answer a subscriber's request for the events ``first..last``: send those that the hub has, and report those
        that it no longer has as lost. ``due`` is as in `RepairMessage`."""
        state = self._registry.by_name.get(topic)
        if state is not None:
            state.ingress.on_repair_requested()
        (self._repair_due if due else self._repair)(peer, topic, publisher, epoch, first, last)

    def _repair_due(self, peer: int, topic: str, publisher: str, epoch: str, first: int, last: int) -> None:
        self._repair(peer, topic, publisher, epoch, first, last)

    def _repair(self, peer: int, topic: str, publisher: str, epoch: str, first: int, last: int) -> None:
        state = self._registry.by_name.get(topic)
        if state is None:
            return  # the publisher may still reconnect and resend; the subscriber retries and finally gives up
        self.flush_topic(state)
        self.omissions.name_all(state, [peer])  # the reply names the events' predecessors
        sequence = state.ring.sequences.get(publisher, epoch)
        if sequence is not None and sequence.stored < min(last, sequence.newest) and self.awaits_commit(state, peer):
            self.send_now(
                peer, [PendingMessage(topic, publisher, epoch, max(first, sequence.stored + 1), last).frame()]
            )
            last = sequence.stored
        while first <= last:
            (frames, missing, next_seq), reply = self._build_repair_reply(state, publisher, epoch, first, last)
            if not reply:
                return
            if state.swarm_first or not self.try_send(peer, reply):
                # Answer when the queue has capacity. The subscriber repeats any request that overflows here.
                waiting = self._repairs.setdefault(peer, deque(maxlen=MAX_QUEUED_REPAIRS))
                if len(waiting) == MAX_QUEUED_REPAIRS:
                    self._metrics.record_limit("repairs")
                waiting.append((topic, publisher, epoch, first, last))
                return
            if not frames and not missing:
                return
            self.count_read(state, peer, len(frames))
            state.ingress.on_repair_sent(peer, sum(map(len, frames)))
            self.count_lost(state, peer, [(publisher, epoch, *span) for span in missing])
            first = next_seq

    def _build_repair_reply(self, state: TopicState, publisher: str, epoch: str, first: int, last: int) -> _RepairReply:
        """Build the reply to a request for the missing events ``first`` to ``last``, limited to one batch. Return the
        read result and the frames to send.

        Many subscribers request the same range when gossip loses a message, so replies are cached.
        """
        key = (state, publisher, epoch, first, last)
        if (cached := self._repair_cache.get(key)) is not None:
            state.ingress.on_repair_cache_hit()
            return cached[1]
        frames, missing, _ = result = self._read_range(state, publisher, epoch, first, last)
        lost_frames = [lost_frame(state.topic, publisher, epoch, a, b) for a, b in missing]
        marked = _with_predecessors(state, publisher, epoch, first, frames)
        whole = [*self._begin_frames(state, publisher, epoch, first), *marked, *lost_frames]
        reply = (result, self._transport.pack(whole) if frames else whole)
        if frames or missing:  # do not cache an empty reply: the events may arrive in a moment
            while len(self._repair_cache) >= MAX_CACHED_REPAIRS:
                del self._repair_cache[next(iter(self._repair_cache))]
            self._repair_cache[key] = self._clock.monotonic() + REPAIR_CACHE_TTL, reply
            self.has_caches = True
        return reply

    def _begin_frames(self, state: TopicState, publisher: str, epoch: str, asked: int) -> list[bytes]:
        """Return a ``topic.begin`` message with a publisher's first sequence number, if a subscriber has requested
        events from before that number because it took them to be missing. Otherwise return no frames."""
        sequence = state.ring.sequences.get(publisher, epoch)
        if sequence is None or sequence.first <= asked:
            return []
        return [
            begin_frame(state.topic, [SequenceStart(publisher, epoch, sequence.first, sequence.newest)], asked=True)
        ]

    def expire_caches(self) -> None:
        """Drop the expired cached replies to requests for missing events and, if no subscriber lags, all cached
        catch-up batches. Called after each batch of input."""
        if not self.topics:
            self._packed.clear()
        now = self._clock.monotonic() if self._repair_cache else 0.0
        while self._repair_cache and self._repair_cache[oldest := next(iter(self._repair_cache))][0] <= now:
            del self._repair_cache[oldest]
        self.has_caches = bool(self._packed or self._repair_cache)

    def release_acks(self) -> None:
        """Let publishers continue where slow subscribers have read on or left, by sending the acknowledgements that the
        hub held back as backpressure.

        The check visits every lagging subscriber of a topic, so it runs once per batch of input rather than after each
        read.
        """
        progressed = self.progressed
        self.progressed = {}
        for state in progressed:
            self._fan_out.release_acks(state)

    def _read_range(self, state: TopicState, publisher: str, epoch: str, first: int, last: int) -> RangeResult:
        """Read a publisher's events ``first`` to ``last`` from the hub's memory, stopping at the size of one batch."""
        frames, missing = state.ring.read_range(publisher, epoch, first, last, MAX_READ_EVENTS)
        if not frames and not missing:
            return [], state.ingress.lost_beyond_ring((publisher, epoch), first, last), last + 1
        size = 0
        for fit, frame in enumerate(frames):
            size += len(frame)
            if size > MAX_READ_BYTES and fit:
                frames, missing = state.ring.read_range(publisher, epoch, first, last, fit)
                break
        return frames, missing, first + len(frames) + sum(b - a + 1 for a, b in missing)

    def on_disconnected(self, peer: int) -> None:
        """Discard a closed connection's catch-up state and queued replies. The Rust extension has already removed it
        from live delivery."""
        self._unread_topics.pop(peer, None)
        self.last_watermarks.pop(peer, None)
        self.supports_pending.discard(peer)
        self.from_last.remove_peer(peer)
        self._repairs.pop(peer, None)
        self._notices.pop(peer, None)
        self._syncs.discard(peer)
        self.replies.pop(peer, None)
        self.replays.remove(peer)
        self.omissions.on_disconnected(peer)
        for state in list(self.behind.get(peer, ())):
            self.leave(state, peer)
            self.progressed[state] = None

    @property
    def count(self) -> int:
        """Number of lagging subscribers, each counted once however many topics it lags on. Those that only `hold_back`
        has paused are left out."""
        return sum(any(peer not in state.held_back for state in states) for peer, states in self.behind.items())

    def lag_of(self, peer: int) -> int:
        """Return how many events a connection is behind, summed over all topics."""
        return sum(state.ring.lag_of(peer) for state in self.topics if peer in state.lagging)


def _with_predecessors(state: TopicState, publisher: str, epoch: str, first: int, frames: list[bytes]) -> list[bytes]:
    """Put ``topic.repaired`` before each run of a sequence's events from the number ``first`` on."""
    sequence = state.ring.sequences.get(publisher, epoch)
    if sequence is None:
        return frames
    marked: list[bytes] = []
    rest = iter(frames)
    for begin, end, previous in state.ring.runs_of(sequence, first, len(frames)):
        marked += (
            state.repaired_frame(publisher, epoch, begin, end, previous),
            *islice(rest, end + 1 - begin),
        )
    return marked
