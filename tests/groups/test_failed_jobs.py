"""A failed job is always reported, and keeps its key while its threads run."""

import asyncio
import threading
from contextlib import suppress

import pytest

from broker import Retry, Spoke
from broker.spoke.groups import subscription
from broker.testing import in_memory
from tests.groups.rig import BlockingWrite, idle, publish, row, stage, working
from tests.rig import TIMEOUT, take, until

HOLDING = "holding their keys"


@pytest.mark.parametrize("base", [Exception, Retry])
async def test_an_exception_that_cannot_be_printed_fails_its_attempt(base):
    class Unprintable(base):
        def __str__(self):
            raise ZeroDivisionError

    async def work(event):
        if event.detail == "bad":
            raise Unprintable

    async with stage() as (hub, admin), working(hub, work), admin.subscribe("hub.dead.w", since="start") as letters:
        await publish(admin, ["bad", "good"], key="k")
        (letter,) = await take(letters, 1)
        assert letter.meta["dead"]["why"].startswith("Unprintable")
        await idle(hub)


@pytest.mark.parametrize("style", ["handler", "loop"])
@pytest.mark.parametrize("failure", ["timeout", "gather"])
@pytest.mark.parametrize("reported_by", ["retry", "exception"])
async def test_a_failed_job_holds_its_key_until_its_thread_has_ended(style, failure, reported_by, caplog):
    write, attempts = BlockingWrite(), []

    async def fail():
        await until(write.begun.is_set)
        raise TimeoutError

    async def work(event):
        attempts.append((event.detail, event.tries))
        writing = asyncio.create_task(asyncio.to_thread(write, event.detail))
        try:
            if len(attempts) == 1 and failure == "gather":
                await asyncio.gather(writing, fail())
            elif len(attempts) == 1:
                await until(write.begun.is_set)
                await asyncio.wait_for(writing, 0)
            await writing
        except TimeoutError:
            if reported_by == "exception":
                raise
            event.retry(0)

    async def consume(events):
        if style == "handler":
            return await events.handle(work)
        while True:
            with suppress(TimeoutError):
                async for event in events:
                    await work(event)

    async with stage() as (hub, admin), admin.subscribe("jobs", group="w") as events:
        consuming = asyncio.create_task(consume(events))
        try:
            await publish(admin, [1, 2], key="k")
            await until(lambda: HOLDING in caplog.text or 2 in write.written)
            await events.settle(0.05)
            assert write.written == []
            write.go.set()
            await idle(hub)
        finally:
            write.go.set()
            consuming.cancel()
            await asyncio.wait([consuming])
    assert (write.written, attempts) == ([1, 1, 2], [(1, 0), (1, 1), (2, 0)])
    assert caplog.text.count(HOLDING) == 1


async def test_a_thread_that_hangs_holds_its_key_only_until_the_deadline(monkeypatch, caplog):
    monkeypatch.setattr(subscription, "THREAD_WAIT_ON_FAILURE", 0.01)
    hung, threads = threading.Event(), []

    async def work(event):
        if not event.tries:
            threads.append(asyncio.get_running_loop().run_in_executor(None, hung.wait, 2 * TIMEOUT))
            event.retry(0)

    async with stage() as (hub, admin), working(hub, work):
        try:
            await publish(admin, [1], key="k")
            await idle(hub)
            assert "releasing keys" in caplog.text
        finally:
            hung.set()
        assert await asyncio.gather(*threads) == [True]


async def test_a_closing_spoke_warns_once_of_a_running_thread(caplog):
    write = BlockingWrite()

    async def work(event):
        await asyncio.to_thread(write, event.detail)

    async with stage() as (hub, admin), working(hub, work) as app:
        await publish(admin, [1], key="k")
        await until(write.begun.is_set)
        await app.drain(0)
        closing = asyncio.create_task(app.close())
        await until(lambda: HOLDING in caplog.text)
        await admin.call("hub.names")
        write.go.set()
        await closing
        assert row(hub)["connected"] == 0
    assert caplog.text.count(HOLDING) == 1


async def test_a_dead_letter_can_be_redelivered_as_soon_as_it_arrives():
    app, attempts = Spoke("worker"), []

    @app.on("jobs", group="w")
    async def work(event):
        attempts.append(event.detail)
        if len(attempts) == 1:
            raise ValueError("once")

    hub = in_memory(app, config={"groups": {"max_attempts": 1}}, scopes={"test": ["admin"]})
    async with hub as client, client.subscribe("hub.dead.w") as dead:
        await client.publish("jobs", 1)
        await anext(dead)
        assert (await client.call("hub.name", {"name": "w", "retryDead": True}))["retried"] == 1
        await client.idle()
    assert attempts == [1, 1]
