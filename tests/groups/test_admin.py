"""Administering consumer groups and topics, from Python and on the command line."""

import asyncio
import contextlib
import shutil
from datetime import datetime, timedelta

import pytest

from broker import Reject, connect, keys
from broker.admin import Admin, mark_restored
from broker.errors import AccessDenied, ConfigError, StoreError, ValidationFailed
from tests.cli.processes import broker, rows
from tests.rig import TIMEOUT, a_hub, details, take


@contextlib.asynccontextmanager
async def administered(data, **config):
    async with a_hub(data=data, **config) as hub, connect(hub.ticket, secret=keys.load(data / "admin.key")) as spoke:
        yield hub, spoke, Admin(spoke)


async def publish(spoke, **events):
    for topic, values in events.items():
        for value in values:
            await spoke.publish(f"jobs.{topic}", value)
    await spoke.flush(TIMEOUT)


async def work(spoke, pattern, reject=(), **options):
    """Work off the group's backlog, and return what was handled and the verdict."""
    handled = []

    async def handle(event):
        if event.detail in reject:
            raise Reject(f"bad {event.detail}")
        handled.append(event.detail)

    async with spoke.subscribe(pattern, group="g", **options) as events:
        working = asyncio.create_task(events.handle(handle))
        verdict = await events.settle(TIMEOUT)
        working.cancel()
    return handled, verdict


async def open_letters(admin):
    return {letter.event.detail: letter async for letter in admin.dead_letters("g")}


async def test_new_patterns_keep_the_progress_and_count_what_they_drop(tmp_path):
    async with administered(tmp_path) as (_, spoke, admin):
        await publish(spoke, a=[1, 2], b=[3])
        assert await work(spoke, "jobs.a", since="start") == ([1, 2], "complete")
        await publish(spoke, a=[4])
        assert await admin.set_patterns("g", "jobs.*") == {
            "patterns": ["jobs.*"],
            "added": 1,
            "dropped": 0,
            "waiting": 2,
        }
    async with administered(tmp_path) as (_, spoke, admin):
        assert await work(spoke, "jobs.*") == ([3, 4], "complete")
        await publish(spoke, a=[5], b=[6])
        assert (await admin.set_patterns("g", "jobs.b"))["dropped"] == 1
        assert await work(spoke, "jobs.b") == ([6], "complete")
        assert await admin.rewind("g", timedelta(hours=1)) == {"waiting": 2, "dropped": 0}
        assert await admin.delete_group("g") == 2


async def test_an_added_topic_brings_the_jobs_that_until_acked_has_kept(tmp_path):
    rules = {"jobs.kept": {"until_acked": True}, "jobs.shared": {"until_acked": True}}
    async with administered(tmp_path, topics={"retention": rules}) as (_, spoke, admin):
        await publish(spoke, kept=[1, 2], shared=[3, 4], plain=[5])
        async with spoke.subscribe("jobs.shared", group="other") as events:
            await (await anext(events)).ack()
        await work(spoke, "jobs.a")
        assert (await admin.set_patterns("g", "jobs.*"))["added"] == 3
        assert await work(spoke, "jobs.*") == ([1, 2, 4], "complete")


async def test_events_that_come_again_with_their_topic_are_marked_as_redelivered(tmp_path):
    async with administered(tmp_path) as (_, spoke, admin):
        await publish(spoke, a=[1], b=[2])
        await work(spoke, "jobs.b", since="start")
        await admin.set_patterns("g", "jobs.a")
        assert await work(spoke, "jobs.a") == ([1], "complete")
    async with administered(tmp_path) as (_, spoke, admin):
        await admin.set_patterns("g", "jobs.*")
        await publish(spoke, b=[3])
        async with spoke.subscribe("jobs.*", group="g") as events:
            assert {one.detail: one.redelivered for one in await take(events, 2)} == {2: True, 3: False}


async def test_dead_letters_are_listed_until_they_are_retried_or_discarded(tmp_path):
    async with administered(tmp_path) as (_, spoke, admin):
        await publish(spoke, a=[1, 2, 3, 4])
        assert await work(spoke, "jobs.*", reject=[1, 2, 3], since="start") == ([4], "complete")
        letters = await open_letters(admin)
        assert (letters[2].event.topic, letters[2].event.seq, letters[2].attempts) == ("jobs.a", 2, 1)
        assert "bad 2" in letters[2].reason
        assert await admin.discard_dead_letters("g", [letters[2].id]) == 1
        with pytest.raises(ValidationFailed, match="99"):
            await admin.discard_dead_letters("g", [99])
    async with administered(tmp_path) as (_, spoke, admin):
        assert list(await open_letters(admin)) == [1, 3]
        assert await admin.retry_dead_letters("g") == 2
        assert await work(spoke, "jobs.*", reject=[3]) == ([1], "complete")
        assert list(await open_letters(admin)) == [3]
        assert (await admin.discard_dead_letters("g"), await open_letters(admin)) == (1, {})


@pytest.mark.slow
async def test_dead_letters_that_a_retry_leaves_out_stay_open(tmp_path):
    async with administered(tmp_path) as (_, spoke, admin):
        await publish(spoke, a=range(6))
        await work(spoke, "jobs.*", reject=range(6), since="start")
        for wrong in ([3, 6], [-1], ["3"]):
            with pytest.raises(ValidationFailed):
                await admin.retry_dead_letters("g", wrong)
        assert await admin.retry_dead_letters("g", []) == 0
        assert await admin.retry_dead_letters("g", [3, 3]) == 1
        with pytest.raises(ValidationFailed, match="no open dead letter 3"):
            await admin.retry_dead_letters("g", [3])
    async with administered(tmp_path) as (hub, spoke, admin):
        assert list(await open_letters(admin)) == [0, 1, 2, 4, 5]
        assert await work(spoke, "jobs.*") == ([3], "complete")
        assert hub.router.groups.rows()["g"]["unhandled"] == 5
        await admin.rewind("g", "now")
        assert await admin.discard_dead_letters("g", [1]) == 1
        assert await admin.retry_dead_letters("g", [4]) == 1
        assert await work(spoke, "jobs.*", reject=[4]) == ([], "complete")
    async with administered(tmp_path) as (hub, spoke, admin):
        assert {value: one.id for value, one in (await open_letters(admin)).items()} == {0: 0, 2: 2, 5: 5, 4: 6}
        assert await admin.retry_dead_letters("g") == 4
        assert await work(spoke, "jobs.*") == ([0, 2, 5, 4], "complete")
        assert (await open_letters(admin), hub.router.groups.rows()["g"]["unhandled"]) == ({}, 0)


async def test_an_earlier_dead_letter_can_be_retried_while_later_ones_are_being_processed(tmp_path):
    async with administered(tmp_path) as (_, spoke, admin):
        for value in range(4):
            await spoke.publish("jobs.a", value, key="k", confirm=True)
        await work(spoke, "jobs.*", reject=range(4), since="start")
        async with spoke.subscribe("jobs.*", group="g", concurrency=2) as events:  # the free slot makes the hub read
            await admin.retry_dead_letters("g", [2, 3])
            assert (await anext(events)).detail == 2
            await admin.retry_dead_letters("g", [0])
            assert list(await open_letters(admin)) == [1]
            await spoke.publish("jobs.a", 4, key="k", confirm=True)
            rest = [await asyncio.wait_for(anext(events), TIMEOUT) for _ in range(3)]
            assert details(rest) == [3, 0, 4]
            await rest[-1].ack()
            assert await events.settle(TIMEOUT) == "complete"


async def test_a_purge_is_reported_as_a_loss_until_that_is_accepted(tmp_path):
    async with administered(tmp_path) as (_, spoke, admin):
        await work(spoke, "jobs.*")
        await publish(spoke, a=[1, 2], b=[3])
        assert (await admin.purge("jobs.*", before=timedelta(hours=1)))["events"] == 0
        assert {"topics": 1, "events": 2, "unacknowledged": 2}.items() <= (await admin.purge("jobs.a")).items()
        assert await work(spoke, "jobs.*") == ([3], "lost(2)")
        assert await admin.accept_loss("g")
        assert await work(spoke, "jobs.*") == ([], "complete")


async def test_a_store_that_is_marked_as_restored_makes_groups_unknown(tmp_path):
    async with administered(data := tmp_path / "data") as (_, spoke, _):
        await work(spoke, "jobs.*")
        with pytest.raises(ConfigError):
            mark_restored(data)
    shutil.copytree(data, copy := tmp_path / "copy")
    mark_restored(str(copy))
    async with administered(copy) as (_, spoke, admin):
        assert await work(spoke, "jobs.*") == ([], "unknown")
        assert await admin.accept_loss()
        assert await work(spoke, "jobs.*") == ([], "complete")
    with pytest.raises(StoreError, match="there is no"):
        mark_restored(tmp_path)


async def test_bad_requests_change_nothing(tmp_path):
    async with administered(tmp_path) as (hub, spoke, admin), connect(hub.ticket) as stranger:
        await work(spoke, "jobs.*")
        await publish(spoke, a=[1])
        for error, request in [
            (AccessDenied, Admin(stranger).purge("jobs.*")),
            (AccessDenied, anext(Admin(stranger).dead_letters("g"))),
            (TypeError, admin.purge("jobs.*", before=1.7e9)),
            (ValueError, admin.purge("jobs.*", before=datetime.now() + timedelta(days=1))),
            (ValueError, admin.rewind("g", timedelta(hours=-1))),
            (TypeError, admin.rewind("g", "yesterday")),
            (TypeError, admin.set_patterns("g", ["a", "b"])),
            (ValidationFailed, admin.set_patterns("g")),
            (ValidationFailed, admin.set_patterns("nobody", "a")),
        ]:
            with pytest.raises(error):
                await request
        async with spoke.subscribe("jobs.*", group="g") as events:
            assert details(await take(events, 1)) == [1]


@pytest.mark.slow
async def test_the_commands(tmp_path):
    async with administered(tmp_path) as (hub, spoke, _):

        async def command(name, *args, status=0):
            ended = await asyncio.to_thread(broker, name, hub.ticket, *args, "--key", tmp_path / "admin.key")
            assert ended.returncode == status, ended.stderr
            return ended.stderr if status else rows(ended.stdout)

        await publish(spoke, a=[1, 2], b=[3])
        await work(spoke, "jobs.a", reject=[1, 2], since="start")
        first, second = await command("group", "g", "--list-dead")
        assert (first["type"], first["detail"], second["detail"]) == ("jobs.a", 1, 2)
        assert (await command("group", "g", "--discard-dead", "--id", first["id"]))[0]["discarded"] == 1
        assert "no open dead" in await command("group", "g", "--retry-dead", "--id", first["id"], status=1)
        assert (await command("group", "g", "--pattern", "jobs.*", "--since", "1h"))[0]["added"] == 1
        assert "--pattern" in await command("group", "g", "--forget", "--since", "1h", status=2)
        assert (await command("purge", "jobs.*"))[0]["events"] == 3
