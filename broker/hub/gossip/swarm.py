"""One gossip topic at the hub: the lifecycle of its swarm, and the ordering and repair of its incoming events.

Every event of such a topic, whether it came by gossip or by stream, passes through one `Sequences`. That restores the
order, drops duplicates and detects gaps. From there on it is handled like any other event (topics/topics.py). A standby
swarm is only kept ready: the topic's events bypass this module until the swarm is active.

The swarm's members are managed in membership.py, and what the hub sends into the swarm in feed.py.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from functools import partial
from typing import Final, Protocol

from broker import _gossip_ext as ext
from broker.errors import FrameError, TopicError
from broker.hub.component import earliest
from broker.hub.gossip.context import SwarmContext
from broker.hub.gossip.feed import Item, SwarmFeed
from broker.hub.gossip.membership import SwarmMembership
from broker.hub.gossip.repairs import Key, RepairRequests
from broker.hub.store.early import EarlyEvents
from broker.hub.topics.state import IngressHandler, RangeResult, TopicState
from broker.protocol.codec import check_batch
from broker.protocol.gossip import overlay
from broker.protocol.gossip.mode import MIN_SUBSCRIBERS, ModeSelector
from broker.protocol.gossip.overlay import Overlay
from broker.protocol.gossip.references import EventId, EventReferences, Frame, split_runs
from broker.protocol.topics.positions import check_seq
from broker.protocol.topics.sequence import Sequences

__all__ = ["SwarmOwner", "TopicSwarm"]

log = logging.getLogger("broker.hub")

REPAIR_DELAY: Final = 0.25
"""Seconds that the hub waits before it requests events that are missing from a gossip topic. Gossip has several paths,
so most gaps close by themselves."""
CHUNK_TIMEOUT: Final = 2.0
"""Seconds without a further gossip chunk of a large event after which the hub requests that event by stream instead."""
MAX_QUEUED_BYTES: Final = 1024 * 1024
"""The most bytes that are queued for the gossip swarm of a topic whose delivery mode is ``auto``. More wait in the
ingress throttle."""
MAX_HELD_EVENTS_PER_REPAIR: Final = 64
"""The most out-of-order events, held while the hub waits for earlier ones, that it includes in one response to a
subscriber's request for missing events."""
HEX_EPOCH: Final = re.compile("[0-9a-f]{16}")
"""The form that a publisher's epoch id must have for its events to travel in signed gossip messages."""


class SwarmOwner(Protocol):
    """The callbacks by which one topic's gossip swarm notifies the manager of all swarms (`SwarmManager`)."""

    def touch_swarm(self, swarm: TopicSwarm) -> None: ...
    def disable_gossip(self, swarm: TopicSwarm, reason: str, now: float) -> None: ...
    def move_to_stream(self, swarm: TopicSwarm, rate: float, now: float) -> None: ...
    def on_handle_joined(self, swarm: TopicSwarm, handle: ext.Swarm) -> None: ...
    def on_handle_leaving(self, handle: ext.Swarm) -> None: ...
    def on_swarm_closed(self, swarm: TopicSwarm) -> None: ...


class TopicSwarm(IngressHandler):
    """One topic's gossip swarm at the hub. While the swarm is active, this object handles the topic's incoming events.

    Args:
        publishers: The NodeIds that may publish, or None if every member may.
    """

    name = "gossip"

    def __init__(
        self,
        context: SwarmContext,
        owner: SwarmOwner,
        state: TopicState,
        selector: ModeSelector,
        publishers: dict[str, None] | None,
    ) -> None:
        self._context, self._owner, self.state, self.selector = context, owner, state, selector
        self._topics, self._cluster, self._clock = context.topics, context.cluster, context.clock
        self.topic = state.topic
        self._max_sequences = state.ring.sequences.limits.current
        self.membership = SwarmMembership(
            context,
            state,
            selector,
            publishers,
            touch=partial(owner.touch_swarm, self),
            disable_gossip=partial(owner.disable_gossip, self),
            on_joined=partial(owner.on_handle_joined, self),
            on_leaving=owner.on_handle_leaving,
        )
        self.handles, self.pacing = self.membership.handles, self.membership.pacing
        self.feed = SwarmFeed(
            context,
            state,
            selector,
            self.membership,
            max_sequences=self._max_sequences,
            move_to_stream=partial(owner.move_to_stream, self),
        )
        self.sequences = self._new_sequences()
        self.references = EventReferences(ext.event_hash)
        self.repairs = RepairRequests(self.topic, context.send_repair_request, self._max_sequences)
        self.used_at = self._clock.monotonic()
        """The time of the topic's last event, accurate to about a second."""
        self._gossiped: dict[Key, int] = {}
        """The newest sequence number that the hub has seen in the gossip swarm, by publisher and epoch."""
        self._acked_early: dict[Key, int] = {}
        """The sequence number up to which the hub acknowledges each publisher's events even though some of them are
        still missing, by (publisher, epoch).

        The publisher has sent all that it has up to that number, so it need not wait for the missing ones.
        """
        self._early = EarlyEvents(context.topics.store, self.topic)
        self._reack: dict[Key, None] = {}
        """Each (publisher, epoch) that sent a duplicate event, and so is sent its acknowledgement and send window again
        at the next flush."""

    def _new_sequences(self) -> Sequences[Item]:
        sequences = self._context.make_sequences(since="start", repair_delays={self.topic: REPAIR_DELAY})
        for publisher, epoch, seq in self.state.ring.heads():
            sequences.begin(self.topic, publisher, epoch, seq + 1, self._clock.monotonic())
        return sequences

    # -- status

    @property
    def overlay(self) -> Overlay:
        """The state machine that decides who is a member of the gossip swarm."""
        return self.membership.overlay

    @property
    def publishers(self) -> dict[str, None] | None:
        """The NodeIds that may publish in the gossip swarm, or None if every member may."""
        return self.membership.publishers

    @property
    def undelivered(self) -> int:
        """The bytes of a burst that the hub is forwarding into the gossip swarm and that not all members have confirmed
        yet. A draining hub waits for them."""
        return self.feed.undelivered

    @property
    def left_out(self) -> int:
        """The number of events that were not forwarded into the gossip swarm because its queue was full."""
        return self.feed.queue.left_out

    @property
    def capacity(self) -> int:
        """The number of further bytes that fit into the queue of events for the gossip swarm."""
        return MAX_QUEUED_BYTES - self.feed.queue.size

    @property
    def may_stand_by(self) -> bool:
        """Whether the gossip swarm can stop carrying the topic's events immediately and become idle, with its members
        staying connected.

        That requires that only the hub sends into it, that no event is missing, and that no member is a legacy spoke
        (one without the capability ``gossip/2``).
        """
        return self.overlay.mode == "hub" and self.sequences.is_gapless and not self.overlay.has_legacy_members

    @property
    def is_finished(self) -> bool:
        """Whether the gossip swarm can be closed: all members left some time ago, and no missing event is still being
        requested."""
        close_at = self.membership.close_at
        return close_at is not None and self._clock.monotonic() >= close_at and self.sequences.next_due() is None

    def may_help(self, now: float) -> bool:
        """Return whether this idle gossip swarm has enough members to be worth moving its topic to gossip, or may soon
        have."""
        return not self.overlay.ending and (
            len(self.overlay.joined()) >= MIN_SUBSCRIBERS or self.overlay.is_forming(now)
        )

    # -- lifecycle

    def begin(self, now: float) -> None:
        """Make the hub join the topic's gossip swarm, and invite the topic's subscribers and publishers."""
        membership = self.membership
        membership.reset()
        self._install(membership.active)
        membership.perform(membership.overlay.begin())
        membership.invite_all(now)

    def apply_mode(self, now: float) -> None:
        """Switch the gossip swarm to the mode that its `ModeSelector` has chosen, such as from idle (standby) to
        carrying the topic's events."""
        membership = self.membership
        mode, was_active = self.selector.mode, membership.active
        if mode == membership.overlay.mode or membership.overlay.ending:
            return
        self._install(mode != "standby")
        membership.step(overlay.ModeChanged(mode), now)
        if membership.active and not was_active:
            membership.heartbeat.on_invitation(now, 0)  # a small message forms the broadcast tree before the burst
            membership.refresh_publishers(now)
        membership.invite_all(now)

    def _install(self, installed: bool) -> None:
        """Route the topic's incoming events through this gossip swarm or, if ``installed`` is false, straight to the
        topic's in-memory buffer again."""
        self.state.credit = 0  # the ingress throttle decides again
        if installed == (self.state.ingress is self):
            return
        if installed:
            self.sequences = self._new_sequences()
        else:
            self.feed.stop()
        self._topics.set_ingress(self.state, self if installed else None)
        self._context.totals.switches["gossip" if installed else "stream"] += 1

    def end(self, now: float) -> None:
        """Begin to move the topic from gossip back to direct streams from the hub: dismiss the swarm's members and stop
        forwarding."""
        self._cluster.on_swarm_ended(self.overlay.generation)
        self.membership.step(overlay.EndSwarm(), now)
        self.feed.stop()
        self.membership.reset_progress()

    def close(self) -> None:
        """Make the hub leave the topic's gossip swarm immediately, even if it still has members.

        Open gaps are marked as lost, so that the events behind them are delivered: their publishers are waiting for an
        acknowledgement.
        """
        for verdict in self.sequences.verdicts():
            for first, last in verdict.missing:
                if last < verdict.known:
                    self.mark_lost((verdict.author, verdict.epoch), first, last)
        self.membership.close()
        self._install(False)
        self.state.gossip_subscribers.clear()
        self._owner.on_swarm_closed(self)

    def on_disconnect(self, peer: int, now: float) -> None:
        """Remove a closed connection from the gossip swarm, and stop asking it for missing events."""
        self.repairs.on_disconnect(peer)
        self.membership.on_disconnect(peer, now)

    def on_absent(self, peer: int, now: float) -> None:
        """Stop waiting for a connection that has long been silent, and stop asking it for missing events."""
        self.repairs.on_disconnect(peer)
        self.membership.on_absent(peer, now)

    def on_hub_connected(self, now: float) -> None:
        """Request the topic's missing events again, since another hub that may have them has connected."""
        self.sequences.on_resubscribe(now)
        self._owner.touch_swarm(self)

    # -- incoming events

    def ingest(self, state: TopicState, peer: int, publisher: str, epoch: str, seq: int, frame: bytes) -> None:
        """Accept an event of a gossip topic that its publisher sent directly to the hub.

        Raises:
            TopicError: The epoch cannot travel by gossip, or the event differs from its signed reference.
        """
        membership, now, key = self.membership, self._clock.monotonic(), (publisher, epoch)
        check_seq(seq, 1)
        is_new = self.state.publishers.get(key) != peer
        if not HEX_EPOCH.fullmatch(epoch):
            if membership.overlay.mode == "gossip" and is_new:
                reason = f"epoch {epoch!r} must be 16 lower-case hex digits, because this topic is delivered by gossip"
                raise TopicError(reason, code="VALIDATION_ERROR")
            if membership.active and not self._cluster.has_other_hubs:
                self._owner.disable_gossip(self, f"a publisher's epoch {epoch!r} is not 16 lower-case hex digits", now)
        listed = membership.publishers
        if is_new or (listed is not None and publisher not in listed and membership.active):
            self.state.remember_publisher(key, peer)
            membership.on_publisher(peer, publisher, now)
        newest = self.state.ring.newest(publisher, epoch)
        if seq <= newest:
            self._topics.accept(self.state, publisher, epoch, seq, [frame])  # counts it as a duplicate
            self._reack[key] = None
            self._owner.touch_swarm(self)
            return
        skips = seq > newest + 1 and key not in self._gossiped and not self._cluster.shares_store
        if skips and not self._context.directory.can_gossip(peer):
            self._accept_ordered(key, self.sequences.on_lost(self.topic, *key, newest + 1, seq - 1, now), now)
        if not self._matches_reference((self.topic, publisher, epoch, seq), frame):
            reason = f"event {seq} does not match the size and hash in its publisher's signed batch"
            raise TopicError(reason, code="VALIDATION_ERROR")
        item = (key, seq, frame)
        items = self.sequences.on_event(self.topic, publisher, epoch, seq, item, now)
        if not items and self._tail_is_lost(key):
            items = [item]  # it was marked as lost, but no later event has been delivered, so it is still in order
        self._accept_ordered(key, items, now)
        self._ack_waiting(key)
        self._owner.touch_swarm(self)

    def on_gossip(self, publisher: str, epoch: str, first: int, frames: list[Frame], *, requested: bool = False) -> int:
        """Accept consecutive events from a gossip message that was signed by their publisher, or by a hub on its
        behalf.

        Args:
            first: The sequence number of the first event.
            requested: Whether the batch answers a repair request.

        Returns:
            The number of events in the batch; 0 if it was rejected because an event is not valid JSON or differs from
            its signed reference.
        """
        now, key = self._clock.monotonic(), (publisher, epoch)
        last = first + len(frames) - 1
        check_seq(last, 1)
        runs = list(split_runs(first, frames))
        if not all(self._is_valid_run(publisher, epoch, seq, run) for seq, run in runs):
            return 0
        if self.state.ingress is not self:  # a publisher that lost its hub connection has continued in the swarm
            self.selector.start_gossip()
            self.apply_mode(now)
            if self.state.ingress is not self:
                return len(frames)
        self.references.add_batch(self.topic, publisher, epoch, first, frames)
        ordered: list[Item] = []
        for start, run in runs:
            if run:
                items = [(key, seq, frame) for seq, frame in enumerate(run, start)]
                ordered += self.sequences.on_run(self.topic, publisher, epoch, start, items, now)
                continue
            # The batch has only a reference. In a repair response that must not trigger yet another request.
            (self.sequences.on_head if requested else self.sequences.on_overflow)(self.topic, *key, start, now)
        self._note_gossiped(key, last)
        self._accept_ordered(key, ordered, now)
        self._ack_waiting(key)
        self._owner.touch_swarm(self)
        return len(frames)

    def _is_valid_run(self, publisher: str, epoch: str, first: int, run: list[bytes]) -> bool:
        """Return whether consecutive events are all valid JSON, and match the size and hash that a signed gossip
        message announced for them, if any."""
        try:
            check_batch(run)
        except FrameError:
            return False
        ids = ((self.topic, publisher, epoch, seq) for seq in range(first, first + len(run)))
        return not self.references.known or all(map(self._matches_reference, ids, run))

    def _matches_reference(self, event_id: EventId, frame: bytes) -> bool:
        """Check an event against the size and hash that a signed gossip message announced for it. Return True if they
        match or none were announced; log a mismatch."""
        if self.references.verify(event_id, frame):
            return True
        self._context.totals.mismatched += 1
        topic, publisher, _, seq = event_id
        log.warning("%s: dropped event %d of %s: it does not match the hash in its signed batch", topic, seq, publisher)
        return False

    def on_logged(self, publisher: str, epoch: str, first: int, frames: list[bytes]) -> None:
        if first > 1:
            self.mark_lost((publisher, epoch), 1, first - 1)
        if frames:
            self.on_gossip(publisher, epoch, first, list(frames), requested=True)

    def on_head(self, publisher: str, epoch: str, seq: int) -> None:
        """Record a trusted announcement of a publisher's newest sequence number, which may reveal a gap."""
        now = self._clock.monotonic()
        check_seq(seq, 0)
        if seq and self.state.ingress is self:
            self._note_gossiped((publisher, epoch), seq)
            self.sequences.on_head(self.topic, publisher, epoch, seq, now)
            self._owner.touch_swarm(self)

    def on_publisher_announced(self, peer: int, publisher: str, epoch: str, first: int, gossiped: int) -> None:
        """Handle a connecting publisher's announcement that it can resend its events from sequence number ``first`` on,
        and has sent those up to ``gossiped`` by gossip."""
        now, key = self._clock.monotonic(), (publisher, epoch)
        self.pacing.forget(key)
        if gossiped:
            self._note_gossiped(key, gossiped)
        self.sequences.begin(self.topic, publisher, epoch, 1 if self._cluster.shares_store else first, now)
        self.membership.on_publisher(peer, publisher, now)
        if first > self.newest_known(key):
            self.ack_lost_tail(key, peer)

    def _note_gossiped(self, key: Key, seq: int) -> None:
        known = self._gossiped.get(key)
        if known is None and len(self._gossiped) >= self._max_sequences:
            del self._gossiped[next(iter(self._gossiped))]
        if known is None or seq > known:
            self._gossiped[key] = seq

    def _accept_ordered(self, key: Key, items: list[Item], now: float) -> None:
        """Append events that are now in order to the topic's ring buffer, and forward them into the gossip swarm if
        necessary."""
        if not items:
            return
        publisher, epoch = key
        self._announce_lost_start(key, items[0][1])
        membership, state, gossiped = self.membership, self.state, self._gossiped.get(key, 0)
        if key not in state.publishers and (peer := membership.publisher_connection(publisher)) is not None:
            state.remember_publisher(key, peer)
        if (
            membership.active
            and self.handles
            and (self._cluster.has_other_hubs or membership.overlay.has_receivers)
            and HEX_EPOCH.fullmatch(epoch)
        ):
            self.feed.add(key, items, gossiped, now)
        for first, frames in _consecutive_runs(items):
            self._topics.accept(state, publisher, epoch, first, frames)
        newest = items[-1][1]
        self._early.discard_through(key, newest)
        if publisher != self._context.node_id and HEX_EPOCH.fullmatch(epoch):
            self.feed.schedule_head(key, newest, now, in_swarm=newest <= gossiped)

    def newest_known(self, key: Key) -> int:
        """Return the newest sequence number that the hub knows to exist for a publisher and epoch."""
        verdict = self.sequences.verdict(self.topic, *key)
        return max(0 if verdict is None else verdict.known, self.state.ring.newest(*key))

    def heads_beyond_ring(self) -> dict[Key, int]:
        """Return the newest known sequence number of each (publisher, epoch) from which the hub is still missing
        events.

        The events after a missing one cannot enter the topic's ring buffer yet, so the ring does not know these
        numbers.
        """
        return {(publisher, epoch): known for publisher, epoch, known in self.sequences.heads_with_gaps()}

    def read_beyond_ring(self, publisher: str, epoch: str, first: int, last: int) -> RangeResult:
        """Read a publisher's out-of-order events between ``first`` and ``last``, for a subscriber that requests them.

        Such events wait outside the topic's ring buffer until the missing earlier ones arrive. The hub may go on
        requesting those earlier events for as long as the subscriber goes on requesting this range.
        """
        items, lost, following = self.sequences.held_and_lost(
            self.topic, publisher, epoch, first, last, MAX_HELD_EVENTS_PER_REPAIR
        )
        return [frame for _, _, frame in items], lost, following

    def on_events_expected(self, key: Key, seq: int) -> None:
        """Send a publisher's newest sequence number to the other hubs, which may have missed it in the gossip swarm."""
        self._context.send_head_to_hubs(self.topic, *key, seq)

    # -- lost events

    def mark_lost(self, key: Key, first: int, last: int) -> None:
        """Give up on a range of events that nobody has any more, and deliver the events that waited behind it."""
        now = self._clock.monotonic()
        self._accept_ordered(key, self.sequences.on_lost(self.topic, *key, first, last, now), now)
        self._announce_lost_tail(key)
        self._owner.touch_swarm(self)

    def _tail_is_lost(self, key: Key) -> bool:
        """Return whether the newest known events of a publisher and epoch have been marked as lost."""
        verdict = self.sequences.verdict(self.topic, *key)
        return verdict is not None and not verdict.missing and verdict.known > self.state.ring.newest(*key)

    def ack_lost_tail(self, key: Key, peer: int) -> None:
        """Acknowledge a publisher's newest events if they are marked as lost, so that its connection ``peer`` stops
        waiting."""
        if self._tail_is_lost(key):
            self._context.send_ack(peer, self.topic, key[1], self.newest_known(key))

    def _announce_lost_tail(self, key: Key) -> None:
        """Tell stream subscribers and other hubs if a publisher's newest events are lost, since no later event will
        reveal that."""
        if self._tail_is_lost(key):
            self._announce_lost_start(key, self.newest_known(key) + 1)
            self._topics.skip_to(self.state, *key, self.newest_known(key))
            self.on_events_expected(key, self.newest_known(key))

    def _announce_lost_start(self, key: Key, first: int) -> None:
        """If a publisher's earliest events are lost, tell stream subscribers its true first sequence number, so that
        they notice the loss.

        ``first`` is the first event that is not lost. Subscribers would otherwise take it for the beginning.
        """
        if self.state.ring.newest(*key):
            return
        verdict = self.sequences.verdict(self.topic, *key)
        if verdict is not None and verdict.start < first:
            self._topics.begin_sequence(self.state, *key, verdict.start)

    # -- acknowledgements and flow control

    def ack_past_gap(self, key: Key, first: int, last: int) -> None:
        """Acknowledge a publisher's later events although its events ``first`` to ``last`` are missing, because it
        cannot resend those.

        Another hub may still have the missing events, so this hub does not deliver the later ones yet. The
        acknowledgement spares the publisher that wait, unless a shared log is about to supply them.
        """
        if self.state.stored and self._topics.store.is_shared:
            return
        _, acked_elsewhere, _ = self.state.announced.get(key, (0, 0, 0))  # by another hub
        seq = max(self.state.ring.newest(*key), acked_elsewhere, self._acked_early.get(key, 0))
        if len(self._acked_early) >= self._max_sequences:
            del self._acked_early[next(iter(self._acked_early))]
        self._acked_early[key] = max(seq, last) if first <= seq + 1 else seq
        self._ack_waiting(key, force=True)

    def _ack_waiting(self, key: Key, *, force: bool = False) -> None:
        """Acknowledge a publisher's events that cannot be delivered yet because earlier ones, which it cannot resend,
        are missing.

        A durable topic stores them first. This does nothing unless `ack_past_gap` was called for the publisher.
        """
        if (seq := self._acked_early.get(key)) is None:
            return
        if seq <= self.state.ring.newest(*key):
            del self._acked_early[key]
            return
        waiting = self.sequences.held_run(self.topic, *key, seq + 1, self.newest_known(key))
        self._acked_early[key] = seq = seq + len(waiting)
        if not self.state.stored:
            self._acknowledge(key, seq)
        elif waiting or force:
            self._early.put(waiting)
            self._topics.store.when_stored(lambda: self._acknowledge(key, seq))

    def _acknowledge(self, key: Key, seq: int) -> None:
        if (peer := self.state.publishers.get(key)) is not None:
            self._context.send_ack(peer, self.topic, key[1], seq)

    def pace_for_member(self, peer: int, key: Key, seq: int) -> None:
        """Slow a publisher down so that a lagging gossip swarm member can keep up.

        ``seq`` is the newest of the publisher's events that the member has received. This applies only to a member with
        the slow-consumer policy ``block``.
        """
        topics, now = self._topics, self._clock.monotonic()
        options = topics.subscriptions.match(self.topic).get(peer)
        if options and options.policy == "block" and self.pacing.on_report(key, peer, seq, options.max_block, now):
            topics.send_window_update(self.state, *key)

    def on_progress_report(self, peer: int, key: Key, seq: int) -> None:
        """Record the newest sequence number of a publisher that a member has received from the gossip swarm."""
        membership = self.membership
        if membership.overlay.kind(peer) == "spoke":
            membership.progress.on_report(peer, key, seq, self._clock.monotonic())
        if self.feed.queue and membership.progress.capacity > 0:
            self._owner.touch_swarm(self)

    def on_acknowledged(self, events: int) -> None:
        self.pacing.on_ack(events, self._clock.monotonic())

    def window(self, key: Key, seq: int) -> int | None:
        return self.pacing.window(key, seq, self._clock.monotonic())

    def on_repair_requested(self) -> None:
        self._context.totals.repairs_served += 1

    def on_repair_sent(self, peer: int, size: int) -> None:
        self.membership.progress.on_repair(peer, size)

    def on_repair_cache_hit(self) -> None:
        self._context.totals.repairs_merged += 1

    # -- flush and timers

    def flush(self) -> None:
        """Acknowledge again to publishers that sent duplicates, and send the queued events into the gossip swarm."""
        for key in self._reack:
            self._topics.send_window_update(self.state, *key)
        self._reack.clear()
        self.feed.flush()

    def tick(self, now: float) -> None:
        """Run the gossip swarm's timed work: membership timeouts, requests for missing events, flow control,
        announcements of newest sequence numbers, and the heartbeat."""
        membership = self.membership
        membership.step(overlay.OverlayTick(), now)
        self._repair_gaps(now)
        self._refill(now)
        for key in self.pacing.check(now):
            self._topics.send_window_update(self.state, *key)
        self.feed.check_progress(now)
        if (handle := membership.handle) is None:
            return
        self.feed.send_due_heads(now)
        if (due := membership.heartbeat.due) is not None and due <= now:
            membership.send_heartbeat(handle, now)

    def _repair_gaps(self, now: float) -> None:
        """Send the requests for missing events that are due, and give up on events that have been missing
        for too long."""
        sequences, directory = self.sequences, self._context.directory
        if (due := sequences.next_due()) is None or due > now:
            return
        for handle in self.handles.values():
            for publisher, epoch, seq in handle.arriving(CHUNK_TIMEOUT):
                sequences.postpone(self.topic, publisher, epoch, seq, now + REPAIR_DELAY)
        for repair in sequences.due_repairs(now):
            key = repair.publisher, repair.epoch
            source, members, hubs = self.membership.repair_sources(key)
            self.repairs.request(key, repair.first, repair.last, source, members, hubs)
            if source is not None and directory.is_managed(source) and not self._cluster.has_other_hubs:
                sequences.keep_asking(self.topic, *key)  # the publisher's response may take long on a slow link
        for item in sequences.expire(now):
            self._accept_ordered(item[0], [item], now)
        for key in [(verdict.author, verdict.epoch) for verdict in sequences.take_changed()]:
            self._announce_lost_tail(key)

    def _refill(self, now: float) -> None:
        """Request from gossip swarm members the events that they have reported and the hub lacks, once the publisher
        has left.

        A publisher that reconnects is the better source, since it has more of its own events.
        """
        directory, repairs = self._context.directory, self.repairs
        for key in repairs.refilling():
            if directory.newest_connection(key[0]) is not None:
                repairs.cancel_refill(key)
            elif directory.has_left(key[0], now):
                repairs.refill(key, self.newest_known(key), now)
            else:
                repairs.postpone_refill(key, now)

    def next_due(self) -> float | None:
        """Return the next time at which `tick` has work to do, or None."""
        membership, gaps_due = self.membership, self.sequences.next_due()
        return earliest(
            membership.overlay.next_due(),
            self.repairs.next_due(),
            self.pacing.next_due(),
            self.feed.next_due(),
            membership.close_at if gaps_due is None else gaps_due,
            membership.heartbeat.due if self.handles else None,
        )


def _consecutive_runs(items: list[Item]) -> Iterator[tuple[int, list[bytes]]]:
    """Split ordered events into runs of consecutive sequence numbers; yield each run's first number and its frames."""
    start = 0
    for end in range(1, len(items) + 1):
        if end == len(items) or items[end][1] != items[end - 1][1] + 1:
            yield items[start][1], [frame for _, _, frame in items[start:end]]
            start = end
