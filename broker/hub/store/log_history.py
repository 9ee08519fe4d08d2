"""Issues resume tokens, and turns a token into a starting offset and the exact number of events lost since.

Offsets cannot count losses, because a removed offset may have belonged to any topic. Topic indexes can: the sum, over
the matching topics, of the index of the first retained event from an offset on is the number of matching events that
lie before that offset or were removed. A token holds that sum as it was, so the difference is the loss. A deleted topic
leaves a *tombstone* with its share of the sum.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from random import Random
from typing import Final, NamedTuple

from broker.hub.store import TopicRow
from broker.hub.store.stored_topic import StoredTopic
from broker.hub.store.topic_store import StoreListener, TopicStore
from broker.protocol.groups.records import Deleted
from broker.protocol.log.incarnations import Incarnations
from broker.protocol.log.token import Token, hash_patterns
from broker.protocol.topics.trie import TopicTrie

__all__ = ["ACCEPTED_LOSS", "TOMBSTONE_RECORDS", "LogHistory", "LogStart", "Tombstone"]

RECORDS: Final = "log"
ACCEPTED_LOSS: Final = "loss", "accepted"
"""The (kind, key) of the stored record with the time up to which an operator has accepted the store's losses."""
TOMBSTONE_RECORDS: Final = "log.tombstone"
MAX_TOMBSTONES: Final = 4_096
"""Maximum number of tombstones. Beyond it the oldest quarter is dropped, and readers that had not passed their events
get `unknown`."""
MAX_CLOCK_SKEW: Final = 60.0
"""Seconds by which a reader starts before its `Token.origin` in another log, since the hubs' clocks may differ."""


class LogStart(NamedTuple):
    """Where a reader starts in the log, and what it has missed before.

    Attributes:
        token: The reader's position once it has been told of ``lost`` and ``unknown``.
        lost: The number of matching events that were removed before the reader got them.
        unknown: Empty, or why it may have missed more: a key of `broker.protocol.log.incarnations.REASONS`.
        indexes: For every matching topic, the index of the first event to read.
        provisional: Whether the token counts removals that a crash could undo. If so, it must pass through
            `LogHistory.confirm` and `LogHistory.issue` before it leaves the hub.
    """

    token: Token
    lost: int
    unknown: str
    indexes: dict[StoredTopic, int]
    provisional: bool


class Tombstone(NamedTuple):
    """The record of deleted topics of one name: the number of their events, and the offset after the last. ``gap`` is
    the store's version after events of the topic last failed to reach the log, or 0. ``watermark``, which only a shared
    log records, is the last one before the newest of those events."""

    events: int = 0
    end: int = 0
    gap: int = 0
    watermark: int = -1


def _deleted(numbering: int, tombstones: Iterable[tuple[str, Tombstone]]) -> Deleted:
    return Deleted(numbering, {name: one.events for name, one in tombstones if one.events})


class LogHistory(StoreListener):
    """Owns the store's incarnations and tombstones. Create it before the store's first commit.

    Args:
        stored: The topics that the store held at startup.
        matching: Returns the stored topics that match any of some patterns.
    """

    def __init__(
        self,
        store: TopicStore,
        stored: Mapping[str, TopicRow],
        matching: Callable[[Sequence[str]], Iterable[StoredTopic]],
        rng: Random,
    ) -> None:
        self._store, self._matching, self._rng = store, matching, rng
        records = store.records(RECORDS)
        state = records.get("state", {})
        self.is_new = not state
        """Whether the store had no history until this start, as after an upgrade."""
        self._revision: int = state.get("revision", 0)
        """Counts the changes that a token can depend on although they add no event. See `version`."""
        self._committed_revision: int = self._revision
        self._deleting = 0
        """The number of uncommitted deletions of topics that had uncommitted events."""
        self._floor: int = state.get("floor", 0)
        """The offset below which events may have been deleted whose tombstones are gone."""
        self._trusted_from: int = state.get("trusted_from", 0)
        """The version before which a token may have missed events on any topic."""
        self._complete_from: int = state.get("complete_from", 0)
        """The offset before which the log may lack events of any topic, apart from those of ``_last_loss``."""
        self._last_loss: float = state.get("loss", 0.0)
        self.numbering: int = state.get("numbering") or rng.getrandbits(63)
        """Changes whenever tombstones are dropped, which makes the counts of earlier tokens meaningless."""
        self.on_unknown: Callable[[str | None], None] = lambda topic: None
        """Called with a topic whose events have failed to reach the log, or with None if any topic's may have."""
        self.on_renumbered: Callable[[], None] = lambda: None
        saved = ((name, Tombstone(*one)) for name, one in store.records(TOMBSTONE_RECORDS).items())
        self._tombstones = dict(sorted(saved, key=lambda item: item[1].end))
        self._tombstone_index = TopicTrie()
        for name in self._tombstones:
            self._tombstone_index.add(name)
        store.add_listener(self)
        self._open(stored)

    def _open(self, stored: Mapping[str, TopicRow]) -> None:
        """Begin a new incarnation, and record what the store has lost since the previous one."""
        store, saved = self._store, self._store.records(RECORDS).get("incarnations")
        self._incarnations = Incarnations(saved, self._rng.getrandbits(63), store.head, self.version, store.rules)
        if store.persistent:
            store.put(RECORDS, "incarnations", self._incarnations.record())
            self._save()
        if store.last_loss != self._last_loss:
            self.on_loss()
        for name, row in stored.items():
            if store.policy_for(name) is None:  # the hub is about to delete it, without ever opening it
                self._bury(name, row.next, row.last_offset + 1)

    @property
    def version(self) -> int:
        """A number that rises with every committed change on which a token can depend."""
        return int(self._store.head + self._committed_revision)

    def _save(self) -> None:
        state = {"revision": self._revision, "floor": self._floor, "trusted_from": self._trusted_from}
        state["complete_from"] = self._complete_from
        self._store.put(RECORDS, "state", {**state, "numbering": self.numbering, "loss": self._last_loss})

    # What the log has lost.

    def on_loss(self) -> None:
        self._last_loss = self._store.last_loss
        self._trusted_from = self._next_version()
        self._save()
        self.on_unknown(None)

    def record_gap(self, topic: str) -> None:
        """Record that an unknown number of a topic's events will never be in the log. The
        holders of all earlier tokens for it get `unknown`. The topic ">" stands for all topics."""
        if topic == ">":
            self.distrust_tokens()
            self.on_unknown(None)
            return
        self._put_tombstone(topic, self._tombstones.get(topic, Tombstone())._replace(gap=self._next_version()))
        self.on_unknown(topic)

    def distrust_tokens(self) -> None:
        """Record that events of any topic may have missed the log so far, so that all earlier tokens say `unknown`."""
        self._trusted_from, self._complete_from = self._next_version(), self._store.head + 1
        self._save()

    def _next_version(self) -> int:
        """Raise the version without waiting for the commit. If a crash undoes that, later tokens say `unknown`."""
        self._committed_revision = self._revision = self._revision + 1
        self._save()
        return self.version

    def on_topic_deleted(self, topic: str) -> None:
        one = self._store.topics[topic]
        self._bury(topic, one.next, (one.last_offset if one.next == one.stored else self._store.head) + 1)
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
        if self._tombstones.pop(topic, None) is None:
            self._tombstone_index.add(topic)
        self._tombstones[topic] = tombstone
        self._store.put(TOMBSTONE_RECORDS, topic, list(tombstone[:3]))
        if len(self._tombstones) <= MAX_TOMBSTONES:
            return
        for name in list(self._tombstones)[: MAX_TOMBSTONES // 4 + 1]:
            dropped = self._tombstones.pop(name)
            self._floor, self._trusted_from = max(self._floor, dropped.end), max(self._trusted_from, dropped.gap)
            self._complete_from = max(self._complete_from, dropped.gap)
            self._tombstone_index.remove(name)
            self._store.put(TOMBSTONE_RECORDS, name, None)
        self.numbering = self._rng.getrandbits(63)
        self._save()
        self.on_renumbered()

    def _tombstones_of(self, patterns: Sequence[str]) -> list[Tombstone]:
        names = {name for pattern in patterns for name in self._tombstone_index.topics_matching(pattern)}
        return [self._tombstones[name] for name in names]

    def has_deleted(self, patterns: Sequence[str]) -> bool:
        """Return whether a topic that matches the patterns is known to have been deleted with events."""
        return any(one.events for one in self._tombstones_of(patterns))

    def deleted(self, patterns: Sequence[str] | None = None) -> Deleted:
        """Return the deleted topics that match some patterns, or all of them."""
        if patterns is None:
            return _deleted(self.numbering, self._tombstones.items())
        names = (name for pattern in patterns for name in self._tombstone_index.topics_matching(pattern))
        return _deleted(self.numbering, ((name, self._tombstones[name]) for name in names))

    # Tokens.

    def at_head(self, patterns: Sequence[str]) -> LogStart:
        """Return the start of a reader that wants only the events that are committed from now on."""
        token = self._new_token(patterns, self._store.head, origin=self._store.now())
        return self._count(token, patterns, {topic: topic.stored for topic in self._matching(patterns)})

    def at_start(self, patterns: Sequence[str]) -> LogStart:
        """Return the start of a reader that wants all events. Those that were removed count as lost."""
        start = self._count(self._new_token(patterns, 0, origin=0), patterns, {})
        return start._replace(lost=start.token.count, unknown=self.unknown_in_past(patterns, 0))

    def at_time(self, time: float, patterns: Sequence[str], then: Callable[[LogStart], object]) -> None:
        """Find the start of a reader that wants the events from a system time on, and pass it to ``then``."""

        def find_later(offset: int) -> None:
            # Removed events have no times. They are known to be too old only if a retained event after them is.
            if end := max(self._removed_end(self._matching(patterns), patterns), self._floor):
                self._store.query(
                    lambda store: store.next_row(end),
                    lambda later: seek(offset, is_cut=later is None or later.offsets[-1] >= offset),
                )
            else:
                seek(offset, is_cut=False)

        def seek(offset: int, *, is_cut: bool) -> None:
            def counted(start: LogStart) -> None:
                removed = is_cut or self._has_removed(start.indexes, patterns, offset)
                then(start._replace(unknown="forgot" if removed else self.unknown_in_past(patterns, offset, time)))

            self.at_offset(offset, patterns, counted, origin=time)

        self._store.offset_at(time, find_later)

    def at_offset(
        self, offset: int, patterns: Sequence[str], then: Callable[[LogStart], object], *, origin: float = 0
    ) -> None:
        """Find the start of a reader at an offset, without judging what it has missed, and pass it to ``then``."""
        topics = list(self._matching(patterns))

        def found(indexes: dict[str, int]) -> None:
            by_topic = {topic: indexes[topic.name] for topic in topics}
            then(self._count(self._new_token(patterns, offset, origin), patterns, by_topic))

        self._store.indexes_at(topics, offset, found)

    def resume(self, token: Token, patterns: Sequence[str], then: Callable[[LogStart], object]) -> None:
        """Find where the holder of a token continues and what it has lost, and pass that to ``then``.

        No retained event that the holder may lack is skipped, except those before ``token.offset`` that only new
        patterns match. If the token is not from this log's history, events may be repeated.
        """
        offset, unknown = self._incarnations.check(token, patterns, self._store.head, self.version)

        def counted(start: LogStart) -> None:
            lost, reason = (0, unknown) if unknown else self._losses(token, patterns, start)
            values = token.values if offset == token.offset else min(token.values, 1)
            then(start._replace(token=start.token._replace(values=values), lost=lost, unknown=reason))

        def seek(offset: int) -> None:
            self.at_offset(offset, patterns, counted, origin=token.origin)

        if offset is None:
            self._store.offset_at(token.origin - MAX_CLOCK_SKEW if token.origin else -math.inf, seek)
        else:
            seek(offset)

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

        self._save()
        self._store.when_stored(committed)

    def _new_token(self, patterns: Sequence[str], offset: int, origin: float) -> Token:
        ids = self._incarnations.store, self._incarnations.current, self.numbering, hash_patterns(patterns)
        return Token(*ids, self.version, offset, 0, max(0, int(min(origin, self._store.now()))))

    def _count(self, token: Token, patterns: Sequence[str], found: Mapping[StoredTopic, int]) -> LogStart:
        """Complete a new token with its count. ``found`` has the topics' indexes at its offset, except for topics that
        have no event before it."""
        indexes = {topic: max(topic.first, found.get(topic, 0)) for topic in self._matching(patterns)}
        count = sum(indexes.values()) + sum(one.events for one in self._tombstones_of(patterns))
        provisional = self._deleting > 0 or self._has_removed(indexes, patterns, token.offset)
        return LogStart(token._replace(count=count), 0, "", indexes, provisional)

    def _has_removed(self, topics: Iterable[StoredTopic], patterns: Sequence[str], offset: int) -> bool:
        """Return whether an event from ``offset`` on may have been removed from these topics or from a deleted one."""
        return self._removed_end(topics, patterns) > offset

    def _removed_end(self, topics: Iterable[StoredTopic], patterns: Sequence[str]) -> int:
        """Return the offset after the last event that was removed from these topics or from a deleted one, or 0."""
        ends = [one.end for one in self._tombstones_of(patterns)]
        # Events that went before they had an offset may have been anywhere before the topic's last.
        ends += (
            1 + (one.last_offset if one.first and one.removed_offset < 0 else one.removed_offset) for one in topics
        )
        return max(ends, default=0)

    def _losses(self, token: Token, patterns: Sequence[str], start: LogStart) -> tuple[int, str]:
        """Return how many events the holder of a token from this log's history has lost, and why there may be more."""
        if token.patterns != start.token.patterns:
            return 0, "patterns"
        if token.numbering == self.numbering:
            lost = start.token.count - token.count
        elif token.offset < self._floor or self._has_removed(start.indexes, patterns, token.offset):
            return 0, "forgot"
        else:
            lost = 0
        if lost < 0 or token.issued < self._trusted_from:
            return max(lost, 0), "restored"
        return lost, "missed" if any(token.issued < one.gap for one in self._tombstones_of(patterns)) else ""

    def unknown_in_past(self, patterns: Sequence[str], offset: int, time: float = 0) -> str:
        """Return why the log may lack uncounted events from an offset and its system time on, or an empty string."""
        if offset < self._floor:
            return "forgot"
        kind, key = ACCEPTED_LOSS
        is_accepted = self._store.records(kind).get(key, 0.0) >= self._last_loss
        if offset < self._complete_from or (time < self._last_loss and not is_accepted):
            return "restored"
        if any(offset < one.gap for one in self._tombstones_of(patterns)):
            return "missed"
        return "rules" if self._incarnations.ever_hid_events(patterns) else ""
