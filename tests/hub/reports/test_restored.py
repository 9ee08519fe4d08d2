"""Receipts of a hub whose list of subscribers may be from a backup."""

import shutil
import time

import pytest

from broker.admin import mark_restored
from tests.hub.reports.rig import ADMINS, accept_loss, delivered
from tests.rig import a_hub

pytestmark = pytest.mark.slow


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
