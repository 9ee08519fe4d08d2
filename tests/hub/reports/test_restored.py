"""Receipts of a hub whose list of subscribers may be from a backup."""

import shutil
import time

import pytest

from broker import _gossip_ext as ext
from broker import connect
from broker.admin import Admin, mark_restored
from tests.hub.cluster.test_cluster import cluster_invite
from tests.rig import TIMEOUT, a_hub

pytestmark = pytest.mark.slow

ADMIN = ext.generate_secret()
DEVICE = ext.generate_secret()
ADMINS = {"admission": {"admins": [ext.node_id(ADMIN)]}}


async def delivered(hub, max_offline=None):
    """Return the receipts of a new event that the only known device has received."""
    async with (
        connect(hub.ticket, secret=DEVICE) as device,
        device.subscribe("config") as events,
        connect(hub.ticket) as sender,
    ):
        await events.settle(TIMEOUT)
        event = await sender.publish("config", 1)
        receipts = await sender.receipts("config", event, timeout=TIMEOUT, max_offline=max_offline)
    assert len(receipts.received) == len(receipts.subscribers) == 1
    return receipts


async def accept_loss(hub):
    async with connect(hub.ticket, secret=ADMIN) as admin:
        await Admin(admin).accept_loss()


@pytest.fixture
async def backup(tmp_path):
    async with a_hub(data=tmp_path / "data") as hub:
        assert (await delivered(hub)).complete
    copy = shutil.copytree(tmp_path / "data", tmp_path / "backup")
    mark_restored(copy)
    return copy


async def test_receipts_are_partial_for_max_offline_or_until_the_loss_is_accepted(backup):
    async with a_hub(data=backup) as hub:
        started = time.time()
        assert (await delivered(hub)).partial == "restored"
    async with a_hub(data=backup, **ADMINS) as hub:
        assert (await delivered(hub, max_offline=time.time() - started)).complete
        assert (await delivered(hub)).partial == "restored"
        await accept_loss(hub)
        assert (await delivered(hub)).complete
    async with a_hub(data=backup) as hub:
        assert (await delivered(hub)).complete


async def test_receipts_are_partial_at_the_other_hubs_of_a_cluster(backup):
    async with a_hub(data=backup, **ADMINS) as hub, a_hub(join=cluster_invite(hub)) as other:
        assert (await delivered(other)).partial == "restored"
        await accept_loss(hub)
        assert (await delivered(other)).complete
