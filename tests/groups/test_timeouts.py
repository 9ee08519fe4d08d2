"""A consumer group's handler timeout fails the attempt, and frees the key only when the job's code has ended."""

import asyncio
import threading
from contextlib import suppress

import pytest

from broker import Spoke
from broker.runtime.clock import SystemClock
from broker.spoke.groups import subscription
from tests.clock import ManualClock
from tests.groups.rig import dead_letters, idle, join, publish, row, stage, working
from tests.rig import TIMEOUT, until

HOUR = 3_600
TIMED_OUT = "TimeoutError: the job ran for longer than the timeout of 0.05 s"


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("catches", [False, True])
async def test_a_handler_that_hangs_is_cancelled_and_counts_an_attempt(key, catches, caplog):
    done = []

    async def work(event):
        if event.detail == "good":
            return done.append(event.detail)
        with suppress(*[asyncio.CancelledError] * catches):
            await asyncio.Event().wait()

    async with stage() as (hub, admin):
        await join(admin, timeout=0.05, max_attempts=2)
        async with working(hub, work):  # a member that gives no timeout applies the group's
            await publish(admin, ["hangs", "good"], key=key)
            assert await dead_letters(admin, 1) == [("hangs", 2, TIMED_OUT)]
            await idle(hub)
    assert done == ["good"]
    assert caplog.text.count("on an event of jobs timed out") == 2


@pytest.mark.slow
@pytest.mark.parametrize("style", ["def", "to_thread", "loop"])
async def test_a_job_that_cannot_be_stopped_keeps_its_key_until_it_ends(style, monkeypatch, caplog):
    monkeypatch.setattr(subscription, "THREAD_WAIT_ON_FAILURE", 0.001)
    go, ended = threading.Event(), []

    def block(event):
        if event.detail == "slow":
            go.wait(TIMEOUT)
        ended.append(event.detail)

    async def work(event):
        await asyncio.to_thread(block, event)

    async def consume(events):
        if style != "loop":
            await events.handle(block if style == "def" else work)
        async for event in events:
            await work(event)

    async def other(event):
        ended.append(event.detail)

    async with stage() as (hub, admin), admin.subscribe("jobs", group="w", timeout=0.05, max_attempts=1) as events:
        consuming = asyncio.create_task(consume(events))
        try:
            await publish(admin, ["slow", "next"], key="k")
            await until(lambda: "timed out" in caplog.text)
            await join(admin, timeout=60)
            async with working(hub, other):
                await publish(admin, ["unrelated"], key="other")
                await until(lambda: ended)
                assert (ended, row(hub)["dead"]) == (["unrelated"], 0)
                go.set()
                assert await dead_letters(admin, 1) == [("slow", 1, TIMED_OUT)]
                await idle(hub)
        finally:
            go.set()
            consuming.cancel()
            await asyncio.wait([consuming])
    assert ended == ["unrelated", "slow", "next"]


@pytest.mark.slow
async def test_a_thread_without_a_key_fails_in_time_and_keeps_its_slot():
    go, begun = threading.Event(), []

    def work(event):
        begun.append(event.detail)
        go.wait(TIMEOUT)

    async with stage() as (hub, admin), working(hub, work, timeout=0.05, max_attempts=1):
        try:
            await publish(admin, ["slow", "next"])
            assert await dead_letters(admin, 1) == [("slow", 1, TIMED_OUT)]
            await until(lambda: row(hub)["out"])
            await join(admin)
            assert begun == ["slow"]
        finally:
            go.set()
        await idle(hub)
    assert begun == ["slow", "next"]


@pytest.mark.parametrize("style", ["def", "loop"])
async def test_stopping_a_member_counts_the_attempt_that_has_timed_out(style, monkeypatch, caplog):
    monkeypatch.setattr(subscription, "THREAD_WAIT_ON_LEAVE", 0.01)
    go = threading.Event()
    async with stage() as (_, admin):
        async with admin.subscribe("jobs", group="w", timeout=0.05, max_attempts=1) as events:
            await publish(admin, ["hangs"], key="k")
            reading = asyncio.create_task(
                events.handle(lambda _: go.wait(TIMEOUT)) if style == "def" else anext(events)
            )
            await until(lambda: "timed out" in caplog.text)
        go.set()
        await reading
        assert await dead_letters(admin, 1) == [("hangs", 1, TIMED_OUT)]


async def test_the_time_that_a_job_waits_or_runs_on_after_its_acknowledgement_does_not_count(caplog):
    timeouts, done = ManualClock(), []

    class Clock(SystemClock):
        def call_later(self, delay, action, /, *args):
            return (timeouts if delay == HOUR else super()).call_later(delay, action, *args)

    async def work(event):
        if event.detail == "slow":
            timeouts.advance(HOUR)
        await event.ack()
        await until(lambda: row(hub)["out"] or len(done) == 2)
        await join(app)  # the hub answers after it has sent the next job
        timeouts.advance(HOUR)
        done.append(event.detail)

    app = Spoke("worker", clock=Clock())
    app.on("jobs", group="w", timeout=HOUR, max_attempts=1)(work)
    async with stage() as (hub, admin):
        await join(admin)
        await publish(admin, range(3))
        app.start(hub.ticket)
        try:
            await until(lambda: len(done) == 3)
            assert "timed out" not in caplog.text
            await publish(admin, ["slow"])
            await until(lambda: "timed out" in caplog.text)
        finally:
            await app.close()
