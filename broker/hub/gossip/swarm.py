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
from broker.errors import FrameError, TopicError
from broker.hub.component import earliest
from broker.hub.gossip.forwarding import ForwardQueue, HeadTimers
from broker.hub.gossip.repairs import Key, RepairRequests
from broker.hub.store.early import EarlyEvents
from broker.hub.topics.state import IngressHandler, RangeResult, TopicState
from broker.protocol.codec import check_batch
from broker.protocol.gossip import overlay
from broker.protocol.gossip.heartbeat import HeartbeatSchedule
from broker.protocol.gossip.mode import MIN_SUBSCRIBERS, ModeSelector
from broker.protocol.gossip.overlay import Overlay
from broker.protocol.gossip.pacing import Pacing
from broker.protocol.gossip.probe import StreamProbe
from broker.protocol.gossip.progress import WINDOW_BYTES, SwarmProgress
from broker.protocol.gossip.references import EventReferences, Frame, split_runs
from broker.protocol.topics.positions import check_seq
from broker.protocol.topics.sequence import Sequences
from broker.runtime.clock import Clock

if TYPE_CHECKING:
    from broker.hub.gossip.swarms import SwarmManager

__all__ = ["TopicSwarm"]

REPAIR_DELAY: Final = 0.25
"""Seconds a hole may close by itself before anybody is asked: gossip has more than one path
(spoke/gossip/swarms.py)."""
CHUNK_TIMEOUT: Final = 2.0
"""Seconds without a chunk after which the rest of a large event is asked for by stream."""
JOIN_INTERVAL: Final = 1.0
"""Seconds between the hub's attempts to become a neighbour of members."""
MAX_QUEUED_BYTES: Final = 1024 * 1024
"""Bytes that may wait for the members to make room. More of an ``auto`` topic waits before the ring (valve.py)."""
BURST_BYTES: Final = 65_536
"""Bytes on their way into the swarm from which on the topic's streams and repairs wait."""
MAX_SWARM_FIRST: Final = 5.0
"""Seconds that they wait at most. After that they share the uplink until the burst is over."""
ALLOW_LIST_DELAY: Final = 0.1
"""Seconds after new lists of authors in which members get them: what a new author sends before would be refused."""
CLOSE_DELAY: Final = 2.0
"""Seconds after the swarm is left in which what comes by stream is still put in order with what came by gossip."""
MAX_HELD_EVENTS_PER_REPAIR: Final = 64
"""Events given at a time of those that wait behind a hole of the hub's own."""

HEX_EPOCH: Final = re.compile("[0-9a-f]{16}")
"""What a signed batch can carry."""

log = logging.getLogger("broker.hub")

Item = tuple[Key, int, bytes]


class TopicSwarm(IngressHandler):
    """The intake of a topic while it travels by gossip."""

    name = "gossip"

    def __init__(
        self,
        swarms: SwarmManager,
        channel: TopicState,
        carrier: ModeSelector,
        authors: dict[str, None] | None,
        clock: Clock,
        make_sequences: Callable[..., Sequences[Item]],
    ) -> None:
        self._swarms, self.channel, self.selector, self._clock = swarms, channel, carrier, clock
        self.topic = channel.topic
        self.overlay = self._new_overlay()
        self.handles: dict[int, ext.Swarm] = {}
        """By generation, the present one last."""
        self._make_sequences = make_sequences
        self.sequences = self._new_sequences()
        self.references = EventReferences(ext.event_hash)
        self.pacing = Pacing()
        self.progress = SwarmProgress(swarms.uplink(clock.monotonic()))
        self.used_at = clock.monotonic()
        """When the topic last had an event, within a second."""
        self._swarm_first_until: float | None = None
        """Set from the beginning of a burst until the hub has sent it into the swarm."""
        self._held_back_from = 0
        """The ring's index of the first event that the streams wait for."""
        self.publishers = authors
        """Who may publish; None: every member."""
        self._gossiped: dict[Key, int] = {}
        """The newest number of each sequence that was heard by gossip."""
        self._acked_early: dict[Key, int] = {}
        """Up to which number authors have given all that they have, of what waits behind a hole."""
        self._early = EarlyEvents(swarms.topics.store, self.topic)
        self._reack: dict[Key, None] = {}
        """Sequences whose authors are told again what the hub has, and their window."""
        self._max_publishers = channel.ring.sequences.limits.current
        self._forwards, self._heads = ForwardQueue(), HeadTimers(self._max_publishers)
        self.repairs = RepairRequests(self.topic, swarms.request_repair, self._max_publishers)
        self._left_out_announced = 0
        """`left_out` when the last head had been announced."""
        self._heartbeat = HeartbeatSchedule()
        self._join_at = 0.0
        self._probe: StreamProbe | None = None
        self._hold_until = 0.0
        """Nothing is put into the swarm before its members have the new lists."""
        self._close_at: float | None = None

    # -- life

    def _new_overlay(self) -> Overlay:
        swarms = self._swarms
        generation = swarms.cluster.generation(self.topic)
        unsure = swarms.cluster.is_old(generation)
        return Overlay(swarms.node_id, generation, swarms.choose, inherited=unsure, mode=self.selector.mode)

    def _new_sequences(self) -> Sequences[Item]:
        sequences = self._make_sequences(since="start", patience={self.topic: REPAIR_DELAY})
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
        return bool(self._forwards) or self.progress.capacity < WINDOW_BYTES - BURST_BYTES

    @property
    def undelivered(self) -> int:
        """Bytes of a burst that the hub feeds to the swarm and that not all members have. A drain waits for them."""
        return (
            self._forwards.size + WINDOW_BYTES - self.progress.capacity
            if self.overlay.mode == "hub" and self.busy
            else 0
        )

    @property
    def capacity(self) -> int:
        """Bytes that the swarm can be given now."""
        return MAX_QUEUED_BYTES - self._forwards.size

    def may_help(self, now: float) -> bool:
        """Whether a standby swarm has enough members to be worth a move, or may get them."""
        return not self.overlay.ending and (
            len(self.overlay.joined()) >= MIN_SUBSCRIBERS or self.overlay.is_forming(now)
        )

    def begin(self, now: float) -> None:
        """Enters the swarm, and invites whom the topic concerns."""
        if self.overlay.ending:
            self.overlay = self._new_overlay()
        self._close_at = None
        self._install(self.active)
        self.perform(self.overlay.begin())
        self._swarms.members.invite_all(self, now)

    def apply_mode(self, now: float) -> None:
        """Changes the mode to what the carrier has decided."""
        mode, was_active = self.selector.mode, self.active
        if mode == self.overlay.mode or self.overlay.ending:
            return
        self._install(mode != "standby")
        self.step(overlay.ModeChanged(mode), now)
        if self.active and not was_active:
            self._heartbeat.on_invitation(now, 0)  # a small message finds the tree before the burst does
            self.refresh_publishers(now)
        self._swarms.members.invite_all(self, now)

    @property
    def may_stand_by(self) -> bool:
        """Whether the ring can take the topic's events again at once: no publisher is in the swarm, nothing is
        missing."""
        return self.overlay.mode == "hub" and self.sequences.is_gapless and not self.overlay.has_legacy_members

    def _install(self, installed: bool) -> None:
        """Becomes the topic's intake, or gives that back to the ring."""
        self.channel.credit = 0  # the ingress throttle decides again
        if installed == (self.channel.ingress is self):
            return
        if installed:
            self.sequences = self._new_sequences()
        else:
            self._stop_forwarding()
        self._swarms.topics.set_ingress(self.channel, self if installed else None)
        self._swarms.totals.switches["gossip" if installed else "stream"] += 1

    def _stop_forwarding(self) -> None:
        self._probe = None
        self._forwards.clear()
        self._heads = HeadTimers(self._max_publishers)
        self._serve_streams()
        self._release(True)

    def end(self, now: float) -> None:
        """The topic goes back to streams."""
        self._swarms.cluster.on_swarm_ended(self.overlay.generation)
        self.step(overlay.EndSwarm(), now)
        self._stop_forwarding()
        self.progress = SwarmProgress(self.progress.uplink)

    @property
    def is_finished(self) -> bool:
        """Nothing is left of it."""
        return (
            self._close_at is not None
            and self._clock.monotonic() >= self._close_at
            and self.sequences.next_due() is None
        )

    def close(self) -> None:
        """Leaves at once, whoever is in it: the topic is closed, or the hub stops. What waits behind a hole goes on,
        since its author waits for an acknowledgement."""
        for verdict in self.sequences.verdicts():
            for first, last in verdict.missing:
                if last < verdict.known:
                    self.mark_lost((verdict.author, verdict.epoch), first, last)
        for generation in list(self.handles):
            self._leave(generation)
        for peer in self.overlay.members():
            self._swarms.members.dismiss(self, peer)
        self._install(False)
        self.channel.gossip_subscribers.clear()
        self._swarms.on_swarm_closed(self)

    def step(self, event: overlay.Event, now: float) -> None:
        self.perform(self.overlay.handle(event, now))

    def perform(self, effects: Sequence[overlay.Effect]) -> None:
        swarms, channel, now = self._swarms, self.channel, self._clock.monotonic()
        for effect in effects:
            match effect:
                case overlay.Invite():
                    swarms.members.queue_invitation(self, effect)
                case overlay.Dismiss(peer):
                    if peer not in self.overlay:
                        channel.gossip_subscribers.discard(peer)
                    swarms.members.dismiss(self, peer)
                    self.selector.unpin(peer)
                    self.progress.unfollow(peer, now)
                case overlay.StopStream(peer):
                    swarms.topics.remove_from_fan_out(channel, peer)
                    swarms.totals.joins["member"] += 1
                    if self.overlay.kind(peer) == "spoke":
                        self.progress.follow(peer, swarms.members.peers.sessions[peer].node_id, now)
                case overlay.ResumeStream(peer):
                    self.pacing.remove_member(peer)
                    self.progress.unfollow(peer, now)
                    swarms.topics.return_to_fan_out(channel, peer)
                case overlay.JoinGeneration(generation):
                    self.handles[generation] = swarms.join(self, generation)
                case overlay.LeaveGeneration(generation):
                    self._leave(generation)
                case overlay.SwarmFinished():
                    self._close_at = self._clock.monotonic() + CLOSE_DELAY
        if overlay.Invite in map(type, effects) and self.overlay.is_converging(now):
            self._heartbeat.on_invitation(now, len(self.overlay))

    def on_linked(self, peer: int, now: float) -> None:
        """A spoke has found another, and can hear heartbeats once the hub is connected to their part of the swarm."""
        self.step(overlay.Linked(peer), now)
        self._heartbeat.on_invitation(now, len(self.overlay))

    def on_neighbours_changed(self) -> None:
        """The hub has gained or lost a neighbour: heartbeats find the tree again."""
        self._heartbeat.extend(self._clock.monotonic())
        self._swarms.touch_swarm(self)

    def _leave(self, generation: int) -> None:
        handle = self.handles.pop(generation)
        self._swarms.on_handle_left(handle)
        handle.leave()

    def on_disconnect(self, peer: int, now: float) -> None:
        """A connection ended."""
        self.channel.gossip_subscribers.discard(peer)
        self.selector.unpin(peer)
        self.repairs.on_disconnect(peer)
        self.pacing.remove_member(peer)
        self.progress.unfollow(peer, now)
        if peer in self.overlay:
            self.on_neighbours_changed()  # the tree may have led through it
        self.step(overlay.MemberDisconnected(peer), now)

    def refresh_publishers(self, now: float) -> None:
        """What NodeIds may do is another thing now."""
        before = self.publishers
        self.publishers = self._swarms.members.allowed_publishers(self.channel)
        if self.publishers is not None and before is not None:
            self.publishers |= {one: None for one in before if self._swarms.members.may_publish(one, self.topic)}
        if self.publishers is not None and len(self.publishers) > (most := self._swarms.members.max_publishers):
            self.publishers = before
            if not self.overlay.ending:
                self._swarms.disable_gossip(self, f"more than {most} authors publish to it", now)
        elif self.publishers != before:
            self.send_allow_lists(now)

    def send_allow_lists(self, now: float) -> None:
        """Tells everybody who may publish."""
        for handle in self.handles.values():
            handle.allow(
                hubs=self._swarms.cluster.hubs, authors=None if self.publishers is None else list(self.publishers)
            )
        self._hold_until = now + ALLOW_LIST_DELAY
        self.step(overlay.AllowListsChanged(), now)
        self._swarms.touch_swarm(self)

    @property
    def shared(self) -> bool:
        """Whether the realm has other hubs."""
        return self._swarms.cluster.has_other_hubs

    @property
    def left_out(self) -> int:
        """Events that found no room in gossip."""
        return self._forwards.left_out

    @property
    def handle(self) -> ext.Swarm | None:
        """The present generation's."""
        return self.handles.get(self.overlay.generation)

    # -- what comes in

    def ingest(self, channel: TopicState, peer: int, author: str, epoch: str, seq: int, frame: bytes) -> None:
        """An event that came over its author's connection."""
        now, key = self._clock.monotonic(), (author, epoch)
        check_seq(seq, 1)
        is_new = self.channel.publishers.get(key) != peer
        if not HEX_EPOCH.fullmatch(epoch):
            if self.overlay.mode == "gossip" and is_new:
                why = f"epoch {epoch!r}: this topic travels by gossip, and needs hex"
                raise TopicError(why, code="VALIDATION_ERROR")
            if self.active and not self.shared:
                self._swarms.disable_gossip(self, f"the epoch {epoch!r} of a publisher is not hexadecimal", now)
        if is_new or (self.publishers is not None and author not in self.publishers and self.active):
            self.channel.remember_publisher(key, peer)
            self._swarms.members.on_publisher(self, peer, author, now)
        newest = self.channel.ring.newest(author, epoch)
        if seq <= newest:
            self._swarms.topics.accept(self.channel, author, epoch, seq, [frame])  # counted
            self._reack[key] = None
            self._swarms.touch_swarm(self)
            return
        skips = seq > newest + 1 and key not in self._gossiped and not self._swarms.cluster.shares_store
        if skips and not self._swarms.members.can_gossip(peer):
            self._accept_ordered(key, self.sequences.on_lost(self.topic, author, epoch, newest + 1, seq - 1, now), now)
        if not self._matches_reference((self.topic, author, epoch, seq), frame):
            why = f"event {seq} is not the one that its author's batch names by its hash"
            raise TopicError(why, code="VALIDATION_ERROR")
        item = (key, seq, frame)
        items = self.sequences.on_event(self.topic, author, epoch, seq, item, now)
        if not items and self._tail_is_lost(key):
            items = [item]  # all up to the newest known was given up, but nothing after it is out
        self._accept_ordered(key, items, now)
        self._ack_waiting(key)
        self._swarms.touch_swarm(self)

    def ack_past_gap(self, key: Key, first: int, last: int) -> None:
        """Its author does not have a range. Another hub may, and what came after it waits here: its author does not
        wait for that."""
        _, acked, _ = self.channel.announced.get(key, (0, 0, 0))  # by another hub
        had = max(self.channel.ring.newest(*key), acked, self._acked_early.get(key, 0))
        if len(self._acked_early) >= self._max_publishers:
            del self._acked_early[next(iter(self._acked_early))]
        self._acked_early[key] = max(had, last) if first <= had + 1 else had
        self._ack_waiting(key, anew=True)

    def _ack_waiting(self, key: Key, *, anew: bool = False) -> None:
        if (had := self._acked_early.get(key)) is None:
            return
        if had <= self.channel.ring.newest(*key):
            del self._acked_early[key]
            return
        waiting = self.sequences.held_run(self.topic, *key, had + 1, self.newest_known(key))
        self._acked_early[key] = had = had + len(waiting)
        if not self.channel.stored:
            self._acknowledge(key, had)
        elif waiting or anew:
            self._early.put(waiting)
            self._swarms.topics.store.when_stored(lambda: self._acknowledge(key, had))

    def _acknowledge(self, key: Key, seq: int) -> None:
        if (peer := self.channel.publishers.get(key)) is not None:
            self._swarms.ack(peer, self.topic, key[1], seq)

    def on_gossip(self, author: str, epoch: str, first: int, frames: list[Frame], *, requested: bool = False) -> int:
        """A batch of consecutive events, signed by or for their author. Returns how many events it had; 0: one is no
        JSON, or not the one that was named."""
        now, key = self._clock.monotonic(), (author, epoch)
        last = first + len(frames) - 1
        check_seq(last, 1)
        found = list(split_runs(first, frames))
        if not all(self._is_valid_run(author, epoch, seq, run) for seq, run in found):
            return 0
        if self.channel.ingress is not self:  # a publisher that had lost the hub went on in the swarm
            self.selector.start_gossip()
            self.apply_mode(now)
            if self.channel.ingress is not self:
                return len(frames)
        self.references.add_batch(self.topic, author, epoch, first, frames)
        out: list[Item] = []
        for begin, run in found:
            if run:
                items = [(key, seq, frame) for seq, frame in enumerate(run, begin)]
                out += self.sequences.on_run(self.topic, author, epoch, begin, items, now)
                continue
            # That whoever was asked has not got it either is no reason to ask on.
            (self.sequences.on_head if requested else self.sequences.on_overflow)(self.topic, author, epoch, begin, now)
        self._note_gossiped(key, last)
        self._accept_ordered(key, out, now)
        self._ack_waiting(key)
        self._swarms.touch_swarm(self)
        return len(frames)

    def _is_valid_run(self, author: str, epoch: str, first: int, run: list[bytes]) -> bool:
        """Whether events that the extension says are these may be taken."""
        try:
            check_batch(run)
        except FrameError:
            return False
        origins = ((self.topic, author, epoch, seq) for seq in range(first, first + len(run)))
        return not self.references.known or all(map(self._matches_reference, origins, run))

    def _matches_reference(self, origin: tuple[str, str, str, int], frame: bytes) -> bool:
        """Whether it is the event that a batch has named, if one has."""
        if self.references.verify(origin, frame):
            return True
        self._swarms.totals.mismatched += 1
        log.warning(
            "%s: event %d of %s is not the one that was named; it is not taken", origin[0], origin[3], origin[1]
        )
        return False

    def on_head(self, author: str, epoch: str, seq: int) -> None:
        """The swarm says how far a sequence is, signed."""
        now = self._clock.monotonic()
        check_seq(seq, 0)
        if seq and self.channel.ingress is self:
            self._note_gossiped((author, epoch), seq)
            self.sequences.on_head(self.topic, author, epoch, seq, now)
            self._swarms.touch_swarm(self)

    def on_publisher_announced(self, peer: int, author: str, epoch: str, first: int, gossiped: int) -> None:
        """An author that (re)connects holds its events from ``first`` on. Gossip has had those up to ``gossiped``."""
        now, key = self._clock.monotonic(), (author, epoch)
        self.pacing.forget(key)
        if gossiped:
            self._note_gossiped(key, gossiped)
        self.sequences.begin(self.topic, author, epoch, 1 if self._swarms.cluster.shares_store else first, now)
        self._swarms.members.on_publisher(self, peer, author, now)
        if first > self.newest_known(key):
            self.ack_lost_tail(key, peer)

    def mark_lost(self, key: Key, first: int, last: int) -> None:
        """Nobody has these any more."""
        now = self._clock.monotonic()
        self._accept_ordered(key, self.sequences.on_lost(self.topic, *key, first, last, now), now)
        self._announce_lost_tail(key)
        self._swarms.touch_swarm(self)

    def _tail_is_lost(self, key: Key) -> bool:
        """Whether the newest numbers known are lost: nobody waits for them any more."""
        verdict = self.sequences.verdict(self.topic, *key)
        return verdict is not None and not verdict.missing and verdict.known > self.channel.ring.newest(*key)

    def ack_lost_tail(self, key: Key, peer: int) -> None:
        """Its author, ``peer``, does not have the newest numbers any more: it is not to wait for an acknowledgement."""
        if self._tail_is_lost(key):
            self._swarms.ack(peer, self.topic, key[1], self.newest_known(key))

    def on_repair_batch(self, author: str, epoch: str, first: int, frames: list[Frame]) -> int:
        """A signed batch that a member gave when it was asked."""
        return self.on_gossip(author, epoch, first, frames, requested=True)

    def newest_known(self, key: Key) -> int:
        """The newest number of a sequence that the hub knows to exist."""
        verdict = self.sequences.verdict(self.topic, *key)
        return max(0 if verdict is None else verdict.known, self.channel.ring.newest(*key))

    def heads_beyond_ring(self) -> dict[Key, int]:
        """The newest numbers of sequences that have holes: the hub knows of more than its ring has."""
        return {(author, epoch): known for author, epoch, known in self.sequences.heads_with_gaps()}

    def pace_for_member(self, peer: int, key: Key, seq: int) -> None:
        """A member has another's sequence up to a number. If it blocks, its author goes no further than it can."""
        topics, now = self._swarms.topics, self._clock.monotonic()
        options = topics.subscriptions.match(self.topic).get(peer)
        if options and options.policy == "block" and self.pacing.on_report(key, peer, seq, options.max_block, now):
            topics.send_window_update(self.channel, *key)

    def on_progress_report(self, peer: int, key: Key, seq: int) -> None:
        """Records how far the swarm has brought a member a sequence."""
        if self.overlay.kind(peer) == "spoke":
            self.progress.on_report(peer, key, seq, self._clock.monotonic())
        if self._forwards and self.progress.capacity > 0:
            self._swarms.touch_swarm(self)

    def _note_gossiped(self, key: Key, seq: int) -> None:
        known = self._gossiped.get(key)
        if known is None and len(self._gossiped) >= self._max_publishers:
            del self._gossiped[next(iter(self._gossiped))]
        if known is None or seq > known:
            self._gossiped[key] = seq

    def _accept_ordered(self, key: Key, items: list[Item], now: float) -> None:
        """These are in order."""
        if not items:
            return
        author, epoch = key
        self._announce_lost_start(key, items[0][1])
        accept, channel, heard = self._swarms.topics.accept, self.channel, self._gossiped.get(key, 0)
        if (
            key not in channel.publishers
            and (peer := self._swarms.members.publisher_connection(self, author)) is not None
        ):
            channel.remember_publisher(key, peer)
        if self.active and self.handles and (self.shared or self.overlay.has_receivers) and HEX_EPOCH.fullmatch(epoch):
            self._forward(key, items, heard, now)
        for first, frames in _runs(items):
            accept(channel, author, epoch, first, frames)
        newest = items[-1][1]
        self._early.discard_through(key, newest)
        if author != self._swarms.node_id and HEX_EPOCH.fullmatch(epoch):
            self._send_heads(self._heads.on_event(key, newest, now, in_swarm=newest <= heard))

    def _forward(self, key: Key, items: list[Item], heard: int, now: float) -> None:
        """Expects the members to get these events, and queues for the swarm those that it has not had."""
        if had := [frame for _, seq, frame in items if seq <= heard]:
            self.progress.add(key, items[len(had) - 1][1], sum(map(len, had)), now)
        for _, seq, frame in items[len(had) :]:
            self._forwards.add(key, seq, frame)
        is_burst = self._forwards.size + self.progress.unsent > BURST_BYTES
        if self._swarm_first_until is None and self.overlay.mode == "hub" and self.selector.uplink_limited and is_burst:
            self._swarm_first_until = now + MAX_SWARM_FIRST
            self._held_back_from = self.channel.ring.next_index
            self._swarms.topics.lagging.hold_back(self.channel)
        elif self.channel.swarm_first and self.channel.ring.is_half_full_from(self._held_back_from):
            self._serve_streams()  # before the ring overwrites what they wait for

    def _serve_streams(self) -> None:
        if self.channel.swarm_first:
            self._swarms.topics.lagging.end_hold_back(self.channel)

    def _announce_lost_tail(self, key: Key) -> None:
        """Of what was given up at the end of a sequence, subscribers that are fed by stream have heard nothing."""
        if self._tail_is_lost(key):
            self._announce_lost_start(key, self.newest_known(key) + 1)
            self._swarms.topics.skip_to(self.channel, *key, self.newest_known(key))
            self.on_events_expected(key, self.newest_known(key))

    def on_events_expected(self, key: Key, seq: int) -> None:
        """How far a sequence is, of which the swarm may not have told other hubs."""
        self._swarms.send_head_to_hubs(self.topic, *key, seq)

    def on_hub_connected(self, now: float) -> None:
        """Another hub can be asked for what is missing."""
        self.sequences.on_resubscribe(now)
        self._swarms.touch_swarm(self)

    def _announce_lost_start(self, key: Key, first: int) -> None:
        """Subscribers that are fed by stream take the first event that they get of a sequence for its beginning. They
        see no hole before it unless they are told where it began."""
        if self.channel.ring.newest(*key):
            return
        verdict = self.sequences.verdict(self.topic, *key)
        if verdict is not None and verdict.start < first:
            self._swarms.topics.begin_sequence(self.channel, *key, verdict.start)

    # -- what goes out

    def flush(self) -> None:
        """Puts what the batch brought for the swarm into it."""
        for key in self._reack:
            self._swarms.topics.send_window_update(self.channel, *key)
        self._reack.clear()
        handle = self.handle
        if handle is None or not self._forwards:
            self._release(True)
            return
        if self._clock.monotonic() < self._hold_until:
            return
        others = [other for other in self.handles.values() if other is not handle]
        self._release(self.progress.capacity > 0 and self._forwards.flush(handle, others, self._on_sent))

    def _on_sent(self, key: Key, last: int, size: int) -> bool:
        self.progress.add(key, last, size, self._clock.monotonic())
        return self.progress.capacity > 0

    def _release(self, free: bool) -> None:
        channel = self.channel
        if free and channel.acks_withheld:
            channel.acks_withheld = False
            self._swarms.topics.release_acks(channel)
        channel.acks_withheld = not free

    def read_beyond_ring(self, author: str, epoch: str, first: int, last: int) -> RangeResult:
        """The hub may miss what comes before, and go on asking for it for as long as its subscribers ask for this."""
        items, gone, following = self.sequences.held_and_lost(
            self.topic, author, epoch, first, last, MAX_HELD_EVENTS_PER_REPAIR
        )
        return [frame for _, _, frame in items], gone, following

    def on_acknowledged(self, events: int) -> None:
        self.pacing.on_ack(events, self._clock.monotonic())

    def window(self, key: Key, seq: int) -> int | None:
        return self.pacing.window(key, seq, self._clock.monotonic())

    def on_repair_requested(self) -> None:
        """Somebody has asked for a repair."""
        self._swarms.totals.repairs_served += 1

    def on_repair_sent(self, peer: int, size: int) -> None:
        self.progress.on_repair(peer, size)

    def on_repair_cache_hit(self) -> None:
        """The answer was there, since somebody had asked for the same."""
        self._swarms.totals.repairs_merged += 1

    # -- time

    def tick(self, now: float) -> None:
        self.step(overlay.OverlayTick(), now)
        self._repair_gaps(now)
        for key in self.pacing.check(now):
            self._swarms.topics.send_window_update(self.channel, *key)
        self._check_progress(now)
        if (handle := self.handle) is None:
            return
        if not self._forwards:  # a head must not overtake its events
            self._send_heads(self._heads.pop_due(now))
            if self._heads.next_due() is None:
                self._left_out_announced = self.left_out
        if (due := self._heartbeat.due) is not None and due <= now:
            self._send_heartbeat(handle, now)

    def _check_progress(self, now: float) -> None:
        swarms, progress = self._swarms, self.progress
        lagging = progress.check(now)
        if self.overlay.mode == "hub" and (rate := self._failing_rate(now)) is not None:
            swarms.move_to_stream(self, rate, now)
            return
        for peer, slow in lagging:
            swarms.totals.demoted += 1
            why = "is slower than the others" if slow else "receives nothing from the swarm"
            log.info("%s: %s %s, and is served by stream", self.topic, swarms.members.peers.sessions[peer].name, why)
            self.pacing.remove_member(peer)
            progress.unfollow(peer, now)
            self.step(overlay.MemberLagged(peer, slow), now)
            self.on_neighbours_changed()
        if self._swarm_first_until is not None:
            sent = not self._forwards and progress.unsent <= BURST_BYTES // 2
            if sent or now >= self._swarm_first_until:
                self._serve_streams()
            if sent:
                self._swarm_first_until = None

    def _failing_rate(self, now: float) -> float | None:
        """Returns the bytes a second that gossip delivers if streams are known to do better."""
        swarms = self._swarms
        if self._probe is None:
            rate = self.progress.failing_rate(now)
            if rate is None or swarms.knows_uplink(now) or self.progress.mostly_repairs:
                return rate
            self._probe = StreamProbe(self.overlay.joined(), rate, now)
            log.info("%s: gossip is slow; measuring streams with %d members", self.topic, len(self._probe.peers))
            for peer in self._probe.peers:
                self.step(overlay.MemberLagged(peer, slow=False), now)
            self._serve_streams()
        probe = self._probe
        if now < probe.due or not probe.add_reading(swarms.delivered_bytes(probe.peers), now):
            return None
        self._probe = None
        if probe.streams_are_faster:
            return probe.gossip_rate
        swarms.record_uplink(probe.uplink, now)
        self.progress.set_uplink(swarms.uplink(now))
        return None

    def _send_heads(self, heads: list[tuple[Key, int]]) -> None:
        """Announces where sequences end, unless every member is known to have all. Members do not confirm events
        that were left out of the swarm, so only a head shows those."""
        if (handle := self.handle) is None or not heads:
            return
        unconfirmed = (
            not self.progress.idle or self.left_out > self._left_out_announced or self.overlay.has_legacy_members
        )
        for (author, epoch), seq in heads:
            if unconfirmed:
                handle.head(epoch, seq, author=author)
            self.on_events_expected((author, epoch), seq)

    def _send_heartbeat(self, handle: ext.Swarm, now: float) -> None:
        """Sends a heartbeat, and joins members if the hub has none as a neighbour."""
        settling = self.overlay.is_converging(now)
        self._heartbeat.tick(now, len(self.overlay), converging=settling)
        for one in self.handles.values():
            one.head(self._swarms.epoch, 0)
        contacts = self._swarms.members.node_ids(self.overlay.contacts())
        detached = bool(contacts) and set(handle.neighbours()).isdisjoint(contacts)
        if detached and now >= self._join_at:
            self._join_at = now + JOIN_INTERVAL
            handle.join_peers(self._swarms.choose(contacts, overlay.BOOTSTRAP_PEERS))
        if settling or detached or self.overlay.has_legacy_members:
            self._heartbeat.extend(now)

    def _repair_gaps(self, now: float) -> None:
        sequences = self.sequences
        if (due := sequences.next_due()) is not None and due <= now:
            for handle in self.handles.values():
                for author, epoch, seq in handle.arriving(CHUNK_TIMEOUT):
                    sequences.postpone(self.topic, author, epoch, seq, now + REPAIR_DELAY)
            for repair in sequences.due_repairs(now):
                key = repair.publisher, repair.epoch
                publisher, members, hubs = self._swarms.members.repair_sources(self, key)
                self.repairs.request(key, repair.first, repair.last, publisher, members, hubs)
                if publisher is not None and self._swarms.members.is_managed(publisher) and not self.shared:
                    sequences.keep_asking(self.topic, *key)  # its answer may take long on a slow link
            for item in sequences.expire(now):
                self._accept_ordered(item[0], [item], now)
            for key in [(one.author, one.epoch) for one in sequences.take_changed()]:
                self._announce_lost_tail(key)
        self._refill(now)

    def _refill(self, now: float) -> None:
        """What members reported is asked of them when the author is not there to send it: it has more of it."""
        members, holes = self._swarms.members, self.repairs
        for key in holes.refilling():
            if members.newest_connection(key[0]) is not None:
                holes.cancel_refill(key)
            elif members.has_left(key[0], now):
                holes.refill(key, self.newest_known(key), now)
            else:
                holes.postpone_refill(key, now)

    def next_due(self) -> float | None:
        """When :meth:`tick` has something to do."""
        holes = self.sequences.next_due()
        dues = [self.overlay.next_due(), self.repairs.next_due(), self.pacing.next_due(), holes]
        dues += [self.progress.next_due(), self._swarm_first_until if self.channel.swarm_first else None]
        dues.append(self._probe.due if self._probe and self.overlay.mode == "hub" else None)
        dues.append(self._close_at if holes is None else None)
        if self.handles:
            dues += [self._heartbeat.due, None if self._forwards else self._heads.next_due()]
        if self._forwards and not self.channel.acks_withheld:
            dues.append(self._hold_until)
        return earliest(*dues)


def _runs(items: list[Item]) -> Iterator[tuple[int, list[bytes]]]:
    """Items in order as runs of consecutive numbers, with the first of each."""
    begin = 0
    for end in range(1, len(items) + 1):
        if end == len(items) or items[end][1] != items[end - 1][1] + 1:
            yield items[begin][1], [frame for _, _, frame in items[begin:end]]
            begin = end
