"""Topics in the hub: what is kept of each and who gets it.

Each concrete topic has one channel: a ring of its newest events (protocol/topics/ring.py) and a group in the extension
of those that keep up. Fan-out is fan_out.py, those who lag are readers.py, those who are expected back reservations.py.
Here events come in, topics begin and end, and subscriptions are made, paused and ended. Not here: decoding and access
(messages.py), and how kept topics are stored (hub/store/).
"""

from __future__ import annotations

import heapq
import logging
from collections.abc import Callable, Sequence
from itertools import islice
from random import Random
from typing import Any

from broker.config import HubConfig
from broker.errors import TopicError
from broker.hub.cluster_state import Cluster
from broker.hub.component import Component, Scheduler, earliest
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.store import StoredRun, TopicRow
from broker.hub.store.early import append_early_events
from broker.hub.store.stored_topic import any_expires
from broker.hub.store.topic_store import OpenedStore, StoreListener, TopicStore
from broker.hub.topics.backlog import Backlog
from broker.hub.topics.fan_out import ACK_DELAY, FanOut
from broker.hub.topics.missing import MissingTopics
from broker.hub.topics.resends import Resends
from broker.hub.topics.reservations import Reservations
from broker.hub.topics.state import IngressHandler, TopicState, begin_frame, head_frames, lost_frame
from broker.hub.topics.watermarks import StartPosition, Watermarks
from broker.keys import HubState
from broker.protocol.calls.table import HUB
from broker.protocol.codec import encode
from broker.protocol.messages import ProgressMessage
from broker.protocol.topics.patterns import SubscribeOptions, SubscriptionTable, check_topic
from broker.protocol.topics.positions import SequenceStart
from broker.protocol.topics.ring import Ring
from broker.protocol.topics.trie import TopicTrie
from broker.protocol.wire import HUB_TOPIC_PREFIXES, CloseCode
from broker.runtime.clock import Clock
from broker.transport import Transport

__all__ = ["Topics"]

log = logging.getLogger("broker.hub")

MAX_PENDING_EVENTS = 512
"""Events of one batch after which a topic is fanned out, at the latest: well before its ring could overwrite them."""

MAX_EVICTION_CANDIDATES = 64
"""Topics looked at for one that nobody wants, the quietest first, when there are too many."""

MAX_INDEXED_PATTERNS = 16
"""Patterns of one message that are looked up one by one."""

UNEXPECTED_CLOSE_CODES = (None, CloseCode.INTERNAL)
"""Ends of a connection that nobody wanted: its spoke will be back."""

NO_OPTIONS = SubscribeOptions()
"""For tables of patterns alone."""


class Topics(Component, StoreListener):
    """All topics of a hub. Whoever uses it from outside calls :meth:`touch` too.

    ``send`` may hold acknowledgements back; ``on_open`` is told of each topic that has begun, ``on_close`` of each
    that is about to end, ``on_events`` of each that has received events in a batch."""

    def __init__(
        self,
        config: HubConfig,
        transport: Transport,
        sessions: Sessions,
        subscriptions: SubscriptionTable,
        cluster: Cluster,
        metrics: HubMetrics,
        scheduler: Scheduler,
        clock: Clock,
        rng: Random,
        *,
        store: OpenedStore,
        send: Callable[[int, str, Any], None],
        on_open: Callable[[TopicState], None],
        on_close: Callable[[TopicState], None],
        on_events: Callable[[TopicState], None],
        make_ring: Callable[..., Ring],
        make_watermarks: Callable[..., Watermarks],
    ) -> None:
        self._transport, self.subscriptions, self._cluster, self._metrics = transport, subscriptions, cluster, metrics
        self._scheduler, self._clock = scheduler, clock
        self._send, self._on_open, self._on_close, self._make_ring = send, on_open, on_close, make_ring
        self._on_events = on_events
        self._config = topics = config.topics
        self._pauses = SubscriptionTable()
        """Patterns that peers have paused, of those that they subscribe to."""
        self._fan_out = FanOut(
            clock,
            send=send,
            disconnect=lambda peer, why: sessions.close(peer, CloseCode.SLOW_CONSUMER, f"slow consumer: {why}"),
            demoted=sessions.log_demoted,
            limited=metrics.record_limit,
            on_refused=lambda channel, peers, index: self.lagging.on_fell_behind(channel, peers, index),
            on_begun=self._announce_new_sequences,
            on_flush=lambda: self.watermarks.send_replies(),
            most_pending=min(MAX_PENDING_EVENTS, max(1, topics.ring_events // 2)),
            most_bytes=topics.log_bytes_total,
        )
        self.store = TopicStore(
            store,
            config,
            clock,
            mark=lambda: self.watermarks.number,
            touched=self.schedule_flush,
            wanted=self._on_pattern_required,
        )
        self.store.add_listener(self)
        self._sessions = sessions
        self.dropped_at_start: dict[str, int] = {}
        """Topics that the rules have removed at this start, and how far each had come."""
        self._warned: set[int] = set()
        """Authors that know that the store fails."""
        self._least: list[tuple[TopicState, tuple[bool, int, bool]]] = []
        """The next topics to make room, the first of them last, and what each was worth."""
        self.lagging: Backlog = Backlog(
            self.store,
            transport,
            self._fan_out,
            self.subscriptions,
            clock,
            dropped=sessions.count_lost,
            slow=sessions.count_queue_full,
            queue=sessions.queue,
        )
        frame_bytes = config.limits.max_frame_bytes
        self.watermarks: Watermarks = make_watermarks(
            transport.node_id,
            self._fan_out,
            self.lagging,
            self.subscriptions,
            self.store,
            frame_bytes // 2,
            clock,
            rng,
        )
        self.missing = MissingTopics(self.lagging, subscriptions, cluster, self.store, clock, frame_bytes // 2)
        self.resends = Resends(self._fan_out, self.lagging, sessions, clock)
        self.reservations = Reservations(self._fan_out, self.lagging, subscriptions, scheduler, clock, self)
        self.by_name = self._fan_out.channels
        self._topic_index = TopicTrie()
        """Theirs."""

    @property
    def ring_bytes(self) -> int:
        """Of all rings."""
        return self._fan_out.bytes

    def schedule_flush(self) -> None:
        """What has been done to it is settled."""
        self._scheduler.schedule_flush(self)

    def publish(self, peer: int, topic: str, author: str, epoch: str, seq: int, frame: bytes) -> None:
        """One event whose meta is checked."""
        channel = self.by_name.get(topic) or self.open(topic)
        channel.ingress.ingest(channel, peer, author, epoch, seq, frame)

    def publish_own(self, topic: str, epoch: str, seq: int, frame: bytes) -> None:
        """An event of the hub's, on any topic. It is in the next commit, also in one that is being gathered."""
        self.get_or_open_internal(topic)
        self.publish(HUB, topic, self._transport.node_id, epoch, seq, frame)
        if kept := self.by_name[topic].stored:
            self.store.on_appended(kept)
        self.schedule_flush()

    def get_or_open_internal(self, topic: str) -> TopicState:
        """As `channel`, also of a topic that only hubs write."""
        if topic not in self.by_name:
            self.ensure_capacity()
            self._open(topic, self._new_ring())
        return self.by_name[topic]

    def accept(self, channel: TopicState, author: str, epoch: str, first_seq: int, frames: list[bytes]) -> None:
        """Consecutive events that have passed their topic's intake."""
        if channel.stored is None and any_expires(frames):
            self.ensure_stored(channel, required=True)
        replicated = self._cluster.has_other_hubs and not self._is_local(author)
        at = 0
        while some := frames[at : at + self._fan_out.max_pending - len(channel.pending)]:
            new = channel.ring.extend(author, epoch, first_seq + at, some)
            at += len(some)
            channel.counters.duplicates += len(some) - new
            if not new:
                continue
            if not channel.pending:
                self._fan_out.dirty.append(channel)
            channel.pending += some[-new:]
            channel.unacked += new
            if replicated:
                channel.replicated += new
            if len(channel.pending) >= self._fan_out.max_pending:
                self._fan_out.flush(channel)

    def _is_local(self, author: str) -> bool:
        """Return whether a publisher is this hub or one of its own spokes."""
        is_spoke = author in self._sessions.by_node and author not in self._cluster.others
        return is_spoke or author == self._transport.node_id

    def on_publisher_head(self, peer: int, author: str, head: ProgressMessage) -> None:
        """Handle the ``topic.head`` of a publisher that (re)connects: acknowledge what the hub has, and tell
        subscribers what is to come. One that does not know the publisher begins after what some hub acknowledged."""
        topic, epoch, seq = head.topic, head.epoch, head.seq
        # What is passed on must be right: a subscriber ends a connection that tells it nonsense.
        acked = seq if head.acked is None else min(head.acked, seq)
        channel, key = self.get_or_open(topic), (author, epoch)
        channel.ingress.on_publisher_announced(peer, author, epoch, head.first, head.gossip)
        channel.remember_publisher(key, peer)
        has, authors = channel.ring.ackable(author, epoch), channel.ring.sequences
        forgotten = (
            channel.stored
            and authors.newest_evicted_index >= 0
            and not (authors.get(*key) or self._cluster.has_other_hubs)
        )
        if forgotten:
            has = acked  # it is forgotten and its events are not: sent again they would be kept twice
        self._send(peer, "topic.ack", {"topic": topic, "epoch": epoch, "seq": has})
        channel.announced.pop(key, None)
        self.resends.record(
            channel, peer, author, head, has, only_source=not (forgotten or self._cluster.has_other_hubs)
        )
        if seq <= channel.ring.newest(author, epoch):
            return
        self._record_announcement(channel, key, acked, seq)
        channel.ingress.on_events_expected(key, seq)
        # Who does not know of it though the ring does has yet to read all of it.
        known, (had, *_) = channel.ring.sequences.get(author, epoch), channel.announced[key]
        self._flush_and_announce(
            channel, [SequenceStart(author, epoch, had + 1 if known is None else known.first, seq)]
        )

    def _record_announcement(self, channel: TopicState, key: tuple[str, str], acked: int, seq: int) -> None:
        channel.announced.pop(key, None)
        if len(channel.announced) >= channel.ring.sequences.limits.current:
            channel.announced.pop(next(iter(channel.announced)))
        # What another hub of the realm has acknowledged, subscribers of this one need not have had.
        channel.announced[key] = (0 if self._cluster.has_other_hubs else acked, acked, seq)

    def begin_sequence(self, channel: TopicState, author: str, epoch: str, start: int) -> None:
        """A sequence of which nothing is in the ring yet begins at ``start``, and its first event comes later."""
        channel.ring.sequences.admit(author, epoch, start)
        self._flush_and_announce(channel, [SequenceStart(author, epoch, start, start - 1)])

    def skip_to(self, channel: TopicState, author: str, epoch: str, seq: int) -> None:
        """How far a sequence is of which the ring has less: what is missing from it is given up."""
        first = channel.ring.newest(author, epoch) + 1
        self._record_announcement(channel, (author, epoch), seq, seq)
        self._fan_out.flush(channel)
        gone = [lost_frame(channel.topic, author, epoch, first, seq)]
        members = {*channel.fan_out_set.members(), *channel.lagging, *channel.gossip_subscribers}
        for peer in members:
            self.lagging.send_now(peer, gone)
        channel.counters.lost += len(members) * (seq - first + 1)

    def _announce_new_sequences(self, channel: TopicState) -> None:
        """Sequences begin above 1: of one that nobody was told of, subscribers take the first event for the first."""
        if channel.ring.sequences.evicted:  # one that was forgotten may be among those that begin
            self._announce_forgotten_sequences(channel)
        begun, channel.ring.sequences.late_starts = channel.ring.sequences.late_starts, []
        rows = [SequenceStart(one.publisher, one.epoch, one.first, one.first - 1) for one in begun]
        self._send_ranges(channel, rows, len(channel.pending))

    def _announce_forgotten_sequences(self, channel: TopicState) -> None:
        """Whoever may not have heard all of these sequences can ask for it no more."""
        gone, channel.ring.sequences.evicted = channel.ring.sequences.evicted, []
        if channel.stored:
            self.store.mark_changed(channel.stored, gone)
        for one in gone:  # what it had announced and has sent is not still to come
            if (said := channel.announced.get((one.publisher, one.epoch))) and said[-1] <= one.newest:
                del channel.announced[one.publisher, one.epoch]
        rows = [SequenceStart(one.publisher, one.epoch, one.first, one.newest) for one in gone]
        self.lagging.send_ranges(channel, {*channel.lagging, *channel.gossip_subscribers}, rows)

    def _flush_and_announce(self, channel: TopicState, rows: list[SequenceStart], *, begins: bool = True) -> None:
        """Also those who are behind, ahead of what they will read, and those who hear the swarm."""
        self._fan_out.flush(channel)
        self._send_ranges(channel, rows, 0, begins=begins)

    def _send_ranges(
        self, channel: TopicState, rows: list[SequenceStart], pending: int, *, begins: bool = True
    ) -> None:
        """``pending``: events that go to the group after it."""
        sent = channel.without_unsent(rows)  # see `Readers.rows_for`
        if sent != rows:  # the whole rows go first: events that a later row adds would count as repaired
            self.lagging.send_ranges(
                channel, self.lagging.supports_pending.intersection(channel.fan_out_set.members()), rows
            )
        frames = [
            begin_frame(channel.topic, sent),
            *head_frames(channel.topic, sent, with_baseline=begins, with_newest=True),
        ]
        if refused := channel.fan_out_set.send(frames):
            self.lagging.on_fell_behind(channel, refused, channel.ring.next_index - pending)
        self.lagging.send_ranges(channel, {*channel.lagging, *channel.gossip_subscribers}, rows, with_baseline=begins)

    def open(self, topic: str) -> TopicState:
        """A topic's first event: its subscribers so far become its group."""
        check_topic(topic)
        self.ensure_capacity()
        return self._open(topic, self._new_ring())

    def ensure_capacity(self, is_evictable: Callable[[str], bool] | None = None) -> bool:
        """For one more topic. With ``spare`` only by one of which that says so; False if there is none."""
        if len(self.by_name) < self.store.limits.most_topics:
            return True
        self._metrics.record_limit("topics")
        victim = (
            self._idlest() if is_evictable is None else self.by_name.get(next(filter(is_evictable, self.by_name), ""))
        )
        if victim is not None:
            self._evict(victim)
        return victim is not None

    def _new_ring(self) -> Ring:
        return self._make_ring(capacity_events=self._config.ring_events, capacity_bytes=self._config.ring_bytes)

    def _open(self, topic: str, ring: Ring, row: TopicRow | None = None) -> TopicState:
        channel = TopicState(topic, ring, self._transport.group(), self._metrics.topic(topic), self._fan_out)
        self.by_name[topic] = channel
        self._topic_index.add(topic)
        now = self._clock.monotonic()
        paused = self._pauses.match(topic)
        for peer, options in self.subscriptions.match(topic).items():
            if peer in paused and self._is_paused(peer, topic):
                ring.start_lagging(peer, ring.next_index, options, now)
                self.lagging.pause(channel, peer)
            else:
                channel.fan_out_set.add(peer)
        if not self.ensure_stored(channel, row):
            self.reservations.on_topic_opened(channel, now)
        self._on_open(channel)
        return channel

    def _idlest(self) -> TopicState:
        """A topic that nobody wants goes first, else the one quiet for longest."""
        quietest = islice(self.by_name.values(), MAX_EVICTION_CANDIDATES)
        victim = next(
            (c for c in quietest if not len(c.fan_out_set) and not c.lagging and c.ingress is self._fan_out), None
        )
        victim = victim or next(iter(self.by_name.values()))
        return self._least_worth() if victim.stored else victim

    def _evict(self, victim: TopicState) -> None:
        """Its readers are told how far it had come, so that what they did not get is a hole and not the end."""
        members = set(victim.gossip_subscribers)
        if victim.ring.next_index:  # it may have begun in this batch
            self._on_events(victim)
        self._on_close(victim)
        self._fan_out.flush(victim)
        self._fan_out.ack_due.pop(victim.topic, None)
        if victim.stored:
            if victim.stored.first < victim.stored.next:
                log.warning("%s goes with its kept events, to make room: raise topics.most_topics", victim.topic)
            self.store.delete(victim.topic)
            self.store.when_stored(
                lambda: self._send_final_acks(victim)
            )  # when a crash can no longer hide that it went
        else:
            self._send_final_acks(victim)
        for peer in members.union(victim.lagging):
            self.lagging.send_heads(victim, peer)
        self.watermarks.on_topic_evicted(victim)
        self._fan_out.remove(victim)
        del self.by_name[victim.topic]
        self._topic_index.remove(victim.topic)
        self.lagging.on_topic_evicted(victim)
        self._fan_out.held.pop(victim, None)

    def _send_final_acks(self, channel: TopicState) -> None:
        for head in channel.ring.final_acks():
            self._fan_out.ack(channel, *head)

    def _least_worth(self) -> TopicState:
        """The quietest topic may have a week of events. One look at all of them finds a sixteenth that have least."""
        while True:
            if not self._least:
                some = heapq.nsmallest(len(self.by_name) // 16 + 1, self.by_name.values(), key=self._worth)
                self._least = [(channel, self._worth(channel)) for channel in reversed(some)]
            channel, worth = self._least.pop()
            if self.by_name.get(channel.topic) is channel and self._worth(channel) <= worth:
                return channel

    def _worth(self, channel: TopicState) -> tuple[bool, int, bool]:
        kept = channel.stored
        events = kept.next - kept.first if kept and not kept.name.startswith("hub.presence.") else 0
        return (
            events > 0 and self.store.is_required(channel.topic),
            events,
            bool(len(channel.fan_out_set) or channel.lagging),
        )

    # Kept topics.

    def restore(self, store: OpenedStore, saved_state: HubState) -> None:
        """Before anybody connects: goes on from what the store has, and the process before. Raises StoreError."""
        if not self.store.persistent:
            if saved_state.port is not None:
                self.watermarks.restart_without_store(saved_state.mark)
            return
        state = store.state
        newest = max((one.watermark for one in state.sequences.values()), default=0)
        self.watermarks.restore(saved_state, newest, alone=not self._cluster.has_other_hubs)
        append_early_events(store, self.store, self.watermarks.number - 1)
        sequences: dict[str, list[Any]] = {}
        while state.sequences:
            (topic, author, epoch), one = state.sequences.popitem()
            sequences.setdefault(topic, []).append((author, epoch, *one))
        for topic, row in state.topics.items():
            if self.store.policy_for(topic) is None:
                log.warning("%s is not kept any more: its %d events are removed", topic, row.next - row.first)
                self.dropped_at_start[topic] = row.next
                self.store.delete(topic)
                continue
            ring = self._new_ring()
            ring.restore(row.next, row.forgot, sequences.get(topic, ()))
            self._account(self._open(topic, ring, row))
        self.store.write_now()

    def ensure_stored(self, channel: TopicState, row: TopicRow | None = None, *, required: bool = False) -> bool:
        """Whether a topic is kept; from now on, if the rules say so, or let somebody who has ``wanted`` it decide."""
        if channel.stored is None and (keep := self.store.policy_for(channel.topic, required=required)):
            channel.stored = self.store.add(channel.topic, channel.ring, keep, row)
            channel.durable = self.store.persistent
        return channel.stored is not None

    def _on_pattern_required(self, pattern: str) -> None:
        for channel in self.matching([pattern]):
            self.ensure_stored(channel)

    def on_commit_starting(self) -> None:
        for channel in self._fan_out.dirty:
            if channel.stored and self.by_name.get(channel.topic) is channel:
                self.store.on_appended(channel.stored)

    def on_stored(self, topic: str, runs: list[StoredRun]) -> None:
        channel = self.by_name[topic]
        self._warned.clear()
        channel.unacked = channel.unacked or 1  # so that what is withheld now is released later
        self._fan_out.release_acks(channel)
        self._account(channel)

    def on_events_removed(self, topic: str) -> None:
        self._fan_out.release_acks(self.by_name[topic])
        self._account(self.by_name[topic])

    def on_store_failed(self, topic: str) -> None:
        for peer in set(self.by_name[topic].publishers.values()) - self._warned:
            if peer in self._sessions:
                self._warned.add(peer)
                self._sessions.send(
                    peer, "hub.error", {"code": "STORE_FAILS", "message": self.store.failure, "about": topic}
                )

    def stop(self) -> None:
        self.store.stop()

    def _account(self, channel: TopicState) -> None:
        self._fan_out.account(channel)
        if channel.ring.sequences.evicted:
            self._announce_forgotten_sequences(channel)

    # After each batch.

    def flush(self, now: float) -> float | None:
        """Fans out what the batch brought, acknowledges it, and feeds readers of the topics that moved."""
        if self._fan_out.answers:
            self.watermarks.send_replies()
        self.lagging.expire_caches()
        if self._fan_out.dirty:
            dirty, self._fan_out.dirty = self._fan_out.dirty, []
            for channel in dirty:
                if self.by_name.get(channel.topic) is not channel:
                    continue  # ended since, by topics that came later in the batch; what it had has been sent
                self._on_events(channel)
                self._fan_out.flush(channel)
                self.by_name[channel.topic] = self.by_name.pop(channel.topic)  # in the order of the last event
                if channel in self.lagging.topics:
                    self._fan_out.check_lagging(channel)
                    self.lagging.feed_all(channel)
                if channel.stored:
                    self.store.on_appended(
                        channel.stored, fanned_out=bool(len(channel.fan_out_set) or channel.gossip_subscribers)
                    )
                else:
                    self._fan_out.schedule_acks(channel)
                self._fan_out.account(channel)
                if channel.ring.sequences.evicted:
                    self._announce_forgotten_sequences(channel)
            if self._fan_out.over:
                self._fan_out.shed()
        if self.lagging.progressed:
            self.lagging.release_acks()
        if self.watermarks.awaiting_catch_up:
            self.watermarks.notify_caught_up()
        due = now + ACK_DELAY if self._fan_out.ack_due else self.watermarks.next_deadline()
        for channel in self._fan_out.held:
            due = earliest(due, channel.ring.next_deadline())
        return due

    def subscribe(
        self,
        peer: int,
        patterns: Sequence[str],
        options: SubscribeOptions,
        since: Any,
        tag: str | None = None,
        *,
        supports_begin: bool = False,
        resubscribe: bool = False,
        denied: bool = False,
    ) -> list[tuple[str, TopicError]]:
        """Returns the patterns that were refused; the others count. ``tag`` comes back in the answer. ``begins``: the
        subscriber wants to be told where sequences begin; ``again``: it knows those that were there at its mark;
        ``denied``: it asked for more patterns than these."""
        taken: list[str] = []
        refused: list[tuple[str, TopicError]] = []
        for pattern in patterns:
            try:
                self.subscriptions.add(peer, pattern, options)
            except TopicError as error:
                refused.append((pattern, error))
            else:
                self._pauses.remove(peer, pattern)
                taken.append(pattern)
        covered = self.matching(taken)
        for channel in covered:
            self._fan_out.flush(channel)
        if supports_begin:
            if gap := self.missing.reason(taken):  # as the first part of the answer
                self._fan_out.answers.setdefault(peer, []).append(
                    encode("topic.begin", {"gap": gap, "tag": tag or "", "more": True})
                )
            self.watermarks.queue_subscribe_reply(
                peer, covered, since, tag, resubscribe=resubscribe, patterns=taken, refused=denied or bool(refused)
            )
        for channel in covered:
            start = self.watermarks.start_position(channel, since)
            if not supports_begin:
                starts = start.beginnings(channel) if since == "last" else channel.beginnings(start.since)
                rows = self.lagging.rows_for(channel, peer, starts)
                self.lagging.send_now(
                    peer,
                    head_frames(
                        channel.topic,
                        rows,
                        with_baseline=since in (None, "last"),
                        with_newest=since is not None,
                        tag=tag,
                    ),
                )
            self._start_subscriber(channel, peer, start)
        return refused

    def matching(self, patterns: Sequence[str]) -> list[TopicState]:
        """The channels that valid patterns match. Of many patterns each could match all topics: then one pass over the
        topics finds them."""
        if len(patterns) <= MAX_INDEXED_PATTERNS:
            names = [name for pattern in patterns for name in self._topic_index.topics_matching(pattern)]
            return [self.by_name[name] for name in dict.fromkeys(names)]
        wanted = TopicTrie()
        for pattern in set(patterns):
            wanted.add(pattern)
        return [channel for name, channel in self.by_name.items() if wanted.patterns_matching(name)]

    def _start_subscriber(self, channel: TopicState, peer: int, start: StartPosition) -> None:
        """Where a subscriber begins on one topic. Who reads already never goes forward by it."""
        ring, now = channel.ring, self._clock.monotonic()
        since, after, fed, mark = start
        if since is None and (after is None or not fed or after >= ring.next_index):
            if peer in channel.lagging:
                self._update_pause_state(channel, peer)
            elif peer not in channel.gossip_subscribers:
                channel.fan_out_set.add(peer)
            return
        self.watermarks.send_replies()
        channel.paused.discard(peer)
        channel.fan_out_set.remove(peer)
        options = self.subscriptions.match(channel.topic)[peer]
        if since is None:
            ring.rewind(peer, after or 0, options, now)
        elif peer in channel.lagging:
            ring.rewind(peer, ring.index_after(ring.received_up_to(since)), options, now)
        else:
            ring.seek(peer, since, options, now)
        if ring.is_lagging(peer):
            self.lagging.add(channel, peer)
            self.lagging.rewind_into_store(channel, peer, since, after, mark)
            self.lagging.feed(channel, peer)
        else:
            self.lagging.rejoin(channel, peer)
            self._fan_out.release_acks(channel)

    # What a topic's swarm says about its subscribers (swarm.py).

    def remove_from_fan_out(self, channel: TopicState, peer: int) -> None:
        """It hears the swarm: the fan-out leaves it out, now or when it has read what it is behind by."""
        self._fan_out.flush(channel)
        channel.gossip_subscribers.add(peer)
        if peer not in channel.lagging and channel.fan_out_set.remove(peer):
            self.lagging.join(channel, peer)

    def return_to_fan_out(self, channel: TopicState, peer: int) -> None:
        """It does not hear the swarm any more."""
        channel.gossip_subscribers.discard(peer)
        if peer in channel.lagging or peer not in self.subscriptions.match(channel.topic):
            return
        self._fan_out.flush(channel)
        channel.fan_out_set.add(peer)
        self.lagging.send_heads(channel, peer)

    def get_or_open(self, topic: str) -> TopicState:
        """A topic's, which begins now if there is none. TopicError when it cannot be one, or is the hub's own."""
        if topic.startswith(HUB_TOPIC_PREFIXES):
            check_topic(topic)
        return self.by_name.get(topic) or self.open(topic)

    def set_ingress(self, channel: TopicState, ingress: IngressHandler | None) -> None:
        """Who takes its events from now on; None: the ring. What came so far is fanned out, and counted, before."""
        self._fan_out.flush(channel)
        channel.ingress = ingress or self._fan_out
        channel.counters = self._metrics.topic(channel.topic, channel.ingress.name)

    def send_window_update(self, channel: TopicState, author: str, epoch: str) -> None:
        """How far this author may go is another number now, whatever the hub has of it."""
        if not channel.acks_withheld:
            self._fan_out.ack(channel, author, epoch, channel.ring.ackable(author, epoch))

    def release_acks(self, channel: TopicState) -> None:
        """Its acknowledgements are withheld no longer."""
        self._fan_out.release_acks(channel)

    def unsubscribe(self, peer: int, patterns: Sequence[str]) -> list[str]:
        """Remove a peer's patterns, and return those that it had."""
        gone = [pattern for pattern in patterns if self.subscriptions.remove(peer, pattern)]
        for pattern in gone:
            self._pauses.remove(peer, pattern)
        for channel in self.matching(gone):
            self._fan_out.flush(channel)
            if peer not in self.subscriptions.match(channel.topic):
                self.lagging.leave(channel, peer)
                self._fan_out.release_acks(channel)
            else:
                self._update_pause_state(channel, peer)
        return gone

    def pause(self, peer: int, patterns: Sequence[str]) -> None:
        """The subscriber's own queue is full. A topic of which all its patterns are paused is read by it no more."""
        known = set(patterns).intersection(self.subscriptions.patterns(peer))
        for pattern in known:
            self._pauses.add(peer, pattern, NO_OPTIONS)
        for channel in self.matching(list(known)):
            self._update_pause_state(channel, peer)

    def resume(self, peer: int, patterns: Sequence[str], tag: str | None = None) -> None:
        """It goes on from where it was. With a ``tag`` it is told when it has read what was held back."""
        gone = [pattern for pattern in patterns if self._pauses.remove(peer, pattern)]
        for channel in self.matching(gone):
            self._update_pause_state(channel, peer)
        if tag is not None:
            self.watermarks.notify_when_caught_up(peer, tag)

    def _update_pause_state(self, channel: TopicState, peer: int) -> None:
        """Its patterns or its pauses have changed."""
        options = self.subscriptions.match(channel.topic).get(peer)
        if options is None:
            return
        paused = self._is_paused(peer, channel.topic)
        if paused and peer not in channel.paused:
            self._fan_out.flush(channel)
            if peer not in channel.lagging:
                channel.ring.start_lagging(peer, channel.ring.next_index, options, self._clock.monotonic())
            self.lagging.pause(channel, peer)
        elif not paused and peer in channel.paused:
            channel.paused.discard(peer)
            # An index that is not behind its own moves nothing.
            channel.ring.start_lagging(peer, channel.ring.next_index, options, self._clock.monotonic())
            self.lagging.feed(channel, peer)

    def _is_paused(self, peer: int, topic: str) -> bool:
        """Whether every pattern of a peer that matches is paused: one subscription of a program does not hold up
        another."""
        paused = self._pauses.count_matching(peer, topic)
        return paused > 0 and paused == self.subscriptions.count_matching(peer, topic)

    def on_drained(self, conn: int) -> None:
        self.lagging.on_drained(conn)

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        """The transport has taken it out of its groups already."""
        peer = session.peer
        if code in UNEXPECTED_CLOSE_CODES:
            self.reservations.reserve(peer, session.node_id)
        self.subscriptions.remove_peer(peer)
        self._pauses.remove_peer(peer)
        self._warned.discard(peer)
        self.lagging.on_disconnected(peer)
        self.watermarks.on_disconnected(peer)

    def tick(self, now: float) -> None:
        """Patience that has run out, and acknowledgements that have waited."""
        for channel in self.lagging.topics | self._fan_out.held:
            self._fan_out.check_lagging(channel)
            self._fan_out.release_acks(channel)
        for channel in list(self._fan_out.ack_due.values()):
            self._fan_out.send_acks(channel)
        self.watermarks.tick(now)
