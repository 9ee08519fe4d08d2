"""Topics in the hub: what is kept of each and who gets it.

Each concrete topic has one state: a ring of its newest events (protocol/topics/ring.py) and a group in the extension
of those that keep up. Fan-out is fan_out.py, those who lag are readers.py, those who are expected back reservations.py.
Here events come in, topics begin and end, and subscriptions are made, paused and ended. Not here: decoding and access
(messages.py), and how kept topics are stored (hub/store/).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any, Protocol

from broker.config import HubConfig
from broker.errors import TopicError
from broker.hub.cluster_state import Cluster
from broker.hub.component import Component, Scheduler
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.store import StoredRun, TopicRow
from broker.hub.store.early import append_early_events
from broker.hub.store.stored_topic import any_expires
from broker.hub.store.topic_store import OpenedStore, StoreListener, TopicStore
from broker.hub.topics.backlog import Backlog
from broker.hub.topics.fan_out import FanOut
from broker.hub.topics.ingress import RingIngress
from broker.hub.topics.missing import MissingTopics
from broker.hub.topics.registry import TopicRegistry
from broker.hub.topics.resends import Resends
from broker.hub.topics.reservations import Reservations
from broker.hub.topics.state import IngressHandler, TopicState, head_frames, lost_frame
from broker.hub.topics.watermarks import StartPosition, Watermarks
from broker.keys import HubState
from broker.protocol.calls.table import HUB
from broker.protocol.codec import encode
from broker.protocol.messages import ProgressMessage
from broker.protocol.topics.patterns import SubscribeOptions, SubscriptionTable, check_topic
from broker.protocol.topics.positions import SequenceStart
from broker.protocol.topics.ring import Ring
from broker.protocol.wire import HUB_TOPIC_PREFIXES, CloseCode
from broker.runtime.clock import Clock
from broker.transport import Transport

__all__ = ["TopicListener", "Topics"]

log = logging.getLogger("broker.hub")

UNEXPECTED_CLOSE_CODES = (None, CloseCode.INTERNAL)
"""Ends of a connection that nobody wanted: its spoke will be back."""

NO_OPTIONS = SubscribeOptions()
"""For tables of patterns alone."""


class TopicListener(Protocol):
    """Receives notice of topics that open, close or get events. The hub's gossip swarms implement it."""

    def on_topic_opened(self, state: TopicState, /) -> None:
        """Handle a topic that has just been created."""

    def on_topic_closed(self, state: TopicState, /) -> None:
        """Handle a topic that is about to be evicted."""

    def on_events(self, state: TopicState, /) -> None:
        """Handle a topic that has received events in this batch."""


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
        store: TopicStore,
        send: Callable[[int, str, Any], None],
        make_ring: Callable[..., Ring],
        make_watermarks: Callable[..., Watermarks],
    ) -> None:
        self._transport, self._sessions, self._cluster, self._metrics = transport, sessions, cluster, metrics
        self._scheduler, self._clock, self._config = scheduler, clock, config.topics
        self._send, self._make_ring = send, make_ring
        self.subscriptions, self.store = subscriptions, store
        self._listener: TopicListener
        self._pauses = SubscriptionTable()
        """The subscribed patterns that each connection has paused."""
        self.dropped_at_start: dict[str, int] = {}
        """Stored topics that were deleted at this start because the retention rules now exclude them, each with the
        index after its last event."""
        self._warned: set[int] = set()
        """Connections of publishers that have been told of the current store failure."""

        registry = self._registry = TopicRegistry(
            max_topics=store.limits.most_topics,
            max_bytes=config.topics.log_bytes_total,
            is_required=store.is_required,
            record_limit=metrics.record_limit,
        )
        self.by_name: Mapping[str, TopicState] = registry.by_name
        """All topics by name, least recently active first."""
        fan_out = self._fan_out = FanOut(registry, sessions, clock, send)
        lagging = self.lagging = Backlog(store, transport, registry, fan_out, subscriptions, sessions, metrics, clock)
        self._ingress = RingIngress(lagging, config.topics.ring_events)
        chunk_bytes = config.limits.max_frame_bytes // 2
        self.watermarks: Watermarks = make_watermarks(
            transport.node_id, registry, lagging, subscriptions, store, chunk_bytes, clock, rng
        )
        self.missing = MissingTopics(lagging, subscriptions, cluster, store, clock, chunk_bytes)
        self.resends = Resends(registry, lagging, sessions, clock)
        self.reservations = Reservations(registry, fan_out, lagging, subscriptions, metrics, scheduler, clock, self)
        store.add_listener(self)

    def set_listener(self, listener: TopicListener) -> None:
        """Set the object that is told of topics that open, close or get events. Call it before `restore`."""
        self._listener = listener

    @property
    def ring_bytes(self) -> int:
        """Of all rings."""
        return self._registry.bytes

    def schedule_flush(self) -> None:
        """What has been done to it is settled."""
        self._scheduler.schedule_flush(self)

    def publish(self, peer: int, topic: str, publisher: str, epoch: str, seq: int, frame: bytes) -> None:
        """One event whose meta is checked."""
        state = self.by_name.get(topic) or self.open(topic)
        state.ingress.ingest(state, peer, publisher, epoch, seq, frame)

    def publish_own(self, topic: str, epoch: str, seq: int, frame: bytes) -> None:
        """An event of the hub's, on any topic. It is in the next commit, also in one that is being gathered."""
        self.get_or_open_internal(topic)
        self.publish(HUB, topic, self._transport.node_id, epoch, seq, frame)
        if kept := self.by_name[topic].stored:
            self.store.on_appended(kept)
        self.schedule_flush()

    def get_or_open_internal(self, topic: str) -> TopicState:
        """As `state`, also of a topic that only hubs write."""
        if topic not in self.by_name:
            self.ensure_capacity()
            self._open(topic, self._new_ring())
        return self.by_name[topic]

    def accept(self, state: TopicState, publisher: str, epoch: str, first_seq: int, frames: list[bytes]) -> None:
        """Consecutive events that have passed their topic's intake."""
        if state.stored is None and any_expires(frames):
            self.ensure_stored(state, required=True)
        replicated = self._cluster.has_other_hubs and not self._is_local(publisher)
        self._ingress.extend(state, publisher, epoch, first_seq, frames, replicated=replicated)

    def _is_local(self, publisher: str) -> bool:
        """Return whether a publisher is this hub or one of its own spokes."""
        is_spoke = publisher in self._sessions.by_node and publisher not in self._cluster.others
        return is_spoke or publisher == self._transport.node_id

    def on_publisher_head(self, peer: int, publisher: str, head: ProgressMessage) -> None:
        """Handle the ``topic.head`` of a publisher that (re)connects: acknowledge what the hub has, and tell
        subscribers what is to come. One that does not know the publisher begins after what some hub acknowledged."""
        topic, epoch, seq = head.topic, head.epoch, head.seq
        # What is passed on must be right: a subscriber ends a connection that tells it nonsense.
        acked = seq if head.acked is None else min(head.acked, seq)
        state, key = self.get_or_open(topic), (publisher, epoch)
        state.ingress.on_publisher_announced(peer, publisher, epoch, head.first, head.gossip)
        state.remember_publisher(key, peer)
        has, authors = state.ring.ackable(publisher, epoch), state.ring.sequences
        forgotten = (
            state.stored
            and authors.newest_evicted_index >= 0
            and not (authors.get(*key) or self._cluster.has_other_hubs)
        )
        if forgotten:
            has = acked  # it is forgotten and its events are not: sent again they would be kept twice
        self._send(peer, "topic.ack", {"topic": topic, "epoch": epoch, "seq": has})
        state.announced.pop(key, None)
        self.resends.record(
            state, peer, publisher, head, has, only_source=not (forgotten or self._cluster.has_other_hubs)
        )
        if seq <= state.ring.newest(publisher, epoch):
            return
        self._record_announcement(state, key, acked, seq)
        state.ingress.on_events_expected(key, seq)
        # Who does not know of it though the ring does has yet to read all of it.
        known, (had, *_) = state.ring.sequences.get(publisher, epoch), state.announced[key]
        self._flush_and_announce(
            state, [SequenceStart(publisher, epoch, had + 1 if known is None else known.first, seq)]
        )

    def _record_announcement(self, state: TopicState, key: tuple[str, str], acked: int, seq: int) -> None:
        state.announced.pop(key, None)
        if len(state.announced) >= state.ring.sequences.limits.current:
            state.announced.pop(next(iter(state.announced)))
        # What another hub of the realm has acknowledged, subscribers of this one need not have had.
        state.announced[key] = (0 if self._cluster.has_other_hubs else acked, acked, seq)

    def begin_sequence(self, state: TopicState, publisher: str, epoch: str, start: int) -> None:
        """A sequence of which nothing is in the ring yet begins at ``start``, and its first event comes later."""
        state.ring.sequences.admit(publisher, epoch, start)
        self._flush_and_announce(state, [SequenceStart(publisher, epoch, start, start - 1)])

    def skip_to(self, state: TopicState, publisher: str, epoch: str, seq: int) -> None:
        """How far a sequence is of which the ring has less: what is missing from it is given up."""
        first = state.ring.newest(publisher, epoch) + 1
        self._record_announcement(state, (publisher, epoch), seq, seq)
        self.lagging.flush_topic(state)
        gone = [lost_frame(state.topic, publisher, epoch, first, seq)]
        members = {*state.fan_out_set.members(), *state.lagging, *state.gossip_subscribers}
        for peer in members:
            self.lagging.send_now(peer, gone)
        state.counters.lost += len(members) * (seq - first + 1)

    def _flush_and_announce(self, state: TopicState, rows: list[SequenceStart]) -> None:
        """Fan out a topic's pending events, and then send sequence ranges to all its subscribers."""
        self.lagging.flush_topic(state)
        self.lagging.announce(state, rows)

    def open(self, topic: str) -> TopicState:
        """A topic's first event: its subscribers so far become its group."""
        check_topic(topic)
        self.ensure_capacity()
        return self._open(topic, self._new_ring())

    def ensure_capacity(self, is_evictable: Callable[[str], bool] | None = None) -> bool:
        """For one more topic. With ``spare`` only by one of which that says so; False if there is none."""
        if not self._registry.is_full:
            return True
        victim = self._registry.choose_victim(is_evictable)
        if victim is not None:
            self._evict(victim)
        return victim is not None

    def _new_ring(self) -> Ring:
        return self._make_ring(capacity_events=self._config.ring_events, capacity_bytes=self._config.ring_bytes)

    def _open(self, topic: str, ring: Ring, row: TopicRow | None = None) -> TopicState:
        state = TopicState(topic, ring, self._transport.group(), self._metrics.topic(topic), self._ingress)
        self._registry.add(state)
        now = self._clock.monotonic()
        paused = self._pauses.match(topic)
        for peer, options in self.subscriptions.match(topic).items():
            if peer in paused and self._is_paused(peer, topic):
                ring.start_lagging(peer, ring.next_index, options, now)
                self.lagging.pause(state, peer)
            else:
                state.fan_out_set.add(peer)
        if not self.ensure_stored(state, row):
            self.reservations.on_topic_opened(state, now)
        self._listener.on_topic_opened(state)
        return state

    def _evict(self, victim: TopicState) -> None:
        """Its readers are told how far it had come, so that what they did not get is a hole and not the end."""
        members = set(victim.gossip_subscribers)
        if victim.ring.next_index:  # it may have begun in this batch
            self._listener.on_events(victim)
        self._listener.on_topic_closed(victim)
        self.lagging.flush_topic(victim)
        self._fan_out.cancel_acks(victim)
        if victim.stored:
            if victim.stored.first < victim.stored.next:
                log.warning("%s goes with its kept events, to make room: raise topics.most_topics", victim.topic)
            self.store.delete(victim.topic)
            # Acknowledge only when a crash can no longer hide that the topic was deleted.
            self.store.when_stored(lambda: self._send_final_acks(victim))
        else:
            self._send_final_acks(victim)
        for peer in members.union(victim.lagging):
            self.lagging.send_heads(victim, peer)
        self.watermarks.on_topic_evicted(victim)
        self._registry.remove(victim)
        self.lagging.on_topic_evicted(victim)
        self._fan_out.on_topic_evicted(victim)

    def _send_final_acks(self, state: TopicState) -> None:
        for head in state.ring.final_acks():
            self._fan_out.ack(state, *head)

    # Kept topics.

    def restore(self, opened: OpenedStore, saved_state: HubState) -> None:
        """Before anybody connects: goes on from what the store has, and the process before. Raises StoreError."""
        if not self.store.persistent:
            if saved_state.port is not None:
                self.watermarks.restart_without_store(saved_state.mark)
            return
        saved = opened.state
        newest = max((one.watermark for one in saved.sequences.values()), default=0)
        self.watermarks.restore(saved_state, newest, alone=not self._cluster.has_other_hubs)
        append_early_events(opened, self.store, self.watermarks.number - 1)
        sequences: dict[str, list[Any]] = {}
        while saved.sequences:
            (topic, publisher, epoch), one = saved.sequences.popitem()
            sequences.setdefault(topic, []).append((publisher, epoch, *one))
        for topic, row in saved.topics.items():
            if self.store.policy_for(topic) is None:
                log.warning("%s is not kept any more: its %d events are removed", topic, row.next - row.first)
                self.dropped_at_start[topic] = row.next
                self.store.delete(topic)
                continue
            ring = self._new_ring()
            ring.restore(row.next, row.forgot, sequences.get(topic, ()))
            self._account(self._open(topic, ring, row))
        self.store.write_now()

    def ensure_stored(self, state: TopicState, row: TopicRow | None = None, *, required: bool = False) -> bool:
        """Whether a topic is kept; from now on, if the rules say so, or let somebody who has ``wanted`` it decide."""
        if state.stored is None and (keep := self.store.policy_for(state.topic, required=required)):
            state.stored = self.store.add(state.topic, state.ring, keep, row)
            state.durable = self.store.persistent
        return state.stored is not None

    def on_pattern_required(self, pattern: str) -> None:
        for state in self.matching([pattern]):
            self.ensure_stored(state)

    def on_commit_starting(self) -> None:
        for state in self._ingress.dirty:
            if state.stored and self.by_name.get(state.topic) is state:
                self.store.on_appended(state.stored)

    def on_stored(self, topic: str, runs: list[StoredRun]) -> None:
        state = self.by_name[topic]
        self._warned.clear()
        state.unacked = state.unacked or 1  # so that what is withheld now is released later
        self._fan_out.release_acks(state)
        self._account(state)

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

    def _account(self, state: TopicState) -> None:
        self._registry.account(state)
        if state.ring.sequences.evicted:
            self.lagging.announce_forgotten_sequences(state)

    # After each batch.

    def flush(self, now: float) -> float | None:
        """Fans out what the batch brought, acknowledges it, and feeds readers of the topics that moved."""
        registry, lagging = self._registry, self.lagging
        if lagging.replies:
            lagging.send_replies()
        lagging.expire_caches()
        if self._ingress.dirty:
            for state in self._ingress.take_dirty():
                if self.by_name.get(state.topic) is not state:
                    continue  # ended since, by topics that came later in the batch; what it had has been sent
                self._listener.on_events(state)
                lagging.flush_topic(state)
                if state in lagging.topics:
                    self._fan_out.check_lagging(state)
                    lagging.feed_all(state)
                if state.stored:
                    self.store.on_appended(
                        state.stored, fanned_out=bool(len(state.fan_out_set) or state.gossip_subscribers)
                    )
                else:
                    self._fan_out.schedule_acks(state)
                registry.account(state, most_recent=True)
                if state.ring.sequences.evicted:
                    lagging.announce_forgotten_sequences(state)
            if registry.bytes > registry.max_bytes:
                for state in registry.evict_events():
                    self._fan_out.check_lagging(state)
        if lagging.progressed:
            lagging.release_acks()
        if self.watermarks.awaiting_catch_up:
            self.watermarks.notify_caught_up()
        return self._fan_out.next_deadline(now, self.watermarks.next_deadline)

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
        for state in covered:
            self.lagging.flush_topic(state)
        if supports_begin:
            if gap := self.missing.reason(taken):  # as the first part of the answer
                self.lagging.queue_reply(peer, [encode("topic.begin", {"gap": gap, "tag": tag or "", "more": True})])
            self.watermarks.queue_subscribe_reply(
                peer, covered, since, tag, resubscribe=resubscribe, patterns=taken, refused=denied or bool(refused)
            )
        for state in covered:
            start = self.watermarks.start_position(state, since)
            if not supports_begin:
                starts = start.beginnings(state) if since == "last" else state.beginnings(start.since)
                rows = self.lagging.rows_for(state, peer, starts)
                self.lagging.send_now(
                    peer,
                    head_frames(
                        state.topic,
                        rows,
                        with_baseline=since in (None, "last"),
                        with_newest=since is not None,
                        tag=tag,
                    ),
                )
            self._start_subscriber(state, peer, start)
        return refused

    def matching(self, patterns: Sequence[str]) -> list[TopicState]:
        """The states that valid patterns match. Of many patterns each could match all topics: then one pass over the
        topics finds them."""
        return self._registry.matching(patterns)

    def _start_subscriber(self, state: TopicState, peer: int, start: StartPosition) -> None:
        """Where a subscriber begins on one topic. Who reads already never goes forward by it."""
        ring, now = state.ring, self._clock.monotonic()
        since, after, fed, mark = start
        if since is None and (after is None or not fed or after >= ring.next_index):
            if peer in state.lagging:
                self._update_pause_state(state, peer)
            elif peer not in state.gossip_subscribers:
                state.fan_out_set.add(peer)
            return
        self.lagging.send_replies()
        state.paused.discard(peer)
        state.fan_out_set.remove(peer)
        options = self.subscriptions.match(state.topic)[peer]
        if since is None:
            ring.rewind(peer, after or 0, options, now)
        elif peer in state.lagging:
            ring.rewind(peer, ring.index_after(ring.received_up_to(since)), options, now)
        else:
            ring.seek(peer, since, options, now)
        if ring.is_lagging(peer):
            self.lagging.add(state, peer)
            self.lagging.rewind_into_store(state, peer, since, after, mark)
            self.lagging.feed(state, peer)
        else:
            self.lagging.rejoin(state, peer)
            self._fan_out.release_acks(state)

    # What a topic's swarm says about its subscribers (swarm.py).

    def remove_from_fan_out(self, state: TopicState, peer: int) -> None:
        """It hears the swarm: the fan-out leaves it out, now or when it has read what it is behind by."""
        self.lagging.flush_topic(state)
        state.gossip_subscribers.add(peer)
        if peer not in state.lagging and state.fan_out_set.remove(peer):
            self.lagging.join(state, peer)

    def return_to_fan_out(self, state: TopicState, peer: int) -> None:
        """It does not hear the swarm any more."""
        state.gossip_subscribers.discard(peer)
        if peer in state.lagging or peer not in self.subscriptions.match(state.topic):
            return
        self.lagging.flush_topic(state)
        state.fan_out_set.add(peer)
        self.lagging.send_heads(state, peer)

    def get_or_open(self, topic: str) -> TopicState:
        """A topic's, which begins now if there is none. TopicError when it cannot be one, or is the hub's own."""
        if topic.startswith(HUB_TOPIC_PREFIXES):
            check_topic(topic)
        return self.by_name.get(topic) or self.open(topic)

    def set_ingress(self, state: TopicState, ingress: IngressHandler | None) -> None:
        """Who takes its events from now on; None: the ring. What came so far is fanned out, and counted, before."""
        self.lagging.flush_topic(state)
        state.ingress = ingress or self._ingress
        state.counters = self._metrics.topic(state.topic, state.ingress.name)

    def send_window_update(self, state: TopicState, publisher: str, epoch: str) -> None:
        """How far this publisher may go is another number now, whatever the hub has of it."""
        if not state.acks_withheld:
            self._fan_out.ack(state, publisher, epoch, state.ring.ackable(publisher, epoch))

    def release_acks(self, state: TopicState) -> None:
        """Its acknowledgements are withheld no longer."""
        self._fan_out.release_acks(state)

    def unsubscribe(self, peer: int, patterns: Sequence[str]) -> list[str]:
        """Remove a peer's patterns, and return those that it had."""
        gone = [pattern for pattern in patterns if self.subscriptions.remove(peer, pattern)]
        for pattern in gone:
            self._pauses.remove(peer, pattern)
        for state in self.matching(gone):
            self.lagging.flush_topic(state)
            if peer not in self.subscriptions.match(state.topic):
                self.lagging.leave(state, peer)
                self._fan_out.release_acks(state)
            else:
                self._update_pause_state(state, peer)
        return gone

    def pause(self, peer: int, patterns: Sequence[str]) -> None:
        """The subscriber's own queue is full. A topic of which all its patterns are paused is read by it no more."""
        known = set(patterns).intersection(self.subscriptions.patterns(peer))
        for pattern in known:
            self._pauses.add(peer, pattern, NO_OPTIONS)
        for state in self.matching(list(known)):
            self._update_pause_state(state, peer)

    def resume(self, peer: int, patterns: Sequence[str], tag: str | None = None) -> None:
        """It goes on from where it was. With a ``tag`` it is told when it has read what was held back."""
        gone = [pattern for pattern in patterns if self._pauses.remove(peer, pattern)]
        for state in self.matching(gone):
            self._update_pause_state(state, peer)
        if tag is not None:
            self.watermarks.notify_when_caught_up(peer, tag)

    def _update_pause_state(self, state: TopicState, peer: int) -> None:
        """Its patterns or its pauses have changed."""
        options = self.subscriptions.match(state.topic).get(peer)
        if options is None:
            return
        paused = self._is_paused(peer, state.topic)
        if paused and peer not in state.paused:
            self.lagging.flush_topic(state)
            if peer not in state.lagging:
                state.ring.start_lagging(peer, state.ring.next_index, options, self._clock.monotonic())
            self.lagging.pause(state, peer)
        elif not paused and peer in state.paused:
            state.paused.discard(peer)
            # An index that is not behind its own moves nothing.
            state.ring.start_lagging(peer, state.ring.next_index, options, self._clock.monotonic())
            self.lagging.feed(state, peer)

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
        self._fan_out.tick(self.lagging.topics)
        self.watermarks.tick(now)
