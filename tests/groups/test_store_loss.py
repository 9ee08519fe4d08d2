"""After the hub's store was lost or restored, consumer groups report `unknown` until an operator accepts the loss."""

import shutil

import pytest

from broker import Spoke
from broker.admin import Admin
from broker.hub.topics.watermarks import Watermarks
from tests.groups.rig import command, handle, publish, replace_store, stage, store_command, verdict
from tests.hub.store.rig import store_set_aside
from tests.rig import FAST, TIMEOUT, details, take, until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("fault", ["removed", "truncated", "bypassed"])
async def test_a_lost_store_is_unknown_across_restarts_until_the_loss_is_accepted(tmp_path, caplog, fault):
    async with stage(data=tmp_path) as (_, admin):
        assert await verdict(admin) == "complete"
        if fault != "bypassed":
            await publish(admin, ["lost"])
    if fault == "bypassed":
        with store_set_aside(tmp_path):
            async with stage(data=tmp_path, store={"engine": "memory"}) as (_, admin):
                await publish(admin, ["lost"])
    else:
        replace_store(tmp_path)
        if fault == "truncated":
            (tmp_path / "topics.db").touch()
    async with stage(data=tmp_path):
        assert any(one.levelname == "ERROR" and "may be missing" in one.message for one in caplog.records)
    caplog.clear()
    async with stage(data=tmp_path) as (hub, admin):
        assert "--accept-loss" in caplog.text
        async with admin.subscribe("jobs", group="w") as events:
            assert await events.settle(TIMEOUT) == "unknown"
            assert "--accept-loss" in events.why
            assert any(one.name == "broker.spoke" and events.why in one.message for one in caplog.records)
            await command("group", hub.ticket, "--accept-loss", "--key", tmp_path / "admin.key")
            await until(lambda: events.verdict == "complete")
            assert events.why == ""
    caplog.clear()
    async with stage(data=tmp_path) as (_, admin):
        assert [await verdict(admin), await verdict(admin, "later")] == ["complete", "complete"]
        assert "--accept-loss" not in caplog.text


async def test_positions_saved_right_after_a_replay_are_newer_than_an_accepted_restore(tmp_path, monkeypatch):
    data, backup = tmp_path / "data", tmp_path / "backup.db"
    async with stage(data=data) as (_, admin):
        await publish(admin, range(3_000))
    assert store_command(data, "--copy", backup) == 0
    async with stage(data=data) as (_, admin):
        await publish(admin, ["lost"])
    replace_store(data, backup)
    # The hub's notice that the replay is over follows the last event, and the network may delay it.
    monkeypatch.setattr(Watermarks, "notify_caught_up", lambda self: None)
    async with stage(data=data) as (_, admin):
        await Admin(admin).accept_loss()
        async with admin.subscribe("jobs", since="start") as events:
            assert await events.settle(TIMEOUT) == "complete"
            await take(events, 1_000)
            midway = events.positions()
            await take(events, 2_000)
            at_the_end = events.positions()
        await publish(admin, ["new"])
        async with admin.subscribe("jobs", since=at_the_end) as events:
            assert await events.settle(TIMEOUT) == "complete", events.why
            assert details(await take(events, events.queued)) == ["new"]
        async with admin.subscribe("jobs", since=midway) as events:
            assert details(await take(events, 2_001)) == [*range(1_000, 3_000), "new"]


async def test_accepting_a_restore_for_one_group_keeps_its_progress_and_other_groups_unknown(tmp_path):
    data, backup = tmp_path / "data", tmp_path / "backup.db"
    async with stage(data=data) as (_, admin):
        await publish(admin, ["finished"])
        await handle(admin, 1, since="start")
        await publish(admin, ["waiting"])
        assert store_command(data, "--copy", backup) == 0
        await publish(admin, ["lost"])
    data = tmp_path / "another machine"
    data.mkdir()
    replace_store(data, backup)
    async with stage(data=data) as (_, admin):
        assert [row["unknown"] for row in await admin.call("hub.names")] == [True]
        for accepted in (True, False):
            assert (await admin.call("hub.name", {"name": "w", "acceptLoss": True}))["accepted"] is accepted
    async with stage(data=data) as (_, admin):
        assert details(await handle(admin, 1)) == ["waiting"]
        assert [await verdict(admin), await verdict(admin, "other")] == ["complete", "unknown"]


async def test_a_member_that_outlives_a_restore_learns_of_each_loss_and_its_acceptance(tmp_path):
    data, backup, app = tmp_path / "data", tmp_path / "backup.db", Spoke(options=FAST)
    try:
        async with stage(data=data) as (hub, admin):
            app.start(hub.ticket)
            events = await app.subscribe("jobs", group="w").__aenter__()
        for _ in range(2):
            async with stage(data=data) as (hub, admin):
                assert await events.settle(TIMEOUT) == "complete"
                backup.unlink(missing_ok=True)
                assert store_command(data, "--copy", backup) == 0
                await publish(admin, ["after the backup"])
                (event,) = await take(events, 1)
                await event.ack()
            replace_store(data, backup)
            async with stage(data=data) as (hub, admin):
                assert await events.settle(TIMEOUT) == "unknown"
                await admin.call("hub.name", {"acceptLoss": True})
                assert await events.settle(TIMEOUT) == "complete"
    finally:
        await app.close()


async def test_a_first_store_is_no_loss(tmp_path, caplog):
    for engine in ("memory", "memory", "sqlite", "sqlite"):
        async with stage(data=tmp_path, store={"engine": engine}) as (_, admin):
            assert await verdict(admin) == "complete"
            assert (await admin.call("hub.name", {"acceptLoss": True}))["accepted"] is False
    assert "may be missing" not in caplog.text


async def test_a_plain_copy_of_the_data_directory_can_be_marked_as_restored(tmp_path):
    data, copy = tmp_path / "data", tmp_path / "copy"
    async with stage(data=data) as (_, admin):
        assert await verdict(admin) == "complete"
        await publish(admin, ["copied"])
        assert store_command(data, "--restored") == 2, "the hub must be stopped first"
    shutil.copytree(data, copy)
    assert store_command(copy, "--restored") == 0
    async with stage(data=copy) as (_, admin), admin.subscribe("jobs", since="start") as history:
        assert details(await handle(admin, 1)) == ["copied"]
        assert [await verdict(admin), await history.settle(TIMEOUT)] == ["unknown", "unknown"]
