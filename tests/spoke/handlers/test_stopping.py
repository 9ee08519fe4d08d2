"""Only the spoke and the end of the program stop a handler, and a drain accounts for everything that it leaves."""

import asyncio
import threading
from contextlib import AsyncExitStack, suppress
from dataclasses import replace

import pytest

from broker import Spoke
from broker.protocol.groups import member
from broker.testing import in_memory
from tests.groups.rig import idle, publish, stage
from tests.hub.access.rig import access, pair, reload
from tests.rig import FAST, TIMEOUT, skip_time, take, until
from tests.spoke.calls.call_server_rig import Rig, offer
from tests.spoke.handlers.rig import collect_errors, handlers, record_backlogs, started


class Fatal(BaseException): ...


async def fail_a_task_group():
    async def fail():
        raise ValueError

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(fail())


async def raise_fatal():
    raise Fatal


async def cancel_and_return():
    asyncio.current_task().cancel()


async def cancel_and_wait():
    asyncio.current_task().cancel()
    await asyncio.Event().wait()


@pytest.mark.parametrize("fail", [fail_a_task_group, raise_fatal, cancel_and_return, cancel_and_wait])
async def test_a_listener_reports_any_failure_and_goes_on(fail):
    app, seen = Spoke(options=FAST), []

    @app.on("jobs")
    async def work(event):
        seen.append((event.detail, asyncio.current_task().cancelling()))
        if event.detail == 0:
            await fail()

    errors = collect_errors(app)
    async with stage() as (hub, admin), started(hub, app):
        await publish(admin, [0])
        await until(lambda: errors)
        await publish(admin, [1])
        await until(lambda: seen == [(0, 0), (1, 0)])
    assert len(errors) == 1


@pytest.mark.parametrize("group", [None, "w"])
async def test_cancelling_all_tasks_ends_a_handler_once_and_is_no_failure(group):
    app, steps = Spoke(options=FAST), []

    @app.on("jobs", group=group)
    async def work(event):
        steps.append("begun")
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.sleep(0.01)
        steps.append("cleaned up")

    async def main(ticket):
        """Cancel the handlers' tasks as asyncio.run does, but not those of the hub, which shares the loop."""
        app.start(ticket)
        await until(lambda: app.ready)
        await app.publish("jobs", 1)
        await until(lambda: steps)
        tasks = [
            one
            for one in asyncio.all_tasks()
            if one.get_name().startswith(("broker-on", "broker-group", "broker-tear"))
        ]
        for task in tasks:
            task.cancel()
        await until(lambda: all(task.done() for task in tasks))
        await app.close()

    errors = collect_errors(app)
    async with stage() as (hub, admin):
        await main(hub.ticket)
        if group:
            async with admin.subscribe("jobs", group=group) as events:
                assert [event.tries for event in await take(events, 1)] == [0]
    assert (steps, errors) == (["begun", "cleaned up"], [])


async def test_a_job_that_catches_the_spokes_cancellation_is_redelivered():
    app, begun = Spoke(options=FAST), asyncio.Event()

    @app.on("jobs", group="w")
    async def work(event):
        with suppress(ExceptionGroup):
            await fail_a_task_group()
        begun.set()
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(TIMEOUT)

    async with stage() as (hub, admin):
        async with started(hub, app):
            await publish(admin, [1])
            await begun.wait()
        async with admin.subscribe("jobs", group="w") as events:
            assert [(event.detail, event.tries) for event in await take(events, 1)] == [(1, 0)]


@pytest.mark.slow
async def test_an_operation_times_out_as_usual_after_a_failed_task_group():
    async def slow(_input, _call):
        with suppress(ExceptionGroup):
            await fail_a_task_group()
        await asyncio.Event().wait()

    rig = Rig(offer(slow))
    await rig.ask("op", None, timeout=0.01)
    assert (await rig.last())[1]["code"] == "TIMEOUT"


async def test_a_revoked_subscription_is_not_complete():
    async with pair() as (hub, own, other), own.subscribe("a") as events, own.subscribe("a", group="w") as jobs:
        await other.publish("a", 1)
        await take(events, 1)
        await (await anext(jobs)).ack()
        assert (await events.settle(), await jobs.settle()) == ("complete", "complete")
        reload(hub, access=access(subscribe=[]))
        await until(lambda: events.why and jobs.why)
        assert (await events.settle(), events.verdicts[0].status) == ("unknown", "unknown")
        assert jobs.verdict != "complete"


@pytest.mark.parametrize("finishes", [True, False])
async def test_a_drain_reads_or_counts_the_backlog_at_the_hub(finishes, monkeypatch):
    backlogs = record_backlogs(monkeypatch)
    app, done, release = Spoke(options=replace(FAST, subscription_events=8)), [], asyncio.Event()

    @app.on("jobs")
    async def work(event):
        await release.wait()
        done.append(event.detail)

    async with stage(topics={"max_block": 0}) as (hub, admin), started(hub, app):
        await publish(admin, range(20))
        await until(lambda: app.counts()["received"] > 8)  # a full queue, and one in the handler
        await app.call("hub.topics")  # the hub has the request to pause
        await publish(admin, range(20, 100))
        assert app.counts()["received"] <= 20
        draining = asyncio.create_task(app.drain(TIMEOUT))
        if finishes:
            release.set()
        else:
            await until(lambda: any(one.is_known for one in backlogs))
            skip_time(monkeypatch, TIMEOUT)
        assert (await draining, done) == ((0, list(range(100))) if finishes else (100, []))
        assert handlers(app).unknown_backlogs == []


async def test_a_drain_without_a_hub_does_not_know_the_backlog():
    app = Spoke(options=FAST)
    app.on("jobs")(print)
    async with AsyncExitStack() as stack:
        async with stage() as (hub, _):
            await stack.enter_async_context(started(hub, app))
            await hub.drain(0)
        await until(lambda: not app.connected)
        assert await app.drain(TIMEOUT) == 0
        assert handlers(app).unknown_backlogs == ["the handler print of jobs"]


async def test_a_drain_waits_for_the_thread_of_an_ended_call_and_counts_each_call_once():
    app, other, begun, release = Spoke(), Spoke(), [], threading.Event()

    @app.operation
    def block() -> None:
        begun.append(1)
        release.wait(TIMEOUT)

    async with in_memory(app, other) as client:
        abandoned = asyncio.ensure_future(client.call("block"))
        await until(lambda: begun)
        abandoned.cancel()
        await asyncio.wait([abandoned])
        running = asyncio.ensure_future(client.call("block"))
        await until(lambda: len(begun) == 2)
        assert (await other.drain(0.05), await app.drain(0.05)) == (0, 2)
        release.set()
        assert await app.drain(TIMEOUT) == 0
        await asyncio.gather(running, return_exceptions=True)


async def test_jobs_that_wait_for_a_busy_handler_go_to_another_member(monkeypatch):
    monkeypatch.setattr(member, "MAX_PREFETCH_AGE", 0.05)
    app, begun, release = Spoke(options=FAST), [], asyncio.Event()

    async def work(event):
        begun.append(event.detail)
        await release.wait()

    app.on("slow", group="w")(work)
    app.on("fast", group="w", concurrency=8)(work)
    async with stage() as (hub, admin), started(hub, app):
        await publish(admin, range(3), "slow")
        await until(lambda: begun and app.counts()["received"] >= 3)
        async with admin.subscribe("slow", "fast", group="w") as events:
            assert [event.detail for event in await take(events, 1)] == [1]
        assert await app.drain(0.01) == 1
        release.set()
        assert (await app.drain(TIMEOUT), begun) == (0, [0])


async def test_one_handlers_acknowledgement_does_not_hide_the_failure_of_the_next():
    app, tries = Spoke(options=FAST), []

    @app.on("jobs", group="w")
    async def first(event):
        await event.ack()

    @app.on("jobs", "other", group="w")
    async def second(event):
        tries.append(event.tries)
        if not event.tries:
            raise ValueError

    async with stage() as (hub, admin), started(hub, app):
        await publish(admin, [1])
        await idle(hub)
    assert tries == [0, 1]


async def test_a_middleware_that_forgets_to_await_fails_the_attempt():
    async def forgetful(message, call_next):
        return call_next(message)

    app = Spoke(options=FAST, middleware=[forgetful])
    app.on("jobs", group="w")(print)
    async with stage() as (hub, admin), started(hub, app), admin.subscribe("hub.dead.w", since="start") as letters:
        await publish(admin, [1])
        (letter,) = await take(letters, 1)
    assert "write `return await call_next(message)`" in letter.meta["dead"]["why"]
