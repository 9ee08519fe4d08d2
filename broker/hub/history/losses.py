"""The hub's one record of all that has hidden past events: restores, changes of rules, deleted topics and gaps.

Each kind of reader has its own kind of position, and asks what was lost since:

- A subscription holds a *watermark* (topics/watermarks.py), and counts its losses itself, by sequence number.
- A log reader holds a *token* (protocol/log/token.py), or starts at an offset.
- A consumer group stores its progress, and the retention rules under which it last ran.
- A reader that starts at the last values asks whether the limits of the whole store have deleted any.

Watermarks are valid within one *incarnation*. Without a persistent store a crash starts a new one, because nobody can
say which events came last. With one, it survives any restart, and only the topics that were not stored are forgotten. A
restored store starts a new one too, but knows the watermarks of the one that it was copied from, up to the copy. Tokens
have incarnations of their own, one for each run (protocol/log/incarnations.py).

After a restore, devices may have newer last values and files than the store. So the hub *withholds* those that are from
the copy, until an operator accepts the loss. Other losses, such as that of a failover, take only the last moments, and
do not justify stopping every topic.

Offsets cannot count losses, because a removed offset may have belonged to any topic. Topic indexes can: the sum, over
the matching topics, of the index of the first retained event from an offset on is the number of matching events that
lie before that offset or were removed. A token holds that sum as it was, so the difference is the loss. A deleted topic
leaves a *tombstone* with its share of the sum.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from random import Random
from typing import Any, Final, Literal, NamedTuple, TypeVar

import orjson

from broker.hub.cluster_state import Cluster
from broker.hub.data_dir import HubState
from broker.hub.store import FORMER_INCARNATION_RECORD, INCARNATION_RECORD, StoreState, log_history
from broker.hub.store.log_history import (
    ACCEPTED_LOSS,
    RESTORE_RECORD,
    TOMBSTONE_RECORDS,
    WAIVER_RECORDS,
    Restore,
    Tombstone,
)
from broker.hub.store.shared_log import GROUP_RECORDS
from broker.hub.store.stored_topic import WAIVED, StoredTopic
from broker.hub.store.topic_store import StoreListener, TopicStore
from broker.protocol.groups.durability import hides_events
from broker.protocol.groups.group import ConsumerGroup
from broker.protocol.groups.records import Deleted
from broker.protocol.log.incarnations import Incarnations
from broker.protocol.log.stamp import Stamp
from broker.protocol.log.token import Token, hash_patterns
from broker.protocol.topics.handshake import END_WITHHOLDING
from broker.protocol.topics.retention import all_durable
from broker.protocol.topics.trie import TopicTrie
from broker.protocol.wire import HUB_TOPIC_PREFIXES

__all__ = ["LogStart", "Loss", "LossListener", "Losses", "Marks", "TopicTable", "UnknownReason"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")

LOG_RECORDS: Final = "log"
EVICTED_RECORDS: Final = "ended"
"""Kind of the stored records that list evicted topics."""
MAX_EVICTED_TOPICS: Final = 4_096
"""Maximum number of evicted topics that the hub remembers by name. When the oldest is dropped, every subscriber with an
earlier watermark is assumed to have missed events."""
MAX_RULE_SETS: Final = 16
"""Maximum number of configurations of retention rules that the hub remembers. Beyond it, no topic is assumed to have
been stored."""
MAX_FORKS: Final = 16
"""Maximum number of incarnations before restores whose watermarks the hub remembers."""
RESTART_INCREMENT: Final = 2**32
"""Amount by which the hub advances its stored watermark at each start, so that no value is issued twice. It exceeds the
number of watermarks that the previous process can have sent without storing them."""

Marks = Mapping[str, tuple[str, int]]
"""A subscriber's incarnation and watermark for each hub, by NodeId."""

UnknownReason = Literal["", "forgot", "missed", "other_log", "patterns", "restored", "rules"]
"""Why a reader may have missed events that the hub cannot count, which makes its verdict ``unknown``; or `KNOWN`.

Readers get these codes on the wire. `REASONS` in protocol/log/messages.py and `UNKNOWN_HISTORY_REASONS` in
protocol/topics/handshake.py explain each.
"""
KNOWN: Final = ""
"""The `UnknownReason` for a history in which nothing is hidden. It is false, so ``a or b`` is the first real reason."""
NO_WATERMARK: Final = -1
"""Lies before every watermark. As the end of what was forgotten or lost, it says that nothing was."""


class Loss(NamedTuple):
    """The number of events that a log reader has missed, and the code for why there may be more, if any."""

    events: int = 0
    unknown_reason: UnknownReason = KNOWN


class LogStart(NamedTuple):
    """Where a reader starts in the log, and what it has missed before.

    Attributes:
        token: The reader's position once it has been told of ``lost`` and ``unknown``.
        lost: The number of matching events that were removed before the reader got them.
        unknown: Why it may have missed more, or `KNOWN`.
        indexes: For every matching topic, the index of the first event to read.
        provisional: Whether the token counts removals that a crash could undo. If so, it must pass through
            `Losses.confirm` and `Losses.issue` before it leaves the hub.
    """

    token: Token
    lost: int
    unknown: UnknownReason
    indexes: dict[StoredTopic, int]
    provisional: bool


class LossListener:
    """Base class for components that react to losses while the hub runs."""

    def on_gap(self, topic: str | None) -> None:
        """Handle events that have failed to reach the log: of one topic or, for None, of any."""

    def on_renumbered(self) -> None:
        """Handle a change of `Losses.numbering`."""

    def on_restored(self) -> None:
        """Handle the news that the store, from which the hub has served so far, is an older copy."""

    def on_released(self) -> None:
        """Handle an operator's acceptance of a restore, after which nothing is withheld."""


class TopicTable(dict[str, T]):
    """Values by topic, least recently put first, that can be found by pattern. Change it only by `put` and `remove`."""

    def __init__(self, items: Iterable[tuple[str, T]] = ()) -> None:
        self._index = TopicTrie()
        for topic, value in items:
            self.put(topic, value)

    def put(self, topic: str, value: T) -> None:
        if self.pop(topic, None) is None:
            self._index.add(topic)
        self[topic] = value

    def remove(self, topic: str) -> T:
        self._index.remove(topic)
        return self.pop(topic)

    def matching(self, patterns: Iterable[str]) -> dict[str, T]:
        return {topic: self[topic] for pattern in patterns for topic in self._index.topics_matching(pattern)}


class Losses(StoreListener):
    """Records what has hidden events, and tells readers what they have lost. Create it before the store's first commit.

    Args:
        stored: What the store held at startup.
        saved_state: What the hub's previous run left in its data directory.
    """

    def __init__(
        self,
        store: TopicStore,
        stored: StoreState,
        saved_state: HubState,
        rng: Random,
        cluster: Cluster,
    ) -> None:
        self._store = store
        self._rng = rng
        self._cluster = cluster
        self._listeners: list[LossListener] = []
        self.accepted: float = store.records(ACCEPTED_LOSS[0]).get(ACCEPTED_LOSS[1], 0.0)
        """The time up to which an operator has accepted the store's losses, for all readers that begin afresh."""
        self.restore = self._read_restore()
        """The last restore, accepted or not."""
        self.dropped_at_start = {name for name in stored.topics if store.policy_for(name) is None}
        """The stored topics that the retention rules now exclude. The hub deletes them without ever opening them."""

        # By watermark.
        self.incarnation = rng.randbytes(8).hex()
        self.saved_watermark = 1
        """The highest watermark that these records know, at which the counter starts. 1 precedes every event."""
        self._forgotten_through = NO_WATERMARK
        """The watermark up to which events of any topic may be missing."""
        self._lost_through = NO_WATERMARK
        """The watermark up to which that is so because the store was restored or replaced."""
        self._forks: dict[str, int] = {}
        """The incarnations whose beginning the restored store shares, each with the first watermark that lies after all
        the shared events."""
        self._newest_at_start = 0
        """The watermark of the newest event that the store had when the hub started."""
        self._rule_sets: list[tuple[dict[str, bool], int]] = []
        """The configurations of retention rules that the hub has run with, the current one last. Each has the watermark
        up to which a restart has lost the events of the topics that it does not store."""
        self._evicted = TopicTable[int]()
        """The evicted topics, each with the last watermark before its newest event."""

        # By offset and version.
        state = store.records(LOG_RECORDS).get("state", {})
        self._revision: int = state.get("revision", 0)
        """Counts the changes that a token can depend on although they add no event. See `version`."""
        self._committed_revision: int = self._revision
        self._stored_revision: int = self._revision
        """The revision that a crash cannot undo."""
        self._deleting = 0
        """The number of uncommitted deletions of topics that had uncommitted events."""
        self.floor: int = state.get("floor", 0)
        """The offset below which events may have been deleted whose tombstones are gone."""
        self._trusted_from: int = state.get("trusted_from", 0)
        """The version before which a token may have missed events on any topic."""
        self._complete_from: int = state.get("complete_from", 0)
        """The offset before which the log may lack events of any topic, apart from those of ``_last_loss``."""
        self._last_loss: float = state.get("loss", 0.0)
        self.numbering: int = state.get("numbering") or rng.getrandbits(63)
        """Changes whenever tombstones are dropped, which makes the counts of earlier tokens meaningless."""
        saved = ((name, Tombstone(*one)) for name, one in store.records(TOMBSTONE_RECORDS).items())
        self._tombstones = TopicTable(sorted(saved, key=lambda item: item[1].end))

        store.add_listener(self)
        self._open(stored, saved_state)

    # The hub's start.

    def _open(self, stored: StoreState, saved_state: HubState) -> None:
        """Record what was lost since the hub's previous run."""
        store = self._store
        saved = self._store.records(LOG_RECORDS).get("incarnations")
        self._incarnations = Incarnations.begin(saved, self._rng.getrandbits(63), store.head, self.version, store.rules)
        if store.last_loss != self._last_loss:
            self.on_loss()
        for name, row in stored.topics.items():
            if name in self.dropped_at_start:
                self._bury(name, row.next, row.last_offset + 1)
        if not saved:  # migration: a store without incarnations has no tombstones either
            for name in store.records(EVICTED_RECORDS):
                self.record_gap(name)
        if store.persistent:
            store.put(LOG_RECORDS, "incarnations", self._incarnations.record())
            self._save_log()
            newest = max((one.watermark for one in stored.sequences.values()), default=0)
            self._restore_watermarks(saved_state, newest)
        elif saved_state.port is not None:  # a run that crashed has left no watermark, and may have had events
            mark = None if self._cluster.was_member else saved_state.mark
            self.incarnation, self.saved_watermark = mark or (self.incarnation, 2)
            self._forgotten_through = self.saved_watermark - 1 if self.saved_watermark > 1 else NO_WATERMARK

    def _restore_watermarks(self, saved_state: HubState, newest: int) -> None:
        """Continue the incarnation of a store whose events go up to the watermark ``newest``, or fork from it."""
        kind, key = INCARNATION_RECORD
        records = self._store.records(kind)
        record = records.get(key)
        former = record or records.get(FORMER_INCARNATION_RECORD[1])  # a restore moves the record there
        self._evicted = TopicTable(sorted(self._store.records(EVICTED_RECORDS).items(), key=lambda one: one[1]))
        recorded = former["number"] if former else 0
        self.saved_watermark = max(newest, recorded) + RESTART_INCREMENT
        self._newest_at_start = newest
        has_run_before = saved_state.port is not None
        is_own = not has_run_before or saved_state.has_run_with(record or {})
        if record and is_own and not self._cluster.was_member:
            self._continue_incarnation(record, saved_state)
        elif record and is_own:
            self._begin_incarnation(former, newest, has_run_before=True)
            self._report_loss("has belonged to one of several hubs")
        else:
            self._begin_incarnation(former, newest, has_run_before=has_run_before)
            self._report_other_store(has_record=bool(record), has_events=bool(newest), had_store=bool(saved_state.life))
        self._save_watermarks()

    def _continue_incarnation(self, record: dict[str, Any], saved_state: HubState) -> None:
        """Take over the stored incarnation, and note that the restart has lost the events that were not stored."""
        self.incarnation = record["life"]
        self._lost_through = record.get("lost", NO_WATERMARK)
        self._forks = record.get("forks", {})
        # A subscriber with the watermark of a clean shutdown has missed nothing. After a crash, any may have.
        mark = saved_state.mark
        first_complete = mark[1] if mark and mark[0] == self.incarnation else self.saved_watermark
        unstored_through = first_complete - 1
        self._forgotten_through = record["forgot"]

        *earlier, (last_rules, _) = record["eras"]
        past = [*earlier, (last_rules, unstored_through)]
        current = self._store.rules
        self._rule_sets = [(rules, watermark) for rules, watermark in past if rules != current]
        self._rule_sets.append((current, unstored_through))
        if len(self._rule_sets) > MAX_RULE_SETS:
            _, watermark = self._rule_sets.pop(0)  # without those rules, no topic is known to have been stored
            self._forgotten_through = max(self._forgotten_through, watermark)

    def _begin_incarnation(self, former: dict[str, Any] | None, newest: int, *, has_run_before: bool) -> None:
        """Begin an incarnation that shares the events up to the watermark ``newest`` with the ``former`` one."""
        self._rule_sets = [(self._store.rules, NO_WATERMARK)]
        if newest or has_run_before:
            self._forgotten_through = self.saved_watermark - 1
        if newest and former:
            self._fork_from(former["life"], former.get("forks", {}))
        self._store.put(*FORMER_INCARNATION_RECORD, None)

    def _fork_from(self, incarnation: str, earlier: Mapping[str, int]) -> None:
        self._forks = dict([*earlier.items(), (incarnation, self._newest_at_start + 1)][-MAX_FORKS:])

    def _report_other_store(self, *, has_record: bool, has_events: bool, had_store: bool) -> None:
        """Report why the store does not continue the hub's incarnation, if that is a loss."""
        has_groups = bool(self._store.records(GROUP_RECORDS))
        if not has_record and (has_events or has_groups):
            self._report_loss("was restored from a backup", is_restore=True)
        elif not has_record and had_store:
            self._report_loss("is empty, although the hub has had one before")
        elif had_store or has_groups:
            self._report_loss("is not the one that the hub last ran with", is_restore=had_store)
        elif has_record:  # the hub has run in memory since; without a record this is its first store, which is no loss
            self.distrust_tokens()

    def _report_loss(self, cause: str, *, is_restore: bool = False) -> None:
        """Log and record that the store has lost events. One commit has this and the new incarnation, so no restart
        can forget the loss."""
        log.error("the store %s: acknowledged events may be missing, and earlier history is `unknown`", cause)
        self._lost_through = self._forgotten_through
        self._record_loss()
        if is_restore:
            self._record_restore(self._store.head)

    def _record_loss(self, after: float = 0.0) -> None:
        self._store.record_loss(max(self._store.now(), self._store.last_loss + 0.001, after + 0.001))

    @property
    def life(self) -> str:
        """The id by which the hub recognises at its next start that it has the same store."""
        return self.incarnation

    def _save_watermarks(self, evicted: Iterable[str] = ()) -> None:
        if self._store.persistent:
            forgot = self._forgotten_through
            record = {"life": self.life, "number": self.saved_watermark, "forgot": forgot, "eras": self._rule_sets}
            self._store.put(*INCARNATION_RECORD, record | {"lost": self._lost_through, "forks": self._forks})
            for topic in evicted:
                self._store.put(EVICTED_RECORDS, topic, self._evicted.get(topic))

    def _save_log(self) -> None:
        state = {"revision": self._revision, "floor": self.floor, "trusted_from": self._trusted_from}
        state["complete_from"] = self._complete_from
        self._store.put(LOG_RECORDS, "state", {**state, "numbering": self.numbering, "loss": self._last_loss})
        if self._stored_revision < self._revision:
            self._store.when_stored(partial(setattr, self, "_stored_revision", self._revision))

    # Losses while the hub runs.

    def add_listener(self, listener: LossListener) -> None:
        self._listeners.append(listener)

    def _announce_gap(self, topic: str | None) -> None:
        for listener in self._listeners:
            listener.on_gap(topic)

    def on_loss(self) -> None:
        self._last_loss = self._store.last_loss
        self._trusted_from = self._next_version()
        self._save_log()
        self._announce_gap(None)

    def accept(self) -> bool:
        """Record that an operator accepts the store's losses so far. Return False if they were already accepted."""
        if is_new := self.accepted < self._store.last_loss:
            self._set_accepted(self._store.last_loss)
            self._store.put(*ACCEPTED_LOSS, self.accepted)
        return self.waive_values([">"], self._store.topics.values()) or is_new

    def _set_accepted(self, accepted: float) -> None:
        was_withholding = self.is_withholding
        self.accepted = accepted
        if was_withholding and not self.is_withholding:
            for listener in self._listeners:
                listener.on_released()

    def record_gap(self, topic: str) -> None:
        """Record that an unknown number of a topic's events will never be in the log, so that all earlier tokens for it
        say `unknown`. The topic ">" stands for all topics."""
        if topic == ">":
            self.distrust_tokens()
            self._announce_gap(None)
            return
        self._put_tombstone(topic, self._tombstones.get(topic, Tombstone())._replace(gap=self._next_version()))
        self._save_log()
        self._announce_gap(topic)

    def distrust_tokens(self) -> None:
        """Record that events of any topic may have missed the log so far, so that all earlier tokens say `unknown`."""
        self._trusted_from = self._next_version()
        self._complete_from = self._store.head + 1
        self._save_log()

    def _next_version(self) -> int:
        """Raise the version without waiting for the commit. If a crash undoes that, later tokens say `unknown`."""
        self._committed_revision = self._revision = self._revision + 1
        return self.version

    def record_evicted(self, topic: str, watermark: int) -> None:
        """Record that the holders of a watermark, or of an earlier one, may have missed events of a topic."""
        self._evicted.put(topic, max(self._evicted.get(topic, NO_WATERMARK), watermark))
        self.saved_watermark = max(self.saved_watermark, watermark + 1)
        changed = [topic]
        if len(self._evicted) > MAX_EVICTED_TOPICS:
            changed.append(next(iter(self._evicted)))
            self._forgotten_through = max(self._forgotten_through, self._evicted.remove(changed[-1]))
        self._save_watermarks(changed)

    def on_topic_deleted(self, topic: str) -> None:
        one = self._store.topics[topic]
        self._bury(topic, one.next, (one.last_offset if one.next == one.stored else self._store.head) + 1)
        if topic in self._tombstones and self._had_no_value(one):
            self._store.put(WAIVER_RECORDS, topic, self._tombstones[topic].id)
        if one.next > one.stored:
            self._deleting += 1
            self._store.when_stored(self._on_deletion_committed)

    def _on_deletion_committed(self) -> None:
        self._deleting -= 1

    def _bury(self, topic: str, events: int, end: int) -> None:
        if events:
            old = self._tombstones.get(topic, Tombstone())
            self._put_tombstone(topic, Tombstone(old.events + events, max(old.end, end), old.gap))

    def _put_tombstone(self, topic: str, tombstone: Tombstone) -> None:
        self._tombstones.put(topic, tombstone)
        self._store.put(TOMBSTONE_RECORDS, topic, list(tombstone[:3]))
        if len(self._tombstones) > log_history.MAX_TOMBSTONES:
            for name in list(self._tombstones)[: log_history.MAX_TOMBSTONES // 4 + 1]:
                dropped = self._tombstones.remove(name)
                self.floor = max(self.floor, dropped.end)
                self._trusted_from = max(self._trusted_from, dropped.gap)
                self._complete_from = max(self._complete_from, dropped.gap)
                self._store.put(TOMBSTONE_RECORDS, name, None)
                self._drop_waiver(name)
            self.numbering = self._rng.getrandbits(63)
            self._save_log()
            for listener in self._listeners:
                listener.on_renumbered()

    # Restores.

    def stamp(self) -> Stamp:
        """Return how far the store has committed."""
        version = self._store.head + self._stored_revision
        return Stamp(self._incarnations.maker_of(version), version, self._store.last_loss)

    def find_fork(self, stamp: Stamp) -> int | None:
        """Return the offset up to which the log is an older copy, if a stamp shows a loss that is not recorded."""
        if stamp.last_loss < self._store.last_loss:
            return None
        may_vanish = self._cluster.shares_store
        return self._incarnations.find_fork(stamp, self._store.head, self.version, may_vanish=may_vanish)

    def on_stamp(self, stamp: Stamp) -> None:
        """Record a restore if the store has not reached a stamp. The hub must know of all commits so far."""
        if (end := self.find_fork(stamp)) is None:
            return
        log.error(
            "the store lacks commits that a spoke has seen, as after a restore from an older copy: acknowledged events "
            "may be missing, and earlier history is `unknown`"
        )
        self._record_loss(after=stamp.last_loss)
        self._record_restore(end)
        for listener in self._listeners:
            listener.on_restored()

    def fork(self, watermark: int) -> None:
        """Begin a new incarnation after a watermark, because the lost history may have issued the same ones."""
        self._fork_from(self.incarnation, self._forks)
        self.incarnation = self._rng.randbytes(8).hex()
        self._lost_through = self._forgotten_through = watermark
        self.saved_watermark = watermark + 1
        self._save_watermarks()

    def _read_restore(self) -> Restore:
        return Restore(*orjson.loads(self._store.record(RESTORE_RECORD) or b"[]"))

    def _record_restore(self, end: int) -> None:
        """Make the loss that has just been recorded a restore of the events before an offset."""
        self.restore = Restore(self._store.last_loss, max(end, self.restore.end if self.is_withholding else 0))
        self._store.put(*RESTORE_RECORD, list(self.restore))
        log.warning("devices get no last value or file from before the restore; %s", END_WITHHOLDING)

    @property
    def is_withholding(self) -> bool:
        """Whether the store was restored, and no operator has accepted that yet."""
        return self.accepted < self.restore.at

    def withholds(self, topic: StoredTopic) -> bool:
        """Return whether a topic's last value is from before a restore that nobody has accepted."""
        if not self.is_withholding or topic.name.startswith(HUB_TOPIC_PREFIXES):
            return False
        return topic.stored == topic.next and topic.last_offset < self.restore.end and topic.has_last(self._store.now())

    # Last values. For the hub's own topics, such as presence, `since_watermark` reports the deletion of a whole topic.

    def lacks_values(self, patterns: Sequence[str], topics: Iterable[StoredTopic]) -> bool:
        """Return whether the store's limits have deleted a last value. ``topics`` are those that match the patterns."""
        return any(self._emptied(topics)) or any(self._deleted_with_value(patterns))

    def waive_values(self, patterns: Sequence[str], topics: Iterable[StoredTopic]) -> bool:
        """Accept the losses that `lacks_values` finds, and return whether there were any."""
        emptied = list(self._emptied(topics))
        for topic in emptied:
            topic.expires = WAIVED
            self._store.mark_changed(topic)
        deleted = list(self._deleted_with_value(patterns))
        for name in deleted:
            self._store.put(WAIVER_RECORDS, name, self._tombstones[name].id)
        return bool(emptied or deleted)

    def _emptied(self, topics: Iterable[StoredTopic]) -> Iterator[StoredTopic]:
        now = self._store.now()
        return (one for one in topics if one.has_lost_last(now))

    def _deleted_with_value(self, patterns: Sequence[str]) -> Iterator[str]:
        """Yield the matching topics that were deleted with a last value, and have had no event or waiver since."""
        for name, tombstone in self._tombstones.matching(patterns).items():
            successor = self._store.topics.get(name)
            if not tombstone.events or (successor and successor.next) or name.startswith(HUB_TOPIC_PREFIXES):
                continue
            if self._store.record((WAIVER_RECORDS, name)) != orjson.dumps(tombstone.id):
                yield name

    def _had_no_value(self, topic: StoredTopic) -> bool:
        """Return whether a topic that is being deleted has had events, and needs a waiver because none is due."""
        now = self._store.now()
        has_value = topic.has_last(now) or topic.has_lost_last(now)
        return topic.next > 0 and not has_value and not topic.name.startswith(HUB_TOPIC_PREFIXES)

    def _drop_waiver(self, topic: str) -> None:
        if self._store.record((WAIVER_RECORDS, topic)):
            self._store.put(WAIVER_RECORDS, topic, None)

    def _knows_value(self, topic: str) -> bool:
        """Return whether `lacks_values` can judge an evicted topic, because all its events went through the store."""
        tombstone = self._tombstones.get(topic)
        if tombstone is None or tombstone.gap or topic.startswith(HUB_TOPIC_PREFIXES):
            return False
        return self._store.persistent and self._store.policy_for(topic) is not None

    # Subscriptions.

    def find_watermark(self, marks: Marks, hub: str, newest: int, *, is_stored: bool) -> int | None:
        """Return a subscriber's watermark in this history, or None if it has none that is valid here.

        A watermark from before a restore counts at most up to the backup, and `since_watermark` reports the rest.

        Args:
            hub: This hub's NodeId.
            newest: The newest watermark that it has issued.
            is_stored: Whether the watermark is for topics that are stored, which matters in a shared log.
        """
        incarnation, number = marks.get(hub, ("", 0))
        if incarnation in self._forks:
            return min(number, self._forks[incarnation]) or None
        return number if incarnation == self.incarnation and number <= newest else None

    def since_watermark(
        self, watermark: int, patterns: Sequence[str], *, fresh: bool = True, only_values: bool = False
    ) -> UnknownReason:
        """Return "forgot" if the hub no longer knows of matching events after a watermark, or else `KNOWN`.

        A loss that an operator has accepted does not count for a ``fresh`` reader, which has no saved positions.
        For a reader of ``only_values``, neither do the evictions that `lacks_values` covers.
        """
        is_accepted = fresh and self._forgotten_through <= self._lost_through and self.accepted >= self._store.last_loss
        rule_sets = [rules for rules, forgot in self._rule_sets if forgot >= watermark]
        evicted = (topic for topic, at in self._evicted.matching(patterns).items() if at >= watermark)
        has_forgotten = (
            (self._forgotten_through >= watermark and not is_accepted)
            or not all(all_durable(rules, one) for rules in rule_sets for one in patterns)
            or any(not (only_values and self._knows_value(topic)) for topic in evicted)
        )
        return "forgot" if has_forgotten else KNOWN

    def is_restored_since(self, watermark: int) -> bool:
        """Return whether the store was restored, or has lost commits, after a watermark."""
        return self._lost_through >= watermark

    # Log readers.

    @property
    def version(self) -> int:
        """A number that rises with every committed change on which a token can depend."""
        return int(self._store.head + self._committed_revision)

    def find_offset(self, token: Token, patterns: Sequence[str]) -> tuple[int | None, UnknownReason]:
        """Return where the holder of a token resumes, and why its history is unknown, as `Incarnations.check` does."""
        return self._incarnations.check(token, patterns, self._store.head, self.version)

    def start_at(
        self, offset: int, patterns: Sequence[str], indexes: dict[StoredTopic, int], origin: float
    ) -> LogStart:
        """Return the start of a reader at an offset and its ``indexes``, without judging what it has missed."""
        count = sum(indexes.values()) + sum(one.events for one in self._tombstones.matching(patterns).values())
        ids = self._incarnations.store, self._incarnations.current, self.numbering, hash_patterns(patterns)
        token = Token(*ids, self.version, offset, count, max(0, int(min(origin, self._store.now()))))
        return LogStart(token, 0, KNOWN, indexes, self._deleting > 0 or self.removed_end(indexes, patterns) > offset)

    def issue(self, token: Token) -> Token:
        """Return a reader's token with the store's present incarnation and version."""
        return token._replace(incarnation=self._incarnations.current, issued=self.version)

    def confirm(self, then: Callable[[], object]) -> None:
        """Call ``then`` once all removals so far are committed, and the version has risen past them.

        A token that counted a removed event would miscount if a crash or an older backup brought that event back.
        """
        revision = self._revision = self._revision + 1

        def committed() -> None:
            self._committed_revision = max(self._committed_revision, revision)
            then()

        self._save_log()
        self._store.when_stored(committed)

    def removed_end(self, topics: Iterable[StoredTopic], patterns: Sequence[str]) -> int:
        """Return the offset after the last event that was removed from these topics or from a deleted one, or 0."""
        ends = [one.end for one in self._tombstones.matching(patterns).values()]
        # Events that went before they had an offset may have been anywhere before the topic's last.
        ends += (
            1 + (one.last_offset if one.first and one.removed_offset < 0 else one.removed_offset) for one in topics
        )
        return max(ends, default=0)

    def since_token(self, token: Token, patterns: Sequence[str], start: LogStart) -> Loss:
        """Return what the holder of a token from this log's history has lost, if it resumes at ``start``."""
        if token.patterns != start.token.patterns:
            return Loss(0, "patterns")
        if token.numbering == self.numbering:  # otherwise tombstones have been dropped, and the counts do not compare
            lost = start.token.count - token.count
        elif token.offset < max(self.floor, self.removed_end(start.indexes, patterns)):
            return Loss(0, "forgot")
        else:
            lost = 0
        if lost < 0 or token.issued < self._trusted_from:
            return Loss(max(lost, 0), "restored")
        return Loss(lost, "missed" if self._has_gap(token.issued, patterns) else KNOWN)

    def since_offset(self, offset: int, patterns: Sequence[str], time: float = 0) -> UnknownReason:
        """Return why the log may lack uncounted events from an offset and its system time on, or `KNOWN`."""
        if offset < self.floor:
            return "forgot"
        if offset < self._complete_from or max(time, self.accepted) < self._last_loss:
            return "restored"
        if self._has_gap(offset, patterns):
            return "missed"
        return "rules" if self._incarnations.ever_hid_events(patterns) else KNOWN

    def _has_gap(self, version: int, patterns: Sequence[str]) -> bool:
        return any(version < one.gap for one in self._tombstones.matching(patterns).values())

    def has_deleted_since(self, watermark: int, patterns: Sequence[str]) -> bool:
        """Return whether a matching topic was deleted from the log that may have had events after a watermark."""
        return any(self._evicted.get(topic, watermark) >= watermark for topic in self.deleted(patterns).events)

    # Consumer groups.

    def deleted(self, patterns: Sequence[str] | None = None) -> Deleted:
        """Return the deleted topics that match some patterns, or all of them."""
        tombstones = self._tombstones if patterns is None else self._tombstones.matching(patterns)
        return Deleted(self.numbering, {name: one.events for name, one in tombstones.items() if one.events})

    def rules_hid_events(self, group: ConsumerGroup) -> bool:
        """Return whether the retention rules have kept events from a consumer group since it last ran."""
        rules = self._store.rules
        old = rules if group.durability_rules is None else group.durability_rules
        is_hidden = any(hides_events(old, rules, pattern) for pattern in group.patterns)
        return is_hidden or any(map(group.consumes, self.dropped_at_start))

    def is_unknown(self, group: ConsumerGroup) -> bool:
        """Return whether a consumer group may have missed events that nobody could count or has accepted as lost."""
        return group.bypassed or max(group.accepted_loss, self.accepted) < self._store.last_loss
