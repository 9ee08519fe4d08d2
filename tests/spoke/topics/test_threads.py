"""A spoke used from other threads and event loops."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, asynccontextmanager
from contextvars import ContextVar
from functools import partial

import pytest
from pydantic import BaseModel, field_serializer

from broker import Spoke
from broker.errors import CallTimeout, Closed, EventTooLarge, HubAway, OperationNotFound
from broker.runtime import owner_loop
from broker.spoke.topics import deferred
from tests.rig import FAST, TIMEOUT, a_hub, details, serving, spokes, take, until


def elsewhere(coroutine):
    """Run a coroutine on a new event loop in another thread."""
    return asyncio.to_thread(asyncio.run, coroutine)


class Numbered(BaseModel):
    """A payload whose encoding lets other threads run, in the middle of ``publish``."""

    thread: int
    number: int

    @field_serializer("number")
    def switch_threads(self, number):
        time.sleep(0)
        return number


@asynccontextmanager
async def on_its_own_loop(ticket):
    """Yield a spoke that runs in another thread, and a function that ends its loop without closing the spoke."""
    spoke, stop = Spoke(options=FAST), threading.Event()

    async def own():
        spoke.start(ticket)
        await asyncio.to_thread(stop.wait)

    async def end_loop():
        stop.set()
        await owner

    owner = asyncio.create_task(elsewhere(own()))
    try:
        await spoke.wait_connected(TIMEOUT)
        yield spoke, end_loop
    finally:
        await spoke.close(0)
        await end_loop()


class Endless:
    """An operation and a stream that run until they are cancelled."""

    def __init__(self):
        self.started, self.cancelled = asyncio.Event(), asyncio.Event()

    async def wait(self) -> None:
        self.started.set()
        try:
            await asyncio.Event().wait()
        finally:
            self.cancelled.set()

    async def items(self):
        try:
            yield 1
            await self.wait()
        finally:
            self.cancelled.set()


@pytest.mark.slow
async def test_every_event_published_from_threads_arrives_in_each_threads_order():
    async with a_hub() as hub, spokes(hub.ticket, "pub", "sub") as (pub, sub), sub.subscribe("t") as events:
        await events.settle()

        async def publish(thread):
            numbers = [(await pub.publish("t", Numbered(thread=thread, number=number))).seq for number in range(100)]
            await pub.flush(TIMEOUT)
            return numbers

        numbers = await asyncio.gather(*(elsewhere(publish(thread)) for thread in range(4)))
        assert sorted(seq for some in numbers for seq in some) == list(range(1, 401))
        got = details(await take(events, 400))
        for thread in range(4):
            assert [one["number"] for one in got if one["thread"] == thread] == list(range(100))
        assert await events.settle() == "complete"


async def test_calls_streams_roll_calls_and_receipts_work_from_another_loop():
    async def double(n: int) -> int:
        return 2 * n

    async def count():
        for number in range(20):
            yield number

    async with a_hub() as hub, serving(hub.ticket, "app", double=double, count=count), spokes(hub.ticket, "a") as (a,):
        made_on_the_owner = a.stream("count", window=4)

        async def use():
            assert await a.call("double", {"n": 2}, result=int) == 4
            with pytest.raises(OperationNotFound):
                await a.call("missing")
            assert [item async for item in a.stream("count", window=4)] == list(range(20))
            assert [item async for item in made_on_the_owner] == list(range(20))
            roll = await a.roll_call("double", {"n": 3}, timeout=TIMEOUT)
            assert [answer.output for answer in roll.answers] == [6]
            assert not await a.receipts("t", await a.publish("t", 1))
            await a.direct("app", timeout=TIMEOUT)
            a.part("app")
            assert await a.drain(TIMEOUT) == 0

        await elsewhere(use())


async def test_a_subscription_is_read_on_the_loop_that_created_it():
    async with a_hub() as hub, on_its_own_loop(hub.ticket) as (spoke, _), spoke.subscribe("t") as events:
        await events.settle()
        await spoke.publish("t", "first")
        assert (await anext(events)).detail == "first"
        for read in (events.batches, events.details, events.runs):
            await spoke.publish("t", 1)
            assert len(await anext(read())) == 1
        assert await events.settle() == events.verdict == "complete"
        assert events.positions()["t"][spoke.node_id][1] == 4
        await spoke.close()
        assert [event async for event in events] == []


async def test_a_cancelled_read_on_another_loop_loses_no_event():
    async with a_hub() as hub, on_its_own_loop(hub.ticket) as (spoke, _), spoke.subscribe("t") as events:
        await events.settle()
        for number in range(20):
            await spoke.publish("t", number)
            await until(lambda: events.queued)
            read = asyncio.create_task(anext(events))
            await asyncio.sleep(0)
            assert events.verdict  # a blocking round trip, in which the spoke's loop gets on with the read
            read.cancel()
            await asyncio.wait([read])
            assert (await anext(events) if read.cancelled() else read.result()).detail == number


async def test_handlers_declared_from_a_thread_run_on_the_spokes_loop():
    heard = asyncio.Queue()

    async def listener(event):
        heard.put_nowait(asyncio.get_running_loop())

    async def answer() -> int:
        return 1

    async with a_hub() as hub, spokes(hub.ticket, "a") as (a,):
        await asyncio.to_thread(a.operation, answer)
        await asyncio.to_thread(a.on("t"), listener)
        assert await a.call("answer") == 1
        await a.publish("t", 1)
        assert await heard.get() is asyncio.get_running_loop()


async def test_a_handed_over_call_keeps_its_callers_context():
    request, seen = ContextVar("request"), []

    async def publish():
        request.set("mine")
        await owner.run(note)

    async def note():
        seen.append((request.get(), asyncio.get_running_loop()))

    owner = owner_loop.OwnerLoop("a test")
    owner.claim()
    await elsewhere(publish())
    assert seen == [("mine", asyncio.get_running_loop())]


@pytest.mark.parametrize("how", ["cancel a call", "cancel a read", "close a stream"])
async def test_giving_up_on_another_loop_cancels_the_handler(how):
    endless = Endless()
    async with (
        a_hub() as hub,
        serving(hub.ticket, "app", wait=endless.wait, items=endless.items),
        on_its_own_loop(hub.ticket) as (spoke, _),
        aclosing(spoke.stream("items")) as items,
    ):
        if how != "cancel a call":
            assert await anext(items) == 1
        if how == "close a stream":
            await items.aclose()
        else:
            waiting = asyncio.ensure_future(spoke.call("wait", timeout=3600) if "call" in how else anext(items))
            await endless.started.wait()
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
        await asyncio.wait_for(endless.cancelled.wait(), TIMEOUT)


async def test_closing_the_spoke_ends_a_call_from_another_loop():
    endless = Endless()
    async with (
        a_hub() as hub,
        serving(hub.ticket, "app", wait=endless.wait),
        on_its_own_loop(hub.ticket) as (spoke, _),
    ):
        waiting = asyncio.create_task(spoke.call("wait", timeout=3600))
        await endless.started.wait()
        await spoke.close()
        with pytest.raises(HubAway):
            await waiting
        with pytest.raises(Closed):
            await spoke.publish("t", 1)


async def test_when_the_spokes_loop_ends_nothing_waits_and_events_are_still_sent():
    endless = Endless()
    async with (
        a_hub() as hub,
        serving(hub.ticket, "app", wait=endless.wait) as app,
        app.subscribe("t") as events,
        on_its_own_loop(hub.ticket) as (spoke, end_loop),
    ):
        await events.settle()
        waiting = asyncio.create_task(spoke.call("wait", timeout=3600))
        await endless.started.wait()
        await end_loop()
        with pytest.raises(Closed, match="has ended"):
            await waiting
        with pytest.raises(Closed, match="has ended"):
            await spoke.call("wait")
        await asyncio.gather(*(elsewhere(spoke.publish("t", number)) for number in range(8)))
        assert sorted(details(await take(events, 8))) == list(range(8))
        with pytest.raises(Closed, match="has ended"):
            await spoke.flush(None)


def block_on(*functions):
    """Run functions in threads, and block the running loop until they have returned."""
    with ThreadPoolExecutor(len(functions)) as pool:
        return list(pool.map(lambda function: function(), functions))


@pytest.mark.parametrize("then", ["publish", "flush", "close", "idle"])
async def test_threads_that_the_spokes_loop_waits_for_can_publish(then, monkeypatch):
    monkeypatch.setattr(deferred, "DEFER_AFTER", 0)

    def publish(name):
        detail = {"thread": name}
        for detail["n"] in range(100):
            asyncio.run(spoke.publish("t", detail))
        with pytest.raises(ValueError, match="nan"):
            asyncio.run(spoke.publish("t", float("nan")))

    async with a_hub() as hub, spokes(hub.ticket, "a", "b") as (spoke, reader), reader.subscribe("t") as events:
        await events.settle()
        block_on(partial(publish, "x"), partial(publish, "y"))
        if then == "publish":
            assert (await spoke.publish("t", None)).seq == 201
        elif then != "idle":
            await getattr(spoke, then)()
            assert spoke.counts()["published"] == 200
        received = details(await take(events, 200))
        for name in "xy":
            assert [one["n"] for one in received if one["thread"] == name] == list(range(100))


async def test_a_queued_event_that_cannot_be_published_fails_the_next_flush(monkeypatch):
    monkeypatch.setattr(deferred, "DEFER_AFTER", 0)
    async with a_hub() as hub, spokes(hub.ticket, "a") as (spoke,):
        block_on(lambda: asyncio.run(spoke.publish("t", "x" * (2**20 - 10))))
        with pytest.raises(EventTooLarge):
            await spoke.flush()
        await spoke.flush()


async def test_a_thread_that_the_spokes_loop_waits_for_gets_an_error_when_the_queue_is_full(monkeypatch):
    monkeypatch.setattr(owner_loop, "STALL_TIMEOUT", 0)
    monkeypatch.setattr(deferred, "MAX_DEFERRED_BYTES", 0)
    errors = []

    def publish():
        try:
            asyncio.run(spoke.publish("t", 1))
        except CallTimeout as error:
            errors.append(str(error))

    async with a_hub() as hub, spokes(hub.ticket, "a") as (spoke,):
        thread = threading.Thread(target=publish)
        thread.start()
        thread.join()
        assert "the call was not made" in errors[0]
        await spoke.call("hub.topics")
        assert spoke.counts()["published"] == 0


async def test_a_handlers_thread_retries_and_acknowledges_its_event():
    asyncio.get_running_loop().set_debug(True)  # the loop then raises when another thread schedules on it
    async with a_hub() as hub, spokes(hub.ticket, "a") as (a,), a.subscribe("jobs", group="workers") as jobs:
        await a.publish("jobs", 1)
        await asyncio.to_thread((await anext(jobs)).retry, 0)
        job = await anext(jobs)
        assert job.tries == 1
        await elsewhere(job.ack())
        assert await jobs.settle() == "complete"
