"""The stored presence records, by which wills and goodbyes survive a restart of the hub.

On a shared log, each record is stored by the hub that changed it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from broker.hub.cluster_state import Cluster
from broker.hub.store.topic_store import TopicStore
from broker.protocol.presence.records import PresenceRecord, Status

__all__ = ["ANNOUNCEMENTS", "RECORDS", "load_records", "migrate_announcement", "store_record"]

RECORDS: Final = "cluster_presence"
"""The kind of the stored records. The key is the NodeId, and the value has the other fields of a `PresenceRecord`."""
ANNOUNCEMENTS: Final = "presence"
"""The kind under which releases up to 0.7.0 stored the name, delay and will of a hub's own online spokes."""


def load_records(store: TopicStore, cluster: Cluster) -> list[PresenceRecord]:
    """Return the stored records. Those of a shared log's running hubs are left out, because these send their own."""
    _migrate(store, cluster.hub)
    records = [_parse(node_id, value) for node_id, value in store.records(RECORDS).items()]
    return [one for one in records if one.hub not in cluster.others]


def store_record(store: TopicStore, node_id: str, record: PresenceRecord | None) -> None:
    """Store a spoke's record in the next commit. None deletes it."""
    store.put(RECORDS, node_id, None if record is None else record[1:])


def _parse(node_id: str, value: Sequence[Any]) -> PresenceRecord:
    version, hub, status, *rest = value
    return PresenceRecord(node_id, version, hub, Status(status), *rest)


def _migrate(store: TopicStore, hub: str) -> None:
    """Replace the announcements with records. One commit does both, so a crash loses no will."""
    if announcements := store.records(ANNOUNCEMENTS):
        known = store.records(RECORDS)
        now = store.now.date()
        for node_id, announcement in announcements.items():
            store_record(store, node_id, migrate_announcement(node_id, announcement, known.get(node_id), hub, now))
            store.put(ANNOUNCEMENTS, node_id, None)


def migrate_announcement(
    node_id: str, announcement: Sequence[Any], stored: Sequence[Any] | None, hub: str, now: float
) -> PresenceRecord:
    """Return the record for an announcement at ``hub``. A hub of a cluster has ``stored`` a record beside it."""
    known = None if stored is None else _parse(node_id, stored)
    if known is not None and known.hub == hub and known.is_online:
        return known  # a new version would overrule what other hubs have seen since
    version = 0 if known is None else known.version + 1
    return PresenceRecord(node_id, version, hub, Status.DISCONNECTED, now, *announcement)
