"""Restores the order of a gossip topic's events, which reach the hub over several paths, and repairs their gaps.

Every such event passes through one `Sequences`, which also drops duplicates. From there on it is handled like any other
event (topics/topics.py).

A *key* here is a sequence's publisher and epoch. Its *tail* is the known events after the newest that the ring has.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from broker.hub.gossip.context import SwarmContext
from broker.hub.gossip.repairs import Key, RepairRequests
from broker.hub.topics.state import IngressHandler, TopicState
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

    def __init__(self, context: SwarmContext, state: TopicState, touch: Callable[[], None]) -> None:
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
        self._lost_tails: dict[Key, tuple[int, int]] = {}
        """Each sequence's newest accepted and newest known number when the events between were announced as lost."""
        self._reack: dict[Key, None] = {}
        """Each (publisher, epoch) that sent a duplicate event, and so is acknowledged again at the next flush."""

    def _new_sequences(self) -> Sequences[Item]:
        sequences = self._context.make_sequences(since="start", repair_delays={self.topic: REPAIR_DELAY})
        for publisher, epoch, seq in self.state.ring.heads():
            sequences.begin(self.topic, publisher, epoch, seq + 1, self._clock.monotonic())
        return sequences

    def install(self) -> None:
        """Become the handler of the topic's incoming events."""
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
            items = [item]  # it was marked as lost, but no later event has been delivered, so it is still in order
        self._accept_ordered(key, items, now)
        self._touch()

    def _order_run(self, key: Key, first: int, frames: list[bytes], now: float) -> list[Item]:
        """Take consecutive events, and return those that are now in order."""
        check_seq(first + len(frames) - 1, 1)
        self._touch()
        items = [(key, seq, frame) for seq, frame in enumerate(frames, first)]
        return list(self.sequences.on_run(self.topic, *key, first, items, now))

    def on_relayed(self, publisher: str, epoch: str, first: int, frames: list[bytes]) -> None:
        key = (publisher, epoch)
        now = self._clock.monotonic()
        if first > 1 and not (frames and first == self.sequences.next_seq((self.topic, *key))):
            self.mark_lost(key, 1, first - 1)
        if frames:
            ready = self._order_run(key, first, frames, now)
            relayed = sum(seq < first + len(frames) for _, seq, _ in ready)  # the rest have waited for these
            self._accept_ordered(key, ready[:relayed], now, replicated=True)
            self._accept_ordered(key, ready[relayed:], now)

    def on_head(self, publisher: str, epoch: str, seq: int) -> None:
        """Record a trusted announcement of a publisher's newest sequence number, which may reveal a gap."""
        check_seq(seq, 0)
        if seq and self.state.ingress is self:
            self.sequences.on_head(self.topic, publisher, epoch, seq, self._clock.monotonic())
            self._touch()

    def fetch(self, key: Key, seq: int) -> bool:
        if self._cluster.has_other_hubs:  # the log or a link supplies the acknowledged events
            return False
        self.on_head(*key, seq)
        return key in self.heads_beyond_ring()

    def on_publisher_announced(self, peer: int, publisher: str, epoch: str, first: int) -> None:
        now = self._clock.monotonic()
        key = (publisher, epoch)
        self.sequences.begin(self.topic, publisher, epoch, 1 if self._cluster.shares_store else first, now)
        if first > self.newest_known(key):
            self.ack_lost_tail(key, peer)

    def _accept_ordered(self, key: Key, items: list[Item], now: float, *, replicated: bool = False) -> None:
        """Append events that are now in order to the topic's ring buffer. ``replicated`` ones are another hub's."""
        if not items:
            return
        self._announce_lost_start(key, items[0][1])
        for first, frames in _consecutive_runs(items):
            self._before_append(key, first, frames, now)
            self._topics.accept(self.state, *key, first, frames, replicated=replicated)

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

    def lost_beyond_ring(self, key: Key, first: int, last: int) -> list[tuple[int, int]]:
        return self.sequences.lost_between((self.topic, *key), first, last)

    def holds_behind_gap(self, key: Key, first: int, last: int) -> bool:
        return self.sequences.holds_any((self.topic, *key), first, last)

    # -- missing and lost events

    def repair_gaps(self, now: float) -> None:
        """Send the requests for missing events that are due, and give up on events that have been missing
        for too long."""
        sequences = self.sequences
        for repair in sequences.due_repairs(now):
            key = repair.publisher, repair.epoch
            if repair.first in self.state.throttled.get(key, ()):
                sequences.expect(*repair)
            else:
                self._request(key, repair.first, repair.last)
        for item in sequences.expire(now):
            self._accept_ordered(item[0], [item], now)
        for key in [(verdict.author, verdict.epoch) for verdict in sequences.take_changed()]:
            self._announce_lost_tail(key)

    def _request(self, key: Key, first: int, last: int) -> None:
        """Ask whoever may have them for the missing events ``first`` to ``last``."""
        raise NotImplementedError

    def mark_lost(self, key: Key, first: int, last: int) -> None:
        """Give up on a range of events that nobody has any more, and deliver the events that waited behind it."""
        now = self._clock.monotonic()
        self._accept_ordered(key, self.sequences.on_lost(self.topic, *key, first, last, now), now)
        self._announce_lost_tail(key)
        self._touch()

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
        """Tell subscribers, once, if a publisher's newest events are lost, since no later event will reveal that."""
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
