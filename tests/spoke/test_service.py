"""A spoke as a service: its lifespan, drain, readiness and HTTP port, and the default ticket."""

from __future__ import annotations

import asyncio
import gc
import logging
import re
import signal
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import aiohttp
import prometheus_client
import pytest

from broker import Hub, Spoke, SpokeOptions, Will, connect
from broker.errors import CallTimeout, Closed, Refused, TicketError, Unreachable
from tests.hub.access.rig import config_with
from tests.rig import FAST, TIMEOUT, a_hub, details, spokes, take, until
from tests.spoke.lifecycle_rig import stop_reading

CLEAN = "drained; nothing was dropped"


@pytest.fixture(autouse=True)
def _info_log_and_no_ticket(caplog, monkeypatch):
    caplog.set_level(logging.INFO, "broker")
    monkeypatch.delenv("BROKER_TICKET", raising=False)


def recording(steps):
    """Return a lifespan that records its two halves, the second of which is not in a finally block."""

    @asynccontextmanager
    async def lifespan(app):
        steps.append(f"start-up, connected={app.connected}")
        yield
        steps.append(f"shutdown, connected={app.connected}")

    return lifespan


BOTH_HALVES = ["start-up, connected=False", "shutdown, connected=False"]


async def get(caplog, path):
    """Request a path from the HTTP port that the log names."""
    address = re.search(r"serving metrics at (http://\S+)/metrics", caplog.text)[1]
    async with aiohttp.ClientSession() as session, session.get(address + path) as response:
        return response.status, await response.text()


async def test_every_kind_of_handler_finishes_and_publishes_before_the_lifespan_ends(caplog):
    steps, begun = [], []
    app = Spoke(options=FAST, lifespan=recording(steps))

    async def work(kind):
        begun.append(kind)
        await until(lambda: app.trouble() == "draining")
        assert not app.ready
        await app.call("hub.spokes")
        await app.publish("done", kind)
        steps.append("handled")

    @app.operation
    async def ask() -> None:
        await work("call")

    @app.on("plain")
    async def plain(event):
        await work("plain")

    @app.on("jobs", group="workers")
    async def job(event):
        await work("job")

    async with a_hub() as hub, spokes(hub.ticket, "client") as (client,), client.subscribe("done") as done:
        handlers = [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)]
        async with app.running(hub.ticket):
            assert (app.ready, app.trouble()) == (True, None)
            assert [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)] == handlers
            call = asyncio.create_task(client.call("ask"))
            for topic in ("plain", "plain", "jobs"):
                await client.publish(topic, 1)
            await until(lambda: len(begun) == 3)
        await call
        assert sorted(details(await take(done, 4))) == ["call", "job", "plain", "plain"]
    assert steps == [BOTH_HALVES[0], *["handled"] * 4, BOTH_HALVES[1]]
    assert CLEAN in caplog.messages


async def test_handlers_that_outlast_the_drain_are_reported_and_cancelled_before_the_lifespan_ends(caplog):
    steps, begun = [], asyncio.Event()
    app = Spoke(options=FAST, lifespan=recording(steps))

    @app.on("plain")
    async def plain(event):
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            steps.append("cancelled")

    async with a_hub() as hub, app.running(hub.ticket, drain_timeout=0.05):
        await app.publish("plain", 1)
        await begun.wait()
    assert steps == [BOTH_HALVES[0], "cancelled", BOTH_HALVES[1]]
    # The message goes on if the hub's reply also outlasted the drain.
    assert "dropped: 1 running call(s) or job(s), or queued event(s)" in caplog.text
    assert CLEAN not in caplog.messages


@pytest.mark.slow
async def test_outcomes_that_the_hub_does_not_confirm_are_reported(caplog, monkeypatch):
    for module in ("service", "groups.subscription"):
        monkeypatch.setattr(f"broker.spoke.{module}.LEAVE_TIMEOUT", 0.3)
    app, begun = Spoke(options=FAST), []

    async def work():
        begun.append(1)
        await until(lambda: app.trouble() == "draining")

    async def job(event):
        await work()

    app.operation("ask")(work)
    app.on("jobs", group="busy")(job)
    app.on("other", group="idle")(job)
    app.on("plain")(job)
    async with a_hub() as hub, spokes(hub.ticket, "client") as (client,):
        async with app.running(hub.ticket, drain_timeout=0.2):
            call = asyncio.create_task(client.call("ask"))
            await client.publish("jobs", 1)
            await until(lambda: len(begun) == 2)
            stop_reading(app)
        await asyncio.gather(call, return_exceptions=True)
    assert CLEAN not in caplog.messages
    (report,) = (line for line in caplog.messages if line.startswith("dropped:"))
    assert "the results of the last calls" in report
    assert "the outcome of 1 job" in report
    assert "any events that waited at the hub" in report
    assert "consumer group idle: the hub did not" not in caplog.text


async def test_a_listener_gets_what_a_job_publishes_during_the_drain():
    app, begun, audited = Spoke(options=FAST), asyncio.Event(), []

    @app.on("jobs", group="workers")
    async def job(event):
        begun.set()
        await until(lambda: app.trouble() == "draining")
        for n in range(3000):
            await app.publish("audit", n)

    @app.on("audit")
    async def audit(event):
        audited.append(event.detail)

    async with a_hub() as hub, app.running(hub.ticket):
        await app.publish("jobs", 1)
        await begun.wait()
    assert audited == list(range(3000))


async def test_a_handler_that_survives_its_cancellation_is_named(caplog, monkeypatch):
    monkeypatch.setattr("broker.spoke.runtime.SLOW_CANCEL", 0.05)
    app, begun = Spoke(options=FAST), asyncio.Event()

    @app.on("jobs", group="stubborn")
    async def job(event):
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            await until(lambda: "have not ended" in caplog.text)

    async with a_hub() as hub, app.running(hub.ticket, drain_timeout=0):
        await app.publish("jobs", 1)
        await begun.wait()
    assert "have not ended: broker-group-stubborn" in caplog.text


async def test_a_spoke_that_was_never_started_says_so(caplog):
    app = Spoke()
    await app.publish("lost", 1)
    with pytest.raises(CallTimeout, match="has not been started"):
        await app.flush(0.01)
    with pytest.raises(CallTimeout, match="has not been started"):
        await app.publish("lost", 2, confirm=True, timeout=0.01)
    del app
    await asyncio.sleep(0)  # the loop's timers refer to it
    gc.collect()
    assert "2 published events never sent" in caplog.text


async def test_a_lifespan_can_publish_at_start_up_but_not_at_shutdown():
    @asynccontextmanager
    async def lifespan(app):
        await app.publish("life", "started")
        yield
        with pytest.raises(Closed):
            await app.publish("life", "stopped")

    app = Spoke(options=FAST, lifespan=lifespan)
    async with a_hub() as hub, spokes(hub.ticket, "client") as (client,), client.subscribe("life") as events:
        for _ in range(2):
            async with app.running(hub.ticket):
                assert details(await take(events, 1)) == ["started"]
                await app.flush(TIMEOUT)


async def test_a_failing_start_up_connects_nothing_and_the_spoke_can_run_again():
    failures = [OSError("no database")]

    @asynccontextmanager
    async def lifespan(app):
        if failures:
            raise failures.pop()
        yield

    app = Spoke(options=FAST, lifespan=lifespan)
    async with a_hub() as hub:
        with pytest.raises(OSError, match="no database"):
            await app.run(hub.ticket)
        assert app.counts()["connects"] == 0
        async with app.running(hub.ticket):
            assert app.ready


async def test_the_shutdown_code_runs_after_a_refusal():
    steps = []
    async with a_hub(open=False) as hub:
        with pytest.raises(Refused):
            await Spoke(lifespan=recording(steps)).run(hub.ticket)
    assert steps == BOTH_HALVES


async def test_cancelling_run_does_not_drain_and_restores_the_signal_handlers(caplog):
    steps, begun = [], asyncio.Event()
    app = Spoke(options=FAST, lifespan=recording(steps))
    handlers = [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)]

    @app.on("plain")
    async def plain(event):
        begun.set()
        await asyncio.Event().wait()

    async with a_hub() as hub:
        serving = asyncio.create_task(app.run(hub.ticket, drain_timeout=10 * TIMEOUT))
        await until(lambda: app.ready)
        await app.publish("plain", 1)
        await begun.wait()
        serving.cancel()
        await asyncio.wait([serving], timeout=TIMEOUT)
        assert serving.cancelled()
    assert steps == BOTH_HALVES
    assert CLEAN not in caplog.messages
    assert [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)] == handlers


async def test_nested_blocks_share_one_lifespan():
    steps = []
    app = Spoke(options=FAST, lifespan=recording(steps))
    async with a_hub() as hub, app.running(hub.ticket), app as same:
        assert same is app
    assert steps == BOTH_HALVES


@pytest.mark.parametrize(("ending", "fires"), [(OSError, True), (asyncio.CancelledError, False)])
async def test_a_block_that_fails_leaves_the_will(ending, fires):
    app = Spoke(options=FAST, will=Will("state", "unknown", after=0))
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "watcher") as (watcher,),
        watcher.subscribe("state") as states,
        watcher.subscribe("hub.presence.*") as presence,
    ):
        await presence.settle()
        with suppress(ending):
            async with app.running(hub.ticket):
                await app.call("hub.spokes")
                raise ending
        assert [one["online"] for one in details(await take(presence, 2))] == [True, False]
        await watcher.publish("state", "end")
        assert details(await take(states, 1)) == ["unknown" if fires else "end"]


@pytest.mark.parametrize("refused", ["operation", "handler", "group"])
async def test_a_spoke_with_a_refused_part_is_not_ready(refused, caplog):
    app = Spoke(options=FAST)

    async def handle(event):
        pass

    if refused == "operation":
        app.operation("secret.one")(handle)
    else:
        app.on("secret.one", group="workers" if refused == "group" else None)(handle)
    async with Hub(config_with({"few": {"publish": ["open.>"]}}, {}, ["few"])) as hub:
        async with app.running(hub.ticket, http="127.0.0.1:0", leave_timeout=TIMEOUT):
            await until(app.trouble)
            assert (app.connected, app.ready) == (True, False)
            assert "secret.one" in app.trouble()
            status, body = await get(caplog, "/readyz")
            assert (status, "secret.one" in body) == (503, True)
            assert "\nbroker_spoke_ready 0.0\n" in (await get(caplog, "/metrics"))[1]
            await app.publish("secret.two", 1)
        assert "dropped: 1 event of secret.two was not accepted" in caplog.text


async def test_a_service_starts_before_its_hub_and_serves_the_metrics_of_the_application(tmp_path, caplog):
    file, probes = tmp_path / "hub.ticket", []

    @asynccontextmanager
    async def lifespan(app):
        probes.extend([await get(caplog, "/healthz"), await get(caplog, "/readyz")])
        yield

    app, ended = Spoke(options=FAST, lifespan=lifespan), []
    app.on_call_ended(lambda operation, code, seconds: ended.append(operation))
    app.operation("ping")(lambda: "pong")
    own = prometheus_client.Counter("shop_orders", "Orders.")
    async with AsyncExitStack() as stack:
        stack.callback(prometheus_client.REGISTRY.unregister, own)
        hub = await stack.enter_async_context(a_hub())
        await stack.enter_async_context(app.running(f"@{file}", http="127.0.0.1:0"))
        assert [status for status, _ in probes] == [200, 503]
        assert "starting" in probes[1][1]
        assert not app.ready
        assert "hub.ticket cannot be read" in (await get(caplog, "/readyz"))[1]
        with pytest.raises(Unreachable, match=r"hub\.ticket cannot be read"):
            await app.wait_connected(0.01)
        file.write_text("half a ticket")
        await until(lambda: "cannot start yet" in caplog.text)
        file.write_text(hub.ticket)
        await until(lambda: app.ready)
        assert (await get(caplog, "/readyz"))[0] == 200
        await app.call("ping")
        await until(lambda: ended == ["ping"])
        _, metrics = await get(caplog, "/metrics")
    lines = metrics.splitlines()
    assert {"shop_orders_total 0.0", "broker_spoke_ready 1.0"} <= set(lines)
    assert 'broker_spoke_calls_total{code="OK",operation="ping"} 1.0' in lines
    assert len(lines) == len(set(lines)), "the process's metrics are in both registries"


async def test_run_names_the_ticket_file_that_it_waits_for(tmp_path, caplog):
    app, file = Spoke(options=FAST), tmp_path / "hub.ticket"
    async with a_hub() as hub:
        serving = asyncio.create_task(app.run(f"@{file}", http="127.0.0.1:0"))
        await until(app.trouble)
        assert "hub.ticket cannot be read" in app.trouble()
        assert re.search(r"no connection to the hub: .*hub\.ticket", (await get(caplog, "/readyz"))[1])
        file.write_text(hub.ticket)
        await until(lambda: app.ready)
        await app.close()
        await serving


async def test_closing_ends_the_background_wait_for_a_ticket(tmp_path):
    app = Spoke()
    app.start(f"@{tmp_path / 'none'}")
    assert "cannot be read" in app.trouble()
    await app.close()
    await until(lambda: "broker-ticket" not in {task.get_name() for task in asyncio.all_tasks()})


async def test_a_spoke_that_accepts_waits_for_its_hub():
    app = Spoke(options=SpokeOptions(accept=True, bind="127.0.0.1:0"))
    serving = asyncio.create_task(app.run())
    await until(lambda: app.node_id)
    async with a_hub(dial=[app.listen().encode()]):
        await until(lambda: app.ready)
    await app.close()
    await serving


async def test_the_variable_gives_the_ticket_for_every_way_of_connecting(monkeypatch):
    for missing in (connect(), Spoke().run(), Spoke().__aenter__()):
        with pytest.raises(TicketError, match="set BROKER_TICKET"):
            await missing

    @connect(name="decorated")
    async def names(spoke):
        return [row["name"] for row in await spoke.call("hub.spokes")]

    async with a_hub() as hub, AsyncExitStack() as stack:
        monkeypatch.setenv("BROKER_TICKET", hub.ticket)
        awaited = await connect()
        stack.push_async_callback(awaited.close)
        entered = [await stack.enter_async_context(one) for one in (connect(), Spoke(), await connect())]
        assert all(spoke.connected for spoke in (awaited, *entered))
        assert all("decorated" in seen for seen in await asyncio.gather(names(awaited), names(awaited)))
        started = Spoke()
        started.start()
        stack.push_async_callback(started.close)
        await started.wait_connected(TIMEOUT)
    assert not any(spoke.connected for spoke in entered)


async def test_bad_arguments_are_errors():
    async def undecorated(app):
        yield

    with pytest.raises(TypeError, match="asynccontextmanager"):
        await Spoke(lifespan=undecorated).run("@none")
    with pytest.raises(TypeError, match="lifespan must be a function"):
        Spoke(lifespan="pool")
    with pytest.raises(TypeError, match="middleware must be a list"):
        Spoke(middleware=undecorated)
    with pytest.raises(ValueError, match=r"drain_timeout must be .* got -1"):
        await Spoke().run("@none", drain_timeout=-1)
    with pytest.raises(ValueError, match="http: "):
        await Spoke().run("@none", http=9000)
