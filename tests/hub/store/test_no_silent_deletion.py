"""Stored events survive a missing config, a jump of the clock and a slow backup, and deletions are logged."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio
import contextlib
import shutil
import sqlite3
import time

import pytest

from broker import connect, keys
from broker.cli.app import main
from broker.errors import CallTimeout
from broker.hub.store import retention, sqlite, timeline
from broker.runtime.clock import SystemClock
from tests.hub.store.retention_rig import (
    DAY,
    prompt_retention,  # noqa: F401 - a fixture
    retention_has_run,
    set_clock,  # noqa: F401 - a fixture
    start_hub,  # noqa: F401 - a fixture
)
from tests.hub.store.rig import publish_all, read
from tests.redis.servers import RedisServer
from tests.rig import TIMEOUT, MetricValues, a_hub, details, spokes, take, until

FOREVER = {"age": 0, "bytes": 0}


@pytest.mark.slow
async def test_a_missing_rule_stays_in_force_until_another_replaces_it(start_hub, set_clock, caplog):
    async with start_hub({"audit.>": FOREVER}) as hub:
        await publish_all(hub, "audit.login", range(3))
    set_clock(8 * DAY)
    for _ in range(2):
        caplog.clear()
        async with start_hub() as hub:
            await retention_has_run(hub)
            assert await read(hub, "audit.>") == ([0, 1, 2], "complete")
        assert 'no longer has the rule "audit.>"' in caplog.text
    async with start_hub({"audit.>": {"age": DAY}}) as hub:
        await until(lambda: "deleted 3 event(s): 3 of audit.login (age)" in caplog.text)
        assert await read(hub, "audit.>") == ([], "lost([1, 3])")
    assert "shortens the retention" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after"), [({}, {"age": DAY}), ({">": {"age": 9 * DAY}}, {"age": DAY}), ({}, False)]
)
async def test_only_a_rule_at_least_as_specific_ends_a_missing_one(tmp_path, set_clock, caplog, before, after):
    async with a_hub(data=tmp_path, topics={"retention": {**before, "audit.>": FOREVER}}) as hub:
        for topic in ("audit.login", "audit.debug", "other"):
            await publish_all(hub, topic, [topic])
    set_clock(8 * DAY)
    rules = {">": after, "audit.debug": {"age": DAY}, "probe": {}}
    async with a_hub(data=tmp_path, topics={"retention": rules}) as hub:
        await retention_has_run(hub)
        assert [(await read(hub, pattern))[0] for pattern in ("audit.>", "other")] == [["audit.login"], []]
    assert 'no longer has the rule "audit.>"' in caplog.text


async def test_a_deletion_of_unacknowledged_events_is_logged(start_hub, set_clock, caplog):
    async with start_hub({"audit": FOREVER}) as hub, spokes(hub.ticket, "worker") as (worker,):
        await publish_all(hub, "audit", range(50))
        async with worker.subscribe("jobs", group="g") as events:
            await publish_all(hub, "jobs", [0])
            await (await take(events, 1))[0].ack(TIMEOUT)
        await publish_all(hub, "jobs", [1, 2])
    set_clock(30 * DAY)
    async with start_hub({"audit": FOREVER}):
        await until(lambda: "consumer groups had not acknowledged: 2 of g" in caplog.text)


async def test_a_missing_exception_to_an_unchanged_rule_stays_in_force(tmp_path):
    for keep in ({">": False, "audit.>": {}}, {">": False}):
        async with a_hub(data=tmp_path, topics={"retention": keep}) as hub:
            await publish_all(hub, "audit.login", [len(keep)])
    async with a_hub(data=tmp_path) as hub:
        assert await read(hub, "audit.>") == ([2, 1], "complete")


async def test_a_missing_limit_stays_in_force_until_it_is_set(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(retention, "MIN_RETAINED_BYTES", 0)
    usage = shutil.disk_usage(tmp_path)._replace(free=100 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    async with a_hub(data=tmp_path, store={"free_bytes": 0}) as hub:
        await publish_all(hub, "t", [1])
    async with a_hub(data=tmp_path) as hub:
        await retention_has_run(hub)
        assert await read(hub, "t") == ([1], "complete")
    assert "store.free_bytes is no longer set" in caplog.text
    async with a_hub(data=tmp_path, store={"free_bytes": 512 << 20}):
        await until(lambda: "1 of t (room)" in caplog.text)


@pytest.mark.slow
async def test_dead_letters_last_as_long_as_their_source(start_hub, set_clock, tmp_path):
    async with (
        start_hub({"pay": FOREVER}, groups={"max_attempts": 1}) as hub,
        spokes(hub.ticket, "worker") as (worker,),
    ):
        await publish_all(hub, "pay", [1])
        async with worker.subscribe("pay", group="g", since="start") as events:
            (await take(events, 1))[0].retry()
            await events.settle(TIMEOUT)
    set_clock(8 * DAY)
    admin = keys.load(tmp_path / "data" / "admin.key")
    async with start_hub({"pay": FOREVER}) as hub, connect(hub.ticket, secret=admin, timeout=TIMEOUT) as worker:
        await retention_has_run(hub)
        async with worker.subscribe("pay", group="g") as events:
            await events.settle(TIMEOUT)
            assert (await worker.call("hub.name", {"name": "g", "retryDead": True}))["retried"] == 1
            assert details(await take(events, 1)) == [1]


@pytest.mark.slow
async def test_events_keep_their_age_when_the_clock_is_set_right(start_hub, set_clock):
    set_clock(DAY - time.time())
    async with start_hub() as hub:
        await publish_all(hub, "t", ["before"])
        set_clock(0)
        await publish_all(hub, "t", ["after"], ttl=3_600)
    async with start_hub() as hub:
        await retention_has_run(hub)
        assert await read(hub, "t") == (["before", "after"], "complete")
        assert await read(hub, "t", "last") == (["after"], "complete")
        await publish_all(hub, "t", ["next start"])
    set_clock(8 * DAY)
    async with start_hub() as hub:
        await retention_has_run(hub)
        assert (await read(hub, "t"))[0] == ["next start"]


async def test_events_age_while_the_machine_is_suspended(tmp_path, set_clock, monkeypatch):
    suspended = 0
    monkeypatch.setattr(SystemClock, "suspended", staticmethod(lambda: suspended))
    async with a_hub(data=tmp_path) as hub:
        await publish_all(hub, "t", ["short"], ttl=60)
        await publish_all(hub, "t", ["long"], ttl=DAY)
        set_clock(suspended := 8 * 3_600)
        assert await read(hub, "t") == (["long"], "lost([1, 1])")


async def test_a_trusted_jump_ages_only_the_events_of_earlier_processes(tmp_path, set_clock, monkeypatch):
    monkeypatch.setattr(timeline, "TRUSTED_AFTER", 0)
    async with a_hub(data=tmp_path) as hub:
        await publish_all(hub, "earlier", [0, 1])
    async with a_hub(data=tmp_path) as hub:
        await publish_all(hub, "t", [2])
        set_clock(8 * DAY)
        await retention_has_run(hub)
        await until(lambda: MetricValues(hub)("store_removed_total", why="age"))
        assert await read(hub, "t") == ([2], "complete")
        assert await read(hub, "earlier") == ([1], "lost([1, 1])")


@pytest.mark.parametrize("jump", [30 * DAY, -30 * DAY])
async def test_a_wrong_jump_is_ignored_after_a_restart_with_the_right_date(tmp_path, set_clock, jump):
    async with a_hub(data=tmp_path) as hub:
        set_clock(jump)
        await publish_all(hub, "brief", [1], ttl=60)
        await publish_all(hub, "t", [2])
    set_clock(120)
    async with a_hub(data=tmp_path) as hub:
        await retention_has_run(hub)
        assert await read(hub, "brief") == ([], "lost([1, 1])")
        assert await read(hub, "t") == ([2], "complete")


@pytest.fixture
def small_disk(tmp_path, monkeypatch):
    """Make the files under ``tmp_path`` fill a disk of 6 MiB, and return the config of a store for it."""
    usage = shutil.disk_usage(tmp_path)

    def disk_usage(_path):
        return usage._replace(free=(6 << 20) - sum(path.stat().st_size for path in tmp_path.glob("topics.db*")))

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    monkeypatch.setattr(retention, "MIN_RETAINED_BYTES", 0)
    monkeypatch.setattr(sqlite, "LARGE_WAL", 1 << 20, raising=False)
    return {"free_bytes": 5 << 20}


@pytest.mark.slow
async def test_a_slow_backup_delays_publishers_and_costs_no_events(tmp_path, small_disk, caplog):
    async with a_hub(data=tmp_path, store=small_disk) as hub, spokes(hub.ticket, "pub") as (pub,):
        await publish_all(hub, "orders", ["x" * 100_000])
        with contextlib.closing(sqlite3.connect(tmp_path / "topics.db")) as backup:
            backup.execute("BEGIN")
            backup.execute("SELECT count(*) FROM run").fetchall()
            async with asyncio.timeout(TIMEOUT):
                while "such as a backup" not in caplog.text:
                    assert not MetricValues(hub)("store_removed_total", why="room")
                    await pub.publish("sensor", 21.5, ttl=0)
                    with contextlib.suppress(CallTimeout):
                        await pub.flush(0.1)
        await pub.flush(TIMEOUT)
        await retention_has_run(hub)
        assert await read(hub, "orders") == (["x" * 100_000], "complete")


async def test_a_backup_that_takes_the_space_that_the_hub_keeps_free_warns(tmp_path, small_disk, capsys):
    async with a_hub(data=tmp_path, store=small_disk) as hub:
        await publish_all(hub, "orders", ["x" * 600_000])
    assert main(["store", str(tmp_path), "--copy", str(tmp_path / "backup.db")]) == 0
    assert "another disk" in capsys.readouterr().err


@pytest.mark.system
async def test_a_hub_copies_events_with_their_true_age_from_one_whose_clock_was_set_right(tmp_path, set_clock):
    with RedisServer(tmp_path, "appendonly yes", "appendfsync always") as server:
        set_clock(DAY - time.time())
        async with a_hub(data=tmp_path / "a", store={"engine": server.url}) as hub:
            set_clock(0)
            await publish_all(hub, "t", [1], ttl=3_600)
        async with a_hub(data=tmp_path / "b", store={"engine": server.url}) as hub:
            await retention_has_run(hub)
            assert (await read(hub, "t"))[0] == [1]
