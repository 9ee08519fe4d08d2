"""The OpenTelemetry middleware, with the real SDK, a real hub and, for the first test, a real web server."""

import asyncio
import socket
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager

import aiohttp
import pytest
import uvicorn
from fastapi import FastAPI
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode
from pydantic import BaseModel

from broker import Call, Client, Event, Hub, HubConfig, Spoke
from broker.errors import CallError, OperationNotFound, Retry
from broker.otel import OpenTelemetry
from tests.cli.processes import environment

TRACE_ID, SPAN_ID = "1234567890abcdef1234567890abcdef", "1234567890abcdef"
TRACEPARENT = f"00-{TRACE_ID}-{SPAN_ID}-01"


class Order(BaseModel):
    id: int


class Tracing:
    """An SDK that records spans in memory."""

    def __init__(self):
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.span = self.provider.get_tracer("test").start_as_current_span
        self.middleware = [OpenTelemetry(self.provider)]

    async def ended(self, name, kind=None, count=1):
        """Wait until ``count`` spans of that name and kind have ended, and return them in the order of their start."""
        async with asyncio.timeout(20):
            while True:
                spans = [
                    one for one in self.exporter.get_finished_spans() if one.name == name and kind in (None, one.kind)
                ]
                if len(spans) >= count:
                    assert len(spans) == count
                    return sorted(spans, key=lambda one: one.start_time)
                await asyncio.sleep(0.005)

    def ancestry(self, span):
        """Return the names of a span and its ancestors, from the root down, without FastAPI's inner spans."""
        spans = {one.context.span_id: one for one in self.exporter.get_finished_spans()}
        parent = span.parent and spans.get(span.parent.span_id)
        return [*(self.ancestry(parent) if parent else ()), *(() if span.name.startswith("fastapi.") else [span.name])]


@pytest.fixture
def tracing():
    return Tracing()


@pytest.fixture
def app(tracing):
    return Spoke("app", middleware=tracing.middleware)


@pytest.fixture
async def hub():
    async with Hub(HubConfig(open=True, http="", groups={"delay": 0.01})) as hub:
        yield hub


@pytest.fixture
async def start(hub):
    """Provide a function that connects a spoke and waits until its handlers are subscribed."""
    async with AsyncExitStack() as stack:

        async def start(spoke):
            await stack.enter_async_context(spoke.running(hub.ticket))
            return spoke

        yield start


@asynccontextmanager
async def serving(api):
    """Serve an application with uvicorn, and yield an HTTP client for it."""
    server = uvicorn.Server(uvicorn.Config(api, log_config=None, ws="none"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        task = asyncio.create_task(server.serve([listener]))
        try:
            async with aiohttp.ClientSession(url, raise_for_status=True) as http:
                yield http
        finally:
            server.should_exit = True
            await task


async def test_one_trace_covers_a_request_a_call_a_publish_and_a_retry(tracing, start):
    web, orders, worker = (Spoke(name, middleware=tracing.middleware) for name in ("web", "orders", "worker"))
    api = FastAPI(telemetry={"tracer_provider": tracing.provider})
    tenants = []

    @api.post("/orders")
    async def post():
        await web.call("orders.create", {"id": 7})

    @orders.operation("orders.create")
    async def create(id: int) -> None:
        await orders.publish("orders.created", Order(id=id), id="order-7", confirm=True)

    @worker.on("orders.*", group="billing", since="start")
    async def bill(order: Order, event: Event):
        tenants.append(baggage.get_baggage("tenant"))
        with tracing.span("charge"):
            if event.tries == 0:
                raise OSError("the bank is closed")

    for spoke in web, orders, worker:
        await start(spoke)
    async with serving(api) as http, http.post("/orders", headers={"traceparent": TRACEPARENT, "baggage": "tenant=a"}):
        failed, retried = await tracing.ended("process orders.created", SpanKind.CONSUMER, count=2)

    assert {one.context.trace_id for one in tracing.exporter.get_finished_spans()} == {int(TRACE_ID, 16)}
    path = [
        "POST /orders",
        "orders.create",
        "orders.create",
        "publish orders.created",
        "process orders.created",
        "charge",
    ]
    assert [tracing.ancestry(one) for one in await tracing.ended("charge", count=2)] == [path, path]
    assert tenants == ["a", "a"]

    (published,) = await tracing.ended("publish orders.created", SpanKind.PRODUCER)
    assert published.attributes["messaging.operation.type"] == "send"
    assert [link.context.span_id for link in retried.links] == [published.context.span_id]
    assert dict(retried.attributes) == {
        "messaging.system": "iroh_broker",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "orders.created",
        "messaging.message.id": "order-7",
        "messaging.consumer.group.name": "billing",
        "messaging.iroh_broker.attempt": 2,
        "messaging.iroh_broker.redelivered": True,
    }
    assert (failed.status.status_code, retried.status.status_code) == (StatusCode.ERROR, StatusCode.UNSET)
    assert (failed.attributes["messaging.iroh_broker.attempt"], failed.attributes["error.type"]) == (1, "OSError")
    assert [one.attributes["exception.message"] for one in failed.events] == ["the bank is closed"]
    for kind in SpanKind.CLIENT, SpanKind.SERVER:
        (span,) = await tracing.ended("orders.create", kind)
        assert dict(span.attributes) == {"rpc.system.name": "iroh_broker", "rpc.method": "orders.create"}


async def test_a_trace_passes_through_the_blocking_client_def_handlers_and_sync(tracing, app, start, hub):
    @app.operation("create")
    def create() -> None:
        app.sync.publish("created", 1)

    @app.on("created")
    def created(event: Event):
        with tracing.span("work"):
            pass

    def script():
        with Client(hub.ticket, middleware=tracing.middleware) as client:
            for name in "first", "second":
                with tracing.span(name):
                    client.call("create")

    await start(app)
    await asyncio.to_thread(script)
    await tracing.ended("process created", count=2)
    assert [tracing.ancestry(one) for one in await tracing.ended("work", count=2)] == [
        [name, "create", "create", "publish created", "process created", "work"] for name in ("first", "second")
    ]


@pytest.mark.parametrize("kind", ["async", "def"])
async def test_the_server_span_of_a_stream_covers_all_items_and_its_failure(tracing, app, start, kind):
    def items():
        for number in range(2):
            with tracing.span("item"):
                yield number
        raise ValueError("no more")

    async def async_items():
        for number in items():
            yield number

    app.operation("count", kind="subscription")(items if kind == "def" else async_items)
    await start(app)
    current = []

    async def read():
        async for _ in app.stream("count"):
            current.append(trace.get_current_span())  # noqa: PERF401

    with tracing.span("reader") as reader, pytest.raises(CallError, match="no more"):
        await read()
    assert current == [reader, reader]
    (server,) = await tracing.ended("count", SpanKind.SERVER)
    assert server.status.status_code == StatusCode.ERROR
    assert [tracing.ancestry(one) for one in await tracing.ended("item", count=2)] == 2 * [
        ["reader", "count", "count", "item"]
    ]


async def test_a_failed_call_has_the_same_status_code_on_both_sides(tracing, app, start):
    @app.operation("divide")
    async def divide(by: int) -> float:
        return 1 / by

    await start(app)
    for by in 0, "zero":
        with pytest.raises(CallError):
            await app.call("divide", {"by": by})
    for kind in SpanKind.CLIENT, SpanKind.SERVER:
        spans = await tracing.ended("divide", kind, count=2)
        assert [one.attributes["rpc.status_code"] for one in spans] == ["EXECUTION_ERROR", "VALIDATION_ERROR"]
        assert [one.status.status_code for one in spans] == [StatusCode.ERROR, StatusCode.ERROR]

    with pytest.raises(OperationNotFound):
        await app.call("absent")
    (span,) = await tracing.ended("absent")
    assert span.attributes["error.type"] == "broker.errors.OperationNotFound"


async def test_an_attempt_that_asks_for_a_retry_has_failed(tracing, app, start):
    @app.on("jobs", group="g", since="start")
    async def job(event: Event):
        if event.tries == 0:
            raise Retry(after=0)
        if event.tries == 1:
            event.retry(after=0)

    await start(app)
    await app.publish("jobs", 1)
    spans = await tracing.ended("process jobs", count=3)
    assert [one.attributes.get("error.type") for one in spans] == ["broker.errors.Retry", "broker.errors.Retry", None]


async def test_a_cancelled_call_is_not_an_error(tracing, app, start):
    running = asyncio.Event()

    @app.operation("wait")
    async def wait() -> None:
        running.set()
        await asyncio.Event().wait()

    await start(app)
    call = asyncio.ensure_future(app.call("wait"))
    await running.wait()
    call.cancel()
    for span in await tracing.ended("wait", count=2):
        assert (span.status.status_code, span.attributes["iroh_broker.cancelled"]) == (StatusCode.UNSET, True)


async def test_a_message_inherits_no_context_from_earlier_messages_or_from_the_start(tracing, app, start):
    seen = asyncio.Queue()

    @app.on("plain")
    @app.on("grouped", group="g", since="start")
    async def handle(event: Event):
        seen.put_nowait(dict(baggage.get_all()))

    token = context.attach(baggage.set_baggage("phase", "start"))
    with tracing.span("start"):
        await start(app)
    context.detach(token)
    untraced = await start(Spoke("untraced"))
    for topic in "plain", "grouped":
        await untraced.publish(topic, 1, headers={"traceparent": TRACEPARENT, "baggage": "tenant=a"})
        await untraced.publish(topic, 2)
        await untraced.publish(topic, 3, headers={"traceparent": "nonsense", "baggage": "nonsense"})
        assert [await seen.get() for _ in range(3)] == [{"tenant": "a"}, {}, {}]
        spans = await tracing.ended(f"process {topic}", count=3)
        assert [one.parent and one.parent.span_id for one in spans] == [int(SPAN_ID, 16), None, None]


async def test_a_context_that_the_publisher_gives_is_kept_and_linked(tracing, app, start):
    await start(app)
    async with app.subscribe("outbox") as events:
        await app.publish("outbox", 1, headers={"traceparent": TRACEPARENT})
        assert (await anext(events)).headers == {"traceparent": TRACEPARENT}
    (span,) = await tracing.ended("publish outbox")
    assert [link.context.span_id for link in span.links] == [int(SPAN_ID, 16)]


async def test_a_roll_call_is_the_parent_of_each_answer(tracing, app, start):
    for spoke in app, Spoke("other", middleware=tracing.middleware):
        spoke.operation("load")(lambda: 1)
        await start(spoke)
    await app.roll_call("load")
    (client,) = await tracing.ended("load", SpanKind.CLIENT)
    servers = await tracing.ended("load", SpanKind.SERVER, count=2)
    assert {one.parent.span_id for one in servers} == {client.context.span_id}


async def test_span_names_have_no_ids(tracing, app, start):
    await start(app)
    topics = [f"v2.pump.{id}.state" for id in ("7", "pump-17", "f81d4fae-7dec-11d0-a765-00a0c91e6bf6", app.node_id)]
    for topic in topics:
        await app.publish(topic, 1)
    spans = await tracing.ended("publish v2.pump.*.state", count=4)
    assert [one.attributes["messaging.destination.name"] for one in spans] == topics
    assert {one.attributes["messaging.destination.template"] for one in spans} == {"v2.pump.*.state"}

    with pytest.raises(OperationNotFound):
        await app.call("pump.17.stop")
    (span,) = await tracing.ended("pump.*.stop")
    assert span.attributes["rpc.method_original"] == "pump.17.stop"


@pytest.mark.parametrize(("own_bytes", "baggage_bytes"), [(0, 2500), (7000, 1000)])
async def test_baggage_that_does_not_fit_is_left_out_and_reported(
    tracing, app, start, caplog, own_bytes, baggage_bytes
):
    await start(app)
    token = context.attach(baggage.set_baggage("a", "x" * baggage_bytes, baggage.set_baggage("b", "x" * baggage_bytes)))
    async with app.subscribe("news") as events:
        for _ in range(3):
            await app.publish("news", 1, headers={"own": "x" * own_bytes})
        context.detach(token)
        assert (await anext(events)).headers.keys() == {"own", "traceparent"}
    spans = await tracing.ended("publish news", count=3)
    assert {one.attributes["iroh_broker.dropped_headers"] for one in spans} == {("baggage",)}
    assert caplog.text.count("sent a message without baggage") == 2


async def test_without_an_sdk_no_headers_are_added(start):
    app = Spoke("app", middleware=[OpenTelemetry()])

    @app.operation("headers")
    async def headers(call: Call) -> dict[str, str]:
        return dict(call.headers)

    await start(app)
    assert await app.call("headers") == {}
    async with app.subscribe("news") as events:
        await app.publish("news", 1)
        assert "headers" not in (await anext(events)).meta


@pytest.mark.slow
def test_only_the_middleware_needs_the_extra_and_its_error_names_it():
    code = "import sys; sys.modules['opentelemetry'] = None; from broker import Spoke; print('ok'); import broker.otel"
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, env=environment(), check=False
    )
    assert result.stdout == "ok\n"
    assert result.stderr.endswith("broker.otel needs OpenTelemetry: pip install 'iroh-broker[otel]'\n")
