"""Every action that makes a consumer group skip unacknowledged events reports how many."""

import json
import time

import pytest

from broker.errors import TopicError
from broker.protocol.groups import group as consumer_group
from tests.groups.rig import command, handle, publish, stage
from tests.rig import TIMEOUT, details, take


def warnings(caplog, logger, about):
    return [one.message for one in caplog.records if one.name == logger and about in one.message]


async def acknowledge(spoke, count):
    async with spoke.subscribe("jobs.*", group="w", since="start") as events:
        for _ in range(count):
            (event,) = await take(events, 1)
            await event.ack()


async def test_a_new_group_logs_the_stored_events_that_it_skips(tmp_path, caplog):
    async with stage(data=tmp_path) as (_, admin):
        await publish(admin, range(4), "jobs.a")
        await publish(admin, range(3), "jobs.b")
        for _ in range(2):
            await handle(admin, 0, "jobs.*")
        for logger in ("broker.hub", "broker.spoke"):
            (message,) = warnings(caplog, logger, "skips")
            assert "w skips 7 stored events" in message
            assert 'since="start"' in message
            assert "w --rewind start" in message


@pytest.mark.parametrize(("pattern", "since"), [("jobs", "start"), ("jobs", "last"), ("empty", None)])
async def test_a_new_group_that_gets_what_it_asks_for_logs_nothing(tmp_path, caplog, pattern, since):
    async with stage(data=tmp_path) as (_, admin):
        await publish(admin, range(3))
        async with admin.subscribe(pattern, group="w", since=since):
            assert "skips" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("change", [["--forget"], ["--rewind", "now"]])
async def test_the_command_prints_how_many_events_it_drops(tmp_path, caplog, change):
    async with stage(data=tmp_path) as (hub, admin):
        await publish(admin, range(5), "jobs.a")
        await publish(admin, range(4), "jobs.b")
        await acknowledge(admin, 2)
        with pytest.raises(TopicError, match="--forget`, which drops its 7 unacknowledged events"):
            async with admin.subscribe("jobs.*", group="w", in_order=True):
                pass
        output = await command("group", hub.ticket, "w", *change, "--key", tmp_path / "admin.key")
        assert json.loads(output)["dropped"] == 7
        assert warnings(caplog, "broker.hub", "7 unacknowledged events")


async def test_a_rewind_to_a_time_ahead_of_the_group_counts_what_it_passes(tmp_path):
    async with stage(data=tmp_path) as (_, admin):
        await publish(admin, range(5), "jobs.a")
        between = time.time()
        await publish(admin, range(3), "jobs.a")
        await acknowledge(admin, 1)
        for to, waiting, dropped in ((between, 3, 4), (between, 3, 0), ("start", 8, 0)):
            answer = await admin.call("hub.name", {"name": "w", "rewind": to})
            assert (answer["waiting"], answer["dropped"]) == (waiting, dropped)


async def test_a_rewind_counts_dead_letters_that_waited_for_redelivery():
    async with stage({"max_attempts": 1}) as (_, admin):
        async with admin.subscribe("jobs", group="w") as events:
            await publish(admin, [1])
            (event,) = await take(events, 1)
            event.retry()
            assert await events.settle(TIMEOUT) == "complete"
        assert (await admin.call("hub.name", {"name": "w", "retryDead": True}))["retried"] == 1
        assert (await admin.call("hub.name", {"name": "w", "rewind": "now"}))["dropped"] == 1


async def test_events_are_not_matched_against_unrelated_groups(tmp_path, monkeypatch):
    async with stage(data=tmp_path) as (_, admin):
        for group in ("w", "twin", "third"):
            async with admin.subscribe("jobs.*", "jobs.>", group=group):
                pass
        await admin.call("hub.name", {"name": "twin", "forget": True})
        matched, matches = [], consumer_group.matches
        monkeypatch.setattr(consumer_group, "matches", lambda one, topic: matched.append(topic) or matches(one, topic))
        await publish(admin, ["unrelated"], "logs.a")
        await publish(admin, ["job"], "jobs.a")
        assert "logs.a" not in matched
        async with admin.subscribe("jobs.*", "jobs.>", group="w") as events:
            assert details(await take(events, 1)) == ["job"]
