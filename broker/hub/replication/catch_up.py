"""Fills a topic's gaps from other hubs' replays, which keep their order across publishers.

A topic takes one offer at a time, so each event is fetched once. Its usual repairs, which go publisher by publisher,
wait meanwhile. Where the replaying hub lacks events, the replay stops until another hub has sent them or they are lost.
docs/decisions/0051-catching-up-between-hubs.md gives the reasons.
"""

from __future__ import annotations

import logging
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final

from broker.hub.component import Component, Scheduler
from broker.hub.ordering.context import OrderingContext
from broker.hub.ordering.ingress import OrderedIngress
from broker.hub.replication.link_replay import ReplayStep
from broker.hub.session import Session
from broker.hub.store.stored_topic import REPLACED
from broker.hub.topics.lagging import MAX_READ_BYTES, Span
from broker.hub.topics.state import TopicState
from broker.protocol.topics.sequence import MAX_REPAIR_REQUESTS, MAX_TRACKERS
from broker.protocol.topics.tracker import REPAIR_WAITS

__all__ = ["CatchUps"]

log = logging.getLogger("broker.hub")

TIMEOUT: Final = sum(REPAIR_WAITS)
"""Seconds without progress after which a replay, or the events that it lacks, are given up: as long as for any gap."""
REQUEST_INTERVAL: Final = 2.0
"""Seconds between requests for the events that a replay lacks. It is also their timeout once one has passed."""
CHECK_INTERVAL: Final = 0.05
MAX_EXPIRIES: Final = 65_536
"""The most replayed events of a topic whose expiry times wait for a commit. The ttl of further ones starts again."""
MAX_ANSWER_BYTES: Final = 32 * 1024 * 1024
"""The most bytes of answers that wait for one hub. Beyond that its link is closed, and it offers again on the next."""


@dataclass(slots=True)
class _Pause:
    """A page of a replay that waits for the events which its hub lacks. It may have ``room`` more bytes."""

    room: int
    lacking: list[Span] = field(default_factory=list)
    requested: dict[tuple[str, str], tuple[int, float]] = field(default_factory=dict)
    """By sequence, the last number of the latest request, and when to repeat that."""
    events: list[Callable[[], None]] = field(default_factory=list)


@dataclass(slots=True)
class _CatchUp:
    """One topic's offers, as the latest message of each hub. It is the first one's turn."""

    state: TopicState
    progress_at: float
    offers: dict[int, ReplayStep] = field(default_factory=dict)
    source: int | None = None
    """The hub that has been asked to replay."""
    pause: _Pause | None = None
    patience: float = TIMEOUT


@dataclass(slots=True)
class _End:
    """The ``end`` of a replay, and what its chunks say that their sender had."""

    state: TopicState
    message: ReplayStep
    had: dict[tuple[str, str], int] = field(default_factory=dict)


class CatchUps(Component):
    """Answers other hubs' offers to replay a topic, and follows those replays."""

    def __init__(self, context: OrderingContext, scheduler: Scheduler) -> None:
        self._context = context
        self._sessions = context.sessions
        self._scheduler = scheduler
        self._topics: dict[str, _CatchUp] = {}
        self._ends: dict[tuple[int, str], _End] = {}
        """By hub and topic, the ends that wait for more chunks, or for their events to pass the ingress throttle."""
        self._heard_at: dict[int, float] = {}
        self._answers: dict[int, deque[bytes]] = {}
        """By hub, the answers that wait for room in its queue. A hub waits for one before it sends more of a topic."""
        self._answer_bytes = Counter[int]()

    def __contains__(self, topic: str) -> bool:
        return topic in self._topics

    def on_step(self, peer: int, message: ReplayStep, ingress: OrderedIngress | None) -> None:
        """Handle an ``offer``, ``page`` or ``end``. ``ingress`` is None if the topic takes no replays here."""
        now = self._heard_at[peer] = self._context.clock.monotonic()
        self._scheduler.schedule_flush(self)
        if ingress is None:
            self._answer(peer, ReplayStep(message.topic, message.id, "decline"))
            return
        one = self._topics.setdefault(message.topic, _CatchUp(ingress.state, now))
        if message.step == "end":
            end = self._ends.setdefault((peer, message.topic), _End(ingress.state, message))
            end.had = end.had if end.message.id == message.id and len(end.had) < MAX_TRACKERS else {}
            end.had.update(((publisher, epoch), seq) for publisher, epoch, seq in message.had)
            end.state = ingress.state
            end.message = message
        if message.step != "page":
            self._drop_offer(one, peer)
            if message.step == "offer":
                one.offers[peer] = message
        elif peer == one.source:
            one.offers[peer] = message
            one.progress_at = now
            for publisher, epoch, _, last in message.spans + message.expired:
                ingress.mark_outdated((publisher, epoch), last)
            for publisher, epoch, first, last in message.expired:
                ingress.mark_lost((publisher, epoch), first, last)
            self._note_expiries(one.state, message)
            if message.spans:
                one.pause = one.pause or _Pause(2 * MAX_READ_BYTES + self._sessions.max_frame_bytes)
                one.pause.lacking += message.spans[: MAX_TRACKERS - len(one.pause.lacking)]
        if message.step == "end":
            self._finish(peer, message.topic)
        self._advance(one, now)

    def _note_expiries(self, state: TopicState, page: ReplayStep) -> None:
        store = self._context.store
        if not store.policy_for(page.topic, required=True):
            return
        for publisher, epoch, first, last, left in page.expiring:
            if self._context.directory.may_publish(publisher, page.topic):
                seqs = range(max(first, state.ring.newest(publisher, epoch) + 1), last + 1)
                origins = ((publisher, epoch, seq) for seq in seqs[: MAX_EXPIRIES - len(state.expiries)])
                state.expiries |= dict.fromkeys(origins, store.now() + left / 1000)

    def holds(self, peer: int, topic: str, size: int, accept: Callable[[], None]) -> bool:
        """Return whether an event from a hub has to wait. If so, ``accept`` is called in its turn."""
        if (one := self._topics.get(topic)) is None or one.pause is None or peer != one.source or one.pause.room < 0:
            return False
        one.pause.room -= size
        one.pause.events.append(accept)
        return True

    def _advance(self, one: _CatchUp, now: float) -> None:
        """Work through a topic's offers in turn, until one is being replayed. Without any left, end the catch-up."""
        topic = one.state.topic
        ingress = one.state.ingress
        for peer, offer in list(one.offers.items()):
            if is_silent := not one.pause and now > max(one.progress_at, self._heard_at[peer]) + TIMEOUT:
                log.warning(
                    "hub %s has stopped replaying %s, so this hub may order its publishers' events differently",
                    *(self._sessions[peer].label, topic),
                )
            is_open = self._context.topics.by_name.get(topic) is one.state
            if is_open and isinstance(ingress, OrderedIngress) and not is_silent:
                if one.pause and not offer.more and self._settle(one, one.pause, ingress, now):
                    self._resume(one)
                    self._answer(peer, ReplayStep(topic, offer.id, "want"))
                if offer.more or peer == one.source:  # that hub still has its turn
                    return
                if spans := ingress.unreceived():
                    one.source = peer
                    one.progress_at = now
                    self._answer(peer, ReplayStep(topic, offer.id, "want", spans))
                    return
            # Nothing is missing any more, that hub has fallen silent, or the topic cannot take a replay.
            self._answer(peer, ReplayStep(topic, offer.id, "decline"))
            self._drop_offer(one, peer)
        del self._topics[topic]

    def _settle(self, one: _CatchUp, pause: _Pause, ingress: OrderedIngress, now: float) -> bool:
        """Request the events that a replay lacks from whoever may have them, and return whether none is left open."""
        if (lacking := [gap for span in pause.lacking for gap in ingress.gaps_in(span)]) != pause.lacking:
            pause.lacking = lacking
            one.progress_at = now
        if now > one.progress_at + one.patience:
            one.patience = REQUEST_INTERVAL
            for publisher, epoch, first, last in lacking:
                ingress.mark_lost((publisher, epoch), first, last)
            return True
        earliest = {span[:2]: span[2:] for span in reversed(lacking)}  # denials count for one range of a sequence
        for key, (first, last) in islice(earliest.items(), MAX_REPAIR_REQUESTS):
            asked, due = pause.requested.get(key, (0, 0.0))
            if asked != last or now >= max(due, one.progress_at + REQUEST_INTERVAL):
                pause.requested[key] = last, now + REQUEST_INTERVAL
                ingress.request_from_all(key, first, last)
        return not lacking

    def _finish(self, peer: int, topic: str) -> None:
        """Give up on banned publishers, and withdraw the last value if an event that will not come has replaced it."""
        end = self._ends[peer, topic]
        state = end.state
        ingress = state.ingress
        if end.message.more or state.throttled or state.queued:
            return  # the message is incomplete, or events have yet to reach the ring
        del self._ends[peer, topic]
        is_open = self._context.topics.by_name.get(topic) is state
        if is_open and isinstance(ingress, OrderedIngress):
            self._give_up_on_banned(end, ingress)
            self._withdraw_replaced_value(end, ingress)

    def _give_up_on_banned(self, end: _End, ingress: OrderedIngress) -> None:
        """Mark the missing events of banned publishers as lost. This hub refuses them, so waiting would not help."""
        for key in ingress.heads_beyond_ring():
            own_newest = end.state.ring.newest(*key)
            their_newest = end.had.get(key, 0)
            if self._context.directory.is_banned(key[0]) and their_newest > own_newest:
                ingress.mark_lost(key, own_newest + 1, their_newest)

    def _withdraw_replaced_value(self, end: _End, ingress: OrderedIngress) -> None:
        """Stop serving the newest event as the last value if the other hub knows a successor that will not come."""
        state = end.state
        ring = state.ring
        their_last = end.message.last
        if their_last is None:
            return
        own_last = ring.origin_before(ring.next_index)
        they_had_own_last = own_last and own_last.seq <= end.had.get(own_last[:2], 0)
        if ring.next_index and not they_had_own_last:
            return  # this hub's event may be the later one
        publisher, epoch, seq = their_last
        may_publish = self._context.directory.may_publish(publisher, state.topic)
        may_come = may_publish and any(ingress.gaps_in((publisher, epoch, seq, seq)))
        is_lost = ring.newest(publisher, epoch) < seq and not may_come
        is_withdrawn_there = own_last == their_last and end.message.value == "replaced"
        if not (is_lost or is_withdrawn_there):
            return
        was_withdrawn = state.replaced == ring.next_index
        if is_lost or not was_withdrawn:
            # A successor that is no last value any more, as after its ttl, is no loss to a reader of last values.
            state.lost_value = {(publisher, epoch): seq} if end.message.value == "kept" else {}
        state.replaced = ring.next_index
        if state.stored and own_last:  # the commit of the newest event sets ``expires``
            self._context.store.when_stored(partial(self._store_replaced, state))

    def _store_replaced(self, state: TopicState) -> None:
        if state.is_replaced and state.stored and self._context.store.topics.get(state.topic) is state.stored:
            state.stored.expires = REPLACED
            self._context.store.mark_changed(state.stored)

    def _resume(self, one: _CatchUp) -> None:
        pause = one.pause
        one.pause = None
        one.progress_at = self._context.clock.monotonic()
        if pause:
            for accept in pause.events:
                accept()

    def _drop_offer(self, one: _CatchUp, peer: int) -> None:
        if peer == next(iter(one.offers), None):
            one.source = None
            self._resume(one)
        one.offers.pop(peer, None)

    def _answer(self, peer: int, message: ReplayStep) -> None:
        frames = message.chunks(self._sessions.link_frame_limit(self._sessions[peer]))
        if self._answer_bytes[peer] <= MAX_ANSWER_BYTES:
            self._answer_bytes[peer] += sum(map(len, frames))
            self._answers.setdefault(peer, deque()).extend(frames)

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        if self._heard_at.pop(session.peer, None) is not None:
            self._answers.pop(session.peer, None)
            del self._answer_bytes[session.peer]
            self._ends = {key: end for key, end in self._ends.items() if key[0] != session.peer or not end.message.more}
            for one in self._topics.values():
                if one.source == session.peer:
                    one.pause = None  # its events are still missing, and come in order with the next replay
                self._drop_offer(one, session.peer)

    def flush(self, now: float) -> float | None:
        for peer, frames in list(self._answers.items()):
            if frames and self._answer_bytes[peer] > MAX_ANSWER_BYTES:
                frames.clear()
                self._sessions.close_slow_consumer(peer, "it does not read the answers to its offers of replays")
            while frames and not self._sessions.is_congested(peer, 0):
                self._answer_bytes[peer] -= len(frames[0])
                self._sessions.queue(peer, frames.popleft())
        return now + CHECK_INTERVAL if self._topics or self._ends or any(self._answers.values()) else None

    def tick(self, now: float) -> None:
        for peer, topic in list(self._ends):
            self._finish(peer, topic)
        for one in list(self._topics.values()):
            self._advance(one, now)
