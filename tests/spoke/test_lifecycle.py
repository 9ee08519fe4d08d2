"""A spoke's lifecycle: handlers declared late, starting twice, restarting after a close, being refused and admitted."""

from __future__ import annotations

import asyncio
import gc
import weakref
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import pytest

from broker import Event, Hub, Spoke, connect
from broker import _gossip_ext as ext
from broker.config import TopicsConfig
from broker.errors import Closed
from tests.hub.access.rig import config_with, identity
from tests.rig import FAST, TIMEOUT, a_hub, serving, spokes, until
from tests.spoke.lifecycle_rig import secret_key
from tests.spoke.link.rig import hub_link


class Recorder:
    """A listener that records the events' details."""

    def __init__(self) -> None:
        self.details: list[object] = []

    async def listen(self, event: Event) -> None:
        self.details.append(event.detail)

    async def has(self, *details: object) -> None:
        await until(lambda: len(self.details) >= len(details))
        assert self.details == list(details)


async def test_handlers_declared_on_a_connected_spoke_start_immediately() -> None:
    recorder = Recorder()
    async with a_hub() as hub, spokes(hub.ticket, "app", "other") as (app, other):
        app.on("jobs.*")(recorder.listen)

        @app.operation
        async def ping() -> str:
            return "pong"

        @app.operation(kind="query")
        async def late() -> int:
            return 7

        await app.call("hub.topics")
        assert await other.call("ping") == "pong"
        assert await other.call("late") == 7
        await other.publish("jobs.new", 1)
        await recorder.has(1)


async def test_run_joins_what_start_has_begun() -> None:
    recorder, app = Recorder(), Spoke("eager", options=FAST)
    app.on("jobs")(recorder.listen)
    async with a_hub() as hub, a_hub() as elsewhere, spokes(hub.ticket, "other") as (other,):
        app.start(hub.ticket)
        await app.wait_connected(TIMEOUT)
        staying = asyncio.create_task(app.run(hub.ticket))
        app.start(hub.ticket)
        with pytest.raises(RuntimeError, match="already running with hub"):
            app.start(elsewhere.ticket)
        await app.call("hub.topics")
        for n in range(3):
            await other.publish("jobs", n)
        await other.publish("jobs", "end")
        await recorder.has(0, 1, 2, "end")
        assert len([row for row in await other.call("hub.spokes") if row["name"] == "eager"]) == 1
        assert not staying.done()
        await app.close()
        await staying


def test_a_spoke_that_was_closed_serves_again_also_on_another_loop() -> None:
    recorder, app = Recorder(), Spoke("shared", options=FAST)
    app.on("jobs")(recorder.listen)

    @app.operation
    async def ping() -> str:
        return "pong"

    async def once(number: int) -> str:
        async with a_hub() as hub, connect(hub.ticket, options=FAST, timeout=TIMEOUT) as other:
            serving = asyncio.create_task(app.run(hub.ticket))
            await app.wait_connected(TIMEOUT)
            await app.call("hub.topics")
            await other.publish("jobs", number)
            await until(lambda: number in recorder.details)
            answer: str = await other.call("ping")
            await app.close()
            await serving
            return f"{answer} to {app.name}"

    ids = set()
    for number in range(3):
        assert asyncio.run(once(number)) == "pong to shared"
        ids.add(secret_key(app))
    assert recorder.details == [0, 1, 2]
    assert len(ids) == 1


async def test_every_request_to_a_closed_spoke_raises_closed() -> None:
    async with a_hub() as hub:
        async with connect(hub.ticket, options=FAST, timeout=TIMEOUT) as spoke:
            await spoke.publish("a", 1)
        assert spoke.counts()["published"] == 1
        for asked in (spoke.call("x"), spoke.roll_call("x"), spoke.direct("x"), spoke.publish("a", 1)):
            with pytest.raises(Closed):
                await asked
        with pytest.raises(Closed):
            spoke.subscribe("a")
        with pytest.raises(Closed):
            spoke.stream("a")


async def test_starting_a_spoke_while_it_closes_is_an_error() -> None:
    begun, may_end = asyncio.Event(), asyncio.Event()

    async def busy() -> None:
        begun.set()
        try:
            await asyncio.sleep(TIMEOUT)
        finally:
            await may_end.wait()

    async with a_hub() as hub, serving(hub.ticket, "app", busy=busy) as app, spokes(hub.ticket, "o") as (other,):
        call = asyncio.create_task(other.call("busy"))
        await begun.wait()
        closing = asyncio.create_task(app.close())
        await asyncio.sleep(0)
        with pytest.raises(RuntimeError, match="is being closed"):
            app.start(hub.ticket)
        may_end.set()
        await closing
        app.start(hub.ticket)
        await app.wait_connected(TIMEOUT)
        await asyncio.gather(call, return_exceptions=True)


async def test_a_refused_listener_subscribes_again_after_a_reconnect(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    secret, node_id = identity()
    recorder, app = Recorder(), Spoke("app", secret=secret, options=FAST)
    app.on("orders.new")(recorder.listen)

    def hub(pattern: str) -> Hub:
        scopes = {"app": {"subscribe": [pattern]}, "all": {"publish": [">"]}}
        return Hub(config_with(scopes, {node_id: ["app"]}, ["all"]).model_copy(update={"data": tmp_path}))

    try:
        async with hub("bills.*") as first:
            app.start(first.ticket)
            await until(lambda: "orders.new receives no events until the hub allows it" in caplog.text)
        async with hub("orders.*") as second, connect(second.ticket, options=FAST, timeout=TIMEOUT) as other:
            await until(lambda: app.connected)
            await until(lambda: len(second.router.subscriptions))
            await other.publish("orders.new", 1)
            await recorder.has(1)
    finally:
        await app.close()


async def test_a_listener_goes_on_after_a_cancellation_that_is_not_its_own(caplog: pytest.LogCaptureFixture) -> None:
    details: list[int] = []
    async with a_hub() as hub, spokes(hub.ticket, "app", "other") as (app, other):

        @app.on("jobs")
        async def job(event: Event) -> None:
            details.append(event.detail)
            if event.detail == 0:
                task = asyncio.create_task(asyncio.sleep(TIMEOUT))
                task.cancel()
                await task

        await app.call("hub.topics")
        await other.publish("jobs", 0)
        await other.publish("jobs", 1)
        await until(lambda: details == [0, 1])
        assert "the listener of jobs failed on an event" in caplog.text


@pytest.mark.parametrize("carrier", ["stream", "datagram"])
async def test_each_listener_has_its_own_event(carrier: Literal["stream", "datagram"]) -> None:
    seen: list[Any] = []

    async def changing(event: Event) -> None:
        event.detail["lines"].append(len(seen))
        seen.append(event)

    async with a_hub() as hub, spokes(hub.ticket, "app", "other") as (app, other):
        for pattern in ("jobs.new", "jobs.*"):
            app.on(pattern)(changing)
        await app.call("hub.topics")
        await other.publish("jobs.new", {"lines": []}, carrier=carrier)
        await until(lambda: len(seen) == 2)
        assert [event.detail for event in seen] == [{"lines": [0]}, {"lines": [1]}]
        assert {event.author for event in seen} == {other.node_id}


async def test_reading_a_subscription_before_entering_it_is_an_error() -> None:
    async with a_hub() as hub, spokes(hub.ticket, "one") as (one,):
        with pytest.raises(RuntimeError, match=r"`async with spoke\.subscribe"):
            await anext(one.subscribe("a.b"))
        with pytest.raises(TypeError, match=r"a pattern must be a string.*subscribe\(\*\['a.b', 'a.c'\]\)"):
            one.subscribe(["a.b", "a.c"])


async def test_a_listener_that_is_too_slow_is_named_by_both_logs(caplog: pytest.LogCaptureFixture) -> None:
    resting, late = asyncio.Event(), list[Any]()
    app = Spoke("late", options=replace(FAST, subscription_events=64))

    @app.on("ticks")
    async def tick(event: Event) -> None:
        await resting.wait()
        late.append(event.detail)

    async with a_hub(topics=TopicsConfig(ring_events=64)) as hub, spokes(hub.ticket, "author") as (author,):
        serving = asyncio.create_task(app.run(hub.ticket))
        await app.wait_connected(TIMEOUT)
        await app.call("hub.topics")
        for n in range(512):  # the first ones fill its queue, and it asks the hub to pause
            await author.publish("ticks", n)
            if n % 32 == 31:
                await author.flush()
                await app.call("hub.topics")
        resting.set()
        await until(
            lambda: any("events of ticks are lost: the consumer was too slow" in one for one in caplog.messages)
        )
        await app.close()
        await serving
    assert any(one.startswith(f"late ({ext.node_id(secret_key(app))[:10]}) is ") for one in caplog.messages)


async def test_no_timer_keeps_a_closed_spoke_in_memory() -> None:
    async def echo(value: int) -> int:
        await asyncio.sleep(0)
        return value

    async with a_hub() as hub:
        async with serving(hub.ticket, "callee", echo=echo) as callee, connect(hub.ticket) as caller:
            assert await caller.call("echo", {"value": 1}) == 1
            await caller.direct("callee")
            assert await caller.call("echo", {"value": 1}) == 1
            links = [weakref.ref(hub_link(spoke)) for spoke in (caller, callee)]
        del caller, callee
        await until(lambda: not hub.router.sessions)
        gc.collect()
        assert [link() for link in links] == [None, None]
