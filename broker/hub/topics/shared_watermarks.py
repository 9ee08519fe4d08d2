"""The `Watermarks` of a hub on a shared log. A watermark is a version of the log, and its incarnation is the log's era.

For stored topics it is valid at every hub, and events that are not committed yet come after it. For other topics it is
valid only at the hub that issued it, which makes the version rise when they have had events.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

import orjson

from broker.hub.data_dir import HubState
from broker.hub.store import INCARNATION_RECORD
from broker.hub.store.log_history import TOMBSTONE_RECORDS, Tombstone
from broker.hub.store.shared_log import GROUP_RECORDS, MIGRATED_RECORD, Era
from broker.hub.store.shared_store import SharedStore
from broker.hub.topics.inherited import UnknownHistory
from broker.hub.topics.state import TopicState
from broker.hub.topics.watermarks import Watermarks
from broker.protocol.codec import encode
from broker.protocol.topics.positions import WATERMARKS_KEY
from broker.protocol.topics.retention import all_durable

__all__ = ["SharedWatermarks"]

log = logging.getLogger("broker.hub")


class SharedWatermarks(Watermarks):
    """Issues watermarks that are valid at every hub of a shared log."""

    _store: SharedStore

    def restore(self, saved_state: HubState, newest: int, *, alone: bool) -> None:
        store, head = self._store, self._store.log_head
        self._number, self._has_restarted = head.version, saved_state.port is not None
        self._started = head.version + 1
        """The first watermark of this process. Its start is a commit."""
        lives = {self.life, *orjson.loads(store.record(MIGRATED_RECORD) or b"[]")}
        is_known = saved_state.life in lives
        last = saved_state.mark[1] if saved_state.mark and alone and is_known else self._started
        self._unstored_through = last - 1 if self._has_restarted or (alone and head.version > 1) else -1
        """The watermark up to which this hub has forgotten the events of topics that are not stored."""
        has_groups = bool(store.records(GROUP_RECORDS))
        if store.was_behind or (self._has_restarted and not is_known and (saved_state.life or has_groups)):
            cause = "has lost confirmed writes" if store.was_behind else "is not the one that the hub last ran with"
            log.error("the store %s: acknowledged events may be missing, and earlier history is `unknown`", cause)
            store.record_loss(max(store.now(), store.last_loss + 0.001))
        elif self._has_restarted and not is_known:  # it has run with a store in memory
            self._forgotten_through = head.version
        tombstones = ((name, Tombstone(*one)) for name, one in store.records(TOMBSTONE_RECORDS).items())
        self._evicted = dict(sorted(((name, one.watermark) for name, one in tombstones), key=lambda one: one[1]))
        self._eras: Sequence[Era] = ()
        self.on_updated()

    @property
    def life(self) -> str:
        return f"{self._store.log_head.id:016x}"

    def on_updated(self, *, has_missed: bool = False) -> None:
        """Adopt the log's eras and losses. ``has_missed`` means that this hub may have missed events of any topic."""
        store, head = self._store, self._store.log_head
        has_missed |= head.lost - 1 > self._lost_through
        self._lost_through = head.lost - 1
        self._forgotten_through = max(self._forgotten_through, head.forgot, self._lost_through)
        if self._eras is not store.eras:
            self._eras, self.incarnation = store.eras, store.eras[-1].id
            self._era_indexes = {era.id: at for at, era in enumerate(store.eras)}
            earlier = orjson.loads(store.record(INCARNATION_RECORD) or b'{"eras": []}')["eras"][:-1]
            ended = [(era.rules, following.version) for era, following in pairwise(store.eras)]
            changed = [(dict(rules), end) for rules, end in (*earlier, *ended) if rules not in (None, store.rules)]
            self._rule_sets = [*changed, (store.rules, self._unstored_through)]
        for peer in list(self._lagging.last_watermarks) if has_missed else ():
            self._lagging.send_now(peer, [encode("topic.begin", {"gap": "forgot"})])

    def on_reset(self) -> None:
        """Start again from the version of a log that has gone back."""
        self._number = self._started = self._store.log_head.version
        self._forgotten_through = self._unstored_through = self._number

    def on_outsider(self) -> None:
        """Take note of a hub that has another store. It may have accepted events while this one was down."""
        self.inherited.copied_rules = None
        if self._has_restarted:
            self._forgotten_through = max(self._forgotten_through, self._started - 1)

    def _save(self) -> None:
        """Do nothing: what the log's hubs have in common is in the log."""

    def unknown_history(self) -> UnknownHistory:
        store, own = self._store, super().unknown_history()
        if store.has_outsiders:
            return own
        rules = [store.rules] if self._unstored_through >= 0 and not all(store.rules.values()) else []
        return UnknownHistory(rules=rules, topics=[name for name in own.topics if store.policy_for(name) is None])

    # The counter.

    def advance(self) -> int:
        if (version := self._store.log_head.version) > self._number:
            self._number = version
            self._registry.add_watermark(version)
        elif any(state.stored is None for state in self._registry.changed):
            self._store.raise_version()
        return self._number

    def checkpoint(self) -> tuple[str, int]:
        number = self.advance()
        return self.incarnation, number + any(state.stored is None for state in self._registry.changed)

    def on_topic_evicted(self, state: TopicState) -> None:
        if state.stored is None:
            self.record_missed(
                state.topic, self._number if state in self._registry.changed else state.ring.last_watermark - 1
            )

    def record_missed(self, topic: str, watermark: int) -> None:
        """Record that the holders of a watermark, or of an earlier one, may have missed events of a topic."""
        self._remember_evicted(topic, watermark)

    # Watermarks from subscribers.

    def watermark_of(self, since: Any, *, is_stored: bool = True) -> int | None:
        if not isinstance(since, Mapping) or WATERMARKS_KEY not in since:
            return 0
        marks = since[WATERMARKS_KEY]
        if not is_stored or self._store.has_outsiders:
            own = marks.get(self._node_id)
            marks = {"": own} if own and (self._has_restarted or own[1] >= self._started) else {}
        known = [(at, number) for era, number in marks.values() if (at := self._era_indexes.get(era)) is not None]
        if not known:
            return None
        at, number = max(known)
        if at + 1 < len(self._eras) and number > self._eras[at + 1].version:
            return None  # the log has lost the commits that it stands for
        return int(min(number, self._store.log_head.version))

    def _watermark_for(self, since: Any, patterns: Sequence[str]) -> int | None:
        return self.watermark_of(since, is_stored=all(all_durable(self._store.rules, one) for one in patterns))
