"""A ``def`` handler runs in a thread, and nothing that must follow it overlaps with that thread."""

import asyncio
import threading
from contextlib import suppress

import pytest

from broker import Spoke
from broker.spoke.handlers.threads import MAX_THREADS
from broker.testing import in_memory
from tests.groups.rig import idle, publish, row, stage, working
from tests.rig import FAST, TIMEOUT, until
from tests.spoke.handlers.rig import started, turns


async def test_concurrency_gives_that_many_threads_and_leaves_those_of_operations_free():
    count = MAX_THREADS + 5
    everyone = threading.Barrier(count + 1, timeout=TIMEOUT)
    app = Spoke(options=FAST)
    app.on("jobs", group="w", concurrency=count)(lambda event: everyone.wait())
    app.operation("release")(lambda: everyone.wait() >= 0)
    async with stage() as (hub, admin), started(hub, app):
        await publish(admin, range(count))
        await until(lambda: everyone.n_waiting == count)
        assert await admin.call("release")
        await idle(hub)
        assert row(hub)["failed"] == 0


@pytest.mark.slow
async def test_a_blocking_job_outlasts_the_session_timeout():
    release, runs = threading.Event(), []

    def work(event):
        runs.append(event.detail)
        release.wait(TIMEOUT)

    async with stage({"session_timeout": 1}) as (hub, admin), working(hub, work, "one"), working(hub, work, "two"):
        await publish(admin, [1])
        await until(lambda: runs)
        await asyncio.sleep(1.5)  # the session timeout must pass while the job blocks
        release.set()
        await idle(hub)
        assert (runs, row(hub)["failed"]) == ([1], 0)


@pytest.mark.parametrize(
    ("ending", "group", "key"),
    [
        ("timeout", "w", None),
        ("ignored timeout", "w", "k"),
        ("retry", "w", None),
        ("retry", "w", "k"),
        ("timeout", None, None),
    ],
)
async def test_nothing_overlaps_with_a_thread_that_still_runs(ending, group, key, caplog):
    release, given_up, runs = threading.Event(), threading.Event(), []

    async def impatient(event, call_next):
        if runs or ending == "retry":
            return await call_next(event)
        work = asyncio.ensure_future(call_next(event))
        await until(lambda: runs)
        with suppress(*[TimeoutError] * (ending == "ignored timeout")):
            try:
                await asyncio.wait_for(work, 0)
            finally:
                given_up.set()

    app = Spoke(options=FAST, middleware=[impatient])

    @app.on("jobs", group=group, concurrency=2 if group else None)
    def work(event):
        runs.append(release.is_set())
        if len(runs) == 1:
            if ending == "retry":
                event.retry(0)
                given_up.set()
            release.wait(TIMEOUT)

    async with stage() as (hub, admin), started(hub, app):
        await publish(admin, [1, 2] if key or not group else [1], key=key)
        await until(given_up.is_set)
        for _ in range(20):  # time for the hub to redeliver
            await app.call("hub.topics")
        assert runs == [False]
        assert not group or row(hub)["failed"] == 0
        release.set()
        await until(lambda: runs[:2] == [False, True])
        assert "holding their keys" not in caplog.text  # closing may log it, if the second thread has not ended


async def test_a_closing_worker_holds_the_key_until_its_thread_has_ended(caplog):
    release, runs = threading.Event(), []

    def work(event):
        runs.append(release.is_set())
        release.wait(TIMEOUT)

    async with stage() as (hub, admin), working(hub, work, "one") as one:
        await publish(admin, [1], key="k")
        await until(lambda: runs)
        async with working(hub, work, "two"):
            assert await one.drain(0) == 1
            closing = asyncio.create_task(one.close())
            await until(lambda: "holding their keys" in caplog.text)
            await turns()
            release.set()
            await closing
            await idle(hub)
    assert runs == [False, True]


async def test_an_operation_can_wait_for_the_event_loop():
    app, loop = Spoke(), asyncio.get_running_loop()

    @app.operation
    def submits() -> int:
        return asyncio.run_coroutine_threadsafe(app.publish("saved"), loop).result(2).seq

    @app.operation
    def runs() -> int:
        return asyncio.run(app.publish("saved")).seq

    async with in_memory(app) as client:
        assert [await client.call(name) for name in ("submits", "runs")] == [1, 2]


async def test_handle_calls_a_plain_function_in_a_thread_and_awaits_its_result_in_the_loop():
    queue, in_loop = asyncio.Queue(), []
    loop_thread = threading.get_ident()

    async def finish():
        in_loop.append(threading.get_ident() == loop_thread)

    def begin(event):
        queue.qsize()
        in_loop.append(threading.get_ident() == loop_thread)
        return finish()

    async with stage() as (hub, admin), admin.subscribe("jobs", group="w") as events:
        handling = asyncio.create_task(events.handle(begin))
        await publish(admin, [1, 2])
        await idle(hub)
        await events.drain(0)
        await handling
    assert in_loop == [False, True] * 2
