"""What subscribers are told so that they guess nothing: where each sequence begins, and marks.

A mark is a number of this hub's. Who holds one knew of all that came before it: each subscribe is answered with one,
and each second with events everybody gets one who has nothing left to read. So who comes back says its mark, and is
told of what has spoken since; that the hub has forgotten some of it is told too, as a gap. A new life has new numbers:
after a crash nobody can say what came last. With a store that lasts the life goes on however a process ends, and what
is forgotten is the topics that were not kept. Not here: which events a subscriber reads (readers.py), and old spokes,
which say their positions and are told heads (topics.py).
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from random import Random
from typing import Any, Final, NamedTuple

from broker.hub.store import INCARNATION_RECORD
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.inherited import InheritedHistory, UnknownHistory
from broker.hub.topics.lagging import LaggingSubscribers
from broker.hub.topics.registry import TopicRegistry
from broker.hub.topics.state import TopicState
from broker.keys import HubState
from broker.protocol.chunks import MORE, split_message
from broker.protocol.codec import encode
from broker.protocol.groups.group import KIND as GROUP_RECORDS
from broker.protocol.topics.patterns import SubscriptionTable
from broker.protocol.topics.positions import WATERMARKS_KEY, RingSince, SequenceStart
from broker.protocol.topics.retention import all_durable
from broker.protocol.wire import HUB_TOPIC_PREFIXES
from broker.runtime.clock import Clock

__all__ = ["Watermarks"]

log = logging.getLogger("broker.hub")

WATERMARK_INTERVAL: Final = 1.0
"""Seconds between marks: as much of a stream comes twice after a connection broke."""
INTERVALS_PER_SWARM_WATERMARK: Final = 10
"""Every so many of them go to members of swarms too, with how far each sequence is there: the hub does not see what
they heard."""
MAX_SWARM_ROWS: Final = 1_000
"""Sequences that members are told of at a time; when more have spoken, they keep the mark that they have."""
MAX_EVICTED_TOPICS: Final = 4_096
"""Topics ended for room that are remembered by name; of those beyond it everybody is taken to have missed something."""
EVICTED_RECORDS: Final = "ended"
"""In the store: one record, and a kind of them."""
RESTART_INCREMENT: Final = 2**32
"""From the newest number in the store to the first of a process: more than the one before can have told since."""
MAX_RULE_SETS: Final = 16
"""Sets of keep rules that are remembered; under an older one nothing is taken to have been kept."""
MAX_PENDING_TAGS: Final = 1_000
"""Questions of one peer that wait until it has read everything. An older one is not asked any more."""


class StartPosition(NamedTuple):
    """Where a subscriber goes on in one topic: by the ring's own rules for ``since``, and, if ``after`` is given, where
    it knew everything before that place of the ring. ``fed``: it is sent what came then, else it asks for it.
    ``after`` stands for a ``mark``, or else is the place of the topic's last event."""

    since: RingSince
    after: int | None = None
    push: bool = True
    watermark: int | None = None

    def beginnings(self, state: TopicState, *, changed_only: bool = False) -> list[SequenceStart]:
        if self.after is not None and self.watermark is None:
            return state.beginnings_from_last()
        return state.beginnings(self.since, self.after, changed_only=changed_only)


class Watermarks:
    """All marks of a hub. ``most``: bytes of a frame for its subscribers."""

    def __init__(
        self,
        node_id: str,
        registry: TopicRegistry,
        lagging: LaggingSubscribers,
        subscriptions: SubscriptionTable,
        store: TopicStore,
        max_frame_bytes: int,
        clock: Clock,
        rng: Random,
    ) -> None:
        self._node_id, self._max_frame_bytes, self._clock = node_id, max_frame_bytes, clock
        self._registry, self._lagging, self._subscriptions = registry, lagging, subscriptions
        self.incarnation, self._number, self._forgotten_through = rng.randbytes(8).hex(), 1, -1
        self._store = store
        self._rule_sets: list[tuple[dict[str, bool], int]] = []
        """Keep rules, the present ones last, each with the mark up to which what it did not keep is forgotten."""
        self._evicted: dict[str, int] = {}
        """The last mark before the newest event of topics that were ended for room."""
        self.inherited = InheritedHistory()
        self._evicting: dict[TopicState, list[SequenceStart]] = {}
        """Evicted topics whose deletion is not committed yet, with where their sequences end. A crash would bring their
        events back, so a new subscriber is told that it begins after them."""
        self.awaiting_catch_up: dict[int, dict[str, None]] = {}
        """By peer, the tags of what it is told when it has read everything."""
        self._sent_at = self._clock.monotonic()
        self._intervals = 0
        self._any_stale = False
        """Somebody has an old mark."""

    def restart_without_store(self, last: tuple[str, int] | None) -> None:
        """There was a process before this one. ``last``: its last mark, if it ended in order. The first mark of all, 1,
        is that of a hub to which nothing ever came."""
        if last is None:
            self._number = 2
        else:
            self.incarnation, self._number = last
        self._forgotten_through = self._number - 1 if self._number > 1 else -1

    def restore(self, saved_state: HubState, newest: int, *, alone: bool) -> None:
        """The same with a store that lasts, whose events go up to the mark ``newest``. Not ``alone``: other hubs have
        taken events meanwhile."""
        kind, key = INCARNATION_RECORD
        record, rules = self._store.records(kind).get(key), self._store.rules
        self._evicted = dict(sorted(self._store.records(EVICTED_RECORDS).items(), key=lambda one: one[1]))
        self._number = max(newest, record["number"] if record else 0) + RESTART_INCREMENT
        self._rule_sets = [(rules, -1)]
        if record and (saved_state.port is None or saved_state.life == record["life"]):
            self.incarnation, forgot = record["life"], (saved_state.mark[1] if saved_state.mark else self._number) - 1
            self._forgotten_through = record["forgot"] if alone else max(forgot, record["forgot"])
            eras = [*record["eras"][:-1], (record["eras"][-1][0], forgot)]
            self._rule_sets = [*((of, mark) for of, mark in eras if of != rules), (rules, forgot)]
            if len(self._rule_sets) > MAX_RULE_SETS:
                self._forgotten_through = max(self._forgotten_through, self._rule_sets.pop(0)[1])
        else:
            if newest or saved_state.port is not None:
                self._forgotten_through = self._number - 1
            self._report_loss(saved_state, has_incarnation=bool(record), has_events=bool(newest))
        self._save()

    def _report_loss(self, last: HubState, *, has_incarnation: bool, has_events: bool) -> None:
        """Record a loss if a store that does not continue the hub's last run lacks something; a first store does not.
        The record is committed together with the new incarnation id, so no restart can forget it."""
        has_groups = bool(self._store.records(GROUP_RECORDS))
        if not has_incarnation and (has_events or has_groups):
            cause = "was restored from a backup"
        elif not has_incarnation and last.life:
            cause = "is empty, although the hub has had one before"
        elif has_incarnation and (last.life or has_groups):
            cause = "is not the one that the hub last ran with"
        else:
            return
        log.error("the store %s: acknowledged events may be missing, and earlier history is `unknown`", cause)
        self._store.record_loss(max(self._store.now(), self._store.last_loss + 0.001))

    def _save(self) -> None:
        forgot = max(self._forgotten_through, 0) if self.inherited.unknown else self._forgotten_through
        self._store.put(
            *INCARNATION_RECORD,
            {"life": self.incarnation, "number": self._number, "forgot": forgot, "eras": self._rule_sets},
        )

    def unknown_history(self) -> UnknownHistory:
        """Return the topics of which this hub itself may have forgotten or lost events."""
        crowded = [
            topic for topic, one in self._registry.by_name.items() if one.ring.sequences.newest_evicted_index >= 0
        ]
        return UnknownHistory(
            all=self._forgotten_through >= 0,
            rules=[rules for rules, forgot in self._rule_sets if forgot >= 0 and not all(rules.values())],
            topics=[topic for topic in (*self._evicted, *crowded) if not topic.startswith(HUB_TOPIC_PREFIXES)],
        )

    def inherit(self, unknown: UnknownHistory) -> bool:
        """Take over another hub's unknown history. Return whether any of it is new."""
        if (is_new := self.inherited.add(unknown)) and self._store.persistent:
            self._save()
        return is_new

    # -- numbers

    @property
    def number(self) -> int:
        """The newest that anybody may have been told."""
        return self._number

    def advance(self) -> int:
        """The mark of this moment. What has not been fanned out yet comes after it."""
        if self._registry.changed:
            self._number += 1
            self._registry.add_watermark(self._number)
        return self._number

    def on_topic_evicted(self, state: TopicState) -> None:
        """A topic is ended for room; maybe once more, and with nothing new in it."""
        self.advance()
        self._forget(state.topic, state.ring.last_watermark - 1)
        if state.stored:
            self._evicting[state] = state.beginnings(None)
            self._store.when_stored(lambda: self._evicting.pop(state, None))

    def record_missed(self, topic: str) -> None:
        """Another hub had events of it that this one will never know."""
        self._number = self.advance() + 1
        self._forget(topic, self._number - 1)

    def record_missed_everywhere(self) -> None:
        """The same may be so of any topic. Who is subscribed hears that at once."""
        self._forgotten_through = self.advance()
        self._number += 1
        self._save()
        for peer in list(self._lagging.last_watermarks):
            self._lagging.send_now(peer, [encode("topic.begin", {"gap": "forgot"})])

    def _forget(self, name: str, mark: int) -> None:
        self._evicted[name] = max(self._evicted.pop(name, -1), mark)
        changed = [name]
        if len(self._evicted) > MAX_EVICTED_TOPICS:
            changed.append(next(iter(self._evicted)))
            self._forgotten_through = max(self._forgotten_through, self._evicted.pop(changed[-1]))
        if self._store.persistent:
            self._save()
            for topic in changed:
                self._store.put(EVICTED_RECORDS, topic, self._evicted.get(topic))

    def watermark_of(self, since: Any) -> int | None:
        """The mark that a subscriber names, if it is one of ours. 0: it asks for all that ever was."""
        if not isinstance(since, Mapping) or WATERMARKS_KEY not in since:
            return 0
        life, number = since[WATERMARKS_KEY].get(self._node_id, ("", 0))
        return number if life == self.incarnation and number <= self._number else None

    # -- answers

    def start_position(self, state: TopicState, since: Any) -> StartPosition:
        """Where a subscriber with this ``since`` goes on."""
        if since == "last":
            there = state.stored.has_last(self._store.now()) if state.stored else state.ring.next_index > 0
            return StartPosition(None, state.ring.next_index - 1 if there else None)
        if not isinstance(since, Mapping):
            return StartPosition(since)
        if WATERMARKS_KEY not in since:
            return StartPosition(since.get(state.topic, {}))
        known = self.watermark_of(since)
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
    ) -> None:
        """Tells a subscriber where it begins in each sequence. ``again``: it knows those that were there at its
        mark."""
        number, known = self.advance(), self.watermark_of(since)
        marked = self._lagging.last_watermarks.setdefault(peer, number)
        rows: list[list[Any]] = []
        for state in states:
            starts = self.start_position(state, since).beginnings(state, changed_only=resubscribe)
            rows += [[state.topic, *one] for one in self._lagging.rows_for(state, peer, starts)]
        for state, ends in self._evicting.items() if since is None else ():
            if peer in self._subscriptions.match(state.topic):
                rows += [[state.topic, *one] for one in ends]
        # Who asks about some topics again hears others by gossip, and keeps the mark that it has.
        detail: dict[str, Any] = {"at": rows, "mark": [self.incarnation, marked if resubscribe else number]}
        if tag is not None:
            detail["tag"] = tag
        whole = () if since == "last" else states  # of a last value it does not matter who spoke before
        if refused:  # the complaint takes another lane, and may come later
            detail["gap"] = "refused"
        elif since is not None and (known is None or self._has_forgotten_since(peer, patterns, whole, known)):
            detail["gap"] = "life" if known is None else "forgot"
        elif since is not None and known == 0 and (gap := self.inherited.unknown_history_reason(patterns)):
            detail["gap"] = gap
        self.notify_when_caught_up(peer)
        self._lagging.queue_reply(
            peer, split_message("topic.begin", detail, self._max_frame_bytes, cut=("at",), first=MORE)
        )

    def _has_forgotten_since(self, peer: int, patterns: Sequence[str], states: Sequence[TopicState], mark: int) -> bool:
        """Whether something may have come after this mark that nobody knows of any more."""
        return (
            self._forgotten_through >= mark
            or any(
                not all_durable(rules, one) for rules, forgot in self._rule_sets if forgot >= mark for one in patterns
            )
            or any(one.ring.sequences.newest_evicted_index >= one.ring.index_after_watermark(mark) for one in states)
            or any(at >= mark and peer in self._subscriptions.match(topic) for topic, at in self._evicted.items())
        )

    def notify_when_caught_up(self, peer: int, tag: str = "") -> None:
        """It gets a mark when it has read everything; with a ``tag`` that answers its question."""
        owed = self.awaiting_catch_up.setdefault(peer, {})
        owed[tag] = None
        if len(owed) > MAX_PENDING_TAGS:
            del owed[next(iter(owed))]

    def notify_caught_up(self) -> None:
        """Tells those who have read everything, with the mark that they have: of what came by gossip since then the hub
        does not know whether they heard it."""
        behind = self._lagging.behind
        for peer in [peer for peer in self.awaiting_catch_up if peer not in behind]:
            owed, number = self.awaiting_catch_up[peer], self._lagging.last_watermarks.get(peer, self._number)
            self._any_stale = self._any_stale or number < self._number
            mark = [self.incarnation, number]
            details = [{"mark": mark, "tag": tag} if tag else {"mark": mark} for tag in owed]
            if self._lagging.try_send(peer, [encode("topic.begin", detail) for detail in details]):
                del self.awaiting_catch_up[peer]

    # -- time

    def next_deadline(self) -> float | None:
        return self._sent_at + WATERMARK_INTERVAL if self._registry.changed or self._any_stale else None

    def tick(self, now: float) -> None:
        """Everybody who has nothing left to read gets a mark, members of swarms in some turns."""
        if (self._registry.changed or self._any_stale) and now >= self._sent_at + WATERMARK_INTERVAL:
            self._intervals += 1
            self.broadcast(swarms=self._intervals % INTERVALS_PER_SWARM_WATERMARK == 0)
            self._sent_at = now

    def broadcast(self, *, swarms: bool) -> tuple[str, int]:
        """The same at once. Returns the mark."""
        in_swarms = [state for state in self._registry.by_name.values() if state.gossip_subscribers]
        number, left_out, marked = self.advance(), set(self._lagging.behind), self._lagging.last_watermarks
        for state in in_swarms:
            members = [peer for peer in state.gossip_subscribers if peer in marked and peer not in left_out]
            after = state.ring.index_after_watermark(min((marked[peer] for peer in members), default=number))
            rows = state.beginnings(None, after, changed_only=True) if swarms else []
            if not swarms or len(rows) > MAX_SWARM_ROWS:
                left_out.update(members)
            elif rows:
                self._lagging.send_ranges(state, members, rows)
        frame = encode("topic.begin", {"mark": [self.incarnation, number]})
        for peer in marked:
            if peer not in left_out and self._lagging.try_send(peer, [frame]):
                marked[peer] = number
        self._any_stale = any(one < number for one in marked.values())
        return self.incarnation, number

    def checkpoint(self) -> tuple[str, int]:
        """What the next process is to go on from."""
        return self.incarnation, self.advance()

    def on_disconnected(self, peer: int) -> None:
        self.awaiting_catch_up.pop(peer, None)
