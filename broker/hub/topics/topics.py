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

from broker.runtime.clock import Clock
from broker.config import HubConfig
from broker.errors import TopicError
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.part import Agenda, Part, earliest
from broker.hub.cluster.realm import Realm
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.store import Run, Topic
from broker.hub.topics.backlog import Backlog
from broker.hub.store.early import place_early
from broker.hub.store.kept import Kept, Listener, Opened
from broker.hub.store.topic import any_expires
from broker.hub.topics.channel import Channel, Intake, begin_frame, head_frames, lost_frame
from broker.hub.topics.fan_out import ACK_DELAY, FanOut
from broker.hub.topics.marks import Marks, Start
from broker.hub.topics.missing import MissingTopics
from broker.hub.topics.resends import Resends
from broker.hub.topics.reservations import Reservations
from broker.keys import HubState
from broker.protocol.calls.table import HUB
from broker.protocol.codec import encode
from broker.protocol.messages import Progress
from broker.protocol.topics.index import NameIndex
from broker.protocol.topics.patterns import SubscribeOptions, Subscriptions, check_topic
from broker.protocol.topics.positions import Beginning
from broker.protocol.topics.ring import Ring
from broker.protocol.wire import HUB_TOPICS, CloseCode
from broker.transport import Transport

__all__ = ["Topics"]

log = logging.getLogger("broker.hub")

FAN_OUT_EVENTS = 512
"""Events of one batch after which a topic is fanned out, at the latest: well before its ring could overwrite them."""

MAX_IDLE_LOOKED_AT = 64
"""Topics looked at for one that nobody wants, the quietest first, when there are too many."""

FEW_PATTERNS = 16
"""Patterns of one message that are looked up one by one."""

BROKEN = (None, CloseCode.INTERNAL)
"""Ends of a connection that nobody wanted: its spoke will be back."""

ANY = SubscribeOptions()
"""For tables of patterns alone."""


class Topics(Part, Listener):
    """All topics of a hub. Whoever uses it from outside calls :meth:`touch` too.

    ``send`` may hold acknowledgements back; ``on_open`` is told of each topic that has begun, ``on_close`` of each
    that is about to end, ``on_events`` of each that has received events in a batch."""

    def __init__(
        self,
        config: HubConfig,
        transport: Transport,
        sessions: Sessions,
        subscriptions: Subscriptions,
        realm: Realm,
        metrics: HubMetrics,
        agenda: Agenda,
        clock: Clock,
        chance: Random,
        *,
        store: Opened,
        send: Callable[[int, str, Any], None],
        on_open: Callable[[Channel], None],
        on_close: Callable[[Channel], None],
        on_events: Callable[[Channel], None],
        make_ring: Callable[..., Ring],
        make_marks: Callable[..., Marks],
    ) -> None:
        self._transport, self.subscriptions, self._realm, self._metrics = transport, subscriptions, realm, metrics
        self._agenda, self._clock = agenda, clock
        self._send, self._on_open, self._on_close, self._make_ring = send, on_open, on_close, make_ring
        self._on_events = on_events
        self._config = topics = config.topics
        self._pauses = Subscriptions()
        """Patterns that peers have paused, of those that they subscribe to."""
        self._fan_out = FanOut(
            clock,
            send=send,
            disconnect=lambda peer, why: sessions.close(peer, CloseCode.SLOW_CONSUMER, f"slow consumer: {why}"),
            demoted=sessions.overtaken,
            limited=metrics.limited,
            on_refused=lambda channel, peers, index: self.readers.fell_behind(channel, peers, index),
            on_begun=self._begun,
            on_flush=lambda: self.marks.say(),
            most_pending=min(FAN_OUT_EVENTS, max(1, topics.ring_events // 2)),
            most_bytes=topics.log_bytes_total,
        )
        self.kept = Kept(store, config, clock, mark=lambda: self.marks.number, touched=self.touch, wanted=self._wanted)
        self.kept.listen(self)
        self._sessions = sessions
        self.given_up: dict[str, int] = {}
        """Topics that the rules have removed at this start, and how far each had come."""
        self._warned: set[int] = set()
        """Authors that know that the store fails."""
        self._least: list[tuple[Channel, tuple[bool, int, bool]]] = []
        """The next topics to make room, the first of them last, and what each was worth."""
        self.readers: Backlog = Backlog(
            self.kept,
            transport,
            self._fan_out,
            self.subscriptions,
            clock,
            dropped=sessions.lost,
            slow=sessions.fell_behind,
            queue=sessions.queue,
        )
        frame_bytes = config.limits.max_frame_bytes
        self.marks: Marks = make_marks(
            transport.node_id,
            self._fan_out,
            self.readers,
            self.subscriptions,
            self.kept,
            frame_bytes // 2,
            clock,
            chance,
        )
        self.missing = MissingTopics(self.readers, subscriptions, realm, self.kept, clock, frame_bytes // 2)
        self.resends = Resends(self._fan_out, self.readers, sessions, clock)
        self.reservations = Reservations(self._fan_out, self.readers, subscriptions, agenda, clock, self)
        self.channels = self._fan_out.channels
        self._names = NameIndex()
        """Theirs."""

    @property
    def ring_bytes(self) -> int:
        """Of all rings."""
        return self._fan_out.bytes

    def touch(self) -> None:
        """What has been done to it is settled."""
        self._agenda.touch(self)

    def publish(self, peer: int, topic: str, author: str, epoch: str, seq: int, frame: bytes) -> None:
        """One event whose meta is checked."""
        channel = self.channels.get(topic) or self.open(topic)
        channel.intake.take(channel, peer, author, epoch, seq, frame)

    def publish_own(self, topic: str, epoch: str, seq: int, frame: bytes) -> None:
        """An event of the hub's, on any topic. It is in the next commit, also in one that is being gathered."""
        self.own_channel(topic)
        self.publish(HUB, topic, self._transport.node_id, epoch, seq, frame)
        if kept := self.channels[topic].kept:
            self.kept.grew(kept)
        self.touch()

    def own_channel(self, topic: str) -> Channel:
        """As `channel`, also of a topic that only hubs write."""
        if topic not in self.channels:
            self.make_room()
            self._open(topic, self._ring())
        return self.channels[topic]

    def accept(self, channel: Channel, author: str, epoch: str, first_seq: int, frames: list[bytes]) -> None:
        """Consecutive events that have passed their topic's intake."""
        if channel.kept is None and any_expires(frames):
            self.keep(channel, wanted=True)
        replicated = self._realm.shared and not self._is_local(author)
        at = 0
        while some := frames[at : at + self._fan_out.most_pending - len(channel.pending)]:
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
            if len(channel.pending) >= self._fan_out.most_pending:
                self._fan_out.flush(channel)

    def _is_local(self, author: str) -> bool:
        """Return whether a publisher is this hub or one of its own spokes."""
        is_spoke = author in self._sessions.by_node and author not in self._realm.others
        return is_spoke or author == self._transport.node_id

    def announced(self, peer: int, author: str, head: Progress) -> None:
        """Handle the ``topic.head`` of a publisher that (re)connects: acknowledge what the hub has, and tell
        subscribers what is to come. One that does not know the publisher begins after what some hub acknowledged."""
        topic, epoch, seq = head.topic, head.epoch, head.seq
        # What is passed on must be right: a subscriber ends a connection that tells it nonsense.
        acked = seq if head.acked is None else min(head.acked, seq)
        channel, key = self.channel(topic), (author, epoch)
        channel.intake.announced(peer, author, epoch, head.first, head.gossip)
        channel.remember_author(key, peer)
        has, authors = channel.ring.ackable(author, epoch), channel.ring.authors
        forgotten = channel.kept and authors.forgot >= 0 and not (authors.get(*key) or self._realm.shared)
        if forgotten:
            has = acked  # it is forgotten and its events are not: sent again they would be kept twice
        self._send(peer, "topic.ack", {"topic": topic, "epoch": epoch, "seq": has})
        channel.announced.pop(key, None)
        self.resends.record(channel, peer, author, head, has, only_source=not (forgotten or self._realm.shared))
        if seq <= channel.ring.newest(author, epoch):
            return
        self._announce(channel, key, acked, seq)
        channel.intake.coming(key, seq)
        # Who does not know of it though the ring does has yet to read all of it.
        known, (had, *_) = channel.ring.authors.get(author, epoch), channel.announced[key]
        self._tell_all(channel, [Beginning(author, epoch, had + 1 if known is None else known.first, seq)])

    def _announce(self, channel: Channel, key: tuple[str, str], acked: int, seq: int) -> None:
        channel.announced.pop(key, None)
        if len(channel.announced) >= channel.ring.authors.limits.current:
            channel.announced.pop(next(iter(channel.announced)))
        # What another hub of the realm has acknowledged, subscribers of this one need not have had.
        channel.announced[key] = (0 if self._realm.shared else acked, acked, seq)

    def begins(self, channel: Channel, author: str, epoch: str, start: int) -> None:
        """A sequence of which nothing is in the ring yet begins at ``start``, and its first event comes later."""
        channel.ring.authors.admit(author, epoch, start)
        self._tell_all(channel, [Beginning(author, epoch, start, start - 1)])

    def goes_to(self, channel: Channel, author: str, epoch: str, seq: int) -> None:
        """How far a sequence is of which the ring has less: what is missing from it is given up."""
        first = channel.ring.newest(author, epoch) + 1
        self._announce(channel, (author, epoch), seq, seq)
        self._fan_out.flush(channel)
        gone = [lost_frame(channel.topic, author, epoch, first, seq)]
        members = {*channel.group.members(), *channel.leftover, *channel.by_gossip}
        for peer in members:
            self.readers.tell_ahead(peer, gone)
        channel.counters.lost += len(members) * (seq - first + 1)

    def _begun(self, channel: Channel) -> None:
        """Sequences begin above 1: of one that nobody was told of, subscribers take the first event for the first."""
        if channel.ring.authors.gone:  # one that was forgotten may be among those that begin
            self._forgotten(channel)
        begun, channel.ring.authors.begun = channel.ring.authors.begun, []
        rows = [Beginning(one.author, one.epoch, one.first, one.first - 1) for one in begun]
        self._tell_now(channel, rows, len(channel.pending))

    def _forgotten(self, channel: Channel) -> None:
        """Whoever may not have heard all of these sequences can ask for it no more."""
        gone, channel.ring.authors.gone = channel.ring.authors.gone, []
        if channel.kept:
            self.kept.changed(channel.kept, gone)
        for one in gone:  # what it had announced and has sent is not still to come
            if (said := channel.announced.get((one.author, one.epoch))) and said[-1] <= one.newest:
                del channel.announced[one.author, one.epoch]
        rows = [Beginning(one.author, one.epoch, one.first, one.newest) for one in gone]
        self.readers.tell_of(channel, {*channel.leftover, *channel.by_gossip}, rows)

    def _tell_all(self, channel: Channel, rows: list[Beginning], *, begins: bool = True) -> None:
        """Also those who are behind, ahead of what they will read, and those who hear the swarm."""
        self._fan_out.flush(channel)
        self._tell_now(channel, rows, 0, begins=begins)

    def _tell_now(self, channel: Channel, rows: list[Beginning], pending: int, *, begins: bool = True) -> None:
        """``pending``: events that go to the group after it."""
        sent = channel.without_unsent(rows)  # see `Readers.rows_for`
        if sent != rows:  # the whole rows go first: events that a later row adds would count as repaired
            self.readers.tell_of(channel, self.readers.understands_pending.intersection(channel.group.members()), rows)
        frames = [begin_frame(channel.topic, sent), *head_frames(channel.topic, sent, begins=begins, comes=True)]
        if refused := channel.group.send(frames):
            self.readers.fell_behind(channel, refused, channel.ring.next_index - pending)
        self.readers.tell_of(channel, {*channel.leftover, *channel.by_gossip}, rows, begins=begins)

    def open(self, topic: str) -> Channel:
        """A topic's first event: its subscribers so far become its group."""
        check_topic(topic)
        self.make_room()
        return self._open(topic, self._ring())

    def make_room(self, spare: Callable[[str], bool] | None = None) -> bool:
        """For one more topic. With ``spare`` only by one of which that says so; False if there is none."""
        if len(self.channels) < self.kept.limits.most_topics:
            return True
        self._metrics.limited("topics")
        victim = self._idlest() if spare is None else self.channels.get(next(filter(spare, self.channels), ""))
        if victim is not None:
            self._close(victim)
        return victim is not None

    def _ring(self) -> Ring:
        return self._make_ring(capacity_events=self._config.ring_events, capacity_bytes=self._config.ring_bytes)

    def _open(self, topic: str, ring: Ring, row: Topic | None = None) -> Channel:
        channel = Channel(topic, ring, self._transport.group(), self._metrics.topic(topic), self._fan_out)
        self.channels[topic] = channel
        self._names.add(topic)
        now = self._clock.monotonic()
        paused = self._pauses.match(topic)
        for peer, options in self.subscriptions.match(topic).items():
            if peer in paused and self._is_paused(peer, topic):
                ring.lag(peer, ring.next_index, options, now)
                self.readers.pause(channel, peer)
            else:
                channel.group.add(peer)
        if not self.keep(channel, row):
            self.reservations.topic_opened(channel, now)
        self._on_open(channel)
        return channel

    def _idlest(self) -> Channel:
        """A topic that nobody wants goes first, else the one quiet for longest."""
        quietest = islice(self.channels.values(), MAX_IDLE_LOOKED_AT)
        victim = next((c for c in quietest if not len(c.group) and not c.leftover and c.intake is self._fan_out), None)
        victim = victim or next(iter(self.channels.values()))
        return self._least_worth() if victim.kept else victim

    def _close(self, victim: Channel) -> None:
        """Its readers are told how far it had come, so that what they did not get is a hole and not the end."""
        members = set(victim.by_gossip)
        if victim.ring.next_index:  # it may have begun in this batch
            self._on_events(victim)
        self._on_close(victim)
        self._fan_out.flush(victim)
        self._fan_out.ack_due.pop(victim.topic, None)
        if victim.kept:
            if victim.kept.first < victim.kept.next:
                log.warning("%s goes with its kept events, to make room: raise topics.most_topics", victim.topic)
            self.kept.end(victim.topic)
            self.kept.when_stored(lambda: self._last_acks(victim))  # when a crash can no longer hide that it went
        else:
            self._last_acks(victim)
        for peer in members.union(victim.leftover):
            self.readers.tell_heads(victim, peer)
        self.marks.ended(victim)
        self._fan_out.remove(victim)
        del self.channels[victim.topic]
        self._names.remove(victim.topic)
        self.readers.closed(victim)
        self._fan_out.held.pop(victim, None)

    def _last_acks(self, channel: Channel) -> None:
        for head in channel.ring.last_heads():
            self._fan_out.ack(channel, *head)

    def _least_worth(self) -> Channel:
        """The quietest topic may have a week of events. One look at all of them finds a sixteenth that have least."""
        while True:
            if not self._least:
                some = heapq.nsmallest(len(self.channels) // 16 + 1, self.channels.values(), key=self._worth)
                self._least = [(channel, self._worth(channel)) for channel in reversed(some)]
            channel, worth = self._least.pop()
            if self.channels.get(channel.topic) is channel and self._worth(channel) <= worth:
                return channel

    def _worth(self, channel: Channel) -> tuple[bool, int, bool]:
        kept = channel.kept
        events = kept.next - kept.first if kept and not kept.name.startswith("hub.presence.") else 0
        return events > 0 and self.kept.is_wanted(channel.topic), events, bool(len(channel.group) or channel.leftover)

    # Kept topics.

    def restore(self, store: Opened, last: HubState) -> None:
        """Before anybody connects: goes on from what the store has, and the process before. Raises StoreError."""
        if not self.kept.lasting:
            if last.port is not None:
                self.marks.restarted(last.mark)
            return
        state = store.state
        newest = max((one.mark for one in state.sequences.values()), default=0)
        self.marks.restore(last, newest, alone=not self._realm.shared)
        place_early(store, self.kept, self.marks.number - 1)
        sequences: dict[str, list[Any]] = {}
        while state.sequences:
            (topic, author, epoch), one = state.sequences.popitem()
            sequences.setdefault(topic, []).append((author, epoch, *one))
        for topic, row in state.topics.items():
            if self.kept.keep_of(topic) is None:
                log.warning("%s is not kept any more: its %d events are removed", topic, row.next - row.first)
                self.given_up[topic] = row.next
                self.kept.end(topic)
                continue
            ring = self._ring()
            ring.restore(row.next, row.forgot, sequences.get(topic, ()))
            self._account(self._open(topic, ring, row))
        self.kept.write_now()

    def keep(self, channel: Channel, row: Topic | None = None, *, wanted: bool = False) -> bool:
        """Whether a topic is kept; from now on, if the rules say so, or let somebody who has ``wanted`` it decide."""
        if channel.kept is None and (keep := self.kept.keep_of(channel.topic, wanted=wanted)):
            channel.kept = self.kept.add(channel.topic, channel.ring, keep, row)
            channel.durable = self.kept.lasting
        return channel.kept is not None

    def _wanted(self, pattern: str) -> None:
        for channel in self.covered([pattern]):
            self.keep(channel)

    def writing(self) -> None:
        for channel in self._fan_out.dirty:
            if channel.kept and self.channels.get(channel.topic) is channel:
                self.kept.grew(channel.kept)

    def stored(self, topic: str, runs: list[Run]) -> None:
        channel = self.channels[topic]
        self._warned.clear()
        channel.unacked = channel.unacked or 1  # so that what is withheld now is released later
        self._fan_out.released(channel)
        self._account(channel)

    def removed(self, topic: str) -> None:
        self._fan_out.released(self.channels[topic])
        self._account(self.channels[topic])

    def failed(self, topic: str) -> None:
        for peer in set(self.channels[topic].authors.values()) - self._warned:
            if peer in self._sessions:
                self._warned.add(peer)
                self._sessions.send(
                    peer, "hub.error", {"code": "STORE_FAILS", "message": self.kept.failure, "about": topic}
                )

    def stop(self) -> None:
        self.kept.stop()

    def _account(self, channel: Channel) -> None:
        self._fan_out.account(channel)
        if channel.ring.authors.gone:
            self._forgotten(channel)

    # After each batch.

    def settle(self, now: float) -> float | None:
        """Fans out what the batch brought, acknowledges it, and feeds readers of the topics that moved."""
        if self._fan_out.answers:
            self.marks.say()
        self.readers.settle()
        if self._fan_out.dirty:
            dirty, self._fan_out.dirty = self._fan_out.dirty, []
            for channel in dirty:
                if self.channels.get(channel.topic) is not channel:
                    continue  # ended since, by topics that came later in the batch; what it had has been sent
                self._on_events(channel)
                self._fan_out.flush(channel)
                self.channels[channel.topic] = self.channels.pop(channel.topic)  # in the order of the last event
                if channel in self.readers.channels:
                    self._fan_out.mind(channel)
                    self.readers.feed_all(channel)
                if channel.kept:
                    self.kept.grew(channel.kept, fanned_out=bool(len(channel.group) or channel.by_gossip))
                else:
                    self._fan_out.acknowledge(channel)
                self._fan_out.account(channel)
                if channel.ring.authors.gone:
                    self._forgotten(channel)
            if self._fan_out.over:
                self._fan_out.shed()
        if self.readers.moved:
            self.readers.release()
        if self.marks.owed:
            self.marks.pay()
        due = now + ACK_DELAY if self._fan_out.ack_due else self.marks.due()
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
        begins: bool = False,
        again: bool = False,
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
        covered = self.covered(taken)
        for channel in covered:
            self._fan_out.flush(channel)
        if begins:
            if gap := self.missing.reason(taken):  # as the first part of the answer
                self._fan_out.answers.setdefault(peer, []).append(
                    encode("topic.begin", {"gap": gap, "tag": tag or "", "more": True})
                )
            self.marks.answer(peer, covered, since, tag, again=again, patterns=taken, refused=denied or bool(refused))
        for channel in covered:
            start = self.marks.start(channel, since)
            if not begins:
                starts = start.beginnings(channel) if since == "last" else channel.beginnings(start.since)
                rows = self.readers.rows_for(channel, peer, starts)
                self.readers.tell_ahead(
                    peer,
                    head_frames(channel.topic, rows, begins=since in (None, "last"), comes=since is not None, tag=tag),
                )
            self._start(channel, peer, start)
        return refused

    def covered(self, patterns: Sequence[str]) -> list[Channel]:
        """The channels that valid patterns match. Of many patterns each could match all topics: then one pass over the
        topics finds them."""
        if len(patterns) <= FEW_PATTERNS:
            names = [name for pattern in patterns for name in self._names.covered_by(pattern)]
            return [self.channels[name] for name in dict.fromkeys(names)]
        wanted = NameIndex()
        for pattern in set(patterns):
            wanted.add(pattern)
        return [channel for name, channel in self.channels.items() if wanted.covering(name)]

    def _start(self, channel: Channel, peer: int, start: Start) -> None:
        """Where a subscriber begins on one topic. Who reads already never goes forward by it."""
        ring, now = channel.ring, self._clock.monotonic()
        since, after, fed, mark = start
        if since is None and (after is None or not fed or after >= ring.next_index):
            if peer in channel.leftover:
                self._look_again(channel, peer)
            elif peer not in channel.by_gossip:
                channel.group.add(peer)
            return
        self.marks.say()
        channel.paused.discard(peer)
        channel.group.remove(peer)
        options = self.subscriptions.match(channel.topic)[peer]
        if since is None:
            ring.back_to(peer, after or 0, options, now)
        elif peer in channel.leftover:
            ring.back_to(peer, ring.place_after(ring.had(since)), options, now)
        else:
            ring.seek(peer, since, options, now)
        if ring.lagging(peer):
            self.readers.add(channel, peer)
            self.readers.begin(channel, peer, since, after, mark)
            self.readers.feed(channel, peer)
        else:
            self.readers.rejoin(channel, peer)
            self._fan_out.released(channel)

    # What a topic's swarm says about its subscribers (swarm.py).

    def take_out(self, channel: Channel, peer: int) -> None:
        """It hears the swarm: the fan-out leaves it out, now or when it has read what it is behind by."""
        self._fan_out.flush(channel)
        channel.by_gossip.add(peer)
        if peer not in channel.leftover and channel.group.remove(peer):
            self.readers.join(channel, peer)

    def put_back(self, channel: Channel, peer: int) -> None:
        """It does not hear the swarm any more."""
        channel.by_gossip.discard(peer)
        if peer in channel.leftover or peer not in self.subscriptions.match(channel.topic):
            return
        self._fan_out.flush(channel)
        channel.group.add(peer)
        self.readers.tell_heads(channel, peer)

    def channel(self, topic: str) -> Channel:
        """A topic's, which begins now if there is none. TopicError when it cannot be one, or is the hub's own."""
        if topic.startswith(HUB_TOPICS):
            check_topic(topic)
        return self.channels.get(topic) or self.open(topic)

    def install(self, channel: Channel, intake: Intake | None) -> None:
        """Who takes its events from now on; None: the ring. What came so far is fanned out, and counted, before."""
        self._fan_out.flush(channel)
        channel.intake = intake or self._fan_out
        channel.counters = self._metrics.topic(channel.topic, channel.intake.name)

    def pace(self, channel: Channel, author: str, epoch: str) -> None:
        """How far this author may go is another number now, whatever the hub has of it."""
        if not channel.withheld:
            self._fan_out.ack(channel, author, epoch, channel.ring.ackable(author, epoch))

    def released(self, channel: Channel) -> None:
        """Its acknowledgements are withheld no longer."""
        self._fan_out.released(channel)

    def unsubscribe(self, peer: int, patterns: Sequence[str]) -> list[str]:
        """Remove a peer's patterns, and return those that it had."""
        gone = [pattern for pattern in patterns if self.subscriptions.remove(peer, pattern)]
        for pattern in gone:
            self._pauses.remove(peer, pattern)
        for channel in self.covered(gone):
            self._fan_out.flush(channel)
            if peer not in self.subscriptions.match(channel.topic):
                self.readers.leave(channel, peer)
                self._fan_out.released(channel)
            else:
                self._look_again(channel, peer)
        return gone

    def pause(self, peer: int, patterns: Sequence[str]) -> None:
        """The subscriber's own queue is full. A topic of which all its patterns are paused is read by it no more."""
        known = set(patterns).intersection(self.subscriptions.patterns(peer))
        for pattern in known:
            self._pauses.add(peer, pattern, ANY)
        for channel in self.covered(list(known)):
            self._look_again(channel, peer)

    def resume(self, peer: int, patterns: Sequence[str], tag: str | None = None) -> None:
        """It goes on from where it was. With a ``tag`` it is told when it has read what was held back."""
        gone = [pattern for pattern in patterns if self._pauses.remove(peer, pattern)]
        for channel in self.covered(gone):
            self._look_again(channel, peer)
        if tag is not None:
            self.marks.owe(peer, tag)

    def _look_again(self, channel: Channel, peer: int) -> None:
        """Its patterns or its pauses have changed."""
        options = self.subscriptions.match(channel.topic).get(peer)
        if options is None:
            return
        paused = self._is_paused(peer, channel.topic)
        if paused and peer not in channel.paused:
            self._fan_out.flush(channel)
            if peer not in channel.leftover:
                channel.ring.lag(peer, channel.ring.next_index, options, self._clock.monotonic())
            self.readers.pause(channel, peer)
        elif not paused and peer in channel.paused:
            channel.paused.discard(peer)
            # An index that is not behind its own moves nothing.
            channel.ring.lag(peer, channel.ring.next_index, options, self._clock.monotonic())
            self.readers.feed(channel, peer)

    def _is_paused(self, peer: int, topic: str) -> bool:
        """Whether every pattern of a peer that matches is paused: one subscription of a program does not hold up
        another."""
        paused = self._pauses.covering(peer, topic)
        return paused > 0 and paused == self.subscriptions.covering(peer, topic)

    def drained(self, conn: int) -> None:
        self.readers.drained(conn)

    def gone(self, session: Session, code: int | None, reason: str) -> None:
        """The transport has taken it out of its groups already."""
        peer = session.peer
        if code in BROKEN:
            self.reservations.keep(peer, session.node_id)
        self.subscriptions.drop(peer)
        self._pauses.drop(peer)
        self._warned.discard(peer)
        self.readers.gone(peer)
        self.marks.gone(peer)

    def tick(self, now: float) -> None:
        """Patience that has run out, and acknowledgements that have waited."""
        for channel in self.readers.channels | self._fan_out.held:
            self._fan_out.mind(channel)
            self._fan_out.released(channel)
        for channel in list(self._fan_out.ack_due.values()):
            self._fan_out.send_acks(channel)
        self.marks.tick(now)
