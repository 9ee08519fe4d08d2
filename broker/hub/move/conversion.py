"""Turns the state of a single hub's store into that of a shared log, so that every reader keeps its verdict.

Offsets, topic indexes and watermarks stay as they are. So does every record, of whatever kind, except those that
history/losses.py keeps in another form on a shared log, and those that groups/stored_presence.py migrates.
"""

from __future__ import annotations

import math
from dataclasses import replace
from random import Random
from typing import Any, Final

import orjson

from broker.hub.data_dir import HubState
from broker.hub.groups import stored_presence
from broker.hub.history.losses import EVICTED_RECORDS, LOG_RECORDS, RESTART_INCREMENT
from broker.hub.reports.shared_roster import KIND as SUBSCRIBER_RECORDS
from broker.hub.store import FORMER_INCARNATION_RECORD, INCARNATION_RECORD, StoredRun, StoreState
from broker.hub.store.blocks import assign_offsets
from broker.hub.store.early import EARLY_RECORDS, index_early_events
from broker.hub.store.log_history import RESTORE_RECORD, TOMBSTONE_RECORDS, Restore, Tombstone
from broker.hub.store.shared_log import MIGRATED_RECORD, Era, LogHead
from broker.hub.store.sqlite_format import block_end
from broker.hub.store.timeline import JUMPS_RECORD, Corrections
from broker.hub.store.topic_store import LOSS_RECORD
from broker.protocol.log.incarnations import Ended

__all__ = ["Conversion"]

NO_WATERMARKS: Final = -1
"""The version at which an era ends that only tokens name, so that its rules concern no watermark."""
UNKNOWN_HUB: Final = "0" * 64
"""Stands for a hub that has lost its ``state.json``. The log's hubs take it for one that has left."""
ID_BITS: Final = 52
"""The size of the ids that a log gives itself."""


class Conversion:
    """The shared log that continues a store.

    Attributes:
        state: The log's topics, sequences and records.
        early_runs: The events that the store held as records. They follow its rows.
        loss: Why the store may lack acknowledged events that it has not recorded as lost, or an empty string.
        tombstones: The deleted topics, oldest first.
    """

    def __init__(
        self, stored: StoreState, hub: HubState, *, had_other_hubs: bool, was_moved: bool, now: float, rng: Random
    ) -> None:
        self.state = replace(
            stored, topics=dict(stored.topics), sequences=dict(stored.sequences), records=dict(stored.records)
        )
        self._hub = hub
        self._now = now
        self._rng = rng
        self.corrections = Corrections(self._get(JUMPS_RECORD) or [], now)
        self.loss = self._find_loss(had_other_hubs)
        is_restored = self._get(INCARNATION_RECORD) is None and not was_moved
        former = self._take(FORMER_INCARNATION_RECORD)
        self._marks = self._get(INCARNATION_RECORD) or former or {}
        self._log = self._take((LOG_RECORDS, "state")) or {}
        self._incarnations = self._take((LOG_RECORDS, "incarnations")) or {}
        self._newest_watermark = max((one.watermark for one in stored.sequences.values()), default=0)

        version = max(self._newest_watermark, self._marks.get("number", 0)) + RESTART_INCREMENT
        self.early_runs = self._append_early_events(version - 1)
        self._token_version = self.state.head + self._log.get("revision", 0)
        self.head = self._make_head(version, was_moved)
        if self.loss:
            self._record_loss(is_restored=is_restored)
        else:
            self._put(MIGRATED_RECORD, list(dict.fromkeys(filter(None, [self._marks["life"], hub.life]))))
        self.eras = self._make_eras()
        self.tombstones = self._convert_tombstones()
        self._convert_presence()
        if hub.node_id:  # receipts are partial until that hub has brought its list of subscribers
            self._put((SUBSCRIBER_RECORDS, f"{hub.node_id} "), {"state": "unstored"})

    def _get(self, key: tuple[str, str]) -> Any:
        return orjson.loads(self.state.records.get(key, b"null"))

    def _put(self, key: tuple[str, str], value: object) -> None:
        self.state.records[key] = orjson.dumps(value)

    def _take(self, key: tuple[str, str]) -> Any:
        return orjson.loads(self.state.records.pop(key, b"null"))

    def _take_all(self, kind: str) -> dict[str, Any]:
        return {key[1]: self._take(key) for key in list(self.state.records) if key[0] == kind}

    def _find_loss(self, had_other_hubs: bool) -> str:
        """Judge the store as its hub would at a start. The log must have the result, as any hub may start first."""
        marks = self._get(INCARNATION_RECORD)
        if marks is None:
            return "was restored from a backup, or has been moved before"
        if self._hub.port is not None and not self._hub.has_run_with(marks):
            return "is not the one that the hub last ran with"
        return "belongs to one of several hubs" if had_other_hubs else ""

    def _append_early_events(self, watermark: int) -> list[StoredRun]:
        state = self.state
        early = self._take_all(EARLY_RECORDS).values()
        runs = index_early_events(state, early, watermark, self._now, self.corrections.seconds(math.inf))
        runs, state.head = assign_offsets(runs, state.head)
        for run in runs:
            state.topics[run.topic] = state.topics[run.topic]._replace(last_offset=run.offsets[-1])
        return runs

    def _make_head(self, version: int, was_moved: bool) -> LogHead:
        offset = block_end(self._token_version)  # a shared log's offset is its version in tokens
        log_id = self._incarnations.get("store")
        # Hubs notice a change of logs by the id, so a second log from one store needs its own.
        if log_id is None or was_moved or self._hub.life == f"{log_id:016x}":
            log_id = self._rng.getrandbits(ID_BITS)
        return LogHead(
            version=version,
            offset=offset,
            id=log_id,
            numbering=self._log.get("numbering") or self._rng.getrandbits(ID_BITS),
            floor=max(self._log.get("floor", 0), self._log.get("complete_from", 0)),
            forgot=self._marks.get("forgot", -1),
            lost=version if self.loss else self._marks.get("lost", -1) + 1,
            lost_offset=offset if self.loss else self._log.get("trusted_from", 0),
        )

    def _record_loss(self, *, is_restored: bool) -> None:
        """Begin a new incarnation, in which the watermarks of the old one count up to the store's newest event."""
        forks = dict(self._marks.get("forks", {}))
        if self._marks.get("life"):
            forks[self._marks["life"]] = self._newest_watermark + 1
        rule_sets = self._marks.get("eras", [(None, NO_WATERMARKS)])
        self._marks = {"life": self._rng.randbytes(8).hex(), "forks": forks, "eras": rule_sets}
        self._put(INCARNATION_RECORD, self._marks)
        self._put(LOSS_RECORD, max(self._now, (self._get(LOSS_RECORD) or 0) + 0.001))
        if is_restored:
            self._put(RESTORE_RECORD, list(Restore(self._get(LOSS_RECORD), self.state.head)))

    def _make_eras(self) -> list[Era]:
        """Return an era for each incarnation that a token or a watermark can name. Each ends where the next begins."""
        eras = []
        version = NO_WATERMARKS
        offset = 0
        for ended in self._token_incarnations():
            eras.append(Era(f"{ended.id << 1:016x}", version, offset, ended.rules))
            # An era has one end for both. Tokens from before a loss are distrusted anyway, and must skip no event.
            offset = ended.head if ended.version < self.head.lost_offset else ended.version

        for fork, end in self._marks.get("forks", {}).items():
            eras.append(Era(fork, version, offset, None))
            version = end
        rules, _ = self._marks["eras"][-1]
        return [*eras, Era(self._marks["life"], version, offset, rules)]

    def _token_incarnations(self) -> list[Ended]:
        saved = self._incarnations
        if not saved:
            return []
        # Rules that the store no longer lists may have hidden any topic.
        forgotten = [Ended(0, 0, 0, {">": False})] if saved["forgot_rules"] else []
        last = Ended(saved["current"], self.state.head, self._token_version, None)
        return [*forgotten, *map(Ended._make, saved["ended"]), last]

    def _convert_tombstones(self) -> list[str]:
        """Merge the records of evicted topics into the tombstones, and return their topics."""
        tombstones = {name: Tombstone(*one) for name, one in self._take_all(TOMBSTONE_RECORDS).items()}
        # An evicted topic has no tombstone if that was dropped, which raised the floor, or if its release made none.
        uncounted = Tombstone(gap=self.head.floor if self._incarnations else self.head.offset)
        for name, watermark in self._take_all(EVICTED_RECORDS).items():
            tombstones[name] = tombstones.get(name, uncounted)._replace(watermark=watermark)
        for name, tombstone in tombstones.items():
            self._put((TOMBSTONE_RECORDS, name), list(tombstone))
        return sorted(tombstones, key=lambda name: tombstones[name].end)

    def _convert_presence(self) -> None:
        """Migrate announcements now, because only the data directory tells which hub they belong to."""
        hub = self._hub.node_id or UNKNOWN_HUB
        for node_id, announcement in self._take_all(stored_presence.ANNOUNCEMENTS).items():
            key = stored_presence.RECORDS, node_id
            record = stored_presence.migrate_announcement(node_id, announcement, self._get(key), hub, self._now)
            self._put(key, record[1:])
