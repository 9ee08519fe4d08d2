"""Remembers the devices that allow scrapes, so that one which is switched off stays a target of Prometheus.

A device's hub writes its record to the store, from which the other hubs of a cluster read it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import orjson

from broker.hub.access.admission import Admission
from broker.hub.cluster_queries import Row
from broker.hub.component import AccessChange, Component
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.store.shared_store import SharedStore
from broker.hub.store.topic_store import StoreListener, TopicStore
from broker.protocol.calls.table import CallTable
from broker.protocol.liveness import Liveness
from broker.protocol.reports.message import KEYLESS
from broker.protocol.scrape import sources_of
from broker.runtime.clock import Clock

__all__ = ["Device", "ScrapeTargets"]

KIND: Final = "scrape"
MAX_DEVICES: Final = 20_000
"""The number of records from which only NodeIds on the allow list get one. That list has a limit of its own."""
KEYLESS_SECONDS: Final = 3_600.0
"""Seconds for which a spoke stays a target after it has left, if its NodeId ends with its process."""


class Device(NamedTuple):
    """A device that allows scrapes. ``name`` is its recorded name, or else its NodeId."""

    node_id: str
    name: str
    sources: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class _Record:
    sources: tuple[str, ...]
    is_keyless: bool
    changed_at: float
    """The Unix time of the last change, or of a keyless spoke's departure."""

    @staticmethod
    def read(row: Row) -> _Record:
        return _Record(tuple(row["sources"]), row["is_keyless"], row["changed_at"])


class ScrapeTargets(Component, StoreListener):
    """The hub component that owns the records of the cluster's devices that allow scrapes."""

    def __init__(
        self,
        sessions: Sessions,
        calls: CallTable,
        admission: Admission,
        store: TopicStore,
        metrics: HubMetrics,
        clock: Clock,
    ) -> None:
        self._sessions = sessions
        self._calls = calls
        self._admission = admission
        self._store = store
        self._metrics = metrics
        self._clock = clock
        self._started_at = clock.time()
        self._records = {node_id: _Record.read(row) for node_id, row in store.records(KIND).items()}
        if isinstance(store, SharedStore):
            store.add_listener(self)

    def is_listed(self, node_id: str, source: str) -> bool:
        """Return whether a device's source is a target, online or not."""
        return node_id in self._records and source in self._records[node_id].sources

    def online_sources(self, node_id: str) -> set[str] | None:
        """Return the sources that a device offers now at any hub, or None if it is disconnected or silent."""
        heard = [one for one in self._calls.connections_of(node_id) if one.liveness is Liveness.RESPONSIVE]
        return {source for one in heard for source in sources_of(one.operations)} if heard else None

    def forget(self, node_id: str) -> bool:
        """Remove a device from the targets, unless it can be scraped now. Return whether it was removed."""
        if node_id not in self._records or self.online_sources(node_id):
            return False
        del self._records[node_id]
        self._store.put(KIND, node_id, None)
        return True

    def devices(self) -> list[Device]:
        """Return all targets."""
        for node_id in [node_id for node_id, record in self._records.items() if self._has_expired(record)]:
            self.forget(node_id)
        return [
            Device(node_id, self._admission.state.name_of(node_id) or node_id, record.sources)
            for node_id, record in self._records.items()
            if node_id not in self._admission.policy.deny
        ]

    def _has_expired(self, record: _Record) -> bool:
        return record.is_keyless and self._clock.time() > max(record.changed_at, self._started_at) + KEYLESS_SECONDS

    # This hub's spokes.

    def on_registered(self, session: Session) -> None:
        sources = sources_of(one.id for one in self._calls.operations_of(session.peer))
        if not sources:  # it may be draining, or be another program with the device's key
            return
        is_keyless = KEYLESS in session.registration.capabilities and session.permissions.name is None
        known = self._records.get(session.node_id)
        if known is None or (known.sources, known.is_keyless) != (sources, is_keyless):
            self._change(session.node_id, sources, is_keyless)

    def on_access_changed(self, change: AccessChange) -> None:
        for session in change.sessions:
            self.on_registered(session)

    def on_liveness_changed(self, session: Session, before: Liveness) -> None:
        if session.liveness is Liveness.RESPONSIVE:  # it may have been forgotten meanwhile
            self.on_registered(session)
        else:
            self._note_departure(session.node_id)

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        self._note_departure(session.node_id)

    def _note_departure(self, node_id: str) -> None:
        if (known := self._records.get(node_id)) is not None and known.is_keyless:
            self._change(node_id, known.sources, is_keyless=True)

    def _change(self, node_id: str, sources: tuple[str, ...], is_keyless: bool) -> None:
        is_full = len(self._records) >= MAX_DEVICES
        if is_full and node_id not in self._records and node_id not in self._admission.policy.allow:
            self._metrics.record_limit("scrape_targets")
            return
        record = self._records[node_id] = _Record(sources, is_keyless, self._clock.time())
        self._store.put(KIND, node_id, record)

    # Other hubs.

    def on_updated(self, created: Sequence[str], records: Collection[tuple[str, str]]) -> None:
        assert isinstance(self._store, SharedStore)
        for node_id in (key for kind, key in records if kind == KIND):
            if (stored := self._store.record((KIND, node_id))) is not None:
                self._records[node_id] = _Record.read(orjson.loads(stored))
                continue
            self._records.pop(node_id, None)
            for session in self._sessions.by_node.get(node_id, {}).values():
                if session.liveness is Liveness.RESPONSIVE:  # the other hub could not see it
                    self.on_registered(session)
