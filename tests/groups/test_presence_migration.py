"""The wills that releases up to 0.7.0 stored as announcements are converted once, and none is lost."""

import json

import pytest

from broker import _gossip_ext as ext
from broker.hub.groups.stored_presence import ANNOUNCEMENTS, RECORDS, migrate_announcement
from broker.protocol.presence.records import PresenceRecord, Status
from tests.groups.rig import online_in_store, store_announcement, stored
from tests.rig import a_hub, details, until

DOOR, HUB, OTHER = (ext.node_id(bytes([number]) * 32) for number in (1, 2, 3))
WILL = json.dumps({"type": "state", "detail": "gone"})


@pytest.mark.parametrize("was_in_cluster", [False, True])
async def test_an_announced_will_outlasts_a_start_and_is_published_once(tmp_path, monkeypatch, was_in_cluster):
    await store_announcement(tmp_path, DOOR, WILL, was_in_cluster=was_in_cluster)
    async with a_hub(data=tmp_path) as hub:
        assert await stored(hub, "state", "start") == []
        assert (hub.router.store.records(ANNOUNCEMENTS), list(hub.router.store.records(RECORDS))) == ({}, [DOOR])
    monkeypatch.setattr("broker.hub.groups.presence.RECONNECT_TIME", 0)
    for _ in range(2):
        async with a_hub(data=tmp_path) as hub:
            await until(lambda: not online_in_store(hub))
            assert details(await stored(hub, "state", "start")) == ["gone"]


@pytest.mark.parametrize(
    ("claimant", "status", "version"),
    [(HUB, Status.CONNECTED, 7), (HUB, Status.OFFLINE, 8), (OTHER, Status.CONNECTED, 8)],
)
def test_an_announcement_overrules_any_record_but_its_own(claimant, status, version):
    known = PresenceRecord(DOOR, 7, claimant, status, 1.0, "door", 5.0, WILL)
    record = migrate_announcement(DOOR, ["door", 5.0, WILL], known[1:], HUB, 2.0)
    assert (record.version, record.hub, record.is_online, record.will) == (version, HUB, True, WILL)
