"""Stores the presence records of a hub, so that wills and goodbyes survive its restart.

The hub's own online spokes are stored in the format that earlier releases read. A hub that has been in a cluster also
stores every record whole, under a kind that those releases ignore. A shared log has only that kind, and each record is
stored by the hub that changed it.
"""

from __future__ import annotations

from typing import Final

from broker.hub.cluster_state import Cluster
from broker.hub.store.topic_store import TopicStore
from broker.protocol.presence.records import PresenceRecord, Status
from broker.protocol.presence.table import Change

__all__ = ["load_records", "store_change"]

OWN: Final = "presence"
SHARED: Final = "cluster_presence"


def load_records(store: TopicStore, cluster: Cluster, wall: float) -> list[PresenceRecord]:
    """Return the stored records. Those of a shared log's running hubs are left out, because these send their own."""
    own, hub, records = store.records(OWN), cluster.hub, {}
    for node_id, (version, claimant, status, *rest) in store.records(SHARED).items():
        record = PresenceRecord(node_id, version, claimant, Status(status), *rest)
        if cluster.shares_store:
            if claimant not in cluster.others:
                records[node_id] = record
        elif _is_own(record, hub) and node_id not in own:  # an earlier release has run since, and declared it offline
            store.put(SHARED, node_id, None)
        else:
            records[node_id] = record
    for node_id, (name, after, will) in own.items():
        if not _is_own(known := records.get(node_id), hub):
            version = 0 if known is None else known.version + 1
            records[node_id] = PresenceRecord(node_id, version, hub, Status.DISCONNECTED, wall, name, after, will)
    return list(records.values())


def store_change(store: TopicStore, cluster: Cluster, change: Change, *, is_shared: bool) -> None:
    """Store the change of a record in the next commit."""
    before, after, hub = change.before, change.after, cluster.hub
    if cluster.shares_store:
        is_shared = True
    elif after is None or not _is_own(after, hub):
        if _is_own(before, hub):
            store.put(OWN, change.node_id, None)
    elif before is None or not _is_own(before, hub) or _announcement(before) != _announcement(after):
        store.put(OWN, change.node_id, _announcement(after))
    if is_shared:
        store.put(SHARED, change.node_id, None if after is None else after[1:])


def _is_own(record: PresenceRecord | None, hub: str) -> bool:
    return record is not None and record.hub == hub and record.is_online


def _announcement(record: PresenceRecord) -> list[object]:
    return [record.name, record.after, record.will]
