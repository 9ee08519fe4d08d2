"""A consumer group that starts in the past reports the events that were removed before it began."""

import asyncio
import json
import time
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

import pytest

from tests.cli.processes import broker
from tests.groups.rig import handle, publish, row, stage, verdict
from tests.rig import TIMEOUT, MetricValues, details, until

KEEP_TWO = {"topics": {"retention": {"jobs": {"events": 2}}}}
AN_HOUR = timedelta(hours=1)


@asynccontextmanager
async def trimmed(data):
    """Yield a hub that has only the last two of five jobs, and its administrator."""
    async with stage(data=data, **KEEP_TWO) as (hub, admin):
        await publish(admin, range(5))
        await until(lambda: hub.router.store.topics["jobs"].first == 3)
        yield hub, admin


@pytest.mark.parametrize(("since", "expected", "why"), [("start", "lost(3)", "size"), (AN_HOUR, "unknown", "removed")])
async def test_a_new_group_agrees_with_a_log_reader_until_the_loss_is_accepted(tmp_path, since, expected, why):
    async with trimmed(tmp_path) as (_, admin):
        async with admin.subscribe("jobs", carrier="log", since=since) as events:
            assert await events.settle(TIMEOUT) == expected
        assert details(await handle(admin, 2, since=since)) == [3, 4]
        assert await verdict(admin) == expected
    async with stage(data=tmp_path, **KEEP_TWO) as (_, admin), admin.subscribe("jobs", group="w") as events:
        assert (await events.settle(TIMEOUT), why in events.why) == (expected, True)
        await admin.call("hub.name", {"name": "w", "acceptLoss": True})
        assert await events.settle(TIMEOUT) == "complete"
    async with stage(data=tmp_path, **KEEP_TWO) as (_, admin):
        assert await verdict(admin) == "complete"


@pytest.mark.parametrize(("since", "count"), [(None, 0), ("last", 1)])
async def test_a_group_that_asks_for_no_history_is_complete(tmp_path, since, count):
    async with trimmed(tmp_path) as (_, admin):
        await handle(admin, count, since=since)
        assert await verdict(admin) == "complete"


async def test_a_start_after_the_removed_events_is_complete(tmp_path):
    async with trimmed(tmp_path) as (_, admin):
        await publish(admin, [0], "other")
        await handle(admin, 0, since=datetime.now(UTC) + AN_HOUR)
        assert await verdict(admin) == "complete"


@pytest.mark.parametrize("change", ["rewind", "patterns"])
@pytest.mark.parametrize(
    ("when", "count", "expected"), [("start", 2, "lost(3)"), (1.0, 2, "unknown"), ("now", 0, "complete")]
)
async def test_an_administrator_moves_a_group_into_the_past(tmp_path, change, when, count, expected):
    async with trimmed(tmp_path) as (_, admin):
        await handle(admin, 0, "jobs" if change == "rewind" else "other")
        input = {"rewind": when} if change == "rewind" else {"patterns": ["jobs"], "since": when}
        await admin.call("hub.name", {"name": "w", **input})
        await handle(admin, count)
        assert await verdict(admin) == expected


@pytest.mark.parametrize(("since", "expected"), [("start", "lost(3)"), (AN_HOUR, "unknown")])
async def test_an_evicted_topic_counts(tmp_path, since, expected):
    async with stage(data=tmp_path, topics={"max_topics": 1}) as (_, admin):
        await publish(admin, range(3))
        await publish(admin, [0], "other")
        await handle(admin, 0, since=since)
        assert await verdict(admin) == expected


@pytest.mark.parametrize(("since", "expected"), [("start", "lost(3)"), (AN_HOUR, "unknown")])
async def test_events_that_have_left_the_buffer_of_a_hub_without_a_disk_count(since, expected):
    async with stage(topics={"ring_events": 16}) as (_, admin):
        await publish(admin, range(19))
        assert details(await handle(admin, 16, since=since)) == list(range(3, 19))
        assert await verdict(admin) == expected


async def test_an_expired_event_counts_although_the_store_has_not_removed_it(tmp_path):
    async with stage(data=tmp_path) as (hub, admin):
        await publish(admin, ["kept"])
        await publish(admin, ["expired"], ttl=0.001)
        await publish(admin, ["last"])
        expires = time.time() + 0.001
        await until(lambda: time.time() > expires)
        assert details(await handle(admin, 2, since="start")) == ["kept", "last"]
        assert (await verdict(admin), row(hub)["lostEarlier"]) == ("lost(1)", 1)


async def test_removed_history_pages_nobody(tmp_path):
    async with trimmed(tmp_path) as (hub, admin):
        await handle(admin, 2, since="start")
    async with stage(data=tmp_path, **KEEP_TWO) as (hub, admin):
        assert row(hub)["lost"] == 3
        assert MetricValues(hub)("name_lost_total") == 0


@pytest.mark.slow
async def test_the_command_prints_a_doubt_that_a_backlog_would_hide(tmp_path):
    async with trimmed(tmp_path) as (hub, _):
        arguments = "sub", hub.ticket, "jobs", "--group", "w", "--since", "1h", "--count", "1", "--check", "--json"
        ended = await asyncio.to_thread(broker, *arguments)
    _, last = map(json.loads, ended.stdout.splitlines())
    assert (ended.returncode, last["verdict"], "removed" in last["why"]) == (1, "unknown", True)
