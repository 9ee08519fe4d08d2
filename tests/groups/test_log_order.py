"""A group reads the log: order across topics, its stored cursor, starting at a time, and changing its patterns."""

import asyncio
from contextlib import AsyncExitStack
from datetime import datetime

import pytest

from broker import connect
from broker.errors import TopicError, ValidationFailed
from broker.hub.store.sqlite import SqliteStore
from tests.groups.rig import handle, publish, stage
from tests.rig import FAST, TIMEOUT, details, take, until

STEPS = ("jobs.created", "jobs.paid", "jobs.cancelled")


async def change(admin, **input):
    return await admin.call("hub.name", {"name": "w", **input})


async def publish_steps(spoke, numbers):
    for number in numbers:
        await spoke.publish(STEPS[number % 3], number, key="order")
    await spoke.flush()


async def test_a_key_keeps_its_order_across_topics_and_restarts(tmp_path):
    async with stage(data=tmp_path) as (_, admin), admin.subscribe("jobs.*", group="w") as events:
        await publish_steps(admin, range(30))
        taken = await take(events, 10)
        await taken[-1].ack()
    async with stage(data=tmp_path) as (hub, admin):
        await publish_steps(admin, range(30, 40))
        assert details(taken + await handle(admin, 30, "jobs.*")) == list(range(40))
        await until(lambda: set(hub.router.store.records("name")) == {"", "w", "w >"})


async def test_a_group_without_members_reads_no_events_and_knows_its_lag(tmp_path, monkeypatch):
    async with stage(data=tmp_path) as (_, admin):
        await handle(admin, 0, "jobs.*")
        await publish_steps(admin, range(9))
        await asyncio.sleep(0.01)
    for read in ("read", "read_log"):
        monkeypatch.setattr(SqliteStore, read, lambda *_: pytest.fail("events were read"))
    async with stage(data=tmp_path) as (hub, _):
        row = hub.router.groups.rows()["w"]
        assert row["waiting"] == 9
        assert 0.01 <= row["oldest"] < 600


async def test_a_new_group_starts_at_a_time(tmp_path):
    async with stage(data=tmp_path) as (_, admin):
        await publish_steps(admin, range(4))
        between = datetime.now().astimezone()
        await publish_steps(admin, range(4, 9))
        assert details(await handle(admin, 5, "jobs.*", since=between)) == [4, 5, 6, 7, 8]


async def test_added_topics_start_where_the_group_did_and_the_others_keep_their_progress(tmp_path):
    async with stage(data=tmp_path) as (_, admin):
        await publish(admin, ["before the group"], "jobs.b")
        async with admin.subscribe("jobs.a", "mail", group="w") as events:
            await publish(admin, ["done"], "jobs.a")
            await (await take(events, 1))[0].ack()
        for topic in ("jobs.b", "mail", "jobs.a"):
            await publish(admin, [topic], topic, key="k")
        answer = await change(admin, patterns=["jobs.*"])
        assert (answer["added"], answer["dropped"], answer["waiting"]) == (1, 1, 2)
    async with stage(data=tmp_path) as (_, admin), admin.subscribe("jobs.*", group="w") as events:
        taken = await take(events, 2)
        assert details(taken) == ["jobs.b", "jobs.a"]
        await taken[-1].ack()
        assert await events.settle(TIMEOUT) == "complete"


@pytest.mark.parametrize(("since", "added"), [("start", 2), ("now", 0)])
async def test_added_topics_can_start_elsewhere(tmp_path, since, added):
    async with stage(data=tmp_path) as (_, admin):
        await publish(admin, range(2), "jobs.b")
        await handle(admin, 0, "jobs.a")
        for patterns in ([], ["jobs..b"], [3]):
            with pytest.raises(ValidationFailed):
                await change(admin, patterns=patterns)
        assert (await change(admin, patterns=["jobs.*"], since=since))["added"] == added


async def test_a_member_with_the_old_patterns_finishes_its_job_and_is_refused():
    async with stage() as (_, admin), admin.subscribe("jobs.a", group="w") as old:
        await publish(admin, [1], "jobs.a")
        (running,) = await take(old, 1)
        await change(admin, patterns=["jobs.*"])
        await publish(admin, [2], "jobs.b")
        await running.ack()
        with pytest.raises(TopicError, match="other patterns"):
            await take(old, 1)
        assert details(await handle(admin, 1, "jobs.*")) == [2]


@pytest.mark.parametrize("input", [{"name": "w"}, {}])
async def test_accepting_a_loss_clears_it(input):
    async with stage() as (_, admin):
        await handle(admin, 0)
        await publish(admin, [1], ttl=0.001)
        await asyncio.sleep(0.01)
        async with admin.subscribe("jobs", group="w") as events:
            await until(lambda: events.verdict == "lost(1)")
            assert (await admin.call("hub.name", {**input, "acceptLoss": True}))["accepted"]
            await until(lambda: events.verdict == "complete")


async def test_dead_letters_are_listed_and_discarded_by_id(tmp_path):
    async def open_letters():
        page = await change(admin, listDead=True)
        assert page["next"] is None
        return {letter["id"]: letter["detail"] for letter in page["letters"]}

    async with stage({"max_attempts": 1}, data=tmp_path) as (_, admin):
        async with admin.subscribe("jobs", group="w") as events:
            await publish(admin, "abc")
            for _ in range(3):
                (await take(events, 1))[0].retry()
            assert await events.settle(TIMEOUT) == "complete"
        assert await open_letters() == {0: "a", 1: "b", 2: "c"}
        with pytest.raises(ValidationFailed, match="no open dead letter 3"):
            await change(admin, discardDead=True, ids=[0, 3])
        assert (await change(admin, discardDead=True, ids=[1]))["discarded"] == 1
    async with stage({"max_attempts": 1}, data=tmp_path) as (hub, admin):
        assert await open_letters() == {0: "a", 2: "c"}
        assert (await change(admin, retryDead=True))["retried"] == 2
        async with admin.subscribe("jobs", group="w") as events:
            taken = await take(events, 2)
            assert details(taken) == ["a", "c"]
            taken[-1].retry()
            assert await events.settle(TIMEOUT) == "complete"
        assert await open_letters() == {3: "c"}
        assert (await change(admin, discardDead=True))["discarded"] == 1
        assert hub.router.groups.rows()["w"]["unhandled"] == 0


async def test_after_a_clean_stop_only_started_jobs_are_marked_as_redelivered(tmp_path):
    async with AsyncExitStack() as stack:
        async with stage(data=tmp_path) as (hub, admin):
            worker = await stack.enter_async_context(connect(hub.ticket, options=FAST))
            events = await stack.enter_async_context(worker.subscribe("jobs.*", group="w"))
            await publish_steps(admin, range(6))
            await take(events, 1)
        async with stage(data=tmp_path) as (hub, admin):
            await until(lambda: hub.router.groups.rows()["w"]["connected"])
            await stack.aclose()
            assert [event.redelivered for event in await handle(admin, 6, "jobs.*")] == [True] + [False] * 5
