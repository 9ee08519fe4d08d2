"""The record of losses (losses.py) at a hub whose log is shared with other hubs."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

import orjson

from broker.hub.data_dir import HubState
from broker.hub.history.losses import NO_WATERMARK, Losses, Marks, TopicTable
from broker.hub.store import INCARNATION_RECORD, StoreState
from broker.hub.store.engine_change import SQLITE
from broker.hub.store.log_history import ACCEPTED_LOSS, RESTORE_RECORD, TOMBSTONE_RECORDS, WAIVER_RECORDS, Tombstone
from broker.hub.store.shared_log import GROUP_RECORDS, MIGRATED_RECORD, Era, LogHead
from broker.hub.store.shared_store import SharedStore
from broker.protocol.log.incarnations import Ended, Incarnations
from broker.protocol.log.stamp import Stamp

__all__ = ["Burial", "SharedLosses"]


class Burial(NamedTuple):
    """A change of a topic's tombstone. ``events`` is how many the topic had when it was deleted, or 0 if it was not."""

    topic: str
    events: int
    tombstone: Tombstone
    has_new_watermark: bool


class SharedLosses(Losses):
    """The `Losses` of a shared log. The log itself records its eras, tombstones and losses, so this mostly follows it.

    Both kinds of incarnation are the log's eras. Every commit advances the log's end, which is the version in tokens.
    """

    _store: SharedStore

    def _open(self, stored: StoreState, saved_state: HubState) -> None:
        alone = not self._cluster.has_other_hubs  # others may have accepted events while this hub was down
        store = self._store
        version = self._store.log_head.version
        self.saved_watermark = version
        self._has_restarted = saved_state.port is not None
        self._started = version + 1
        """The first watermark of this process. Its start is a commit."""
        is_known = saved_state.life in {self.life, *orjson.loads(store.record(MIGRATED_RECORD) or b"[]")}
        last = saved_state.mark[1] if saved_state.mark and alone and is_known else self._started
        self._unstored_through = last - 1 if self._has_restarted or not alone or version > 1 else NO_WATERMARK
        """The watermark up to which this hub may lack events of the topics that are not stored."""
        self._evicted = TopicTable(
            sorted(((name, one.watermark) for name, one in self._tombstones.items()), key=lambda one: one[1])
        )
        self._eras: Sequence[Era] = ()
        # The move of one member's store has recorded the loss of all the others', and an operator may have accepted it.
        was_member = not alone and saved_state.engine in (None, SQLITE)
        is_covered = was_member and store.last_loss > 0 and store.record(INCARNATION_RECORD) is not None
        is_other_store = self._has_restarted and not (is_known or is_covered)
        if store.was_behind:
            self._report_loss("has lost confirmed writes", is_restore=True)
        elif is_other_store and (saved_state.life or store.records(GROUP_RECORDS)):
            self._report_loss("is not the one that the hub last ran with")
        elif is_other_store:  # the hub has run with a store in memory
            self._forgotten_through = version
        self._follow_head()

    @property
    def life(self) -> str:
        return f"{self._store.log_head.id:016x}"

    @property
    def version(self) -> int:
        return self._store.head

    def _follow_head(self) -> None:
        store = self._store
        head = self._store.log_head
        self.floor = head.floor
        self.numbering = head.numbering
        self._trusted_from = head.lost_offset
        self._last_loss = store.last_loss
        self._lost_through = head.lost - 1
        self._forgotten_through = max(self._forgotten_through, head.forgot, self._lost_through)
        if self._eras is store.eras:
            return
        self._eras = store.eras
        self.incarnation = store.eras[-1].id
        self._era_indexes = {era.id: at for at, era in enumerate(store.eras)}
        ended = [Ended(_number(era.id), after.offset, after.offset, era.rules) for era, after in pairwise(store.eras)]
        self._incarnations = Incarnations(head.id, _number(self.incarnation), store.rules, ended)
        origin = orjson.loads(store.record(INCARNATION_RECORD) or b'{"eras": []}')  # of the store that became the log
        self._forks = origin.get("forks", {})
        rule_sets = origin["eras"][:-1]
        rule_sets += [(era.rules, after.version) for era, after in pairwise(store.eras)]
        changed = [(dict(rules), end) for rules, end in rule_sets if rules not in (None, store.rules)]
        self._rule_sets = [*changed, (store.rules, self._unstored_through)]

    def burials(self, previous: Mapping[tuple[str, str], bytes | None], head: LogHead) -> list[Burial]:
        """Return the changes of tombstones in an update with this head, given what `adopt_records` returned."""
        found = []
        for key, value in previous.items():
            if key[0] == TOMBSTONE_RECORDS and (text := self._store.record(key)) is not None:
                old, new = Tombstone(*orjson.loads(value or b"[]")), Tombstone(*orjson.loads(text))
                if head.numbering != self.numbering and old.end <= head.floor and old.end < new.end:
                    old = Tombstone()  # it may have been dropped meanwhile; in doubt more events count as lost
                found.append(Burial(key[1], max(0, new.events - old.events), new, new.watermark > old.watermark))
        return found

    def on_updated(self, created: Sequence[str], records: Collection[tuple[str, str]]) -> None:
        """Follow the log's head and the tombstones that have changed, and tell the running readers what they lose."""
        numbering = self.numbering
        trusted_from = self._trusted_from
        self._follow_head()
        if RESTORE_RECORD in records:
            self.restore = self._read_restore()
            if self.is_withholding:
                for listener in self._listeners:
                    listener.on_restored()
        if ACCEPTED_LOSS in records:
            self._set_accepted(float(self._store.record(ACCEPTED_LOSS) or 0))
        for key in [key for key in records if key[0] == TOMBSTONE_RECORDS]:
            old = self._tombstones.remove(topic) if (topic := key[1]) in self._tombstones else Tombstone()
            if (text := self._store.record(key)) is not None:
                self._tombstones.put(topic, new := Tombstone(*orjson.loads(text)))
                if new.gap > old.gap:
                    self._announce_gap(topic)
            else:
                self._drop_waiver(topic)  # the log has dropped the tombstone
        if trusted_from != self._trusted_from:
            self._announce_gap(None)
        if numbering != self.numbering:
            for listener in self._listeners:
                listener.on_renumbered()

    def on_reset(self) -> None:
        """Start again from the version of a log that has gone back."""
        self._started = self._forgotten_through = self._unstored_through = self._store.log_head.version
        self._eras = ()
        self._follow_head()
        self._record_loss()

    def stamp(self) -> Stamp:
        return Stamp(self._incarnations.maker_of(self.version), self.version, self._store.last_loss)

    def _record_restore(self, end: int) -> None:
        if not self._store.has_failed_over:  # or else that has lost the commits
            super()._record_restore(end)

    def on_loss(self) -> None:
        """Do nothing: the readers are told once the log has the loss."""

    def on_topic_deleted(self, topic: str) -> None:
        """Have the leader add a waiver, if one is due. The log has made the tombstone."""
        one = self._store.topics[topic]
        tombstone = Tombstone(*orjson.loads(self._store.record((TOMBSTONE_RECORDS, topic)) or b"[]"))
        if self._store.term and tombstone.end == one.last_offset + 1 and self._had_no_value(one):
            self._store.put(WAIVER_RECORDS, topic, tombstone.id)

    def _save_watermarks(self, evicted: Iterable[str] = ()) -> None:
        """Do nothing: what the log's hubs have in common is in the log."""

    def record_gap(self, topic: str) -> None:
        self._store.record_gap(topic)

    def confirm(self, then: Callable[[], object]) -> None:
        self._store.raise_version()
        self._store.when_stored(then)

    def find_watermark(self, marks: Marks, hub: str, newest: int, *, is_stored: bool) -> int | None:
        if not is_stored:
            own = marks.get(hub)
            marks = {"": own} if own and (self._has_restarted or own[1] >= self._started) else {}
        known = [(at, number) for era, number in marks.values() if (at := self._era_indexes.get(era)) is not None]
        if not known:
            return None
        at, number = max(known)
        if at + 1 < len(self._eras) and number > self._eras[at + 1].version:
            return self._forks.get(self._eras[at].id)  # the log has lost the commits that it stands for
        return min(number, self._store.log_head.version)


def _number(era: str) -> int:
    """Return the 63-bit number by which a token names an era."""
    return int(era, 16) >> 1
