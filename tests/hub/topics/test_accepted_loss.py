"""After the store was replaced, a new replay can be complete again once an operator has accepted the loss."""

import pytest

from broker import connect
from tests.groups.rig import publish, replace_store, stage
from tests.rig import TIMEOUT, take

pytestmark = pytest.mark.slow


async def verdict(hub, since):
    async with connect(hub.ticket) as spoke, spoke.subscribe("jobs", since=since) as events:
        return await events.settle(TIMEOUT)


async def test_only_new_replays_recover_and_only_until_the_next_loss(tmp_path):
    async with stage(data=tmp_path) as (hub, admin), admin.subscribe("jobs", since="start") as events:
        await publish(admin, ["lost"])
        await take(events, 1)
        saved = events.positions()
    without_watermark = {"jobs": saved["jobs"]}
    for _ in range(2):
        replace_store(tmp_path)
        async with stage(data=tmp_path) as (hub, admin):
            await publish(admin, ["kept"])
            assert await verdict(hub, "start") == "unknown"
            await admin.call("hub.name", {"acceptLoss": True})
            assert await verdict(hub, "start") == "complete"
        async with stage(data=tmp_path) as (hub, _):
            assert [await verdict(hub, since) for since in ("start", "last", 1)] == ["complete"] * 3
            assert [await verdict(hub, since) for since in (saved, without_watermark)] == ["unknown"] * 2
