"""One topic that travels by gossip, at the hub: its members, its swarm, and the order of what comes on either way.

Everything for such a topic, by gossip or by stream, passes one `Sequences`: it orders what gossip reorders, drops what
came twice and sees what is missing; then it is an event like any other (topics.py). What came by stream and was never
heard by gossip goes into the swarm on its author's behalf. A standby swarm is only kept ready: the topic's events do
not come here until it is active. Decisions about members are protocol/gossip/overlay.py. Not
here: timers, messages and which topics have a swarm (swarms.py).
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from broker import _gossip_ext as ext
from broker.runtime.clock import Clock
from broker.errors import FrameError, TopicError
from broker.hub.gossip.forwards import Forwards, Heads
from broker.hub.gossip.repairs import Key, Repairs
from broker.hub.part import earliest
from broker.hub.store.early import Early
from broker.hub.topics.channel import Channel, Found, Intake
from broker.protocol.codec import check_batch
from broker.protocol.gossip import overlay
from broker.protocol.gossip.carrier import LEAST_SUBSCRIBERS, Carrier
from broker.protocol.gossip.heartbeat import Heartbeat
from broker.protocol.gossip.overlay import Overlay
from broker.protocol.gossip.pacing import Pacing
from broker.protocol.gossip.probe import Probe
from broker.protocol.gossip.progress import WINDOW, Progress
from broker.protocol.gossip.references import Frame, References, runs
from broker.protocol.topics.positions import check_seq
from broker.protocol.topics.sequence import Sequences

if TYPE_CHECKING:
    from broker.hub.gossip.swarms import Swarms

__all__ = ["TopicSwarm"]

REORDERED: Final = 0.25
"""Seconds a hole may close by itself before anybody is asked: gossip has more than one path
(spoke/gossip/swarms.py)."""
CHUNK_SILENCE: Final = 2.0
"""Seconds without a chunk after which the rest of a large event is asked for by stream."""
JOIN_INTERVAL: Final = 1.0
"""Seconds between the hub's attempts to become a neighbour of members."""
QUEUED: Final = 1024 * 1024
"""Bytes that may wait for the members to make room. More of an ``auto`` topic waits before the ring (valve.py)."""
BURST: Final = 65_536
"""Bytes on their way into the swarm from which on the topic's streams and repairs wait."""
MAX_SWARM_FIRST: Final = 5.0
"""Seconds that they wait at most. After that they share the uplink until the burst is over."""
HOLD: Final = 0.1
"""Seconds after new lists of authors in which members get them: what a new author sends before would be refused."""
LINGER: Final = 2.0
"""Seconds after the swarm is left in which what comes by stream is still put in order with what came by gossip."""
HELD: Final = 64
"""Events given at a time of those that wait behind a hole of the hub's own."""

EPOCH: Final = re.compile("[0-9a-f]{16}")
"""What a signed batch can carry."""

log = logging.getLogger("broker.hub")

Item = tuple[Key, int, bytes]


class TopicSwarm(Intake):
    """The intake of a topic while it travels by gossip."""

    name = "gossip"

    def __init__(
        self,
        swarms: Swarms,
        channel: Channel,
        carrier: Carrier,
        authors: dict[str, None] | None,
        clock: Clock,
        make_sequences: Callable[..., Sequences[Item]],
    ) -> None:
        self._swarms, self.channel, self.carrier, self._clock = swarms, channel, carrier, clock
        self.topic = channel.topic
        self.overlay = self._new_overlay()
        self.handles: dict[int, ext.Swarm] = {}
        """By generation, the present one last."""
        self._make_sequences = make_sequences
        self.sequences = self._new_sequences()
        self.references = References(ext.event_hash)
        self.pacing = Pacing()
        self.progress = Progress(swarms.uplink(clock.monotonic()))
        self.used_at = clock.monotonic()
        """When the topic last had an event, within a second."""
        self._swarm_first_until: float | None = None
        """Set from the beginning of a burst until the hub has sent it into the swarm."""
        self._held_back_from = 0
        """The ring's index of the first event that the streams wait for."""
        self.authors = authors
        """Who may publish; None: every member."""
        self._heard: dict[Key, int] = {}
        """The newest number of each sequence that was heard by gossip."""
        self._spared: dict[Key, int] = {}
        """Up to which number authors have given all that they have, of what waits behind a hole."""
        self._early = Early(swarms.topics.kept, self.topic)
        self._again: dict[Key, None] = {}
        """Sequences whose authors are told again what the hub has, and their window."""
        self._most_authors = channel.ring.authors.limits.current
        self._forwards, self._heads = Forwards(), Heads(self._most_authors)
        self.repairs = Repairs(self.topic, swarms.ask, self._most_authors)
        self._left_out_told = 0
        """`left_out` when the last head had been announced."""
        self._heartbeat = Heartbeat()
        self._join_at = 0.0
        self._probe: Probe | None = None
        self._hold_until = 0.0
        """Nothing is put into the swarm before its members have the new lists."""
        self._over_at: float | None = None

    # -- life

    def _new_overlay(self) -> Overlay:
        swarms = self._swarms
        generation = swarms.realm.generation(self.topic)
        unsure = swarms.realm.is_old(generation)
        return Overlay(swarms.node_id, generation, swarms.choose, unsure=unsure, mode=self.carrier.mode)

    def _new_sequences(self) -> Sequences[Item]:
        sequences = self._make_sequences(since="start", patience={self.topic: REORDERED})
        for author, epoch, seq in self.channel.ring.heads():
            sequences.begin(self.topic, author, epoch, seq + 1, self._clock.monotonic())
        return sequences

    @property
    def active(self) -> bool:
        """Whether the swarm carries the topic's events: it is neither on standby nor ending."""
        return self.overlay.mode != "standby" and not self.overlay.ending

    @property
    def busy(self) -> bool:
        """Whether a burst is on its way to the members."""
        return bool(self._forwards) or self.progress.room < WINDOW - BURST

    @property
    def undelivered(self) -> int:
        """Bytes of a burst that the hub feeds to the swarm and that not all members have. A drain waits for them."""
        return self._forwards.size + WINDOW - self.progress.room if self.overlay.mode == "hub" and self.busy else 0

    @property
    def room(self) -> int:
        """Bytes that the swarm can be given now."""
        return QUEUED - self._forwards.size

    def may_help(self, now: float) -> bool:
        """Whether a standby swarm has enough members to be worth a move, or may get them."""
        return not self.overlay.ending and (
            len(self.overlay.joined()) >= LEAST_SUBSCRIBERS or self.overlay.forming(now)
        )

    def begin(self, now: float) -> None:
        """Enters the swarm, and invites whom the topic concerns."""
        if self.overlay.ending:
            self.overlay = self._new_overlay()
        self._over_at = None
        self._install(self.active)
        self.perform(self.overlay.begin())
        self._swarms.members.invite(self, now)

    def follow_carrier(self, now: float) -> None:
        """Changes the mode to what the carrier has decided."""
        mode, was_active = self.carrier.mode, self.active
        if mode == self.overlay.mode or self.overlay.ending:
            return
        self._install(mode != "standby")
        self.step(overlay.ModeChanged(mode), now)
        if self.active and not was_active:
            self._heartbeat.told(now, 0)  # a small message finds the tree before the burst does
            self.authors_changed(now)
        self._swarms.members.invite(self, now)

    @property
    def may_stand_by(self) -> bool:
        """Whether the ring can take the topic's events again at once: no publisher is in the swarm, nothing is
        missing."""
        return self.overlay.mode == "hub" and self.sequences.whole and not self.overlay.has_released

    def _install(self, installed: bool) -> None:
        """Becomes the topic's intake, or gives that back to the ring."""
        self.channel.credit = 0  # the ingress throttle decides again
        if installed == (self.channel.intake is self):
            return
        if installed:
            self.sequences = self._new_sequences()
        else:
            self._stop_forwarding()
        self._swarms.topics.install(self.channel, self if installed else None)
        self._swarms.totals.switches["gossip" if installed else "stream"] += 1

    def _stop_forwarding(self) -> None:
        self._probe = None
        self._forwards.clear()
        self._heads = Heads(self._most_authors)
        self._serve_streams()
        self._release(True)

    def end(self, now: float) -> None:
        """The topic goes back to streams."""
        self._swarms.realm.ended(self.overlay.generation)
        self.step(overlay.Ended(), now)
        self._stop_forwarding()
        self.progress = Progress(self.progress.uplink)

    @property
    def over(self) -> bool:
        """Nothing is left of it."""
        return (
            self._over_at is not None and self._clock.monotonic() >= self._over_at and self.sequences.next_due() is None
        )

    def close(self) -> None:
        """Leaves at once, whoever is in it: the topic is closed, or the hub stops. What waits behind a hole goes on,
        since its author waits for an acknowledgement."""
        for verdict in self.sequences.verdicts():
            for first, last in verdict.missing:
                if last < verdict.known:
                    self.lost((verdict.author, verdict.epoch), first, last)
        for generation in list(self.handles):
            self._leave(generation)
        for peer in self.overlay.members():
            self._swarms.members.dismiss(self, peer)
        self._install(False)
        self.channel.by_gossip.clear()
        self._swarms.closed(self)

    def step(self, event: overlay.Event, now: float) -> None:
        self.perform(self.overlay.handle(event, now))

    def perform(self, effects: Sequence[overlay.Effect]) -> None:
        swarms, channel, now = self._swarms, self.channel, self._clock.monotonic()
        for effect in effects:
            match effect:
                case overlay.Tell():
                    swarms.members.tell(self, effect)
                case overlay.Dismiss(peer):
                    if peer not in self.overlay:
                        channel.by_gossip.discard(peer)
                    swarms.members.dismiss(self, peer)
                    self.carrier.unpin(peer)
                    self.progress.unfollow(peer, now)
                case overlay.TakeOut(peer):
                    swarms.topics.take_out(channel, peer)
                    swarms.totals.joins["member"] += 1
                    if self.overlay.kind(peer) == "spoke":
                        self.progress.follow(peer, swarms.members.peers.sessions[peer].node_id, now)
                case overlay.PutBack(peer):
                    self.pacing.gone(peer)
                    self.progress.unfollow(peer, now)
                    swarms.topics.put_back(channel, peer)
                case overlay.Enter(generation):
                    self.handles[generation] = swarms.join(self, generation)
                case overlay.Leave(generation):
                    self._leave(generation)
                case overlay.Finished():
                    self._over_at = self._clock.monotonic() + LINGER
        if overlay.Tell in map(type, effects) and self.overlay.settles(now):
            self._heartbeat.told(now, len(self.overlay))

    def linked(self, peer: int, now: float) -> None:
        """A spoke has found another, and can hear heartbeats once the hub is connected to their part of the swarm."""
        self.step(overlay.Linked(peer), now)
        self._heartbeat.told(now, len(self.overlay))

    def neighbours_changed(self) -> None:
        """The hub has gained or lost a neighbour: heartbeats find the tree again."""
        self._heartbeat.needed(self._clock.monotonic())
        self._swarms.touched(self)

    def _leave(self, generation: int) -> None:
        handle = self.handles.pop(generation)
        self._swarms.left(handle)
        handle.leave()

    def gone(self, peer: int, now: float) -> None:
        """A connection ended."""
        self.channel.by_gossip.discard(peer)
        self.carrier.unpin(peer)
        self.repairs.gone(peer)
        self.pacing.gone(peer)
        self.progress.unfollow(peer, now)
        if peer in self.overlay:
            self.neighbours_changed()  # the tree may have led through it
        self.step(overlay.Gone(peer), now)

    def authors_changed(self, now: float) -> None:
        """What NodeIds may do is another thing now."""
        before = self.authors
        self.authors = self._swarms.members.authors_of(self.channel)
        if self.authors is not None and before is not None:
            self.authors |= {one: None for one in before if self._swarms.members.may_publish(one, self.topic)}
        if self.authors is not None and len(self.authors) > (most := self._swarms.members.most_authors):
            self.authors = before
            if not self.overlay.ending:
                self._swarms.give_up(self, f"more than {most} authors publish to it", now)
        elif self.authors != before:
            self.lists_changed(now)

    def lists_changed(self, now: float) -> None:
        """Tells everybody who may publish."""
        for handle in self.handles.values():
            handle.allow(hubs=self._swarms.realm.hubs, authors=None if self.authors is None else list(self.authors))
        self._hold_until = now + HOLD
        self.step(overlay.Changed(), now)
        self._swarms.touched(self)

    @property
    def shared(self) -> bool:
        """Whether the realm has other hubs."""
        return self._swarms.realm.shared

    @property
    def left_out(self) -> int:
        """Events that found no room in gossip."""
        return self._forwards.left_out

    @property
    def handle(self) -> ext.Swarm | None:
        """The present generation's."""
        return self.handles.get(self.overlay.generation)

    # -- what comes in

    def take(self, channel: Channel, peer: int, author: str, epoch: str, seq: int, frame: bytes) -> None:
        """An event that came over its author's connection."""
        now, key = self._clock.monotonic(), (author, epoch)
        check_seq(seq, 1)
        is_new = self.channel.authors.get(key) != peer
        if not EPOCH.fullmatch(epoch):
            if self.overlay.mode == "gossip" and is_new:
                why = f"epoch {epoch!r}: this topic travels by gossip, and needs hex"
                raise TopicError(why, code="VALIDATION_ERROR")
            if self.active and not self.shared:
                self._swarms.give_up(self, f"the epoch {epoch!r} of a publisher is not hexadecimal", now)
        if is_new or (self.authors is not None and author not in self.authors and self.active):
            self.channel.remember_author(key, peer)
            self._swarms.members.publishes(self, peer, author, now)
        newest = self.channel.ring.newest(author, epoch)
        if seq <= newest:
            self._swarms.topics.accept(self.channel, author, epoch, seq, [frame])  # counted
            self._again[key] = None
            self._swarms.touched(self)
            return
        skips = seq > newest + 1 and key not in self._heard and not self._swarms.realm.one_store
        if skips and not self._swarms.members.gossips(peer):
            self._take(key, self.sequences.lost(self.topic, author, epoch, newest + 1, seq - 1, now), now)
        if not self._is_named((self.topic, author, epoch, seq), frame):
            why = f"event {seq} is not the one that its author's batch names by its hash"
            raise TopicError(why, code="VALIDATION_ERROR")
        item = (key, seq, frame)
        items = self.sequences.event(self.topic, author, epoch, seq, item, now)
        if not items and self._given_up(key):
            items = [item]  # all up to the newest known was given up, but nothing after it is out
        self._take(key, items, now)
        self._spare_waiting(key)
        self._swarms.touched(self)

    def spare(self, key: Key, first: int, last: int) -> None:
        """Its author does not have a range. Another hub may, and what came after it waits here: its author does not
        wait for that."""
        _, acked, _ = self.channel.announced.get(key, (0, 0, 0))  # by another hub
        had = max(self.channel.ring.newest(*key), acked, self._spared.get(key, 0))
        if len(self._spared) >= self._most_authors:
            del self._spared[next(iter(self._spared))]
        self._spared[key] = max(had, last) if first <= had + 1 else had
        self._spare_waiting(key, anew=True)

    def _spare_waiting(self, key: Key, *, anew: bool = False) -> None:
        if (had := self._spared.get(key)) is None:
            return
        if had <= self.channel.ring.newest(*key):
            del self._spared[key]
            return
        waiting = self.sequences.waiting(self.topic, *key, had + 1, self.top(key))
        self._spared[key] = had = had + len(waiting)
        if not self.channel.kept:
            self._acknowledge(key, had)
        elif waiting or anew:
            self._early.put(waiting)
            self._swarms.topics.kept.when_stored(lambda: self._acknowledge(key, had))

    def _acknowledge(self, key: Key, seq: int) -> None:
        if (peer := self.channel.authors.get(key)) is not None:
            self._swarms.ack(peer, self.topic, key[1], seq)

    def from_gossip(self, author: str, epoch: str, first: int, frames: list[Frame], *, asked: bool = False) -> int:
        """A batch of consecutive events, signed by or for their author. Returns how many events it had; 0: one is no
        JSON, or not the one that was named."""
        now, key = self._clock.monotonic(), (author, epoch)
        last = first + len(frames) - 1
        check_seq(last, 1)
        found = list(runs(first, frames))
        if not all(self._is_right(author, epoch, seq, run) for seq, run in found):
            return 0
        if self.channel.intake is not self:  # a publisher that had lost the hub went on in the swarm
            self.carrier.found()
            self.follow_carrier(now)
            if self.channel.intake is not self:
                return len(frames)
        self.references.batch(self.topic, author, epoch, first, frames)
        out: list[Item] = []
        for begin, run in found:
            if run:
                items = [(key, seq, frame) for seq, frame in enumerate(run, begin)]
                out += self.sequences.run(self.topic, author, epoch, begin, items, now)
                continue
            # That whoever was asked has not got it either is no reason to ask on.
            (self.sequences.head if asked else self.sequences.left_out)(self.topic, author, epoch, begin, now)
        self._hear(key, last)
        self._take(key, out, now)
        self._spare_waiting(key)
        self._swarms.touched(self)
        return len(frames)

    def _is_right(self, author: str, epoch: str, first: int, run: list[bytes]) -> bool:
        """Whether events that the extension says are these may be taken."""
        try:
            check_batch(run)
        except FrameError:
            return False
        origins = ((self.topic, author, epoch, seq) for seq in range(first, first + len(run)))
        return not self.references.known or all(map(self._is_named, origins, run))

    def _is_named(self, origin: tuple[str, str, str, int], frame: bytes) -> bool:
        """Whether it is the event that a batch has named, if one has."""
        if self.references.holds(origin, frame):
            return True
        self._swarms.totals.mismatched += 1
        log.warning(
            "%s: event %d of %s is not the one that was named; it is not taken", origin[0], origin[3], origin[1]
        )
        return False

    def head(self, author: str, epoch: str, seq: int) -> None:
        """The swarm says how far a sequence is, signed."""
        now = self._clock.monotonic()
        check_seq(seq, 0)
        if seq and self.channel.intake is self:
            self._hear((author, epoch), seq)
            self.sequences.head(self.topic, author, epoch, seq, now)
            self._swarms.touched(self)

    def announced(self, peer: int, author: str, epoch: str, first: int, gossiped: int) -> None:
        """An author that (re)connects holds its events from ``first`` on. Gossip has had those up to ``gossiped``."""
        now, key = self._clock.monotonic(), (author, epoch)
        self.pacing.forget(key)
        if gossiped:
            self._hear(key, gossiped)
        self.sequences.begin(self.topic, author, epoch, 1 if self._swarms.realm.one_store else first, now)
        self._swarms.members.publishes(self, peer, author, now)
        if first > self.top(key):
            self.excuse(key, peer)

    def lost(self, key: Key, first: int, last: int) -> None:
        """Nobody has these any more."""
        now = self._clock.monotonic()
        self._take(key, self.sequences.lost(self.topic, *key, first, last, now), now)
        self._show_given_up(key)
        self._swarms.touched(self)

    def _given_up(self, key: Key) -> bool:
        """Whether the newest numbers known are lost: nobody waits for them any more."""
        verdict = self.sequences.verdict(self.topic, *key)
        return verdict is not None and not verdict.missing and verdict.known > self.channel.ring.newest(*key)

    def excuse(self, key: Key, peer: int) -> None:
        """Its author, ``peer``, does not have the newest numbers any more: it is not to wait for an acknowledgement."""
        if self._given_up(key):
            self._swarms.ack(peer, self.topic, key[1], self.top(key))

    def batch(self, author: str, epoch: str, first: int, frames: list[Frame]) -> int:
        """A signed batch that a member gave when it was asked."""
        return self.from_gossip(author, epoch, first, frames, asked=True)

    def top(self, key: Key) -> int:
        """The newest number of a sequence that the hub knows to exist."""
        verdict = self.sequences.verdict(self.topic, *key)
        return max(0 if verdict is None else verdict.known, self.channel.ring.newest(*key))

    def ahead(self) -> dict[Key, int]:
        """The newest numbers of sequences that have holes: the hub knows of more than its ring has."""
        return {(author, epoch): known for author, epoch, known in self.sequences.ahead()}

    def follows(self, peer: int, key: Key, seq: int) -> None:
        """A member has another's sequence up to a number. If it blocks, its author goes no further than it can."""
        topics, now = self._swarms.topics, self._clock.monotonic()
        options = topics.subscriptions.match(self.topic).get(peer)
        if options and options.policy == "block" and self.pacing.heard(key, peer, seq, options.patience, now):
            topics.pace(self.channel, *key)

    def reported(self, peer: int, key: Key, seq: int) -> None:
        """Records how far the swarm has brought a member a sequence."""
        if self.overlay.kind(peer) == "spoke":
            self.progress.reported(peer, key, seq, self._clock.monotonic())
        if self._forwards and self.progress.room > 0:
            self._swarms.touched(self)

    def _hear(self, key: Key, seq: int) -> None:
        known = self._heard.get(key)
        if known is None and len(self._heard) >= self._most_authors:
            del self._heard[next(iter(self._heard))]
        if known is None or seq > known:
            self._heard[key] = seq

    def _take(self, key: Key, items: list[Item], now: float) -> None:
        """These are in order."""
        if not items:
            return
        author, epoch = key
        self._show_lost_beginning(key, items[0][1])
        accept, channel, heard = self._swarms.topics.accept, self.channel, self._heard.get(key, 0)
        if key not in channel.authors and (peer := self._swarms.members.author(self, author)) is not None:
            channel.remember_author(key, peer)
        if self.active and self.handles and (self.shared or self.overlay.listens) and EPOCH.fullmatch(epoch):
            self._carry(key, items, heard, now)
        for first, frames in _runs(items):
            accept(channel, author, epoch, first, frames)
        newest = items[-1][1]
        self._early.placed(key, newest)
        if author != self._swarms.node_id and EPOCH.fullmatch(epoch):
            self._tell_heads(self._heads.moved(key, newest, now, gossips=newest <= heard))

    def _carry(self, key: Key, items: list[Item], heard: int, now: float) -> None:
        """Expects the members to get these events, and queues for the swarm those that it has not had."""
        if had := [frame for _, seq, frame in items if seq <= heard]:
            self.progress.add(key, items[len(had) - 1][1], sum(map(len, had)), now)
        for _, seq, frame in items[len(had) :]:
            self._forwards.add(key, seq, frame)
        is_burst = self._forwards.size + self.progress.unsent > BURST
        if self._swarm_first_until is None and self.overlay.mode == "hub" and self.carrier.narrowed and is_burst:
            self._swarm_first_until = now + MAX_SWARM_FIRST
            self._held_back_from = self.channel.ring.next_index
            self._swarms.topics.readers.hold_back(self.channel)
        elif self.channel.swarm_first and self.channel.ring.is_half_full_from(self._held_back_from):
            self._serve_streams()  # before the ring overwrites what they wait for

    def _serve_streams(self) -> None:
        if self.channel.swarm_first:
            self._swarms.topics.readers.let_go(self.channel)

    def _show_given_up(self, key: Key) -> None:
        """Of what was given up at the end of a sequence, subscribers that are fed by stream have heard nothing."""
        if self._given_up(key):
            self._show_lost_beginning(key, self.top(key) + 1)
            self._swarms.topics.goes_to(self.channel, *key, self.top(key))
            self.coming(key, self.top(key))

    def coming(self, key: Key, seq: int) -> None:
        """How far a sequence is, of which the swarm may not have told other hubs."""
        self._swarms.tell_hubs(self.topic, *key, seq)

    def hub_came(self, now: float) -> None:
        """Another hub can be asked for what is missing."""
        self.sequences.resumed(now)
        self._swarms.touched(self)

    def _show_lost_beginning(self, key: Key, first: int) -> None:
        """Subscribers that are fed by stream take the first event that they get of a sequence for its beginning. They
        see no hole before it unless they are told where it began."""
        if self.channel.ring.newest(*key):
            return
        verdict = self.sequences.verdict(self.topic, *key)
        if verdict is not None and verdict.start < first:
            self._swarms.topics.begins(self.channel, *key, verdict.start)

    # -- what goes out

    def flush(self) -> None:
        """Puts what the batch brought for the swarm into it."""
        for key in self._again:
            self._swarms.topics.pace(self.channel, *key)
        self._again.clear()
        handle = self.handle
        if handle is None or not self._forwards:
            self._release(True)
            return
        if self._clock.monotonic() < self._hold_until:
            return
        others = [other for other in self.handles.values() if other is not handle]
        self._release(self.progress.room > 0 and self._forwards.flush(handle, others, self._on_sent))

    def _on_sent(self, key: Key, last: int, size: int) -> bool:
        self.progress.add(key, last, size, self._clock.monotonic())
        return self.progress.room > 0

    def _release(self, free: bool) -> None:
        channel = self.channel
        if free and channel.withheld:
            channel.withheld = False
            self._swarms.topics.released(channel)
        channel.withheld = not free

    def beyond(self, author: str, epoch: str, first: int, last: int) -> Found:
        """The hub may miss what comes before, and go on asking for it for as long as its subscribers ask for this."""
        items, gone, following = self.sequences.beyond(self.topic, author, epoch, first, last, HELD)
        return [frame for _, _, frame in items], gone, following

    def acknowledged(self, events: int) -> None:
        self.pacing.acknowledged(events, self._clock.monotonic())

    def window(self, key: Key, seq: int) -> int | None:
        return self.pacing.window(key, seq, self._clock.monotonic())

    def served(self) -> None:
        """Somebody has asked for a repair."""
        self._swarms.totals.repairs_served += 1

    def repaired(self, peer: int, size: int) -> None:
        self.progress.repaired(peer, size)

    def merged(self) -> None:
        """The answer was there, since somebody had asked for the same."""
        self._swarms.totals.repairs_merged += 1

    # -- time

    def tick(self, now: float) -> None:
        self.step(overlay.Tick(), now)
        self._mind_holes(now)
        for key in self.pacing.look(now):
            self._swarms.topics.pace(self.channel, *key)
        self._check_progress(now)
        if (handle := self.handle) is None:
            return
        if not self._forwards:  # a head must not overtake its events
            self._tell_heads(self._heads.due(now))
            if self._heads.next_due() is None:
                self._left_out_told = self.left_out
        if (due := self._heartbeat.due) is not None and due <= now:
            self._beat(handle, now)

    def _check_progress(self, now: float) -> None:
        swarms, progress = self._swarms, self.progress
        lagging = progress.check(now)
        if self.overlay.mode == "hub" and (rate := self._failing_rate(now)) is not None:
            swarms.move_back(self, rate, now)
            return
        for peer, slow in lagging:
            swarms.totals.demoted += 1
            why = "is slower than the others" if slow else "receives nothing from the swarm"
            log.info("%s: %s %s, and is served by stream", self.topic, swarms.members.peers.sessions[peer].name, why)
            self.pacing.gone(peer)
            progress.unfollow(peer, now)
            self.step(overlay.Lagged(peer, slow), now)
            self.neighbours_changed()
        if self._swarm_first_until is not None:
            sent = not self._forwards and progress.unsent <= BURST // 2
            if sent or now >= self._swarm_first_until:
                self._serve_streams()
            if sent:
                self._swarm_first_until = None

    def _failing_rate(self, now: float) -> float | None:
        """Returns the bytes a second that gossip delivers if streams are known to do better."""
        swarms = self._swarms
        if self._probe is None:
            rate = self.progress.too_slow(now)
            if rate is None or swarms.knows_uplink(now) or self.progress.mostly_repairs:
                return rate
            self._probe = Probe(self.overlay.joined(), rate, now)
            log.info("%s: gossip is slow; measuring streams with %d members", self.topic, len(self._probe.peers))
            for peer in self._probe.peers:
                self.step(overlay.Lagged(peer, slow=False), now)
            self._serve_streams()
        probe = self._probe
        if now < probe.due or not probe.read(swarms.delivered(probe.peers), now):
            return None
        self._probe = None
        if probe.streams_are_faster:
            return probe.gossip_rate
        swarms.measured(probe.uplink, now)
        self.progress.set_uplink(swarms.uplink(now))
        return None

    def _tell_heads(self, heads: list[tuple[Key, int]]) -> None:
        """Announces where sequences end, unless every member is known to have all. Members do not confirm events
        that were left out of the swarm, so only a head shows those."""
        if (handle := self.handle) is None or not heads:
            return
        unconfirmed = not self.progress.idle or self.left_out > self._left_out_told or self.overlay.has_released
        for (author, epoch), seq in heads:
            if unconfirmed:
                handle.head(epoch, seq, author=author)
            self.coming((author, epoch), seq)

    def _beat(self, handle: ext.Swarm, now: float) -> None:
        """Sends a heartbeat, and joins members if the hub has none as a neighbour."""
        settling = self.overlay.settles(now)
        self._heartbeat.tick(now, len(self.overlay), settling=settling)
        for one in self.handles.values():
            one.head(self._swarms.epoch, 0)
        contacts = self._swarms.members.node_ids(self.overlay.contacts())
        detached = bool(contacts) and set(handle.neighbours()).isdisjoint(contacts)
        if detached and now >= self._join_at:
            self._join_at = now + JOIN_INTERVAL
            handle.join_peers(self._swarms.choose(contacts, overlay.BOOTSTRAP))
        if settling or detached or self.overlay.has_released:
            self._heartbeat.needed(now)

    def _mind_holes(self, now: float) -> None:
        sequences = self.sequences
        if (due := sequences.next_due()) is not None and due <= now:
            for handle in self.handles.values():
                for author, epoch, seq in handle.arriving(CHUNK_SILENCE):
                    sequences.postpone(self.topic, author, epoch, seq, now + REORDERED)
            for repair in sequences.wanted(now):
                key = repair.author, repair.epoch
                publisher, members, hubs = self._swarms.members.who_has(self, key)
                self.repairs.ask(key, repair.a, repair.b, publisher, members, hubs)
                if publisher is not None and self._swarms.members.is_managed(publisher) and not self.shared:
                    sequences.keep_asking(self.topic, *key)  # its answer may take long on a slow link
            for item in sequences.expire(now):
                self._take(item[0], [item], now)
            for key in [(one.author, one.epoch) for one in sequences.changed()]:
                self._show_given_up(key)
        self._refill(now)

    def _refill(self, now: float) -> None:
        """What members reported is asked of them when the author is not there to send it: it has more of it."""
        members, holes = self._swarms.members, self.repairs
        for key in holes.refilling():
            if members.connection(key[0]) is not None:
                holes.forget(key)
            elif members.has_left(key[0], now):
                holes.refill(key, self.top(key), now)
            else:
                holes.wait(key, now)

    def next_due(self) -> float | None:
        """When :meth:`tick` has something to do."""
        holes = self.sequences.next_due()
        dues = [self.overlay.next_due(), self.repairs.next_due(), self.pacing.next_due(), holes]
        dues += [self.progress.next_due(), self._swarm_first_until if self.channel.swarm_first else None]
        dues.append(self._probe.due if self._probe and self.overlay.mode == "hub" else None)
        dues.append(self._over_at if holes is None else None)
        if self.handles:
            dues += [self._heartbeat.due, None if self._forwards else self._heads.next_due()]
        if self._forwards and not self.channel.withheld:
            dues.append(self._hold_until)
        return earliest(*dues)


def _runs(items: list[Item]) -> Iterator[tuple[int, list[bytes]]]:
    """Items in order as runs of consecutive numbers, with the first of each."""
    begin = 0
    for end in range(1, len(items) + 1):
        if end == len(items) or items[end][1] != items[end - 1][1] + 1:
            yield items[begin][1], [frame for _, _, frame in items[begin:end]]
            begin = end
