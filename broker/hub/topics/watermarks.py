"""Issues *watermarks*: hub-wide resume positions, which let a subscriber reconnect without guessing what it has missed.

A watermark is a hub-wide counter. A subscriber that holds one has been told of every event before it. The reply to each
subscribe request carries one, and while events flow, every subscriber that is caught up gets a new one each second. A
reconnecting subscriber sends its watermark and is told of the sequences that have had events since. If the hub has
forgotten some of them, it reports unknown history (the ``gap`` field of ``topic.begin``).

Watermarks are valid within one incarnation. Without a persistent store a crash starts a new incarnation, because nobody
can say which events came last. With one, the incarnation survives any restart, and only the topics that were not stored
are forgotten. A store that was restored starts a new incarnation too, but still knows the watermarks of the one that it
was copied from, up to the copy.

Older spokes send their position in each sequence instead, and topics.py answers them with ``topic.head``.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from random import Random
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from broker.hub.cluster_state import Cluster
from broker.hub.data_dir import HubState
from broker.hub.store import FORMER_INCARNATION_RECORD, INCARNATION_RECORD
from broker.hub.store.log_history import ACCEPTED_LOSS
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.compact_positions import Continuations
from broker.hub.topics.inherited import InheritedHistory, UnknownHistory
from broker.hub.topics.lagging import LaggingSubscribers
from broker.hub.topics.registry import TopicRegistry
from broker.hub.topics.state import TopicState
from broker.protocol.chunks import MORE, split_message
from broker.protocol.codec import encode
from broker.protocol.groups.group import KIND as GROUP_RECORDS
from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.patterns import SubscriptionTable
from broker.protocol.topics.positions import COMPACT_KEY, WATERMARKS_KEY, RingSince, SequenceStart
from broker.protocol.topics.retention import all_durable
from broker.protocol.wire import HUB_TOPIC_PREFIXES
from broker.runtime.clock import Clock

__all__ = ["Watermarks"]

log = logging.getLogger("broker.hub")

WATERMARK_INTERVAL: Final = 1.0
"""Seconds between the resume positions (watermarks) that the hub sends to subscribers. Up to this much of a stream is
sent twice after a connection breaks."""
MAX_WATERMARK_RATE: Final = 500
"""The most periodic watermarks that the hub sends per second. With more subscribers their interval grows, or they would
double the packets of a slow broadcast."""
INTERVALS_PER_SWARM_WATERMARK: Final = 10
"""How many times less often gossip subscribers are sent a resume position (watermark) than stream subscribers, who get
one every `WATERMARK_INTERVAL`.

Gossip subscribers need each publisher's newest sequence number with it, because the hub cannot see what they have
received.
"""
MAX_SWARM_ROWS: Final = 1_000
"""Maximum number of a topic's publishers whose newest sequence numbers are sent to gossip subscribers together with a
resume position (watermark). If more have changed, those subscribers keep their old watermark."""
MAX_EVICTED_TOPICS: Final = 4_096
"""Maximum number of evicted topics that the hub remembers by name, to tell resuming subscribers that they may have
missed events there. When an older one is dropped, every subscriber with an earlier watermark is assumed to have missed
events."""
EVICTED_RECORDS: Final = "ended"
"""Kind of the stored records that list evicted topics."""
RESTART_INCREMENT: Final = 2**32
"""Amount by which the hub advances its stored resume counter (watermark) at each start, so that no value is issued
twice. It exceeds the number of watermarks that the previous process can have sent without storing them."""
MAX_RULE_SETS: Final = 16
"""Maximum number of past configurations of retention rules that the hub remembers, to tell resuming subscribers whether
their topics were stored at the time. Under an older set, no topic is assumed to have been stored."""
MAX_FORKS: Final = 16
"""Maximum number of incarnations before restores whose watermarks the hub remembers."""
MAX_PENDING_TAGS: Final = 1_000
"""Maximum number of one subscriber's requests, identified by tag, that wait for a notification that it has caught up.
The oldest is dropped, since the spoke no longer waits for it."""


class StartPosition(NamedTuple):
    """Where in one topic's events a subscriber starts or resumes.

    Attributes:
        since: The requested start, in the form that the topic's ring buffer accepts.
        after: If given, a position in the topic's log before which the subscriber knows all events. It corresponds to
            ``watermark``, or without one is the position of the topic's last event.
        push: Whether the hub sends the events from ``after`` on. Otherwise the subscriber requests them.
        watermark: The value of the hub-wide resume counter that the subscriber resumes from, if any.
    """

    since: RingSince
    after: int | None = None
    push: bool = True
    watermark: int | None = None

    def beginnings(
        self, state: TopicState, *, changed_only: bool = False, among: Sequence[RingSequence] | None = None
    ) -> list[SequenceStart]:
        if self.after is not None and self.watermark is None:
            return state.beginnings_from_last(self.after)
        return state.beginnings(self.since, self.after, changed_only=changed_only, among=among)


def _may_have_returned(state: TopicState, start: SequenceStart) -> bool:
    """Return whether a sequence seems to start above 1, perhaps only because the hub had forgotten it. The store would
    then have earlier events."""
    sequence = state.ring.sequences.get(start.publisher, start.epoch)
    return start.first > 1 and (sequence is None or start.first <= sequence.first)


class Watermarks:
    """Issues the resume positions (watermarks) that a hub sends to subscribers, builds the replies to subscribe
    requests, and tracks which past events the hub no longer knows of.

    ``max_frame_bytes`` limits each chunk of a reply.
    """

    def __init__(
        self,
        node_id: str,
        registry: TopicRegistry,
        lagging: LaggingSubscribers,
        subscriptions: SubscriptionTable,
        store: TopicStore,
        cluster: Cluster,
        max_frame_bytes: int,
        clock: Clock,
        rng: Random,
    ) -> None:
        self._node_id, self._max_frame_bytes, self._clock = node_id, max_frame_bytes, clock
        self._registry, self._lagging, self._subscriptions = registry, lagging, subscriptions
        self.incarnation, self._number, self._forgotten_through = rng.randbytes(8).hex(), 1, -1
        self._lost_through = -1
        """The watermark up to which history is unknown because the store was restored or replaced."""
        self._forks: dict[str, int] = {}
        """The incarnations whose beginning the restored store shares, each with the first watermark that lies after all
        the shared events."""
        self._store, self._cluster = store, cluster
        self._rule_sets: list[tuple[dict[str, bool], int]] = []
        """The configurations of retention rules that the hub has run with, the current one last. They show which topics
        were not stored, and so lost their events in a restart.

        Each is paired with the value of the hub-wide resume counter (watermark) up to which those topics' events are
        forgotten.
        """
        self._evicted: dict[str, int] = {}
        """The topics that the hub has evicted, remembered to warn resuming subscribers that they may have missed events
        there.

        Each maps to the last value of the hub-wide resume counter (watermark) before the topic's newest event.
        Subscribers that resume from that value or an earlier one are warned.
        """
        self.inherited = InheritedHistory()
        self._evicting: dict[TopicState, list[SequenceStart]] = {}
        """The evicted topics whose deletion is not committed yet, each with its publishers' last sequence numbers. A
        crash would bring their events back, so a new subscriber is told that it begins after them."""
        self.awaiting_catch_up: dict[int, dict[str, None]] = {}
        """The connections that wait to be told when they have caught up on past events, each with the tags that
        identify its requests."""
        self._sent_at = self._clock.monotonic()
        self._intervals = 0.0
        self._any_stale = False
        """Whether some subscriber has not yet been sent the hub's current resume position (watermark)."""

    def restart_without_store(self, last: tuple[str, int] | None) -> None:
        """Initialise the hub-wide counter from which subscribers resume (watermark), after a restart without a
        persistent store.

        All earlier events are marked as forgotten. ``last`` is the id of the previous run's history (incarnation id)
        with its final watermark, or None if that run crashed. Watermark 1 means that the hub has never received an
        event.
        """
        if last is None:
            self._number = 2
        else:
            self.incarnation, self._number = last
        self._forgotten_through = self._number - 1 if self._number > 1 else -1

    def restore(self, saved_state: HubState, newest: int, *, alone: bool) -> None:
        """Initialise the hub's resume counter (watermark) and its record of forgotten events from a persistent store,
        whose events go up to the watermark ``newest``.

        If the hub is not ``alone``, other hubs of its cluster may have accepted events while it was down.
        """
        kind, key = INCARNATION_RECORD
        records, rules = self._store.records(kind), self._store.rules
        record = records.get(key)
        former = record or records.get(FORMER_INCARNATION_RECORD[1])
        self._evicted = dict(sorted(self._store.records(EVICTED_RECORDS).items(), key=lambda one: one[1]))
        self._number = max(newest, former["number"] if former else 0) + RESTART_INCREMENT
        self._rule_sets = [(rules, -1)]
        if record and (saved_state.port is None or saved_state.life == record["life"]):
            self.incarnation, forgot = record["life"], (saved_state.mark[1] if saved_state.mark else self._number) - 1
            self._lost_through, self._forks = record.get("lost", -1), record.get("forks", {})
            self._forgotten_through = record["forgot"] if alone else max(forgot, record["forgot"])
            rule_sets = [*record["eras"][:-1], (record["eras"][-1][0], forgot)]
            self._rule_sets = [*((of, watermark) for of, watermark in rule_sets if of != rules), (rules, forgot)]
            if len(self._rule_sets) > MAX_RULE_SETS:
                self._forgotten_through = max(self._forgotten_through, self._rule_sets.pop(0)[1])
        else:
            if newest or saved_state.port is not None:
                self._forgotten_through = self._number - 1
            if newest and former:
                self._forks = dict([*former.get("forks", {}).items(), (former["life"], newest + 1)][-MAX_FORKS:])
            self._store.put(*FORMER_INCARNATION_RECORD, None)
            self._report_loss(saved_state, has_incarnation=bool(record), has_events=bool(newest))
        self._save()

    def _report_loss(self, saved_state: HubState, *, has_incarnation: bool, has_events: bool) -> None:
        """Log and record a possible data loss if the hub starts with a different store than last time, such as a backup
        or an empty one.

        A hub's first store is no loss. The loss is committed together with the id of the hub's new history (incarnation
        id), so no restart can forget it.
        """
        has_groups = bool(self._store.records(GROUP_RECORDS))
        if not has_incarnation and (has_events or has_groups):
            cause = "was restored from a backup"
        elif not has_incarnation and saved_state.life:
            cause = "is empty, although the hub has had one before"
        elif has_incarnation and (saved_state.life or has_groups):
            cause = "is not the one that the hub last ran with"
        else:
            return
        log.error("the store %s: acknowledged events may be missing, and earlier history is `unknown`", cause)
        self._lost_through = self._forgotten_through
        self._store.record_loss(max(self._store.now(), self._store.last_loss + 0.001))

    def _save(self) -> None:
        forgot = max(self._forgotten_through, 0) if self.inherited.unknown else self._forgotten_through
        record = {"life": self.incarnation, "number": self._number, "forgot": forgot, "eras": self._rule_sets}
        self._store.put(*INCARNATION_RECORD, record | {"lost": self._lost_through, "forks": self._forks})

    def _is_forgotten(self, watermark: int, *, fresh: bool) -> bool:
        """Return whether events after ``watermark`` may be missing on every topic.

        A loss of the store that an operator has accepted no longer counts for a ``fresh`` subscription, which resumes
        from nothing.
        """
        if self._forgotten_through < watermark:
            return False
        if not fresh or self._forgotten_through > self._lost_through:
            return True
        kind, key = ACCEPTED_LOSS
        return bool(self._store.records(kind).get(key, 0.0) < self._store.last_loss)

    def unknown_history(self) -> UnknownHistory:
        """Return the topics of which this hub itself may have forgotten or lost events."""
        with_forgotten_sequences = [
            topic for topic, one in self._registry.by_name.items() if one.ring.sequences.newest_evicted_index >= 0
        ]
        return UnknownHistory(
            all=self._forgotten_through >= 0,
            rules=[rules for rules, forgot in self._rule_sets if forgot >= 0 and not all(rules.values())],
            topics=[
                topic
                for topic in (*self._evicted, *with_forgotten_sequences)
                if not topic.startswith(HUB_TOPIC_PREFIXES)
            ],
        )

    def inherit(self, unknown: UnknownHistory) -> bool:
        """Adopt another hub's report of the topics whose past events may be missing. Return whether any of
        it is new."""
        if (is_new := self.inherited.add(unknown)) and self._store.persistent:
            self._save()
        return is_new

    @property
    def life(self) -> str:
        """The id by which the hub recognises at its next start that it has the same store."""
        return self.incarnation

    # The counter.

    @property
    def number(self) -> int:
        """The newest resume position (watermark) that any subscriber may have been sent."""
        return self._number

    def advance(self) -> int:
        """Return the hub's current resume position (watermark), incrementing it first if any topic has had new events.
        Events that have not been sent to subscribers yet come after it."""
        if self._registry.changed:
            self._number += 1
            self._registry.add_watermark(self._number)
        return self._number

    def on_topic_evicted(self, state: TopicState) -> None:
        """Record that an evicted topic's events are gone, so that subscribers resuming from before them are told that
        they may have missed some. The topic may have been evicted before, and have had no event since."""
        self.advance()
        self._forget(state.topic, state.ring.last_watermark - 1)
        if state.stored:
            self._evicting[state] = state.beginnings(None)
            self._store.when_stored(lambda: self._evicting.pop(state, None))

    def _forget(self, name: str, watermark: int) -> None:
        """Record that the hub no longer knows the past events of the topic ``name``.

        Subscribers that resume from ``watermark`` (a value of the hub-wide resume counter) or earlier will be warned
        that they may have missed some.
        """
        changed = self._remember_evicted(name, watermark)
        if self._store.persistent:
            self._save()
            for topic in changed:
                self._store.put(EVICTED_RECORDS, topic, self._evicted.get(topic))

    def _remember_evicted(self, name: str, watermark: int) -> list[str]:
        """Add a topic to the evicted ones. Return it, and the oldest if that had to go."""
        self._evicted[name] = max(self._evicted.pop(name, -1), watermark)
        changed = [name]
        if len(self._evicted) > MAX_EVICTED_TOPICS:
            changed.append(next(iter(self._evicted)))
            self._forgotten_through = max(self._forgotten_through, self._evicted.pop(changed[-1]))
        return changed

    def _watermark_for(self, since: Any, patterns: Sequence[str]) -> int | None:
        """Return the watermark in ``since`` that is valid for all topics that match the patterns."""
        return self.watermark_of(since)

    def watermark_of(self, since: Any, *, is_stored: bool = True) -> int | None:
        """Return the value of this hub's resume counter (watermark) that a subscriber sent in the ``since`` of its
        subscribe request.

        Return 0 if ``since`` has no watermarks at all, which asks for the whole history. Return None if none of them is
        valid here, for example because the hub has lost its history since it issued one. A watermark from before a
        restore counts at most up to the backup, and `has_forgotten_since` is true for it. ``is_stored`` says
        whether the watermark is for topics that are stored, which matters in a shared log.
        """
        if not isinstance(since, Mapping) or WATERMARKS_KEY not in since:
            return 0
        incarnation, number = since[WATERMARKS_KEY].get(self._node_id, ("", 0))
        if incarnation in self._forks:
            return min(number, self._forks[incarnation]) or None
        return number if incarnation == self.incarnation and number <= self._number else None

    def compact_watermark(self, since: Any) -> int | None:
        """Return the watermark in ``since``, if it is valid here and the positions leave out sequences that it
        covers."""
        is_compact = isinstance(since, Mapping) and COMPACT_KEY in since.get(WATERMARKS_KEY, ())
        return self.watermark_of(since) if is_compact else None

    @property
    def can_cover(self) -> bool:
        """Whether a watermark can stand for the sequences of durable topics that a subscriber does not name. In a
        cluster it cannot, because the other hubs do not know the watermark."""
        return self._store.persistent and not self._cluster.has_other_hubs

    def _notice(self, number: int) -> dict[str, Any]:
        """Return the message which tells a subscriber that it has been sent everything before a watermark."""
        if number == self._number and not self._registry.changed and self.can_cover:
            return {"mark": [self.incarnation, number], "durable": self._store.rules}
        return {"mark": [self.incarnation, number]}

    # Replies to subscribers.

    def start_position(self, state: TopicState, since: Any) -> StartPosition:
        """Translate the ``since`` of a subscribe request into a start position on one topic."""
        if since == "last":
            has_last = state.stored.has_last(self._store.now()) if state.stored else state.ring.next_index > 0
            settled = (
                state.stored.settled_end if state.stored and self._store.has_other_hubs() else state.ring.next_index
            )
            if settled < state.ring.next_index - 1:  # a shared log may put any of the later events last
                return StartPosition(None, settled)
            return StartPosition(None, state.ring.next_index - 1 if has_last else None)
        if not isinstance(since, Mapping):
            return StartPosition(since)
        if WATERMARKS_KEY not in since:
            return StartPosition(since.get(state.topic, {}))
        known = self.watermark_of(since, is_stored=state.stored is not None)
        return StartPosition(
            since.get(state.topic), state.ring.index_after_watermark(known or 0), known is not None, known or 0
        )

    def queue_subscribe_reply(
        self,
        peer: int,
        states: Sequence[TopicState],
        since: Any,
        tag: str | None,
        *,
        resubscribe: bool,
        patterns: Sequence[str],
        refused: bool,
        continuations: Continuations | None = None,
        listed: Mapping[TopicState, Sequence[RingSequence]] = MappingProxyType({}),
    ) -> None:
        """Queue the reply to a subscribe request (``topic.begin``).

        The reply gives the sequence number at which the subscriber starts for each publisher. It also says whether the
        subscriber may have missed events that the hub no longer knows of.

        Args:
            resubscribe: Whether the subscriber already knows the publishers that existed at the point from which it
                resumes.
            refused: Whether some of its patterns were refused.
            continuations: Where sequences continue after the subscriber's watermark, if that was looked up.
            listed: For the topics of which the reply omits sequences, the other ones.
        """
        number, known = self.advance(), self._watermark_for(since, patterns)
        last_sent = self._lagging.last_watermarks.setdefault(peer, number)
        checked = () if since == "last" else states  # forgotten publishers do not matter for a last value
        unlisted = self._unlisted_events(checked, known) if tag and since is not None and known is not None else {}
        rows: list[list[Any]] = []
        for state in states:
            position = self.start_position(state, since)
            starts = position.beginnings(state, changed_only=resubscribe, among=listed.get(state))
            if continuations:
                firsts = continuations.firsts
                starts = [one._replace(first=firsts.get((state.topic, *one[:2]), one.first)) for one in starts]
            if state in unlisted:
                starts = [one for one in starts if not _may_have_returned(state, one)]
            rows += [[state.topic, *one] for one in self._lagging.rows_for(state, peer, starts)]
        for state, ends in self._evicting.items() if since is None else ():
            if self._subscriptions.count_matching(peer, state.topic):
                rows += [[state.topic, *one] for one in ends]
        # A resubscribing spoke may receive other topics by gossip, so it keeps its current watermark.
        detail: dict[str, Any] = {"at": rows, "mark": [self.incarnation, last_sent if resubscribe else number]}
        if tag is not None:
            detail["tag"] = tag
        if unlisted:  # until it has those events, the subscriber must resume from where it does now
            detail |= {"mark": [self.incarnation, known], "unlisted": True, "gap": "unlisted"}
            checked = [state for state in checked if not unlisted.get(state)]
        if refused:  # the hub.error travels in another lane, and may arrive later
            detail["gap"] = "refused"
        elif since is not None and (
            known is None
            or self.has_forgotten_since(peer, patterns, checked, known, fresh=not isinstance(since, Mapping))
        ):
            detail["gap"] = "life" if known is None else "forgot"
        elif since is not None and known == 0 and (gap := self.inherited.unknown_history_reason(patterns)):
            detail["gap"] = gap
        if continuations and continuations.unsure:  # before the rows, which would make the sequences known
            unsure = {"unsure": continuations.unsure, "gap": "trimmed", "tag": tag or "", **MORE}
            self._lagging.queue_reply(
                peer, split_message("topic.begin", unsure, self._max_frame_bytes, cut=("unsure",))
            )
        if tag and unlisted:
            self.notify_when_caught_up(peer, tag)
        self.notify_when_caught_up(peer)
        self._lagging.queue_reply(
            peer, split_message("topic.begin", detail, self._max_frame_bytes, cut=("at",), first=MORE)
        )

    def has_forgotten_since(
        self, peer: int, patterns: Sequence[str], states: Sequence[TopicState], watermark: int, *, fresh: bool = True
    ) -> bool:
        """Return whether the hub has forgotten events that a resuming subscriber may have missed on its patterns.

        ``watermark`` is the value of the hub-wide resume counter that the subscriber resumes from. ``fresh`` means that
        it is new, and does not start from saved positions.
        """
        return (
            self._is_forgotten(watermark, fresh=fresh)
            or any(
                not all_durable(rules, one)
                for rules, forgot in self._rule_sets
                if forgot >= watermark
                for one in patterns
            )
            or any(
                one.ring.sequences.newest_evicted_index >= one.ring.index_after_watermark(watermark) for one in states
            )
            or any(
                at >= watermark and self._subscriptions.count_matching(peer, topic)
                for topic, at in self._evicted.items()
            )
        )

    def _unlisted_events(self, states: Sequence[TopicState], watermark: int) -> dict[TopicState, bool]:
        """Return the stored topics that have had events after ``watermark`` in sequences that the hub has forgotten,
        each with whether the store still has all of those."""
        return {
            state: state.stored.first <= after
            for state in states
            if state.stored
            and (after := state.ring.index_after_watermark(watermark)) <= state.ring.sequences.newest_evicted_index
        }

    def notify_when_caught_up(self, peer: int, tag: str = "") -> None:
        """Arrange to notify a subscriber, with a resume position (watermark), once it has been sent all past events
        that it asked for. A ``tag`` identifies the request that this answers."""
        tags = self.awaiting_catch_up.setdefault(peer, {})
        tags[tag] = None
        if len(tags) > MAX_PENDING_TAGS:
            del tags[next(iter(tags))]

    def notify_caught_up(self) -> None:
        """Notify each subscriber that was waiting to catch up on past events and now has, by sending it a resume
        position (watermark).

        Each gets the watermark that it already holds, because the hub does not know what it has received by gossip
        since.
        """
        behind = self._lagging.behind
        for peer in [peer for peer in self.awaiting_catch_up if peer not in behind]:
            tags, number = self.awaiting_catch_up[peer], self._lagging.last_watermarks.get(peer, self._number)
            self._any_stale = self._any_stale or number < self._number
            details = [
                {"mark": [self.incarnation, number], "tag": tag} if tag else self._notice(number) for tag in tags
            ]
            if self._lagging.try_send(peer, [encode("topic.begin", detail) for detail in details]):
                del self.awaiting_catch_up[peer]

    # Periodic watermarks.

    def next_deadline(self) -> float | None:
        """Return when subscribers are next due to be sent a resume position (watermark), or None if all hold the
        current one."""
        return self._sent_at + self._interval() if self._registry.changed or self._any_stale else None

    def _interval(self) -> float:
        return max(WATERMARK_INTERVAL, len(self._lagging.last_watermarks) / MAX_WATERMARK_RATE)

    def tick(self, now: float) -> None:
        """Send subscribers the hub's current resume position (watermark), if that is due. Gossip subscribers are
        included every `INTERVALS_PER_SWARM_WATERMARK` times."""
        if (self._registry.changed or self._any_stale) and now >= self._sent_at + (interval := self._interval()):
            self._intervals += interval / WATERMARK_INTERVAL
            if swarms := self._intervals >= INTERVALS_PER_SWARM_WATERMARK:
                self._intervals = 0.0
            self.broadcast(swarms=swarms)
            self._sent_at = now

    def broadcast(self, *, swarms: bool) -> tuple[str, int]:
        """Send the current resume position (watermark) to every subscriber that is caught up, and return it with the id
        of the hub's unbroken history.

        Gossip subscribers get it only if ``swarms`` is true.
        """
        in_swarms = [state for state in self._registry.by_name.values() if state.gossip_subscribers]
        number, skipped, last_sent = self.advance(), set(self._lagging.behind), self._lagging.last_watermarks
        for state in in_swarms:
            members = [peer for peer in state.gossip_subscribers if peer in last_sent and peer not in skipped]
            after = state.ring.index_after_watermark(min((last_sent[peer] for peer in members), default=number))
            rows = state.beginnings(None, after, changed_only=True) if swarms else []
            if not swarms or len(rows) > MAX_SWARM_ROWS:
                skipped.update(members)
            elif rows:
                self._lagging.send_ranges(state, members, rows)
        frame = encode("topic.begin", self._notice(number))
        for peer in last_sent:
            if peer not in skipped and self._lagging.try_send(peer, [frame]):
                last_sent[peer] = number
        self._any_stale = any(one < number for one in last_sent.values())
        return self.incarnation, number

    def checkpoint(self) -> tuple[str, int]:
        """Return the id of the hub's unbroken history and its current resume position (watermark), to be saved for the
        hub's next start."""
        return self.incarnation, self.advance()

    def on_disconnected(self, peer: int) -> None:
        self.awaiting_catch_up.pop(peer, None)
