"""The `LogHistory` of a shared log. The log itself records its eras, tombstones and losses, so this only follows it.

Every commit advances the log's end, which therefore serves as the version in resume tokens.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import orjson

from broker.hub.store import TopicRow
from broker.hub.store.log_history import TOMBSTONE_RECORDS, LogHistory, LogStart, Tombstone
from broker.hub.store.shared_log import Era, LogHead
from broker.hub.store.shared_store import SharedStore
from broker.protocol.log.incarnations import Incarnations
from broker.protocol.log.token import Token

__all__ = ["Burial", "SharedHistory", "burials"]


class Burial(NamedTuple):
    """A change of a topic's tombstone. ``events`` is how many the topic had when it was deleted, or 0 if it was not."""

    topic: str
    events: int
    tombstone: Tombstone
    has_new_watermark: bool


def burials(store: SharedStore, previous: Mapping[tuple[str, str], bytes | None], head: LogHead) -> list[Burial]:
    """Return the changes of tombstones in an update with this head, given the result of `SharedStore.adopt_records`."""
    found = []
    for key, value in previous.items():
        if key[0] == TOMBSTONE_RECORDS and (text := store.record(key)) is not None:
            old, new = Tombstone(*orjson.loads(value or b"[]")), Tombstone(*orjson.loads(text))
            if head.numbering != store.log_head.numbering and old.end <= head.floor and old.end < new.end:
                old = Tombstone()  # it may have been dropped meanwhile; in doubt more events count as lost
            found.append(Burial(key[1], max(0, new.events - old.events), new, new.watermark > old.watermark))
    return found


class SharedHistory(LogHistory):
    """Issues and checks resume tokens that are valid at every hub of a shared log."""

    _store: SharedStore

    def _open(self, stored: Mapping[str, TopicRow]) -> None:
        self.is_new = False
        self._eras: Sequence[Era] = ()
        self._follow_head()

    @property
    def version(self) -> int:
        return self._store.head

    def _follow_head(self) -> None:
        store, head = self._store, self._store.log_head
        self._floor, self.numbering = head.floor, head.numbering
        self._trusted_from, self._last_loss = head.lost_offset, store.last_loss
        if self._eras is not store.eras:
            self._eras = store.eras
            rules, ended = store.rules, list[tuple[int, int, int, Mapping[str, bool] | None]]()
            for era, following in pairwise(store.eras):
                ended.append((_number(era.id), following.offset, following.offset, era.rules))
            self._incarnations = Incarnations.of_shared_log(head.id, _number(store.eras[-1].id), rules, ended)

    def on_updated(self, created: Sequence[str], records: Collection[tuple[str, str]]) -> None:
        numbering, trusted_from = self.numbering, self._trusted_from
        self._follow_head()
        for key in [key for key in records if key[0] == TOMBSTONE_RECORDS]:
            if (old := self._tombstones.pop(topic := key[1], None)) is not None:
                self._tombstone_index.remove(topic)
            if (text := self._store.record(key)) is not None:
                new = self._tombstones[topic] = Tombstone(*orjson.loads(text))
                self._tombstone_index.add(topic)
                if new.gap > (old.gap if old else 0):
                    self.on_unknown(topic)
        if trusted_from != self._trusted_from:
            self.on_unknown(None)
        if numbering != self.numbering:
            self.on_renumbered()

    def on_loss(self) -> None:
        """Do nothing: the readers are told once the log has the loss."""

    def on_topic_deleted(self, topic: str) -> None:
        """Do nothing: the log has made the tombstone."""

    def record_gap(self, topic: str) -> None:
        self._store.record_gap(topic)

    def resume(self, token: Token, patterns: Sequence[str], then: Callable[[LogStart], object]) -> None:
        # The token may be from a hub that had seen more of the log than this one.
        self._store.when_stored(partial(super().resume, token, patterns, then))

    def confirm(self, then: Callable[[], object]) -> None:
        self._store.raise_version()
        self._store.when_stored(then)


def _number(era: str) -> int:
    """Return the 63-bit number by which a token names an era."""
    return int(era, 16) >> 1
