"""Restores the order of a topic's events that reach the hub over several paths, and repairs the gaps among them.

Every such event passes through one `Sequences`, which also drops duplicates. From there on it is handled like any other
event (topics/topics.py). The paths are a swarm (gossip/swarm.py) or the links between hubs (replication/linked.py).

A *key* here is a sequence's publisher and epoch. Its *tail* is the known events after the newest that the ring has.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from broker.hub.ordering.context import OrderingContext
from broker.hub.ordering.repairs import Key, RepairRequests
from broker.hub.store.early import EarlyEvents
from broker.hub.topics.lagging import Span
from broker.hub.topics.state import IngressHandler, TopicState, lost_frame
from broker.protocol.topics.positions import check_seq
from broker.protocol.topics.sequence import MAX_TRACKERS, Sequences

__all__ = ["REPAIR_DELAY", "Item", "OrderedIngress"]

Item = tuple[Key, int, bytes]
"""One event, as ((publisher, epoch), sequence number, encoded frame)."""

REPAIR_DELAY: Final = 0.25
"""Seconds that the hub waits before it requests events that are missing from a topic. Events have several paths, so
most gaps close by themselves."""


class OrderedIngress(IngressHandler):
    """Orders one topic's incoming events, requests the missing ones, and reports those that are lost.

    ``touch`` schedules a `flush`, after which the owner must call `repair_gaps` when ``sequences`` is next due.
    """

    def __init__(self, context: OrderingContext, state: TopicState, touch: Callable[[], None]) -> None:
        self._context = context
        self.state = state
        self._touch = touch
        self._topics = context.topics
        self._cluster = context.cluster
        self._clock = context.clock
        self.topic = state.topic
        self._max_sequences = state.ring.sequences.limits.current
        self.sequences = self._new_sequences()
        self.repairs = RepairRequests(self.topic, context.send_repair_request, self._max_sequences)
        self._acked_early: dict[Key, int] = {}
        """The sequence number up to which the hub acknowledges each publisher's events even though some of them are
        still missing, by (publisher, epoch).

        The publisher has sent all that it has up to that number, so it need not wait for the missing ones.
        """
        self._lost_tails: dict[Key, tuple[int, int]] = {}
        """Each sequence's newest accepted and newest known number when the events between were announced as lost."""
        self._outdated: dict[Key, int] = {}
        """The number up to which another hub has had each sequence and could no longer replay it."""
        self._early = EarlyEvents(context.store, self.topic)
        self._reack: dict[Key, None] = {}
        """Each (publisher, epoch) that sent a duplicate event, and so is acknowledged again at the next flush."""

    def _new_sequences(self) -> Sequences[Item]:
        sequences = self._context.make_sequences(since="start", repair_delays={self.topic: REPAIR_DELAY})
        for publisher, epoch, seq in self.state.ring.heads():
            sequences.begin(self.topic, publisher, epoch, seq + 1, self._clock.monotonic())
        return sequences

    def install(self) -> None:
        """Become the handler of the topic's incoming events, and continue any repairs of the previous one."""
        if isinstance(previous := self.state.ingress, OrderedIngress):
            self.sequences = previous.sequences
            self.repairs = previous.repairs
            self._outdated = previous._outdated
            self._acked_early = previous._acked_early
            self._early = previous._early
            self._reack = previous._reack
            self._lost_tails = previous._lost_tails
        else:
            self.sequences = self._new_sequences()
        self._topics.set_ingress(self.state, self)
        self._touch()

    # -- incoming events

    def _drop_duplicate(self, key: Key, seq: int, frame: bytes) -> bool:
        """Return whether an event from its publisher is a duplicate. If so, count it and acknowledge it again."""
        if seq > self.state.ring.newest(*key):
            return False
        self._topics.accept(self.state, *key, seq, [frame])  # the ring counts it as a duplicate, and drops it
        self._reack[key] = None
        self._touch()
        return True

    def _order(self, key: Key, seq: int, frame: bytes, now: float) -> None:
        """Accept an event from its publisher, or hold it until the earlier ones have come."""
        item = (key, seq, frame)
        items = self.sequences.on_event(self.topic, *key, seq, item, now)
        if not items and self._tail_is_lost(key):
            if seq <= self._outdated.get(key, 0):  # another hub has had it and can no longer replay it
                self._acknowledge(key, seq)
            else:
                items = [item]  # it was marked as lost, but no later event has been delivered, so it is still in order
        self._accept_ordered(key, items, now)
        self._ack_waiting(key)
        self._touch()

    def on_relayed(self, hub: int | None, publisher: str, epoch: str, first: int, frames: list[bytes]) -> None:
        """Accept consecutive events from another hub's connection or, if ``hub`` is None, from a shared log."""
        key = (publisher, epoch)
        now = self._clock.monotonic()
        check_seq(first + len(frames) - 1, 1)
        items = [(key, seq, frame) for seq, frame in enumerate(frames, first)]
        ready = list(self.sequences.on_run(self.topic, *key, first, items, now))
        self._accept_ordered(key, ready or (items if first in self._recoverable(key)[:1] else []), now)
        self._ack_waiting(key)
        self._touch()

    def on_logged(self, publisher: str, epoch: str, first: int, frames: list[bytes]) -> None:
        if first > 1:
            self.mark_lost((publisher, epoch), 1, first - 1)
        if frames:
            self.on_relayed(None, publisher, epoch, first, frames)

    def on_head(self, publisher: str, epoch: str, seq: int) -> None:
        """Record a trusted announcement of a publisher's newest sequence number, which may reveal a gap."""
        check_seq(seq, 0)
        if seq and self.state.ingress is self:
            self.sequences.on_head(self.topic, publisher, epoch, seq, self._clock.monotonic())
            self._touch()

    def fetch(self, key: Key, seq: int) -> bool:
        if self._cluster.has_other_hubs:  # they supply acknowledged events, in an order that a repair would upset
            return False
        self.on_head(*key, seq)
        return key in self.heads_beyond_ring()

    def on_publisher_announced(self, peer: int, publisher: str, epoch: str, first: int) -> None:
        now = self._clock.monotonic()
        key = (publisher, epoch)
        self.sequences.begin(self.topic, publisher, epoch, 1 if self._cluster.shares_store else first, now)
        if first > self.newest_known(key):
            self.ack_lost_tail(key, peer)

    def _accept_ordered(self, key: Key, items: list[Item], now: float) -> None:
        """Append events that are now in order to the topic's ring buffer."""
        if not items:
            return
        self._announce_lost_start(key, items[0][1])
        for first, frames in _consecutive_runs(items):
            self._before_append(key, first, frames, now)
            self._topics.accept(self.state, *key, first, frames)
        self._early.discard_through(key, items[-1][1])

    def _before_append(self, key: Key, first: int, frames: list[bytes], now: float) -> None:
        """Handle consecutive events that are about to be appended."""

    def on_accepted_earlier(self, key: Key, seq: int) -> None:
        now = self._clock.monotonic()
        self._accept_ordered(key, self.sequences.begin_after(self.topic, *key, seq, now), now)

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

    def live_starts(self) -> dict[Key, int]:
        may_publish = self._context.directory.may_publish
        return {
            key: 1 + (min(known, self._outdated.get(key, 0)) if may_publish(key[0], self.topic) else known)
            for key, known in self.heads_beyond_ring().items()
        }

    def lost_beyond_ring(self, key: Key, first: int, last: int) -> list[tuple[int, int]]:
        return self.sequences.lost_between((self.topic, *key), first, last)

    def holds_behind_gap(self, key: Key, first: int, last: int) -> bool:
        return self.sequences.holds_any((self.topic, *key), first, last)

    def on_events_expected(self, key: Key, seq: int) -> None:
        """Send a publisher's newest sequence number to the other hubs, which may have missed its events."""
        self._context.send_head_to_hubs(self.topic, *key, seq)

    # -- missing and lost events

    def on_hub_connected(self, now: float) -> None:
        """Request the topic's missing events again, since another hub that may have them has connected."""
        self.sequences.on_resubscribe(now)
        self._touch()

    def repair_gaps(self, now: float) -> None:
        """Send the requests for missing events that are due, and give up on events that have been missing
        for too long."""
        sequences = self.sequences
        for repair in sequences.due_repairs(now):
            key = repair.publisher, repair.epoch
            if self.is_left_to_replay(key, repair.last) or repair.first in self.state.throttled.get(key, ()):
                sequences.expect(*repair)
            else:
                self._request(key, repair.first, repair.last)
        for item in self._give_up(sequences.expire, now):
            self._accept_ordered(item[0], [item], now)
        for key in [(verdict.author, verdict.epoch) for verdict in sequences.take_changed()]:
            self._announce_lost_tail(key)

    def is_left_to_replay(self, key: Key, last: int) -> bool:
        """Return whether a gap that ends at ``last`` waits for another hub's replay, which a repair would overtake.

        It does unless that would hold up a publisher at this hub: one with later or unacknowledged events.
        """
        if not self._context.is_catching_up(self.state):
            return False
        if self.state.publishers.get(key) not in self._context.sessions:
            return True
        _, acked_elsewhere, _ = self.state.announced.get(key, (0, 0, 0))
        return self.newest_known(key) <= min(last, acked_elsewhere)

    def _request(self, key: Key, first: int, last: int) -> None:
        """Ask whoever may have them for the missing events ``first`` to ``last``."""
        raise NotImplementedError

    def request_from_all(self, key: Key, first: int, last: int) -> None:
        """Ask for missing events everyone who must lack them before they count as lost."""
        context = self._context
        owner = self.state.publishers.get(key)
        peers = [owner] if owner is not None and context.directory.can_gossip(owner) else []
        for peer in peers + [hub.peer for hub in context.sessions.hubs()]:
            if not peers:  # two hubs that lack the same events would wait for each other's denial
                context.sessions.queue(peer, lost_frame(self.topic, *key, first, last))
            self.repairs.request(key, first, last, None, (), [peer])

    def mark_outdated(self, key: Key, last: int) -> None:
        """Keep a publisher's events up to ``last``, once they are lost, from becoming the newest if it resends them."""
        self._outdated[key] = max(last, self._outdated.pop(key, 0))
        if len(self._outdated) > MAX_TRACKERS:
            del self._outdated[next(iter(self._outdated))]

    def gaps_in(self, span: Span) -> Iterator[Span]:
        """Yield the parts of a range that are missing, each from its first event that is not throttled."""
        key = span[:2]
        verdict = self.sequences.verdict(self.topic, *span[:2])
        if not verdict:
            return
        for first, last in verdict.missing:
            first, last = max(first, span[2]), min(last, span[3])
            while first <= last and first in self.state.throttled.get(key, ()):
                first += 1
            if first <= last:
                yield *key, first, last

    def unreceived(self) -> tuple[Span, ...]:
        """Return for each sequence the range from the first to the last event that a replay could still supply."""
        gaps = (list(self.gaps_in((*key, 1, known))) for key, known in self.heads_beyond_ring().items())
        allowed = (key for key in self.state.announced if self._context.directory.may_publish(key[0], self.topic))
        tails = [(*key, seqs[0], seqs[-1]) for key in allowed if (seqs := self._recoverable(key))]
        return (*((*one[0][:3], one[-1][3]) for one in gaps if one), *tails)

    def _recoverable(self, key: Key) -> range:
        """Return a sequence's newest events if they were given up, as when the only hub that has them was away."""
        if key not in self.state.announced or self._cluster.shares_store or not self._tail_is_lost(key):
            return range(0)
        return range(max(self.state.ring.newest(*key), self._outdated.get(key, 0)) + 1, self.newest_known(key) + 1)

    def mark_lost(self, key: Key, first: int, last: int) -> None:
        """Give up on a range of events that nobody has any more, and deliver the events that waited behind it."""
        now = self._clock.monotonic()
        self._accept_ordered(key, self._give_up(self.sequences.on_lost, self.topic, *key, first, last, now), now)
        self._announce_lost_tail(key)
        self._touch()

    def _give_up(self, step: Callable[..., list[Item]], *arguments: object) -> list[Item]:
        """Run a step that may declare events lost. Log readers are told, since another hub's log may have had them."""
        before = self.sequences.never_arrived
        ready = step(*arguments)
        if self.sequences.never_arrived > before and self._cluster.has_other_hubs and not self._cluster.shares_store:
            self._topics.record_gap(self.state)
        return ready

    def close_gaps(self) -> None:
        """Mark the open gaps as lost, so that the events behind them are delivered: their publishers are waiting for an
        acknowledgement."""
        for verdict in self.sequences.verdicts():
            for first, last in verdict.missing:
                if last < verdict.known:
                    self.mark_lost((verdict.author, verdict.epoch), first, last)

    def _tail_is_lost(self, key: Key) -> bool:
        """Return whether the newest known events of a publisher and epoch have been marked as lost."""
        verdict = self.sequences.verdict(self.topic, *key)
        accepted = self.state.ring.newest(*key) or self.state.forgotten.get(key, 0)
        return verdict is not None and not verdict.missing and verdict.known > accepted

    def ack_lost_tail(self, key: Key, peer: int) -> None:
        """Acknowledge a publisher's newest events if they are marked as lost, so that its connection ``peer`` stops
        waiting."""
        if self._tail_is_lost(key):
            self._context.send_ack(peer, self.topic, key[1], self.newest_known(key))

    def _announce_lost_tail(self, key: Key) -> None:
        """Tell stream subscribers and other hubs if a publisher's newest events are lost, since no later event will
        reveal that. Each loss is announced once, or two hubs would answer each other's announcements for ever."""
        if not self._tail_is_lost(key):
            return
        newest = self.state.ring.newest(*key)
        known = self.newest_known(key)
        if self._lost_tails.get(key) == (newest, known) and key in self.state.announced:
            return
        self._lost_tails[key] = newest, known
        if len(self._lost_tails) > MAX_TRACKERS:
            del self._lost_tails[next(iter(self._lost_tails))]
        self._announce_lost_start(key, known + 1)
        self._topics.skip_to(self.state, *key, known)
        self.on_events_expected(key, known)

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

    def on_repair_requested(self) -> None:
        self._context.totals.repairs_served += 1

    def on_repair_cache_hit(self) -> None:
        self._context.totals.repairs_merged += 1

    # -- acknowledgements

    def ack_past_gap(self, key: Key, first: int, last: int) -> None:
        """Acknowledge a publisher's later events although its events ``first`` to ``last`` are missing, because it
        cannot resend those.

        Another hub may still have the missing events, so this hub does not deliver the later ones yet. The
        acknowledgement spares the publisher that wait, unless a shared log is about to supply them.
        """
        if self.state.stored and self._cluster.shares_store:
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
            del self._acked_early[key]  # the gap has closed, so ordinary acknowledgements take over
            return
        waiting = self.sequences.held_run(self.topic, *key, seq + 1, self.newest_known(key))
        self._acked_early[key] = seq = seq + len(waiting)
        if not self.state.stored:
            self._acknowledge(key, seq)
        elif waiting or force:
            self._early.put(waiting)
            self._context.store.when_stored(lambda: self._acknowledge(key, seq))

    def _acknowledge(self, key: Key, seq: int) -> None:
        if (peer := self.state.publishers.get(key)) is not None:
            self._context.send_ack(peer, self.topic, key[1], seq)

    def flush(self) -> None:
        """Acknowledge again to publishers that sent duplicates."""
        for key in self._reack:
            self._topics.repeat_ack(self.state, *key)
        self._reack.clear()


def _consecutive_runs(items: list[Item]) -> Iterator[tuple[int, list[bytes]]]:
    """Split ordered events into runs of consecutive sequence numbers; yield each run's first number and its frames."""
    start = 0
    for end in range(1, len(items) + 1):
        if end == len(items) or items[end][1] != items[end - 1][1] + 1:
            yield items[start][1], [frame for _, _, frame in items[start:end]]
            start = end
