"""The figures on the dashboards agree with a ledger of what real spokes sent and received, with one hub and with two.

Every figure is read through the panel's own query from a real Prometheus, which has no recording rules.
"""

from __future__ import annotations

import asyncio
import math
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import cycle, islice
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from broker import Event, Hub, Retry, Spoke, SpokeOptions, connect, keys
from broker.errors import CallError
from grafana.stage import run_prometheus
from tests.grafana.reader import Reader, eventually
from tests.redis.servers import DURABLE, RedisServer
from tests.rig import TIMEOUT, MetricValues, a_hub, serving, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(180)]

SIZE = 2_000
OVERHEAD = 1.2
"""The most that an event's envelope adds to its payload of SIZE bytes, as a factor."""
CONTROL_BYTES = 50_000
"""An allowance for the control messages of gossip."""
DELAY = 0.3
"""Seconds that the network of the distant subscriber takes in each direction."""
EVENTS = {"orders": 120, "news": 80, "web": 50, "far": 20, "jobs": 40, "idle": 7}
SUBSCRIBERS = {"orders": 3, "news": 10, "web": 2, "far": 1}
CALLS = {"works": 30, "fails": 12}
ATTEMPTS = 2
THROUGH_THE_HUB = SpokeOptions(direct=False)


@asynccontextmanager
async def cluster(folder: Path, size: int, proxy: socket.socket) -> AsyncIterator[list[Hub]]:
    config: dict[str, Any] = {"http": "127.0.0.1:0", "groups": {"max_attempts": ATTEMPTS, "delay": 0.05}}
    config["web"] = {"origins": [f"http://127.0.0.1:{proxy.getsockname()[1]}"]}
    config["topics"] = {"carriers": {"news": "gossip"}}
    async with AsyncExitStack() as stack:
        if size > 1:
            config["store"] = {"engine": stack.enter_context(RedisServer(folder / "redis", *DURABLE)).url}
        hubs = [await stack.enter_async_context(a_hub(name="hub0", data=folder / "hub0", **config))]
        for number in range(1, size):
            async with connect(hubs[0].ticket, secret=keys.load(keys.admin_key_path(folder / "hub0"))) as admin:
                invite = (await admin.call("hub.invite", {"scopes": ["realm"]}))["ticket"]
            name = f"hub{number}"
            hubs.append(await stack.enter_async_context(a_hub(name=name, data=folder / name, join=invite, **config)))
        yield hubs


@asynccontextmanager
async def distant(hub: Hub, proxy: socket.socket) -> AsyncIterator[str]:
    """Yield the URL of a proxy to a hub's WebSocket that delays all bytes by DELAY."""
    loop = asyncio.get_running_loop()

    async def carry(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while data := await source.read(65536):
                loop.call_later(DELAY, lambda data=data: sink.is_closing() or sink.write(data))
        sink.close()

    async def join(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers, requests = await asyncio.open_connection("127.0.0.1", urlsplit(hub.url).port)
        await asyncio.gather(carry(reader, requests), carry(answers, writer))

    async with (
        asyncio.TaskGroup() as group,
        await asyncio.start_server(lambda *ends: group.create_task(join(*ends)), sock=proxy),
    ):
        yield f"ws://127.0.0.1:{proxy.getsockname()[1]}/ws"


class Workload:
    """Spokes spread over the hubs, and the ledger of what they saw."""

    def __init__(self, hubs: list[Hub], stack: AsyncExitStack) -> None:
        self._hubs, self._stack = hubs, stack
        self.spokes: Counter[str] = Counter()
        self.published: Counter[str] = Counter()
        self.received: Counter[str] = Counter()
        self.jobs: Counter[str] = Counter()
        self.codes: Counter[str] = Counter()
        self.slowest = 0.0

    async def _connect(self, address: str) -> Spoke:
        self.spokes["websocket" if address.startswith("ws:") else "iroh"] += 1
        return await self._stack.enter_async_context(connect(address, options=THROUGH_THE_HUB, timeout=TIMEOUT))

    async def _read(self, address: str, topic: str, handler: Any, **options: Any) -> None:
        events = await self._stack.enter_async_context((await self._connect(address)).subscribe(topic, **options))
        await events.settle(TIMEOUT)
        self._stack.callback(
            asyncio.create_task(events.handle(handler) if "group" in options else handler(events)).cancel
        )

    async def _note(self, events: AsyncIterator[Event]) -> None:
        async for event in events:
            self.received[event.topic] += 1
            self.slowest = max(self.slowest, time.time() - event.detail["sent"])

    async def _work(self, event: Event) -> None:
        """Finish a job. Every fifth fails once, and every twentieth always."""
        self.received[event.topic] += 1
        number = event.detail["number"]
        if number % 20 == 0 or (number % 5 == 0 and not event.tries):
            self.jobs["dead" if event.tries + 1 == ATTEMPTS else "retried"] += 1
            raise Retry
        self.jobs["acknowledged"] += 1

    async def prepare(self, proxy: socket.socket) -> None:
        first, last = self._hubs[0], self._hubs[-1]
        far = await self._stack.enter_async_context(distant(first, proxy))
        async with asyncio.TaskGroup() as group:
            for topic, count in SUBSCRIBERS.items():
                for hub in islice(cycle(self._hubs), count):
                    address = {"web": hub.url, "far": far}.get(topic, hub.ticket)
                    group.create_task(self._read(address, topic, self._note))
        # A slot for each job, because a pause would return prefetched jobs, which are then delivered again.
        for hub in (first, last):
            await self._read(hub.ticket, "jobs", self._work, group="workers", concurrency=EVENTS["jobs"])
        self._publisher, self._browser = await self._connect(first.ticket), await self._connect(last.url)
        async with self._publisher.subscribe("idle", group="absent") as events:
            await events.settle(TIMEOUT)

        async def works() -> None: ...

        async def fails() -> None:
            raise RuntimeError("out of stock")

        service = serving(first.ticket, "service", options=THROUGH_THE_HUB, works=works, fails=fails)
        await self._stack.enter_async_context(service)
        self.spokes["iroh"] += 1

    async def _publish(self, topic: str) -> None:
        spoke, number = self._browser if topic == "web" else self._publisher, self.published[topic] + 1
        await spoke.publish(topic, {"number": number, "sent": time.time(), "padding": "x" * SIZE})
        self.published[topic] = number

    def _gossip_subscribers(self) -> float:
        return sum(MetricValues(hub)("topic_subscribers", topic="news", carrier="gossip") for hub in self._hubs)

    async def run(self) -> None:
        async with asyncio.timeout(TIMEOUT):  # events go by stream until the swarm has formed
            while self._gossip_subscribers() < SUBSCRIBERS["news"]:
                await self._publish("news")
                await asyncio.sleep(0.25)
        for topic, count in EVENTS.items():
            for _ in range(count):
                await self._publish(topic)
                await asyncio.sleep(0.005)
        for operation, count in CALLS.items():
            for _ in range(count):
                try:
                    await self._publisher.call(operation)
                    self.codes["OK"] += 1
                except CallError as error:
                    self.codes[error.code] += 1
        await until(lambda: all(self.received[one] == self.published[one] * SUBSCRIBERS[one] for one in SUBSCRIBERS))
        await until(lambda: self.jobs["acknowledged"] + self.jobs["dead"] == EVENTS["jobs"])


Figure = tuple[str, float, float, float]
"""A figure's description, its value on the dashboard, and the lowest and highest value that the ledger allows."""


def figures(shown: Reader, ledger: Workload, hubs: int) -> Iterator[Figure]:
    # rate() extrapolates from its first and last sample to the whole window.
    times = f"timestamp(broker_connects_total)[{shown.span}s:1s]"
    [(_, sampled)] = shown.query(f"min(max_over_time({times}) - min_over_time({times}))")
    stretch = shown.span / max(sampled - 2, 1)

    def level(title: str, line: str, low: float, high: float | None = None, **chosen: str) -> Figure:
        return f"{title}: {line} {chosen}", shown.value(title, line, **chosen), low, low if high is None else high

    def area(title: str, line: str, low: float, high: float | None = None, **chosen: str) -> Figure:
        """A graph of a rate, integrated over the run."""
        name, rate, low, high = level(title, line, low, high, **chosen)
        return name, rate * shown.span, low - abs(low) / 1000, max(high, high * stretch)

    for title, count in {"Targets down": 0, "Slow consumers": 0}.items():
        yield level(title, "", count)
    yield level("Hubs", "Up", hubs)
    yield level("Hubs", "Spokes", ledger.spokes.total())
    yield level("Spokes connected", "", ledger.spokes.total())
    if hubs > 1:
        yield level("Peer hubs", "", hubs * (hubs - 1))
    by_path = shown.lines("Spokes by path")
    for transport, count in ledger.spokes.items():
        yield f"Spokes by path: {transport}", sum(v for k, v in by_path.items() if transport in k), count, count

    published = ledger.published.total() + ledger.jobs["dead"]  # a dead letter is an event too
    yield level("Published", "", published)
    yield level("Events lost", "", 0)
    # The series of dead letters begins with the first one, and rate() does not count a series' first sample.
    yield area("Events published", "", ledger.published.total(), published)
    yield area("Deliveries dropped and lost", "", 0)
    # On a busy machine, a subscriber can ask for a repair of an event that is still on its way by gossip.
    repaired = shown.value("Repaired", topic="news") * shown.span
    for topic, count in ledger.published.items():
        received = ledger.received[topic]
        yield level("Published", "", count, topic=topic)
        yield area("Published by topic", topic, count)
        yield area("Bytes published by topic", topic, count * SIZE, count * SIZE * OVERHEAD)
        most = received + (repaired if topic == "news" else 0)
        yield level("Delivered", "", received, most, topic=topic)
        yield area("Deliveries", "", received, most, topic=topic)
        yield area("Delivered by topic", topic, received, most)
    for topic, count in SUBSCRIBERS.items():
        size = ledger.received[topic] * SIZE
        yield level("Subscribers by carrier", "", count, topic=topic)
        yield area("Bytes received by subscribers", "", size, size * OVERHEAD, topic=topic)

    # Subscribers by WebSocket report too. A topic with one subscriber is no broadcast.
    covered = {row["Topic"]: row for row in shown.rows("Who has the newest event")}
    yield "broadcasts", len(covered), 3, 3
    for topic in ("orders", "news", "web"):
        for heading, count in {"Received by": SUBSCRIBERS[topic], "of": SUBSCRIBERS[topic], "Missing": 0}.items():
            yield f"{topic}: {heading}", covered.get(topic, {}).get(heading, math.nan), count, count

    # The histogram tells only the bucket, and the next bound is at most five times as high.
    for title in ("Latency", "Delivery latency"):
        yield level(title, "p50", 0.25, max(0.5, 2.5 * ledger.slowest * (ledger.slowest > 0.5)), topic="far")
        yield level(title, "p99", 1e-6, 5 * ledger.slowest, topic="orders|news|web")

    # Streams would have cost the hubs every byte of the broadcast. The Rust extension counts what gossip cost them.
    least = max(EVENTS["news"] * SUBSCRIBERS["news"] * 0.9 - repaired, 0) * SIZE
    most = ledger.received["news"] * SIZE * OVERHEAD
    cost = shown.value("Gossip bytes", "out") * shown.span
    yield area("Gossip savings", "sent by hubs", cost / stretch * 0.8 - CONTROL_BYTES, cost)
    yield area("Gossip savings", "delivered by gossip", least, most, topic="news")
    cost = shown.value("Gossip savings", "sent by hubs", topic="news") * shown.span
    yield level("Saved by gossip", "", least - cost, most - cost / stretch, topic="news")
    yield area("Saved by topic", "news", least - cost, most - cost / stretch)
    yield level("Subscribers by carrier", "gossip", SUBSCRIBERS["news"], topic="news")

    web_in, web_out = ledger.published["web"], ledger.received["web"] + ledger.received["far"]
    for direction, count in (("in", web_in), ("out", web_out)):
        yield area("Bytes by transport", f"websocket {direction}", count * SIZE, count * SIZE * 1.5)
        yield area("Frames by transport", f"websocket {direction}", count, count * 2 + 10 * shown.span)
    yield area("Bytes by transport", "iroh in", (ledger.published.total() - web_in) * SIZE, math.inf)

    yield level("Events waiting", "", ledger.published["idle"])
    yield level("Waiting by group", "absent", ledger.published["idle"])
    yield level("Waiting by group", "workers", 0)
    yield level("Events in progress", "", 0)
    yield level("Oldest event", "", 1e-3, shown.span)
    yield level("Groups without members", "", 1)
    yield level("Members and events in progress", "workers members", 2)
    yield level("Acknowledged", "", ledger.jobs["acknowledged"])
    yield level("Dead letters", "", ledger.jobs["dead"])
    yield level("Unhandled dead letters", "workers", ledger.jobs["dead"])
    yield area("Group throughput", "workers delivered", ledger.received["jobs"])
    yield area("Group throughput", "workers acknowledged", ledger.jobs["acknowledged"])
    yield area("Retries, dead letters and losses", "workers retried", ledger.jobs["retried"])
    yield area("Retries, dead letters and losses", "workers dead letters", ledger.jobs["dead"])
    yield area("Retries, dead letters and losses", "workers lost", 0)
    yield level("Stored bytes", "hub0", published * SIZE, published * SIZE * OVERHEAD)
    yield area("Store errors", "", 0)

    yield level("Calls failed", "", ledger.codes.total() - ledger.codes["OK"])
    for code, count in ledger.codes.items():
        yield area("Calls by code", code, count, operation="|".join(CALLS))
    for operation, count in CALLS.items():
        yield area("Calls by operation", operation, count)
    yield level("Call latency", "p50", 1e-6, shown.span, operation="works")


@pytest.mark.parametrize("size", [1, 2], ids=["one hub", "two hubs"])
async def test_every_figure_agrees_with_the_ledger(tmp_path: Path, size: int) -> None:
    async with AsyncExitStack() as stack:
        proxy = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        hubs = await stack.enter_async_context(cluster(tmp_path, size, proxy))
        targets = [(urlsplit(hub.url).netloc, {"job": "bus", "instance": f"hub{n}"}) for n, hub in enumerate(hubs)]
        prometheus = stack.enter_context(run_prometheus(tmp_path / "prometheus", targets))
        ledger = Workload(hubs, stack)
        await ledger.prepare(proxy)
        prepared = time.time()
        scraped = f"count(timestamp(broker_connects_total) > {prepared})"
        await asyncio.to_thread(prometheus.wait_until, scraped, size)
        start = math.ceil(time.time())
        await asyncio.to_thread(prometheus.wait_until, f"count(timestamp(broker_connects_total) > {start})", size)
        await ledger.run()

        wrong: list[str] = []

        def disagreements() -> list[str]:
            wrong[:] = (
                f"{name}: expected {low:g} to {high:g}, seen {value:g}"
                for name, value, low, high in figures(Reader(prometheus, start), ledger, size)
                if not low <= value <= high
            )
            return wrong

        try:
            await eventually(disagreements, [])
        except AssertionError:
            if not wrong:
                raise
    # Inside the block, the proxy's task group would hide this message in an exception group.
    assert not wrong, "; ".join(wrong)
