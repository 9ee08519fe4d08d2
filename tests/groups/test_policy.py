"""A consumer group's own retry settings, and handlers that reject or postpone an event."""

import asyncio
import math
import time
from datetime import UTC, datetime, timedelta

import pytest

from broker import Client, Postpone, Reject, Retry, Spoke, connect
from tests.groups.rig import dead_letters, drop_connection, handle, idle, join, publish, row, stage, working
from tests.rig import FAST, details, until


async def test_a_group_has_its_own_attempts_and_backoff():
    times = []

    async def work(event):
        times.append(time.monotonic())
        raise Retry("no")

    async with stage({"delay": 600}) as (hub, admin), working(hub, work, max_attempts=5, backoff=[0, 0.05]):
        await publish(admin, ["bad"])
        assert await dead_letters(admin, 1) == [("bad", 5, "no")]
    assert times[-1] - times[1] >= 0.14


async def test_a_policy_is_stored_and_changes_only_in_what_a_member_gives(tmp_path, caplog):
    async with stage(data=tmp_path) as (hub, admin):
        await join(admin)
        assert row(hub)["policy"] == {}
        await join(admin, max_attempts=7, backoff=2, timeout=30)
    async with stage(data=tmp_path) as (hub, admin):
        await join(admin)
        assert row(hub)["policy"] == {"maxAttempts": 7, "backoff": [2], "timeout": 30}
        await join(admin, timeout=math.inf)
        assert row(hub)["policy"] == {"maxAttempts": 7, "backoff": [2], "timeout": 0}
        assert "to max_attempts=7 backoff=2 timeout=inf" in caplog.text
        await admin.call("hub.name", {"name": "w", "rewind": "start"})
        assert row(hub)["policy"] == {"maxAttempts": 7, "backoff": [2], "timeout": 0}


async def test_a_member_that_reconnects_does_not_undo_a_deploy():
    async with (
        stage() as (hub, admin),
        connect(hub.ticket, options=FAST) as old,
        old.subscribe("jobs", group="w", max_attempts=2) as events,
    ):
        await join(admin, max_attempts=9)
        drop_connection(old)
        await until(lambda: events.verdict == "pending")
        await until(lambda: events.verdict == "complete")
        assert row(hub)["policy"] == {"maxAttempts": 9}


async def test_an_ordered_group_can_stop_at_a_failing_event_until_a_deploy_lets_it_pass():
    seen = []

    async def work(event):
        seen.append(event.detail)
        if event.detail == "bad":
            raise Retry("no", after=600 if event.tries == 9 else None)

    async with stage() as (hub, admin), working(hub, work, in_order=True, max_attempts=math.inf, backoff=0):
        await publish(admin, ["bad", "next"])
        await until(lambda: len(seen) >= 10 and not row(hub)["out"])
        assert (seen, row(hub)["dead"]) == (["bad"] * 10, 0)
        await join(admin, in_order=True, max_attempts=3)
        await idle(hub)
        assert (seen[10:], await dead_letters(admin, 1)) == (["next"], [("bad", 10, "no")])


@pytest.mark.parametrize("style", ["raise", "def", "loop"])
async def test_reject_skips_the_retries_and_postpone_uses_none_and_keeps_key_order(style, caplog):
    seen = []

    def decide(event):
        seen.append((event.detail, event.tries))
        if event.detail == "bad":
            if style != "loop":
                raise Reject("invalid")
            event.reject("invalid")
        elif event.detail == "later" and len(seen) < 7:
            if style != "loop":
                raise Postpone(after=0.005)
            event.postpone(0.005)

    async def work(event):
        decide(event)

    async def consume(events):
        if style != "loop":
            await events.handle(decide if style == "def" else work)
        async for event in events:
            decide(event)

    async with stage() as (hub, admin), admin.subscribe("jobs", group="w") as events:
        consuming = asyncio.create_task(consume(events))
        await publish(admin, ["bad", "later", "last"], key="k")
        await idle(hub)
        assert await dead_letters(admin, 1) == [("bad", 1, "invalid")]
        consuming.cancel()
        await asyncio.wait([consuming])
    assert seen == [("bad", 0), *[("later", 0)] * 6, ("last", 0)]
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_a_postponed_event_waits_through_a_restart(tmp_path):
    async with stage(data=tmp_path) as (_, admin), admin.subscribe("jobs", group="w") as events:
        await publish(admin, ["later", "behind"], key="k")
        await publish(admin, ["other"])
        (await anext(events)).postpone(600)
    async with stage(data=tmp_path) as (_, admin), admin.subscribe("jobs", group="w") as events:
        assert (await anext(events)).detail == "other"


@pytest.mark.parametrize("in_order", [False, True])
@pytest.mark.parametrize("delay", [Postpone(after=600), Retry(after=600)], ids=["postponed", "failed"])
async def test_an_event_that_waits_for_its_time_is_not_due_nor_are_those_behind_it(delay, in_order):
    async def work(event):
        raise delay

    async with stage() as (hub, admin), working(hub, work, in_order=in_order):
        await publish(admin, ["later", "behind"], key="k")
        await until(lambda: row(hub)["failed"] and not row(hub)["out"])
        await publish(admin, ["last"], key="k")
        await until(lambda: row(hub)["waiting"] == 3 and row(hub)["oldest"] > 0.02)
        assert row(hub)["due"] == 0


async def test_an_event_is_due_from_the_end_of_its_delay():
    async with stage() as (hub, admin), admin.subscribe("jobs", group="w") as events:
        await publish(admin, ["later"])
        (await anext(events)).postpone(0.2)
        await anext(events)
        await until(lambda: row(hub)["due"] > 0)
        ages = row(hub)
        assert ages["oldest"] - ages["due"] > 0.15


async def test_an_event_that_keeps_failing_is_due_between_its_attempts():
    async def work(event):
        raise Retry(after=600 if event.tries == 4 else 0)

    async with stage() as (hub, admin), working(hub, work, max_attempts=math.inf):
        await publish(admin, ["bad"])
        await until(lambda: (one := row(hub))["failed"] and not one["out"] and one["due"] == one["oldest"] > 0.1)


async def test_the_blocking_client_takes_a_policy():
    def work(ticket):
        with Client(ticket) as client, client.subscribe("jobs", group="w", max_attempts=1) as events:
            client.publish("jobs", "bad")
            events.get().retry()

    async with stage() as (hub, admin):
        await asyncio.to_thread(work, hub.ticket)
        assert [letter[:2] for letter in await dead_letters(admin, 1)] == [("bad", 1)]


@pytest.mark.parametrize(
    "options",
    [
        *({"max_attempts": one} for one in (0, -1, 1.5, True, "3", 10**7)),
        *({"backoff": one} for one in (-1, [], [1, "2"], "1s", math.nan, math.inf, [1] * 33, timedelta(1))),
        *({"timeout": one} for one in (0, -1, math.nan, "1s", True, 1e12)),
    ],
    ids=str,
)
def test_an_invalid_setting_is_refused_by_name(options):
    with pytest.raises(ValueError, match=f"^{next(iter(options))} must be .*; got "):
        Spoke("w").on("jobs", group="w", **options)


async def test_settings_need_a_group_and_must_agree_within_one():
    app = Spoke("w")
    with pytest.raises(ValueError, match="only a consumer group has timeout"):
        app.on("jobs", timeout=1)
    async with stage() as (hub, admin):
        with pytest.raises(ValueError, match="only a consumer group has max_attempts and backoff"):
            admin.subscribe("jobs", max_attempts=1, backoff=0)
        app.on("a", group="w", max_attempts=2)(lambda event: None)
        app.on("b", group="w", timeout=9)(lambda event: None)
        with pytest.raises(ValueError, match="one policy, but this handler asks for max_attempts=3"):
            app.on("c", group="w", max_attempts=3)(lambda event: None)
        app.start(hub.ticket)
        try:
            await until(lambda: row(hub).get("policy") == {"maxAttempts": 2, "timeout": 9})
        finally:
            await app.close()


@pytest.mark.parametrize("form", ["aware", "local", "ago"])
async def test_a_new_group_can_start_at_a_time(form, tmp_path):
    async with stage(data=tmp_path) as (_, admin):
        await publish(admin, ["before"])
        await asyncio.sleep(0.01)
        start = datetime.now(UTC)
        await publish(admin, ["after"])
        since = {"aware": start, "local": start.astimezone().replace(tzinfo=None), "ago": timedelta(hours=1)}[form]
        expected = ["before", "after"] if form == "ago" else ["after"]
        assert details(await handle(admin, len(expected), since=since)) == expected


async def test_settle_waits_for_the_backlog_after_a_loss():
    async with stage() as (_, admin):
        await join(admin)
        await publish(admin, ["expires"], ttl=0.01)
        await publish(admin, range(3))
        await asyncio.sleep(0.02)
        async with admin.subscribe("jobs", group="w") as events:
            first = await anext(events)
            await until(lambda: events.verdict == "lost(1)")
            settling = asyncio.create_task(events.settle(60))
            await first.ack()
            await (await anext(events)).ack()
            assert not settling.done()
            await (await anext(events)).ack()
            assert await settling == "lost(1)"
