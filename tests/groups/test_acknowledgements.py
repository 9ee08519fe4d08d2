"""A consumer group's job is acknowledged only when it succeeded, and occupies its member until it has ended."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from broker import Spoke
from tests.groups.rig import BlockingWrite, handle, idle, publish, row, stage, working
from tests.rig import FAST, TIMEOUT, take, until


@pytest.mark.parametrize("ending", ["exception", "break", "cancellation"])
@pytest.mark.parametrize("resumed_by", ["loop", "anext"])
async def test_reading_again_fails_the_event_at_which_a_loop_ended(ending, resumed_by):
    async with stage() as (_, admin), admin.subscribe("jobs", group="w") as events, asyncio.timeout(TIMEOUT):
        await publish(admin, ["first", "second"], key="k")
        with suppress(KeyError, TimeoutError):
            async with asyncio.timeout(None) as deadline:
                async for _ in events:
                    if ending == "exception":
                        raise KeyError
                    if ending == "break":
                        break
                    deadline.reschedule(0)
                    await asyncio.Event().wait()
        event = await anext(aiter(events) if resumed_by == "loop" else events)
        assert (event.detail, event.tries, event.redelivered) == ("first", 1, True)


async def test_anext_and_ack_still_acknowledge_between_loops():
    async with stage() as (_, admin), admin.subscribe("jobs", group="w") as events, asyncio.timeout(TIMEOUT):
        await publish(admin, range(6), key="k")
        seen = [await anext(events), await asyncio.wait_for(anext(events), TIMEOUT)]
        for last in (3, 5):
            async for event in events:
                seen.append(event)
                if event.detail == last:
                    await event.ack()
                    break
        assert [(event.detail, event.tries) for event in seen] == [(n, 0) for n in range(6)]
        assert await events.settle(TIMEOUT) == "complete"


async def test_any_exception_of_a_handler_fails_its_attempt():
    class Abort(BaseException):
        pass

    async def work(event):
        raise Abort

    async with stage() as (hub, admin), working(hub, work):
        await publish(admin, [1])
        await until(lambda: row(hub)["dead"] == 1)


async def test_a_handler_that_acknowledges_first_keeps_its_slot_and_is_drained():
    begun, ended, elsewhere, go = [], [], [], asyncio.Event()

    async def slow(event):
        begun.append(event.detail)
        await event.ack()
        await go.wait()
        ended.append(event.detail)

    async def quick(event):
        elsewhere.append(event.detail)

    async with stage() as (hub, admin), working(hub, slow, "slow", concurrency=2) as app:
        await publish(admin, range(10))
        await until(lambda: row(hub)["waiting"] <= 6)
        async with working(hub, quick, "quick"):
            await idle(hub)
        assert (begun, sorted(elsewhere)) == ([0, 1], list(range(2, 10)))

        go.set()
        go.clear()
        await publish(admin, [10])
        await until(lambda: 10 in begun)
        await idle(hub)
        assert await app.drain(0) == 1
        draining = asyncio.create_task(app.drain(TIMEOUT))
        go.set()
        assert (await draining, sorted(ended)) == (0, [0, 1, 10])


async def test_a_handler_may_acknowledge_and_then_drain_its_own_spoke():
    unfinished = []

    async def work(event):
        await event.ack()
        unfinished.append(await app.drain(2 * TIMEOUT))

    async with stage() as (hub, admin), working(hub, work) as app:
        await publish(admin, [1])
        await until(lambda: unfinished == [0])


@pytest.mark.parametrize("style", ["to_thread", "own executor", "loop"])
async def test_a_stopping_member_holds_a_key_until_its_thread_has_ended(style, caplog):
    write, app = BlockingWrite(), Spoke("first", options=FAST)

    async def work(event):
        if style == "own executor":
            await asyncio.get_running_loop().run_in_executor(pool, write, event.detail)
        else:
            await asyncio.to_thread(write, event.detail)

    async def consume():
        async with app.subscribe("jobs", group="w", since="start") as events:
            if style != "loop":
                await events.handle(work)
            async for event in events:
                await work(event)

    with ThreadPoolExecutor() as pool:
        async with stage() as (hub, admin):
            app.start(hub.ticket)
            consuming = asyncio.create_task(consume())
            try:
                await publish(admin, [1, 2], key="k")
                await until(write.begun.is_set)
                async with working(hub, work, "second"):
                    consuming.cancel()
                    await until(lambda: "holding their keys" in caplog.text or write.written)
                    await publish(admin, ["other"], key="other")
                    await until(lambda: "other" in write.written)
                    write.go.set()
                    await idle(hub)
            finally:
                write.go.set()
                await asyncio.wait([consuming])
                await app.close()
    assert write.written == ["other", 1, 1, 2]


async def test_a_retry_waits_for_the_thread_of_an_attempt_that_timed_out(caplog):
    write = BlockingWrite()

    async def work(event):
        writing = asyncio.create_task(asyncio.to_thread(write, event.detail))
        if (event.detail, event.tries) == (1, 0):
            await until(write.begun.is_set)
            await asyncio.wait_for(writing, 0)
        await writing

    async with stage() as (hub, admin), working(hub, work):
        await publish(admin, [1, 2], key="k")
        await until(lambda: "holding their keys" in caplog.text or 2 in write.written)
        write.go.set()
        await until(lambda: len(write.written) == 3)
    assert write.written == [1, 1, 2]


@pytest.mark.parametrize("connected", [True, False])
async def test_clearing_a_last_value_is_no_loss(connected):
    async with stage(topics={"retention": {"jobs": {"events": 1}}}) as (hub, admin):
        async with admin.subscribe("jobs", group="w") as events:
            await publish(admin, ["open"])
            await (await take(events, 1))[0].ack()
            if connected:
                await publish(admin, [None], ttl=0)
                assert await events.settle(TIMEOUT) == "complete"
        await publish(admin, [None], ttl=0)
        assert (row(hub)["waiting"], row(hub)["oldest"]) == (0, 0)
        await publish(admin, ["a job that expired"], ttl=0)
        await handle(admin, 0)
        await idle(hub)
        assert row(hub)["lost"] == 1
