"""One topic that travels by gossip, at the hub: its members, its swarm, and the order of what comes on either way.

Everything for such a topic, by gossip or by stream, passes one `Sequences`: it orders what gossip reorders, drops what
came twice and sees what is missing; then it is an event like any other (topics.py). What came by stream and was never
heard by gossip goes into the swarm on its author's behalf. Decisions about members are protocol/gossip/overlay.py. Not
here: timers, messages and which topics have a swarm (swarms.py).
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from broker import _gossip_ext as ext
from broker.clock import Clock
from broker.errors import FrameError, TopicError
from broker.hub.gossip.forwards import Forwards, Heads
from broker.hub.gossip.repairs import Key, Repairs
from broker.hub.part import earliest
from broker.hub.store.early import Early
from broker.hub.topics.channel import Channel, Found, Intake
from broker.protocol.codec import check_batch
from broker.protocol.gossip import overlay
from broker.protocol.gossip.carrier import Carrier
from broker.protocol.gossip.heartbeat import Heartbeat
from broker.protocol.gossip.overlay import Overlay
from broker.protocol.gossip.pacing import Pacing
from broker.protocol.gossip.references import Frame, References, runs
from broker.protocol.topics.positions import check_seq
from broker.protocol.topics.sequence import Sequences

if TYPE_CHECKING:
    from broker.hub.gossip.swarms import Swarms

__all__ = ["TopicSwarm"]

REORDERED: Final = 0.25
"""Seconds a hole may close by itself before anybody is asked: gossip has more than one path
(spoke/gossip/swarms.py)."""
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
        self.sequences = make_sequences(since="start", patience={self.topic: REORDERED})
        self.references = References(ext.event_hash)
        self.pacing = Pacing()
        self.gathering = False
        """Authors wait until the subscribers hear the swarm (valve.py)."""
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
        self._heartbeat = Heartbeat()
        self._hold_until = 0.0
        """Nothing is put into the swarm before its members have the new lists."""
        self._over_at: float | None = None
        for author, epoch, seq in channel.ring.heads():
            self.sequences.begin(self.topic, author, epoch, seq + 1, self._clock.monotonic())

    # -- life

    def _new_overlay(self) -> Overlay:
        swarms = self._swarms
        generation = swarms.realm.generation(self.topic)
        return Overlay(swarms.node_id, generation, swarms.choose, unsure=swarms.realm.is_old(generation))

    def begin(self, now: float) -> None:
        """Enters the swarm, and invites whom the topic concerns."""
        if self.overlay.ending:
            self.overlay = self._new_overlay()
        self._over_at = None
        self.perform(self.overlay.begin())
        self._swarms.members.invite(self, now)

    def gather(self, gathering: bool) -> None:
        """Closes the authors' windows, or opens them again."""
        if gathering != self.gathering:
            self.gathering = gathering
            self._again.update(dict.fromkeys(self.channel.authors))
            self._swarms.touched(self)

    def end(self, now: float) -> None:
        """The topic goes back to streams."""
        self._swarms.realm.ended(self.overlay.generation)
        self.step(overlay.Ended(), now)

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
        self._swarms.topics.install(self.channel, None)
        self.channel.by_gossip.clear()
        self._release(True)
        self._swarms.closed(self)

    def step(self, event: overlay.Event, now: float) -> None:
        self.perform(self.overlay.handle(event, now))

    def perform(self, effects: Sequence[overlay.Effect]) -> None:
        swarms, channel = self._swarms, self.channel
        for effect in effects:
            match effect:
                case overlay.Tell(peer, bootstrap):
                    swarms.members.tell(self, peer, bootstrap)
                    if self.overlay.settles(now := self._clock.monotonic()):
                        self._heartbeat.told(now, len(self.overlay))
                case overlay.Dismiss(peer):
                    if peer not in self.overlay:
                        channel.by_gossip.discard(peer)
                    swarms.members.dismiss(self, peer)
                    self.carrier.unpin(peer)
                case overlay.TakeOut(peer):
                    swarms.topics.take_out(channel, peer)
                    swarms.totals.joins["member"] += 1
                case overlay.PutBack(peer):
                    self.pacing.gone(peer)
                    swarms.topics.put_back(channel, peer)
                case overlay.Enter(generation):
                    self.handles[generation] = swarms.join(self, generation)
                case overlay.Leave(generation):
                    self._leave(generation)
                case overlay.Finished():
                    self._over_at = self._clock.monotonic() + LINGER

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
        self.step(overlay.Gone(peer), now)

    def authors_changed(self, now: float) -> None:
        """What NodeIds may do is another thing now."""
        before = self.authors
        self.authors = self._swarms.members.authors_of(self.channel)
        if self.authors is not None and before is not None:
            self.authors |= {one: None for one in before if self._swarms.members.may_publish(one, self.topic)}
        if self.authors != before:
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
        if self.channel.authors.get(key) != peer:
            if not EPOCH.fullmatch(epoch):
                raise TopicError(
                    f"epoch {epoch!r}: this topic travels by gossip, and needs hex", code="VALIDATION_ERROR"
                )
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
        if seq:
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
        return 0 if verdict is None else verdict.known

    def ahead(self) -> dict[Key, int]:
        """The newest numbers of sequences that have holes: the hub knows of more than its ring has."""
        return {(author, epoch): known for author, epoch, known in self.sequences.ahead()}

    def follows(self, peer: int, key: Key, seq: int) -> None:
        """A member has another's sequence up to a number. If it blocks, its author goes no further than it can."""
        topics, now = self._swarms.topics, self._clock.monotonic()
        options = topics.subscriptions.match(self.topic).get(peer)
        if options and options.policy == "block" and self.pacing.heard(key, peer, seq, options.patience, now):
            topics.pace(self.channel, *key)

    def heard(self, key: Key) -> int:
        """Up to which number the swarm has had a sequence: the hub will not put those there."""
        return self._heard.get(key, 0)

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
        listens = bool(self.handles) and (self.shared or self.overlay.listens)
        forward = self._forwards.add if listens and EPOCH.fullmatch(epoch) else None
        for first, frames in _runs(items):
            accept(channel, author, epoch, first, frames)
        if forward is not None:
            for _, seq, frame in items if items[-1][1] > heard else ():
                if seq > heard:
                    forward(key, seq, frame)
        newest = items[-1][1]
        self._early.placed(key, newest)
        if author != self._swarms.node_id:
            self._heads.moved(key, newest, now, gossips=newest <= heard)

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
        self._release(self._forwards.flush(handle, others))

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
        return 0 if self.gathering else self.pacing.window(key, seq, self._clock.monotonic())

    def served(self) -> None:
        """Somebody has asked for a repair."""
        self._swarms.totals.repairs_served += 1

    def merged(self) -> None:
        """The answer was there, since somebody had asked for the same."""
        self._swarms.totals.repairs_merged += 1

    # -- time

    def tick(self, now: float) -> None:
        self.step(overlay.Tick(), now)
        self._mind_holes(now)
        for key in self.pacing.look(now):
            self._swarms.topics.pace(self.channel, *key)
        handle = self.handle
        if handle is None:
            return
        for (author, epoch), seq in self._heads.due(now):
            handle.head(epoch, seq, author=author)
            self.coming((author, epoch), seq)
        if self._heartbeat.tick(now, len(self.overlay), settling=self.overlay.settles(now)):
            for one in self.handles.values():
                one.head(self._swarms.epoch, 0)
            if (joined := self.overlay.joined()) and not handle.neighbours():
                by_way_of = self._swarms.members.node_ids(joined)
                handle.join_peers(self._swarms.choose(by_way_of, overlay.BOOTSTRAP))

    def _mind_holes(self, now: float) -> None:
        sequences = self.sequences
        if (due := sequences.next_due()) is not None and due <= now:
            for repair in sequences.wanted(now):
                key = repair.author, repair.epoch
                self.repairs.ask(key, repair.a, repair.b, *self._swarms.members.who_has(self, key))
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
        dues.append(self._over_at if holes is None else None)
        if self.handles:
            dues += [self._heartbeat.due, self._heads.next_due()]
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
