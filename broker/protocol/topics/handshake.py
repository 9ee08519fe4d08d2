"""The handshake in which the hub tells a subscription where it starts, so that the subscription can later tell that it
missed nothing (the verdict ``complete``).

A subscriber can see a gap in a sequence by itself. Only the hub can tell it where each sequence starts, and which
sequences it has not heard of at all. So every subscribe or resume request carries a tag, and the hub replies to that
tag with ``topic.begin``: the start and the newest number of each relevant sequence, and a watermark.

A watermark is a hub-wide counter. A subscriber that holds one has been told of everything that the hub had at that
point. It sends the watermark when it reconnects, and the hub lists the sequences that have changed since, or replies
that it cannot tell (unknown history).

Invariants:
1. No event of a topic is accepted before the hub has replied for a pattern that matches the topic. Until then, events
   of that topic on the connection were sent for other subscriptions of the same spoke.
2. The verdict is never ``complete`` before the first reply, while a request is unanswered, while the hub is
   disconnected, or while the subscription is paused.
3. Once the hub has reported unknown history, the verdict is never ``complete`` again.
4. A watermark is adopted only when no request is unanswered. Of several replies, the lowest watermark counts.
5. While events of sequences that a reply did not list are on their way, the verdict is not ``complete`` and the
   watermark does not advance, since no gap shows that they are missing.
6. A reply may leave out the sequences of departed publishers. The hub names each (``topic.starts``) before it sends
   anything else about it, and the subscription marks its positions as compact whenever it resubscribes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from dataclasses import replace
from enum import Enum
from itertools import islice
from typing import Any, Final, Generic, NamedTuple, TypeVar

from broker.protocol.topics.patterns import matches
from broker.protocol.topics.positions import (
    BACKLOG_KEY,
    COMPACT_KEY,
    WATERMARKS_KEY,
    SequenceStart,
    Since,
    iter_positions,
    set_watermark,
    without_extra_epochs,
)
from broker.protocol.topics.sequence import MAX_TRACKERS, Key, Sequences
from broker.protocol.topics.times import StartTime
from broker.protocol.topics.verdict import Verdict, combined_status

__all__ = [
    "CONFIRMED",
    "END_WITHHOLDING",
    "UNKNOWN_HISTORY_REASONS",
    "VALUES_DELETED",
    "WITHHELD",
    "Handshake",
    "HubWatermark",
    "Phase",
    "ReplyOutcome",
]

VALUES_DELETED: Final = "values_deleted"
"""The reason code for a start at the last values, of which the limits of the hub's store have deleted some."""

WITHHELD: Final = "withheld"
"""The code for a subscription that starts without some last values, because they are from before a restore."""
END_WITHHOLDING: Final = "publish them again, or release them with `broker group TICKET --accept-loss`"

UNKNOWN_HISTORY_REASONS: Final = {
    "life": (
        "the hub was killed or replaced, or the spoke has moved to another hub, so a publisher that was active only in "
        "between may have gone unnoticed"
    ),
    "forgot": "the hub lacks part of its history: it was restarted or restored, or had too many publishers or topics",
    "removed": "events from after the time in since may have been removed, or were not stored",
    "trimmed": "retention has removed events, and the hub cannot tell which of them the saved positions had passed",
    VALUES_DELETED: "the hub has deleted last values because its store was full or it had too many topics",
    WITHHELD: f"the hub's store was restored, so it withholds last values that may be out of date; {END_WITHHOLDING}",
    "refused": "the hub has refused a pattern",
    "not_copied": "events at another hub may not reach this hub: its retention rules exclude a subscribed topic",
    "plain": "this hub does not report where sequences start",
}
"""Explanations of why a subscription cannot tell whether it missed events (the verdict ``unknown``), keyed by the
reason code in the ``gap`` field of ``topic.begin``."""

_OWN_REASONS: Final = {
    "start": "the subscription could not learn where a publisher's sequence starts",
    "forgotten": "the subscription has met more publishers than it can remember",
}
"""Explanations of the causes of ``unknown`` that the subscription finds itself, keyed by `Sequences.doubt`."""

T = TypeVar("T")


class Phase(Enum):
    """How much the hub has confirmed about where a subscription starts. A reconnect never takes it back.

    The transitions are ``UNCONFIRMED -> PARTLY_CONFIRMED -> CONFIRMED``, where the middle step may be skipped, and
    ``UNCONFIRMED -> ASSUMED -> CONFIRMED``.
    """

    UNCONFIRMED = "unconfirmed"
    """The hub has not answered any subscribe request yet, so the subscription accepts no event."""
    PARTLY_CONFIRMED = "partly confirmed"
    """The subscription's patterns were sent in several subscribe requests, and the hub has answered only
    some of them."""
    ASSUMED = "assumed"
    """The hub has only the base protocol and does not report where a subscription starts, so each publisher's events
    are counted from the first one seen."""
    CONFIRMED = "confirmed"
    """The hub has confirmed where the subscription starts, for all its patterns."""


CONFIRMED: Final = Phase.CONFIRMED
"""A module-level alias of `Phase.CONFIRMED`, the state in which the hub has confirmed where a subscription starts.

It is checked for every batch of events, and enum attribute lookups are slow.
"""


class HubWatermark(NamedTuple):
    """A value of the hub-wide counter from which a subscriber resumes (a watermark), with the hub that issued it.

    ``hub`` is that hub's NodeId, and ``incarnation`` the id of its unbroken history.
    """

    hub: str
    incarnation: str
    number: int


class ReplyOutcome(NamedTuple):
    """The changes that a subscription must apply after the hub has fully answered one of its subscribe requests."""

    changed: list[Key]
    """The (topic, publisher, epoch) of each publisher whose delivery state has changed now that the hub has replied.

    Gossip had announced their newest sequence numbers earlier, and those could not be applied before the reply.
    """
    checkpoint: HubWatermark | None
    """The value of the hub-wide counter (watermark) from which a restarted program could resume the subscription, or
    None.

    It may be saved only once the program has read all events queued so far.
    """


def _is_main(positions: Any, topic: str, publisher: str, epoch: str) -> bool:
    """Return whether an epoch is its publisher's main entry in saved positions."""
    return epoch in positions[topic].get(publisher, ())


class Handshake(Generic[T]):
    """The state machine that tracks one subscription's subscribe requests, and what the hub has confirmed about where
    it starts.

    Args:
        patterns: The subscription's patterns.
        since: Where the subscription was asked to start.
        sequences: The subscription's sequence trackers, which this object tells where sequences start.
        gossip_topics: The topics that currently arrive by gossip. The caller may change the container.
    """

    def __init__(
        self, patterns: tuple[str, ...], since: Since, sequences: Sequences[T], gossip_topics: Collection[str] = ()
    ) -> None:
        self._patterns = patterns
        self._sequences = sequences
        self._gossip_topics = gossip_topics
        self.since = without_extra_epochs(since) if isinstance(since, Mapping) else since
        """Where the subscription was asked to start (its ``since`` argument), in the form that is sent to the hub."""
        self.phase = Phase.UNCONFIRMED
        self.open_requests: set[str] = set()
        """The ids (tags) of the subscribe and resume requests that the hub has not answered on the current
        connection."""
        self.unlisted: set[str] = set()
        """The tags of the answered requests for which the hub is still sending events of sequences that it did not
        list."""
        self.unconfirmed_patterns: dict[str, str] = {}
        """The patterns for which the hub has not confirmed where the subscription starts, each with the id of the first
        subscribe request for it."""
        self.watermarks: dict[str, tuple[str, int]] = (
            dict(since.get(WATERMARKS_KEY, {})) if isinstance(since, Mapping) else {}
        )
        """The latest resume point (watermark) that each hub has given the subscription, as NodeId to (incarnation id,
        counter)."""
        self._saved_end = self.watermarks.pop(BACKLOG_KEY, None)
        """The end of the backlog in which ``since`` was saved, if it has one."""
        saved = iter_positions(since) if self._saved_end and isinstance(since, Mapping) else ()
        self._maybe_unread = [(topic, *at[:2]) for topic, at in saved if not at.seq or _is_main(since, topic, *at[:2])]
        self._adopted: HubWatermark | None = None
        self._deferred: HubWatermark | None = None
        """The adopted watermark, if a program could not save it yet because events were missing."""
        self.unknown_reason = ""
        """The explanation of why the subscription cannot tell whether it missed events, or an empty string.

        Once it is set, the verdict is never ``complete`` again.
        """
        self._values_reason = ""
        """The explanation of `VALUES_DELETED`, if reported. It casts no doubt on where sequences start."""
        self.replayed_up_to: dict[Key, int] = {}
        """The sequence number of the last past event that the hub replays to this subscription, by (topic, publisher,
        epoch).

        Publishers of which nothing is replayed have no entry.
        """
        self._backlog_ends: dict[str, list[tuple[Key, int]]] = {}
        """If ``since`` is a number, the entries of `replayed_up_to` that may not have been reached, by topic."""
        self._lowest_reply: HubWatermark | None = None
        """The lowest resume point (watermark) in the hub's replies so far, while other subscribe requests are still
        unanswered."""
        self._heads_at_restore: dict[Key, int] | None = None
        """The newest sequence numbers that were known when the hub said that its store has lost events, if so."""
        self._withheld: dict[Key, int] = {}
        """The numbers of the last values that the hub has withheld, and has not released yet."""
        self._early_heads: dict[Key, int] = {}
        """The publishers' newest sequence numbers that gossip announced before the hub confirmed where the subscription
        starts in their topic."""

    # Queries.

    @property
    def has_start(self) -> bool:
        """Whether the subscription knows, for at least one pattern, where it starts."""
        return self.phase is not Phase.UNCONFIRMED

    @property
    def is_refused(self) -> bool:
        """Whether the hub's reply says that it has refused a pattern. The error that ends the subscription travels on
        another stream, and may arrive later."""
        return self.unknown_reason == UNKNOWN_HISTORY_REASONS["refused"]

    @property
    def lasting_reason(self) -> str:
        """The reason why the verdict can never be ``complete`` again, or an empty string."""
        return self.unknown_reason or self._values_reason or _OWN_REASONS.get(self._sequences.doubt, "")

    def why(self, verdict: Callable[[], str]) -> str:
        """Return the reason for the verdict ``unknown``, also if that only lasts until parked gaps are repaired."""
        if self.lasting_reason or not self._sequences.parked_summary.forgotten:
            return self.lasting_reason
        return _OWN_REASONS["forgotten"] if verdict() == "unknown" else ""

    def accepts(self, topic: str) -> bool:
        """Return whether the subscription knows where it starts in ``topic``, and so may take its events."""
        if self.phase is Phase.UNCONFIRMED:
            return False
        if not self.unconfirmed_patterns:
            return True
        return any(matches(pattern, topic) for pattern in self._patterns if pattern not in self.unconfirmed_patterns)

    def needs_stream(self, topic: str) -> bool:
        """Return whether a topic is still being replayed from a number. That is no point in the hub's order: an event's
        predecessor can lie before the start although older events are due, so gossip could overtake those."""
        ends = self._backlog_ends.get(topic)
        while ends and self._sequences.next_seq(ends[-1][0]) > ends[-1][1]:
            ends.pop()
        return bool(ends)

    def is_pending(self, *, connected: bool, paused: bool) -> bool:
        """Return whether the hub may have events that the subscription does not know about yet.

        That is the case while the spoke is not ``connected``, while a subscribe request is unanswered, and while the
        subscription is ``paused`` because its queue is full.
        """
        return not connected or bool(self.open_requests or self.unlisted) or not self.has_start or paused

    def verdicts(self) -> list[Verdict]:
        """Return the subscription's delivery report for each topic, publisher and epoch that it tracks.

        Events that the hub did not number are always ``unsure``. After a restore, so is a sequence until it continues,
        since only a later number shows whether its end was lost. One that was not tracked then stays unsure, because
        its later numbers may be a replay.
        """
        heads = self._heads_at_restore

        def is_sure(one: Verdict) -> bool:
            key = one.topic, one.author, one.epoch
            return bool(one.author) and (heads is None or one.known > heads.get(key, one.known))

        return [one if is_sure(one) else replace(one, unsure=True) for one in self._sequences.verdicts()]

    def status(self, *, connected: bool, paused: bool) -> str:
        """Return whether the subscription as a whole has missed events, as a verdict such as ``complete`` or
        ``pending``."""
        return combined_status(
            self.verdicts(),
            self._sequences.parked_summary,
            pending=self.is_pending(connected=connected, paused=paused),
            unsure=bool(self.lasting_reason),
        )

    def subscribe_position(self, *, exact: bool = False, settle: bool = False) -> tuple[Any, bool]:
        """Return where the hub should start or resume this subscription, as the ``since`` and ``again`` fields of a
        subscribe request.

        This is only for hubs that report where subscriptions start. ``again`` marks a resume: the hub then lists only
        the publishers with changes since the subscription's watermark (the hub-wide counter from which it resumes). A
        resume also carries the sequence numbers reached in topics that arrive by gossip, because the hub does not see
        what was received there, and in those with gaps, which may lie before the watermark. With ``exact`` it carries
        all topics'. A ``settle`` leaves out those with gaps: they would make the hub list every departed publisher.
        """
        if self.has_start:
            watermarks = self.watermarks
            if (reply := self._lowest_reply) is not None:  # the other replies arrive before the one to this request
                watermarks = {reply.hub: (reply.incarnation, reply.number), **watermarks}
            watermarks = {hub: one for hub, one in watermarks.items() if hub != COMPACT_KEY}
            if self._sequences.is_abridged:
                watermarks[COMPACT_KEY] = COMPACT_KEY, 1
            topics = None if exact else {*self._gossip_topics, *(() if settle else self._sequences.topics_with_gaps())}
            positions = self._sequences.positions(topics=topics)
            return {**positions, WATERMARKS_KEY: watermarks}, True
        if isinstance(self.since, StartTime):
            return self.since.to_wire(), False
        end = {BACKLOG_KEY: self._saved_end} if self._saved_end else {}
        return ({WATERMARKS_KEY: self.watermarks | end} if self.watermarks else self.since), False

    def add_backlog_end(self, positions: dict[str, dict[str, tuple[str, int]]], unread: Mapping[Key, int]) -> None:
        """Add the entry `BACKLOG_KEY` to positions that a program saves, if it holds and may be needed."""
        end = self._adopted
        watermarks = positions.get(WATERMARKS_KEY)
        if end and watermarks and watermarks.get(end.hub) != end[1:] and not self.lasting_reason:
            begun = (key for key, seq in self._sequences.unfinished(unread).items() if seq > 1)
            if without_extra_epochs(positions) != positions and all(_is_main(positions, *key) for key in begun):
                watermarks[BACKLOG_KEY] = self._scope(end), end.number

    def has_read_expired(self, reply: HubWatermark, listed: set[Key]) -> bool:
        """Return whether the program had read the sequences of its backlog that a reply no longer lists."""
        end = self._saved_end
        return end is not None and end[0] == self._scope(reply) and listed.issuperset(self._maybe_unread)

    def _scope(self, watermark: HubWatermark) -> str:
        """Return an id of the history and the patterns for which the end of a backlog holds."""
        return f"{watermark.incarnation}/{hashlib.sha256(ascii(sorted(self._patterns)).encode()).hexdigest()[:16]}"

    # Requests.

    def open_request(self, tag: str, patterns: Iterable[str]) -> None:
        """Record that a subscribe or resume request for ``patterns`` was sent with ``tag``."""
        self.open_requests.add(tag)
        self._sequences.on_request()
        if not self.has_start:
            self.unconfirmed_patterns = dict.fromkeys(patterns, tag) | self.unconfirmed_patterns

    def close_request(self, tag: str) -> None:
        """Record that the last part of the hub's reply to the subscribe or resume request ``tag`` has arrived. Call
        `on_reply` next."""
        self.open_requests.discard(tag)
        self.unconfirmed_patterns = {
            pattern: first_tag for pattern, first_tag in self.unconfirmed_patterns.items() if first_tag != tag
        }

    def cancel_requests(self) -> set[str]:
        """Stop waiting for the hub's replies to subscribe requests because the subscription ends, and return the tags
        of the open requests."""
        tags = self.open_requests
        self.open_requests = set()
        return tags

    def on_connected(self) -> None:
        """Forget the subscribe requests of the previous connection, which the hub will never answer."""
        if self._lowest_reply and not (self.watermarks or self.unconfirmed_patterns):
            # Every pattern has its start, and only a later request, such as one to settle, was open.
            self.phase = CONFIRMED
            self._adopt(self._lowest_reply)
        self.open_requests.clear()
        self.unlisted.clear()
        self.unconfirmed_patterns.clear()

    def on_resubscribe(self, now: float, *, reconnected: bool) -> None:
        """Prepare the subscription for the hub to resend the events that it missed, on a new connection
        (``reconnected``) or on the same one."""
        if reconnected:
            self._lowest_reply = None
        self._sequences.on_resubscribe(now, reconnected=reconnected)

    # Messages from the hub and the swarm.

    def on_plain_hub(self) -> None:
        """Record that the hub does not report where a subscription starts, so the subscription can never be sure that
        it missed nothing."""
        if not self.has_start:
            self.phase = Phase.ASSUMED
        self._sequences.on_hub_caught_up(0.0)  # such a hub never says when a replay has ended
        self.on_unknown_history("plain")

    def on_unknown_history(self, code: str) -> None:
        """Record that the hub cannot tell whether events were missed, so the verdict can no longer be ``complete``.

        ``code`` is a key of `UNKNOWN_HISTORY_REASONS`; any other counts as "forgot". Only the first reason is kept.
        """
        if code == VALUES_DELETED:
            self._values_reason = UNKNOWN_HISTORY_REASONS[code]
        elif not self.unknown_reason:
            self.unknown_reason = UNKNOWN_HISTORY_REASONS.get(code, UNKNOWN_HISTORY_REASONS["forgot"])

    def on_restored(self) -> None:
        """Record that the hub's store has lost events, which may have been the last ones of any sequence."""
        self._heads_at_restore = {(one.topic, one.author, one.epoch): one.known for one in self._sequences.verdicts()}

    def on_withheld(self, values: Iterable[tuple[str, str, str, int]]) -> None:
        """Record last values that the subscription starts without, because they are from before a restore."""
        for topic, publisher, epoch, seq in islice(values, MAX_TRACKERS - len(self._withheld)):
            self._withheld[topic, publisher, epoch] = seq

    def on_released(self, now: float) -> list[str]:
        """Make the withheld values missing events, unless newer ones have replaced them. Return their topics."""
        withheld, self._withheld = self._withheld, {}
        return self._sequences.start_earlier(withheld, now) if withheld else []

    def on_start(self, topic: str, start: SequenceStart, now: float, *, is_reply: bool, asked: bool) -> list[T] | None:
        """Apply the hub's statement of the first and newest sequence number that the subscription should get from one
        publisher.

        Args:
            is_reply: The statement answers a request of this subscription. Otherwise it was sent to all.
            asked: The statement answers a repair request for earlier events of the sequence.
        Returns:
            The events that can be delivered now, or None if the statement was meant for other subscriptions.
        """
        if not (is_reply or self.accepts(topic)):
            return None
        if self.unlisted and start.first > 1 and not (is_reply or asked or self._sequences.verdict(topic, *start[:2])):
            return None  # the hub may have forgotten this sequence, and still be about to send its earlier events
        confirmed = self.phase is CONFIRMED
        # A reply that is still to come may report unknown history, so until it arrives we assume that it will.
        before_reply = confirmed and not is_reply and bool(self.open_requests)
        ready = self._sequences.on_start(
            topic,
            *start,
            now,
            # A hub that has no memory of this subscriber does not send the missed events unless it is asked to.
            in_transit=is_reply and self.unknown_reason != UNKNOWN_HISTORY_REASONS["life"],
            new=not (is_reply and confirmed),
            missed=self.has_start and (before_reply or bool(self.unknown_reason)),
            asked=asked,
        )
        if is_reply and not confirmed and start.first <= start.newest and len(self.replayed_up_to) < MAX_TRACKERS:
            self.replayed_up_to[topic, start.publisher, start.epoch] = start.newest
            if isinstance(self.since, int):
                self._backlog_ends.setdefault(topic, []).append(((topic, *start[:2]), start.newest))
        return ready

    def on_unsure_starts(self, keys: Iterable[Key]) -> bool:
        """Apply the hub's warning that it cannot count the losses of some sequences, and return whether it matters."""
        return self._sequences.on_unsure_starts(keys)

    def on_reply(
        self, watermark: HubWatermark, listed: Container[Key], now: float, *, unknown_history: bool
    ) -> ReplyOutcome:
        """Process the end of the hub's reply to a subscribe request, which confirms where the subscription starts.

        Args:
            watermark: The hub-wide counter from which the subscription can later resume.
            listed: The (topic, publisher, epoch) keys that the reply named.
            unknown_history: The hub cannot tell what was missed, so the status of all other publishers becomes
                ``unknown``.
        """
        if unknown_history:
            self._sequences.doubt_all(listed)
        if not self.has_start:
            self.phase = Phase.PARTLY_CONFIRMED
            self._sequences.expect_starts()
        early_heads = self._early_heads
        self._early_heads = {}
        changed = [key for key, seq in early_heads.items() if self.on_swarm_head(key, seq, now)]
        # Events that were published between two replies may still be in transit, so the lower watermark counts.
        lowest = min(self._lowest_reply or watermark, watermark)
        if self.open_requests:
            self._lowest_reply = lowest
            return ReplyOutcome(changed, None)
        self.phase = CONFIRMED
        self._lowest_reply = None
        if self.unlisted:
            self.watermarks.setdefault(lowest.hub, (lowest.incarnation, lowest.number))
            return ReplyOutcome(changed, None)
        return ReplyOutcome(changed, self._adopt(lowest))

    def on_watermark(self, watermark: HubWatermark, now: float) -> HubWatermark | None:
        """Handle the hub's notice that it has sent the subscription all events so far.

        ``watermark`` is the hub-wide counter from which the subscription can now resume. It is returned if the program
        may save it with its offsets, once it has read all events queued so far.
        """
        if not self.has_start or self.open_requests or self.unlisted:
            return None
        self._sequences.on_hub_caught_up(now)
        return self._adopt(watermark)

    def on_swarm_head(self, key: Key, seq: int, now: float) -> bool:
        """Record a gossip announcement that a publisher's events exist up to the sequence number ``seq``.

        Returns True if that was applied, and False if it has to wait for the hub's reply.
        """
        if self.accepts(key[0]):
            self._sequences.on_swarm_head(*key, seq, now)
            return True
        if len(self._early_heads) < MAX_TRACKERS or key in self._early_heads:
            self._early_heads[key] = max(seq, self._early_heads.get(key, 0))
        return False

    def take_checkpoint(self) -> HubWatermark | None:
        """Return, once, a watermark that came while events were missing, if they have all arrived since.

        The program may save it once it has read all events queued so far. The hub repeats the watermark after a
        replay, but a program that has read the last event may save its positions before that message arrives.
        """
        watermark = self._deferred
        if watermark is None or self.open_requests or self.unlisted:
            return None
        return self._adopt(watermark)

    def _adopt(self, watermark: HubWatermark) -> HubWatermark | None:
        """Remember a new value of the hub-wide counter from which the subscription resumes (the watermark), unless it
        is outdated.

        Return it if no event is missing, so that a program may safely save it with its offsets; otherwise None.
        """
        incarnation, number = self.watermarks.get(watermark.hub, ("", 0))
        if watermark.incarnation == incarnation and watermark.number < number:
            return None
        set_watermark(self.watermarks, *watermark)
        self._adopted = watermark
        # Positions do not record gaps. With this watermark, a restarted program would never learn of a missing event.
        if not self._sequences.is_gapless:
            self._deferred = watermark
            return None
        self._deferred = None
        return watermark
