"""`Client` and `Spoke.sync` against a hub on loopback. The blocking code runs in threads, beside the hub's loop."""

import asyncio
import gc
import threading
import time
from asyncio import to_thread
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from contextvars import ContextVar

import pytest
from prometheus_client import CollectorRegistry

from broker import Client, Spoke, SpokeOptions, connect
from broker.errors import AccessDenied, CallTimeout, Closed, HubAway, OperationNotFound, TicketError, Unreachable
from broker.spoke import Call
from broker.testing import in_memory
from tests.groups.rig import publish, row, stage
from tests.rig import FAST, TIMEOUT, a_hub, cut, not_reading, serving, spokes, until
from tests.spoke.link.rig import hub_link
from tests.spoke.topics.rig import ACCESS


@asynccontextmanager
async def a_client(ticket, **options):
    client = Client(ticket, name="client", **{"options": FAST, **options})
    try:
        yield client
    finally:
        await to_thread(client.close)


def client_threads():
    return [thread for thread in threading.enumerate() if thread.name == "broker-client"]


async def test_a_client_connects_at_its_first_use_to_the_default_ticket(monkeypatch):
    monkeypatch.delenv("BROKER_TICKET", raising=False)
    registry = CollectorRegistry()
    async with a_hub() as hub, serving(hub.ticket, "service", pair=lambda n: [n, n]), a_client(None) as client:
        client.export_metrics(registry)
        assert (client_threads(), registry.get_sample_value("broker_spoke_connected")) == ([], 0)
        with pytest.raises(TicketError, match="BROKER_TICKET"):
            await to_thread(client.publish, "a")
        monkeypatch.setenv("BROKER_TICKET", hub.ticket)
        await to_thread(client.wait_connected)
        assert len(hub.router.sessions) == 2

        async def notebook_cell():
            return client.call("pair", {"n": 1}, result=tuple[int, int])

        assert await to_thread(asyncio.run, notebook_cell()) == (1, 1)
        assert registry.get_sample_value("broker_spoke_connected") == 1
        with pytest.raises(OperationNotFound):
            await to_thread(client.call, "nothing")
    assert client_threads() == []
    with pytest.raises(Closed, match="the client was closed"):
        client.publish("a")


@pytest.mark.slow
async def test_threads_share_a_client_and_each_gets_its_own_refusals():
    def work(client):
        def send(n):
            try:
                return client.publish("no.a" if n % 5 == 0 else "ok.a", n).seq
            except AccessDenied:
                return None

        with client.subscribe("ok.a") as events, ThreadPoolExecutor(8) as pool:
            seqs = list(pool.map(send, range(200)))
            assert [n for n, seq in enumerate(seqs) if seq is None] == list(range(0, 200, 5))
            received = {event.detail: event.seq for _, event in zip(range(160), events, strict=False)}
            assert received == {n: seq for n, seq in enumerate(seqs) if seq}
            assert (events.get(0), events.settle(TIMEOUT)) == (None, "complete")

    async with a_hub(access=ACCESS) as hub, a_client(hub.ticket) as client:
        await to_thread(work, client)
        assert len(client_threads()) == 1


async def test_a_subscription_resumes_from_its_positions_and_reports_a_refusal():
    def work(client):
        with client.subscribe("ok.*") as events:
            client.publish("ok.a", 1)
            client.publish("ok.a", 2)
            assert next(events).detail == 1
            positions = events.positions()
        with client.subscribe("ok.*", since=positions) as events:
            assert events.get(TIMEOUT).detail == 2
            assert (events.settle(TIMEOUT), events.why, len(events.verdicts)) == ("repaired(1)", "", 1)
            client.publish("ok.a", 3, carrier="datagram")
            assert not events.get(TIMEOUT).reliable
        with pytest.raises(Closed):
            events.get(0)
        with pytest.raises(AccessDenied):
            client.subscribe("secret")

    access = {"default": ["app"], "scopes": {"app": {"publish": ["ok.*"], "subscribe": ["ok.*"]}}}
    async with a_hub(access=access) as hub, a_client(hub.ticket) as client:
        await to_thread(work, client)


async def test_subscribe_raises_a_refusal_that_arrives_after_the_hubs_reply(monkeypatch):
    """The error and the reply travel on different streams, so either can be first."""
    access = {"default": ["app"], "scopes": {"app": {"subscribe": ["ok.*"]}}}
    async with a_hub(access=access) as hub, a_client(hub.ticket) as client:
        deny, delayed = hub.router.sessions.deny, []
        monkeypatch.setattr(hub.router.sessions, "deny", lambda *arguments: delayed.append(arguments))
        subscribing = asyncio.create_task(to_thread(client.subscribe, "secret"))
        await until(lambda: delayed)
        with await to_thread(client.subscribe, "ok.a"):  # its reply follows the other one
            deny(*delayed[0])
            hub.router.sessions.flush()
        with pytest.raises(AccessDenied):
            await subscribing


@pytest.mark.parametrize("ending", ["answer", "disconnect"])
async def test_subscribe_waits_for_a_slow_hub_while_that_is_connected(monkeypatch, ending):
    monkeypatch.setattr("broker.spoke.blocking.methods.REGISTER_TIMEOUT", 0.01)
    async with AsyncExitStack() as stack, a_client((hub := await stack.enter_async_context(a_hub())).ticket) as client:
        subscribe, delayed = hub.router.topics.subscribe, []
        monkeypatch.setattr(hub.router.topics, "subscribe", lambda *args, **named: delayed.append((args, named)) or [])
        subscribing = asyncio.create_task(to_thread(client.subscribe, "a"))
        await until(lambda: delayed)
        assert not (await asyncio.wait([subscribing], timeout=0.1))[0]
        if ending == "answer":
            args, named = delayed[0]
            subscribe(*args, **named)
            await to_thread(client.publish, "a", 1)
            with await subscribing as events:
                assert (await to_thread(events.get, TIMEOUT)).detail == 1
        else:
            await stack.aclose()
            with pytest.raises(CallTimeout, match="before its connection ended"):
                await subscribing


async def test_closing_a_client_ends_the_waits_of_other_threads():
    called = asyncio.Event()

    async def hang():
        called.set()
        await asyncio.Event().wait()

    async with a_hub() as hub, serving(hub.ticket, "service", hang=hang), a_client(hub.ticket) as client:
        events = await to_thread(client.subscribe, "a")
        reading = asyncio.create_task(to_thread(list, events))
        calling = asyncio.create_task(to_thread(client.call, "hang"))
        await called.wait()
        await to_thread(client.close)
        assert await reading == []
        with pytest.raises(HubAway, match="was closed"):
            await calling
        events.close()


@pytest.mark.parametrize("ending", ["close", "discard"])
async def test_ending_a_stream_aborts_the_call_and_a_discarded_client_leaves_no_thread(ending):
    aborted = asyncio.Event()

    async def count():
        try:
            for n in range(10**9):
                yield n
        finally:
            aborted.set()

    async with a_hub() as hub, serving(hub.ticket, "service", count=count), asyncio.timeout(TIMEOUT):
        client = Client(hub.ticket)
        outputs, events = await to_thread(client.stream, "count", window=2), await to_thread(client.subscribe, "a")
        del client
        gc.collect()
        assert [await to_thread(next, outputs) for _ in range(5)] == [0, 1, 2, 3, 4]
        if ending == "close":
            outputs.close()
        del outputs
        await aborted.wait()
        assert await to_thread(events.settle) == "complete"
        del events
        await until(lambda: not client_threads())
        await until(lambda: len(hub.router.sessions) == 1)


@pytest.mark.parametrize("ending", ["exception", "caught", "same iterator", "discarded", "break", "interrupt"])
async def test_a_job_at_which_a_loop_ends_is_never_acknowledged(ending):
    def fail(events):
        for _ in events:
            raise KeyboardInterrupt if ending == "interrupt" else KeyError

    def work(client):
        events = reader = client.subscribe("jobs", group="w")
        client.publish("jobs", "first", key="k")
        client.publish("jobs", "second", key="k")
        if ending in ("caught", "same iterator"):
            reader = events if ending == "caught" else iter(events)
            with suppress(KeyError):
                fail(reader)
        else:
            with suppress(KeyError, KeyboardInterrupt):
                if ending == "discarded":
                    fail(events)
                with events:
                    next(iter(events)) if ending == "break" else fail(events)
            events = reader = None
            events = reader = client.subscribe("jobs", group="w")
        with events:
            event = next(iter(reader))
            return event.detail, event.tries

    async with stage() as (hub, _), a_client(hub.ticket) as client:
        assert await to_thread(work, client) == ("first", 0 if ending in ("break", "interrupt") else 1)


async def test_jobs_are_acknowledged_by_the_next_read_or_explicitly():
    def work(client):
        seen = []
        with client.subscribe("jobs", group="w", since="start") as events:
            for event in events:
                seen.append((event.detail, event.tries))
                if seen[-1] == (1, 0):
                    event.retry(0)
                if event.detail == 2:
                    client.ack(event)
                    break
            while (event := events.get(0)) is None:
                pass
            assert (event.detail, events.get(0), events.settle(TIMEOUT)) == (3, None, "complete")
            with pytest.raises(TypeError, match="hub stores its progress"):
                events.positions()
        return seen

    async with stage() as (hub, admin), a_client(hub.ticket) as client, asyncio.timeout(TIMEOUT):
        await publish(admin, range(4), key="k")
        assert await to_thread(work, client) == [(0, 0), (1, 0), (1, 1), (2, 0)]
        assert row(hub)["waiting"] == row(hub)["out"] == 0


@pytest.mark.slow
async def test_without_a_hub_nothing_is_sent_and_a_later_call_ends_the_backoff(tmp_path):
    patient = SpokeOptions(backoff_first=1e6, backoff_most=1e6, dial_timeout=0.2)
    async with a_hub(data=tmp_path) as hub:
        (file := tmp_path / "ticket").write_text(hub.ticket)
    async with a_client(f"@{file}", options=patient) as client:
        with pytest.raises(Unreachable):
            await to_thread(client.publish, "a", "lost", timeout=0.4)
        async with a_hub(data=tmp_path) as hub:
            file.write_text(hub.ticket)
            assert (await to_thread(client.publish, "a", timeout=TIMEOUT)).seq == 1


async def test_the_callers_context_reaches_the_outgoing_middleware():
    request = ContextVar("request")

    class Stamp:
        async def __call__(self, message, call_next):
            return await call_next(message)

        def outgoing(self, message):
            message.headers["request"] = request.get()

    async def echo(call: Call):
        return dict(call.headers)

    async def echoes(call: Call):
        yield dict(call.headers)

    def work(client, id):
        request.set(id)
        with client.subscribe("a") as events:
            client.publish("a", headers={"own": "1"})
            assert next(events).headers == {"own": "1", "request": id}
        assert [client.call("echo"), *client.stream("echoes")] == [{"request": id}] * 2

    async with (
        a_hub() as hub,
        serving(hub.ticket, "service", echo=echo, echoes=echoes),
        a_client(hub.ticket, middleware=[Stamp()]) as client,
    ):
        await to_thread(work, client, "first")
        await to_thread(work, client, "second")


async def test_roll_call_and_receipts_connect_first_whatever_their_timeout():
    async with (
        a_hub() as hub,
        serving(hub.ticket, "k1", pair=lambda n: [n, n]) as kiosk,
        kiosk.subscribe("config") as events,
        a_client(hub.ticket) as client,
        a_client(hub.ticket) as unused,
    ):
        await events.wait_registered()
        roll = await to_thread(client.roll_call, "pair", {"n": 1}, timeout=TIMEOUT, result=tuple[int, int])
        assert [(one.name, one.output) for one in roll.answers] == [("k1", (1, 1))]
        event = await to_thread(client.publish, "config")
        receipts = await to_thread(client.receipts, "config", event, timeout=TIMEOUT)
        assert (receipts.complete, [one.name for one in receipts.received]) == (True, ["k1"])
        assert not await to_thread(unused.receipts, "other", event)


async def test_sync_works_with_a_subclass_whose_call_does_not_take_to():
    class Logged(Spoke):
        async def call(self, operation, input=None, *, timeout=30, result=None, headers=None):
            return operation

    async with in_memory(app := Logged()):
        assert await to_thread(app.sync.call, "a") == "a"


async def test_sync_works_in_a_def_handler_during_a_drain():
    entered, go = threading.Event(), threading.Event()

    def order():
        entered.set()
        assert go.wait(TIMEOUT)
        return app.sync.publish("a").seq, app.sync.call("stock")

    async with (
        a_hub() as hub,
        serving(hub.ticket, "shop", order=order) as app,
        serving(hub.ticket, "stock", stock=lambda: 7) as caller,
    ):
        calling = asyncio.create_task(caller.call("order"))
        await until(entered.is_set)
        draining = asyncio.create_task(app.drain(TIMEOUT))
        await asyncio.sleep(0)
        go.set()
        assert (await calling, await draining) == ([1, 7], 0)


async def test_a_nested_sync_call_is_aborted_with_its_parent():
    entered, aborted = asyncio.Event(), asyncio.Event()

    async def inner():
        entered.set()
        try:
            await asyncio.Event().wait()
        finally:
            aborted.set()

    def outer():
        return app.sync.call("inner", timeout=10 * TIMEOUT)

    async with (
        a_hub() as hub,
        serving(hub.ticket, "outer", outer=outer) as app,
        serving(hub.ticket, "inner", inner=inner) as caller,
        asyncio.timeout(TIMEOUT),
    ):
        calling = asyncio.create_task(caller.call("outer"))
        await entered.wait()
        calling.cancel()
        await aborted.wait()


async def test_sync_explains_misuse_and_a_missing_acknowledgement():
    with pytest.raises(Closed, match="has not been started"):
        Spoke().sync.call("a")
    async with a_hub() as hub, spokes(hub.ticket, "app") as (app,):
        with pytest.raises(RuntimeError, match="await the async method"):
            app.sync.publish("a")
        with not_reading(app), pytest.raises(CallTimeout, match="may still arrive"):
            await to_thread(app.sync.publish, "a", timeout=0.01)
        cut(hub, "app")
        await until(lambda: not app.connected or app.counts()["connects"] == 2)
        assert await to_thread(app.sync.call, "hub.topics")


@pytest.mark.slow
async def test_a_confirmed_publish_ends_the_backoff_and_a_dial_of_a_closed_port(tmp_path):
    patient = SpokeOptions(backoff_first=1e6, backoff_most=1e6, dial_timeout=600)
    async with AsyncExitStack() as stack:
        async with a_hub(data=tmp_path) as hub:
            app = await stack.enter_async_context(connect(hub.ticket, options=patient))
        await until(lambda: not app.connected)
        published = asyncio.create_task(app.publish("a", confirm=True, timeout=TIMEOUT))
        await until(lambda: "port closed" in str(hub_link(app).failure()))
        async with a_hub(data=tmp_path):
            assert (await published).seq == 1


async def test_a_call_keeps_its_timeout_although_the_hub_is_silent(monkeypatch):
    monkeypatch.setattr("broker.protocol.calls.caller.DEADLINE_GRACE", 1e6)
    async with a_hub() as hub, spokes(hub.ticket, "app") as (app,):
        with not_reading(app):
            for call in (app.sync.call, lambda *arguments, **named: next(app.sync.stream(*arguments, **named))):
                with pytest.raises(CallTimeout, match=r"get: no response within 0\.01 s; the hub is not answering"):
                    await asyncio.wait_for(to_thread(call, "get", timeout=0.01), TIMEOUT)
        with pytest.raises(TypeError, match="timeout must be a number of seconds, not '5'"):
            await to_thread(app.sync.publish, "a", timeout="5")


async def test_a_hub_that_has_just_stopped_is_unreachable_and_closing_logs_no_retry(caplog):
    async with AsyncExitStack() as stack:
        async with a_hub() as hub:
            (app,) = await stack.enter_async_context(spokes(hub.ticket, "app"))
        await until(lambda: not app.connected)
        with pytest.raises(Unreachable, match="the connection to the hub ended"):
            await to_thread(app.sync.publish, "a", timeout=0.05)
    assert "the spoke was closed" not in caplog.text


@pytest.mark.slow
async def test_nested_calls_that_find_no_free_thread_are_explained_once(monkeypatch, caplog):
    monkeypatch.setattr("broker.spoke.handlers.threads.MAX_THREADS", 1)
    app = Spoke("app")
    app.operation("inner")(lambda: time.sleep(0))

    @app.operation
    def outer() -> None:
        for _ in range(2):
            with pytest.raises(CallTimeout):
                app.sync.call("inner", timeout=0.1)

    async with in_memory(app, raise_errors=True) as client:
        await client.call("outer")
    assert caplog.text.count("all 1 worker threads are busy") == 1
