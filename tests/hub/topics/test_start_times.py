"""Ordinary subscriptions with a time as their ``since``."""

import asyncio
import time
from datetime import UTC, datetime, timedelta

import pytest

from broker.errors import FrameError
from broker.hub.store import retention
from broker.protocol.topics.positions import parse_since
from broker.protocol.topics.times import StartTime, parse_start_time
from tests.hub.topics.rig import SMALL, publish_in_order, shuffled
from tests.rig import TIMEOUT, a_hub, details, spokes, take, until

HOUR = timedelta(hours=1)


async def a_moment():
    """Return a time after all that has been acknowledged, and before all that is published later."""
    await asyncio.sleep(0.02)
    moment = datetime.now(UTC)
    await asyncio.sleep(0.02)
    return moment


async def read(hub, since):
    async with spokes(hub.ticket, "late") as (late,), late.subscribe("t.*", since=since) as events:
        verdict = await events.settle(TIMEOUT)
        assert not events.summary.duplicates
        return details(await take(events, events.queued)), verdict


@pytest.mark.slow
@pytest.mark.parametrize("source", ["no store", "rings", "store"])
async def test_a_subscription_starts_at_a_time(tmp_path, source):
    config = {"data": None if source == "no store" else tmp_path, "topics": SMALL if source == "store" else {}}
    async with a_hub(**config) as hub, spokes(hub.ticket, "a", "b", "gone", "new") as (a, b, gone, new):
        for pub in (a, gone, b):
            await publish_in_order(pub, ["t.quiet", *shuffled(20, 2)], -100)
        moment = await a_moment()
        for at, pub in enumerate((b, new, a)):
            await publish_in_order(pub, shuffled(30, 3), 30 * at)
        assert await read(hub, moment) == (list(range(90)), "complete")
        assert await read(hub, moment.astimezone().replace(tzinfo=None)) == (list(range(90)), "complete")
        assert len((await read(hub, HOUR))[0]) == 153
        await a_moment()
        assert await read(hub, timedelta(0)) == await read(hub, moment + HOUR) == ([], "complete")
    async with a_hub(**config) as hub:
        if source != "no store":
            assert await read(hub, moment) == (list(range(90)), "complete")


async def test_positions_of_a_subscription_from_a_time_resume_it(tmp_path):
    async with a_hub(data=tmp_path, topics=SMALL) as hub, spokes(hub.ticket, "pub", "sub") as (pub, sub):
        await publish_in_order(pub, shuffled(20), -20)
        moment = await a_moment()
        await publish_in_order(pub, shuffled(40))
        async with sub.subscribe("t.*", since=moment) as events:
            await take(events, 10)
            positions = events.positions()
            await events.settle(TIMEOUT)
            await publish_in_order(pub, ["t.0", "t.new"], 40)
            assert details(await take(events, 32)) == list(range(10, 42))
        assert (await read(hub, positions))[0] == list(range(10, 42))


@pytest.mark.parametrize("stored", [True, False])
async def test_the_verdict_is_unknown_if_events_after_the_time_are_gone(tmp_path, monkeypatch, stored):
    monkeypatch.setattr(retention, "CHECK_INTERVAL", 0.01)
    topics = {"retention": {"t.a": {"events": 16}}} if stored else SMALL
    async with a_hub(data=tmp_path if stored else None, topics=topics) as hub, spokes(hub.ticket, "pub") as (pub,):
        before = await a_moment()
        await publish_in_order(pub, ["t.a"] * 20 + ["t.b"])
        between = await a_moment()
        await publish_in_order(pub, ["t.a"] * 3, 21)
        if stored:
            await until(lambda: hub.router.store.topics["t.a"].first == 7)
        assert await read(hub, before) == (list(range(7, 24)), "unknown")
        assert await read(hub, between) == ([21, 22, 23], "complete")


async def test_the_verdict_is_unknown_if_a_restart_lost_events_that_were_not_stored(tmp_path):
    config = {"data": tmp_path, "topics": {"retention": {"t.a": False}}}
    async with a_hub(**config) as hub, spokes(hub.ticket, "pub") as (pub,):
        await publish_in_order(pub, ["t.a", "t.b"])
    async with a_hub(**config) as hub:
        assert await read(hub, HOUR) == ([1], "unknown")
        assert await read(hub, await a_moment()) == ([], "complete")


async def test_a_unix_time_and_a_negative_timedelta_are_explained(caplog):
    async with a_hub() as hub, spokes(hub.ticket, "sub") as (sub,):
        sub.subscribe("t", since=1_800_000_000)
        assert "pass datetime.fromtimestamp(1800000000)" in caplog.text
        with pytest.raises(ValueError, match="fromtimestamp"):
            sub.subscribe("t", since=time.time())
        with pytest.raises(ValueError, match="must not be negative"):
            sub.subscribe("t", since=-HOUR)


def test_times_on_the_wire_and_on_the_command_line():
    assert parse_since(StartTime.of(HOUR).to_wire()) == StartTime(3_600, relative=True)
    assert parse_since({"at": {"publisher": ["epoch", 1]}}) == {"at": {"publisher": ("epoch", 1)}}
    for bad in ({"ago": -1}, {"at": 1e300}, {"at": True}, {"at": 1, "ago": 1}):
        with pytest.raises(FrameError):
            parse_since(bad)
    assert parse_start_time("1h") == HOUR
    assert parse_start_time("2026-01-02T03:04Z") == datetime(2026, 1, 2, 3, 4, tzinfo=UTC)
    assert parse_start_time("20260102") is parse_start_time("soon") is None
