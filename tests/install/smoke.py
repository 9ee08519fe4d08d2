"""Uses each part of an installed package once: ``python smoke.py [REDIS_URL]``, in an empty directory.

Every dependency is exercised. The program imports nothing from the tests, so that it runs in any environment. It prints
one line of JSON with the facts that differ between environments.
"""

import asyncio
import gc
import json
import subprocess
import sys
import urllib.request
from collections.abc import AsyncIterator
from datetime import date
from pathlib import Path
from typing import NamedTuple

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from pydantic import BaseModel, Field, SerializeAsAny

import broker
from broker.errors import CallError
from broker.otel import OpenTelemetry
from broker.targets import create_pubsub, create_redis_event_target

COMMAND = (sys.executable, "-m", "broker")
ORDER = {"orderId": 7, "due": "2030-01-02"}

spans = InMemorySpanExporter()
provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(spans))
trace.set_tracer_provider(provider)

shop = broker.Spoke("shop")
worker = broker.Spoke("worker", middleware=[OpenTelemetry()])
jobs = asyncio.Queue()


class Order(BaseModel):
    order_id: int = Field(alias="orderId")
    due: date


class Orders(NamedTuple):
    declared: Order
    whole: SerializeAsAny[Order]


class Internal(Order):
    margin: int = 1


@shop.operation("orders.two")
async def two() -> Orders:
    return Orders(Internal(**ORDER), Internal(**ORDER))


@shop.operation("orders.echo")
async def echo(order: Order) -> Order:
    return order


@shop.operation("orders.tenant")
def tenant(call: broker.Call) -> str:
    return call.headers["tenant"]


@shop.operation("orders.count")
async def count(to: int) -> AsyncIterator[int]:
    for number in range(to):
        yield number


@shop.operation("is_inline", quick=True)
def is_inline() -> bool:
    return asyncio.current_task().done()  # a handler without a task of its own sees a finished one


@worker.on("jobs.*", group="workers", since="start")
async def work(order: Order, event: broker.Event) -> None:
    jobs.put_nowait((order.due, event.headers["tenant"]))


async def use_calls(address):
    async with broker.connect(address) as spoke:
        assert await spoke.call("orders.echo", {"order": ORDER}) == ORDER
        assert await spoke.call("orders.two") == [ORDER, {**ORDER, "margin": 1}]
        assert await spoke.call("orders.tenant", headers={"tenant": "a"}) == "a"
        assert [number async for number in spoke.stream("orders.count", {"to": 3})] == [0, 1, 2]
        try:
            await spoke.call("orders.echo", {"order": {**ORDER, "due": "soon"}})
        except CallError as error:
            code = error.code
        assert code == "VALIDATION_ERROR"
        return await spoke.call("is_inline")


async def use_group_across_a_restart(config):
    async with (
        broker.Hub(config) as hub,
        broker.connect(hub.ticket, middleware=[OpenTelemetry()]) as spoke,
    ):
        await spoke.publish("jobs.new", ORDER, headers={"tenant": "a"}, confirm=True)
    async with broker.Hub(config) as hub, worker.running(hub.ticket):
        assert await jobs.get() == (date(2030, 1, 2), "a")
    traces = {span.kind: span.context.trace_id for span in spans.get_finished_spans()}
    assert traces[trace.SpanKind.PRODUCER] == traces[trace.SpanKind.CONSUMER]


def use_client(ticket):
    with broker.Client(ticket) as client:
        client.publish("news", 1)
        assert client.call("orders.echo", {"order": ORDER}) == ORDER


def use_metrics(address):
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for accept in ("text/plain", "application/openmetrics-text"):
        with direct.open(urllib.request.Request(f"http://{address}/metrics", headers={"Accept": accept})) as response:
            assert response.headers.get_content_type() == accept
            assert 'operation="orders.echo"' in response.read().decode()


def command(*args, status=0, **options):
    done = subprocess.run([*COMMAND, *args], capture_output=True, text=True, timeout=60, **options)
    assert done.returncode == status, done.stderr
    return done.stdout + done.stderr


def use_commands(ticket):
    assert "--max-block" in command("sub", "--help")
    assert "error: Invalid value for '--count'" in command("sub", ticket, "a", "--count", "0", status=2)
    assert json.loads(command("call", ticket, "orders.echo", "-", input=json.dumps({"order": ORDER}))) == ORDER
    Path("lines").write_text("1\n2\n")
    command("pub", ticket, "lines", "--file", "lines")
    with subprocess.Popen([*COMMAND, "sub", ticket, "lines", "--since", "start"], stdout=subprocess.PIPE) as sub:
        try:
            assert [json.loads(sub.stdout.readline())["detail"] for _ in range(2)] == [1, 2]
            sub.stdout.close()
            assert sub.wait(60) == 0, "the command ends when its reader has gone"
        finally:
            sub.kill()


async def use_redis(url):
    async with create_redis_event_target(url, history=100) as target:
        events = create_pubsub(target)
        async with events.subscribe("orders.*") as orders:
            events.publish("orders.created", ORDER)
            assert await anext(orders) == ORDER
    config = broker.HubConfig(open=True, http="", data="redis-hub", store={"engine": url})
    await use_group_across_a_restart(config)


async def main(redis_url=None):
    config = broker.HubConfig(open=True, http="127.0.0.1:0", data="hub")
    async with broker.Hub(config) as hub, shop.running(hub.ticket):
        inline = await use_calls(hub.ticket)
        await use_calls(hub.url)
        await asyncio.to_thread(use_client, hub.ticket)
        await asyncio.to_thread(use_metrics, hub.http_address)
        await asyncio.to_thread(use_commands, hub.ticket)
    await use_group_across_a_restart(config)
    if redis_url:
        await use_redis(redis_url)
    assert gc.get_threshold()[0] == 50_000
    plain_loop = type(asyncio.get_running_loop()) is asyncio.SelectorEventLoop
    json.dump({"package": broker.__file__, "inline": inline, "plain_loop": plain_loop}, sys.stdout)


if __name__ == "__main__":
    broker.run(main(*sys.argv[1:]))
