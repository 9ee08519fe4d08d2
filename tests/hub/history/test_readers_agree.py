"""A subscription, a log reader and a consumer group resume side by side after each cause of loss.

Each has read three events. Ten more are published while they are away.
"""

from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from broker import connect
from tests.groups.rig import publish, replace_store, stage, store_command
from tests.hub.store.rig import store_set_aside
from tests.rig import FAST, TIMEOUT, details, take, until

pytestmark = pytest.mark.slow

MISSED = list(range(10))
KEEP_TWO = {"topics": {"retention": {"o.>": {"events": 2}}}}
MEMORY = {"store": {"engine": "memory"}}


async def read(hub, count, **how):
    """Return a reader's next events, its verdict, and the arguments with which it resumes."""
    async with connect(hub.ticket, options=FAST) as spoke, spoke.subscribe("o.*", **how) as events:
        taken = await take(events, count)
        if "group" in how and taken:
            await taken[-1].ack()
        verdict = await events.settle(TIMEOUT)
        return details(taken), verdict, how if "group" in how else how | {"since": events.positions()}


async def leave(data, **config):
    """Return the arguments with which the three readers resume after their first events."""
    readers = []
    async with stage(data=data, **config) as (hub, admin):
        await publish(admin, "abc", "o.a")
        for how in ({}, {"carrier": "log"}, {"group": "g"}):
            events, verdict, resume = await read(hub, 3, since="start", **how)
            assert (events, verdict) == (["a", "b", "c"], "complete")
            readers.append(resume)
    return readers


@asynccontextmanager
async def away(data, **config):
    async with stage(data=data, **config) as (hub, admin):
        await publish(admin, MISSED, "o.a")
        yield hub, admin


async def nothing(data, **config):
    async with away(data, **config):
        pass


async def retention(data):
    async with away(data, **KEEP_TWO) as (hub, _):
        await until(lambda: hub.router.store.topics["o.a"].first == 11)


async def purge(data):
    async with away(data) as (_, admin):
        await admin.call("hub.purge", {"topic": "o.a", "force": True})


async def exclusion(data):
    await nothing(data, topics={"retention": {"o.a": False}})


async def eviction(data):
    async with away(data, topics={"max_topics": 1}) as (_, admin):
        await publish(admin, [0], "other")


async def earlier_eviction(data):
    async with stage(data=data, topics={"max_topics": 1}) as (_, admin):
        await publish(admin, [0], "other")
    await nothing(data)


async def restore(data):
    assert store_command(data, "--copy", data / "backup.db") == 0
    await nothing(data)
    replace_store(data, data / "backup.db")


async def restore_of_everything(data):
    await nothing(data)
    assert store_command(data, "--restored") == 0


async def retention_and_restore(data):
    await retention(data)
    assert store_command(data, "--restored") == 0


async def empty_store(data):
    await nothing(data)
    replace_store(data)


async def bypassed_store(data):
    with store_set_aside(data):
        await nothing(data, **MEMORY)


CAUSES = {
    # The cause: the events that remain, and the verdicts of the subscription, the log reader and the group.
    nothing: (MISSED, "complete", "complete", "complete"),
    retention: ([8, 9], "lost([1, 8])", "lost(8)", "lost(8)"),
    purge: ([], "lost([1, 10])", "lost(10)", "lost(10)"),
    exclusion: ([], "unknown", "unknown", "unknown"),
    eviction: ([], "unknown", "lost(10)", "lost(10)"),
    earlier_eviction: (MISSED, "complete", "complete", "complete"),
    restore: ([], "unknown", "unknown", "unknown"),
    restore_of_everything: (MISSED, "unknown", "unknown", "unknown"),
    retention_and_restore: ([8, 9], "lost([1, 8])", "unknown", "lost(8)"),
    empty_store: ([], "unknown", "unknown", "unknown"),
    bypassed_store: ([], "unknown", "unknown", "unknown"),
}


@pytest.mark.parametrize("cause", CAUSES, ids=lambda cause: cause.__name__)
async def test_the_readers_get_the_same_events_and_none_is_falsely_complete(tmp_path, cause):
    remaining, *expected = CAUSES[cause]
    readers = await leave(tmp_path)
    await cause(tmp_path)
    async with stage(data=tmp_path) as (hub, _):
        events, verdicts, _ = zip(*[await read(hub, len(remaining), **how) for how in readers], strict=True)
    assert list(events) == [remaining] * 3
    assert remaining == MISSED or "complete" not in verdicts
    assert list(verdicts) == expected


@pytest.mark.parametrize("start", ["before the backup", "after the backup", "start", "last", timedelta(days=1)])
async def test_a_publisher_whose_last_events_a_restore_has_lost_is_not_complete(tmp_path, start):
    saved = {}
    async with stage(data=tmp_path) as (hub, admin):
        await publish(admin, "ab", "o.a")
        *_, saved["before the backup"] = await read(hub, 2, since="start")
        await publish(admin, "c", "o.a")
        assert store_command(tmp_path, "--copy", tmp_path / "backup.db") == 0
        await publish(admin, "d", "o.a")
        *_, saved["after the backup"] = await read(hub, 4, since="start")
        await publish(admin, "e", "o.a")
    replace_store(tmp_path, tmp_path / "backup.db")
    async with stage(data=tmp_path) as (_, admin):
        await publish(admin, "x", "o.b")
        async with admin.subscribe("o.*", **saved.get(start, {"since": start})) as events:
            await events.settle(TIMEOUT)
            await publish(admin, "y", "o.b")
            assert await events.settle(TIMEOUT) == "unknown"
            assert {one.topic: one.status == "unknown" for one in events.verdicts} == {"o.a": True, "o.b": False}


async def test_a_restart_without_a_store_is_unknown_to_readers_with_positions(tmp_path):
    subscription, log_reader, _ = await leave(tmp_path, **MEMORY)  # the group ends with the hub
    await nothing(tmp_path, **MEMORY)
    async with stage(data=tmp_path, **MEMORY) as (hub, _):
        assert [(await read(hub, 0, **how))[1] for how in (subscription, log_reader)] == ["unknown", "unknown"]


@pytest.mark.parametrize("carrier", ["stream", "log"])
async def test_an_eviction_counts_only_for_positions_from_before_the_events_of_its_topic(tmp_path, carrier):
    async with stage(data=tmp_path, topics={"max_topics": 1}) as (hub, admin):
        *_, before = await read(hub, 0, since="start")
        await publish(admin, "abc", "o.evicted")
        *_, after = await read(hub, 3, since="start")
        await publish(admin, MISSED, "o.a")
        assert (await read(hub, 10, carrier=carrier, **before))[:2] == (MISSED, "unknown")
        assert (await read(hub, 10, carrier=carrier, **after))[:2] == (MISSED, "complete")


async def test_an_eviction_does_not_concern_other_subscriptions_of_the_spoke():
    async with stage(topics={"max_topics": 1}) as (_, admin):
        await publish(admin, [0], "evicted")
        await publish(admin, [0], "kept")
        async with admin.subscribe("evicted", since="start") as evicted, admin.subscribe("kept", since="start") as kept:
            assert [await evicted.settle(TIMEOUT), await kept.settle(TIMEOUT)] == ["unknown", "complete"]
