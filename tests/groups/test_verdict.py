"""Cases in which a consumer group must not report `complete`."""

import asyncio
import shutil

import pytest

from broker import Spoke
from broker.cli.app import main
from tests.groups.rig import handle, publish, row, stage
from tests.rig import FAST, TIMEOUT, details, take, until


async def test_events_that_a_new_retention_rule_removes_at_the_start_are_lost(tmp_path):
    async with stage(data=tmp_path) as (_, admin):
        await publish(admin, ["handled"], "jobs.a")
        await handle(admin, 1, "jobs.*", since="start")
        await publish(admin, range(3), "jobs.a")
        await publish(admin, range(2), "jobs.b")
    for _ in range(2):
        async with (
            stage(data=tmp_path, topics={"retention": {"jobs.a": False, "jobs.b": False}}) as (_, admin),
            admin.subscribe("jobs.*", group="w") as events,
        ):
            assert await events.settle(TIMEOUT) == "lost(5)"


@pytest.mark.slow
async def test_members_that_outlive_a_restore_say_unknown_and_settle_no_other_event(tmp_path):
    data, backup, app = tmp_path / "data", tmp_path / "backup.db", Spoke(options=FAST)
    try:
        async with stage(data=data) as (hub, admin):
            app.start(hub.ticket)
            await publish(admin, ["before the groups"])
            older = await app.subscribe("jobs", group="w").__aenter__()
            assert await asyncio.to_thread(main, ["store", str(data), "--copy", str(backup)]) == 0
            newer = await app.subscribe("other", group="v").__aenter__()
            await publish(admin, ["begun", "gone"])
            (begun,) = await take(older, 1)
        shutil.copy(backup, data / "topics.db")
        async with stage(data=data) as (hub, admin):
            await publish(admin, ["in its place"])
            async with admin.subscribe("jobs", group="w"):
                await until(lambda: row(hub)["out"])
                await begun.ack()
            (event,) = await take(older, 1)
            await event.ack()
            assert event.detail == "in its place"
            assert await older.settle(TIMEOUT) == await newer.settle(TIMEOUT) == "unknown"
    finally:
        await app.close()


async def test_a_standby_member_learns_that_events_are_waiting():
    async with (
        stage({"session_timeout": 3_600}) as (_, admin),
        admin.subscribe("jobs", group="w", in_order=True) as first,
        admin.subscribe("jobs", group="w", in_order=True) as second,
    ):
        assert second.verdict == "complete"
        await publish(admin, [1])
        (event,) = await take(first, 1)
        await until(lambda: second.verdict == "pending")
        await event.ack()
        assert await second.settle(TIMEOUT) == "complete"


async def test_released_events_are_not_acknowledged():
    async with stage() as (_, admin):
        async with admin.subscribe("jobs", group="w") as events:
            await publish(admin, [1])
            await until(lambda: admin.counts()["received"])
            await events.drain(0)
            assert events.verdict == "pending"
        assert details(await handle(admin, 1)) == [1]
