"""A pause of the hub is not held against its spokes, and a member that the hub has removed is told."""

import asyncio
import math
import time

import pytest

from broker.protocol import pauses
from broker.protocol.timeouts import RECONNECT_TIME
from broker.runtime.clock import SystemClock
from tests.groups.rig import device, idle, is_connected, publish, row, stage, stored, working
from tests.rig import cut, details, not_reading, take, until

REMOVED = "the hub removed this member"


class JumpingClock(SystemClock):
    """A jump looks to the hub as if it had not run meanwhile."""

    ahead = wall_ahead = 0.0

    def monotonic(self):
        return time.monotonic() + self.ahead

    def time(self):
        return time.time() + self.ahead + self.wall_ahead


@pytest.fixture
def clock(monkeypatch):
    clock = JumpingClock()
    monkeypatch.setattr("broker.hub.hub.SystemClock", lambda: clock)
    return clock


async def test_a_paused_hub_leaves_a_running_job_with_its_member(clock, caplog):
    begun, go = [], asyncio.Event()

    async def work(event):
        begun.append((event.detail, event.tries))
        if event.detail == "long":
            await go.wait()

    async with stage() as (hub, admin), working(hub, work, "first"):
        await publish(admin, ["long", "next"], key="k")
        await until(lambda: begun)
        clock.ahead += 50
        async with working(hub, work, "second"):
            await publish(admin, ["other"], key="other")
            await until(lambda: ("other", 0) in begun)
            assert (row(hub)["members"], row(hub)["failed"]) == (["first", "second"], 0)
            cut(hub, "first")
            await until(lambda: row(hub)["members"] == ["second", "first"])
            go.set()
            await idle(hub)
    assert begun == [("long", 0), ("other", 0), ("next", 0)]
    assert REMOVED not in caplog.text


@pytest.mark.parametrize("jumps", ["ahead", "wall_ahead"])
async def test_a_paused_hub_publishes_a_will_only_after_the_time_to_reconnect(clock, jumps, monkeypatch):
    async with stage() as (hub, admin), admin.subscribe("state") as states:
        async with device(hub, "door") as node_id:
            setattr(clock, jumps, 50)
        await until(lambda: not is_connected(hub, node_id))
        assert await stored(hub, "state", "start") == []
        monkeypatch.setattr(pauses, "MIN_PAUSE", math.inf)  # the next jump is time in which the hub runs
        clock.ahead += RECONNECT_TIME
        assert details(await take(states, 1)) == ["gone"]


async def test_an_idle_hub_does_not_take_idling_for_a_pause(clock):
    async with stage() as (hub, admin), admin.subscribe("state") as states:
        for _ in range(2):
            async with device(hub, None):
                pass
            assert details(await take(states, 1)) == ["gone"]
            clock.ahead += 50


async def test_a_member_whose_job_went_to_another_is_warned_and_not_cancelled(clock, monkeypatch, caplog):
    monkeypatch.setattr(pauses, "MIN_PAUSE", math.inf)
    begun, ended, go = asyncio.Event(), [], asyncio.Event()

    async def work(event):
        if not event.redelivered:
            begun.set()
            await go.wait()
        ended.append(event.tries)

    async with stage() as (hub, admin), working(hub, work, "first") as first:
        await publish(admin, [1], key="k")
        await begun.wait()
        with not_reading(first):
            cut(hub, "first")
            await until(lambda: not row(hub)["members"])
            clock.ahead += 50
            async with working(hub, work, "second"):
                await until(lambda: ended == [1])
        await until(lambda: REMOVED in caplog.text)
        assert "jobs (key 'k')" in caplog.text
        go.set()
        await until(lambda: ended == [1, 0])
    assert caplog.text.count(REMOVED) == 1
