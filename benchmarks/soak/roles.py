"""The processes of the soak. Each answers a request with a sample of its memory and what it did since the last.

The clients keep no history, so that all growth in their memory is the package's.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from benchmarks.processes import WorkerIO
from benchmarks.soak.fill import fill_publishers, fill_receipts, fill_retained, fill_sequences
from benchmarks.soak.memory import measure_memory
from broker import Event, Spoke, connect, keys
from broker.admin import Admin

__all__ = ["fillers", "hub", "residents", "visitors"]

STEP_TIMEOUT = 60.0
BATCH_EVENTS = 10
SWARM_RESIDENTS = 3
DEVICES = 100
"""The identities with which visitors return. One visitor in NEW_IDENTITY has a NodeId that the hub has never seen."""
NEW_IDENTITY = 8
PADDING = "x" * 200
LIMITS = {
    "max_topics": 400,
    "ring_events": 256,
    "retention": {">": {"events": 500}, "jobs.>": {"events": 500, "until_acked": True}},
}
"""Limits that the soak reaches in its first minutes. Under the defaults, the hub would rightly grow for days."""


class Activity:
    """Repeats the steps of one client process, and records their events until the next sample."""

    def __init__(self, tasks: asyncio.TaskGroup) -> None:
        self._tasks = tasks
        self._loops: list[asyncio.Task[None]] = []
        self._running: list[asyncio.Lock] = []
        """For each loop, a lock that is held during a step."""
        self._stopping = False
        self._failures: list[str] = []
        self.steps = Counter[str]()
        self.acknowledged: list[str] = []
        self.received: list[str] = []

    def repeat(self, name: str, interval: float, step: Callable[[int], Awaitable[None]]) -> None:
        """Call ``step`` with 0, 1, 2, ..., at most once in ``interval`` seconds, and count the calls as ``name``."""
        self._running.append(running := asyncio.Lock())

        async def loop() -> None:
            for number in itertools.count():
                if self._stopping:
                    return
                due = time.monotonic() + interval
                try:
                    async with running, asyncio.timeout(STEP_TIMEOUT):
                        await step(number)
                    self.steps[name] += 1
                except Exception as error:  # it fails the run at the end, which still gives a result for memory
                    self._failures.append(f"{name}, step {number}: {error!r}")
                await asyncio.sleep(due - time.monotonic())

        self._loops.append(self._tasks.create_task(loop()))

    async def publish(self, spoke: Spoke, topic: str, id: str) -> None:
        await spoke.publish(topic, {"id": id, "padding": PADDING}, confirm=True)
        self.acknowledged.append(id)

    async def on_event(self, event: Event) -> None:
        self.received.append(event.detail["id"])

    async def on_request(self, request: dict[str, Any]) -> dict[str, Any]:
        if request["stop"]:
            self._stopping = True
            await asyncio.gather(*self._loops)
        report = {"steps": dict(self.steps), "acknowledged": self.acknowledged, "received": self.received}
        report["failures"] = self._failures
        self.acknowledged, self.received, self._failures = [], [], []
        async with AsyncExitStack() as paused:  # a visitor's endpoint alone has 3.5 MiB
            for running in self._running:
                await paused.enter_async_context(running)
            return report | measure_memory(request["types"])


async def hub(job: dict[str, Any], lines: WorkerIO) -> None:
    from broker import Hub, HubConfig  # only this process loads the hub

    async def on_request(request: dict[str, Any]) -> dict[str, Any]:
        return measure_memory(request["types"])

    limits = {"topics": LIMITS, "web": {"connections_per_address": 10_000}}  # the fillers are all on loopback
    config = HubConfig.model_validate({"open": True, "http": "127.0.0.1:0", "data": job["data"]} | limits)
    async with Hub(config) as running:
        await lines.serve(on_request, ticket=str(running.ticket), url=running.url)


async def _expect_batch(events: Any) -> None:
    numbers = [(await anext(events)).detail for _ in range(BATCH_EVENTS)]
    if numbers != list(range(BATCH_EVENTS)):
        raise RuntimeError(f"a subscriber received {numbers} instead of 0 to {BATCH_EVENTS - 1}")


async def fillers(job: dict[str, Any], lines: WorkerIO) -> None:
    """Fill the hub's tables that need many spokes. This process ends before the churn, so its memory does not count."""
    async with asyncio.TaskGroup() as tasks:
        activity = Activity(tasks)
        await fill_receipts(job["url"], job["fill"])
        await fill_publishers(job["url"], "jobs.resize", activity.publish, job["fill"])
        lines.send({"acknowledged": activity.acknowledged})


async def residents(job: dict[str, Any], lines: WorkerIO) -> None:
    """Run spokes that stay connected while their topics, consumer groups and swarms come and go."""
    async with AsyncExitStack() as stack:
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        activity = Activity(tasks)
        secret = keys.load(Path(job["data"]) / "admin.key")
        publisher = await stack.enter_async_context(connect(job["ticket"], secret=secret))
        members = [await stack.enter_async_context(connect(job["ticket"])) for _ in range(SWARM_RESIDENTS)]

        service = Spoke("service")
        service.on("orders.>")(activity.on_event)
        service.on("jobs.*", group="workers", since="start", concurrency=4)(activity.on_event)

        @service.operation("echo")
        async def echo(value: Any) -> Any:
            return value

        service.start(job["ticket"])
        stack.push_async_callback(service.close)
        await service.wait_connected()
        await publisher.call("echo", {"value": 0})

        async def use_topic(number: int) -> None:
            await activity.publish(publisher, f"orders.resident.{number}", f"order resident {number}")
            await publisher.publish("news", PADDING)

        async def use_group(number: int) -> None:
            topic, group = f"batch.{number}", f"batch-{number}"
            async with members[number % len(members)].subscribe(topic, group=group, since="start") as events:
                await events.settle()
                for n in range(BATCH_EVENTS):
                    await publisher.publish(topic, n, key="batch")
                await _expect_batch(events)
            await Admin(publisher).delete_group(group)
            await Admin(publisher).purge(topic)

        async def use_swarm(number: int) -> None:
            topic = f"swarm.{number}"
            # At max_topics the hub evicts the topic with the fewest events, even if it has a swarm.
            for _ in range(3):
                await publisher.publish(topic, None, confirm=True)
            async with connect(job["ticket"]) as guest, AsyncExitStack() as swarm:
                subscriptions = [
                    await swarm.enter_async_context(spoke.subscribe(topic, carrier="gossip"))
                    for spoke in (*members, guest)
                ]
                for events in subscriptions:
                    await events.settle()
                for n in range(BATCH_EVENTS):
                    await publisher.publish(topic, n, carrier="gossip" if number % 2 else "auto")
                    await asyncio.sleep(0.1)
                for events in subscriptions:
                    await _expect_batch(events)
                activity.steps["swarms that formed"] += guest.gossip_counts().get("neighbours", 0) > 0
            await Admin(publisher).purge(topic)

        await fill_sequences(publisher, activity.publish, job["fill"])
        await fill_retained(publisher, "news", PADDING, job["fill"])
        activity.repeat("topics", 0.2, use_topic)
        activity.repeat("groups", 1.0, use_group)
        activity.repeat("gossip topics", 3.0, use_swarm)
        await lines.serve(activity.on_request)


async def visitors(job: dict[str, Any], lines: WorkerIO) -> None:
    """Run spokes that connect, do a little of everything, and leave."""
    async with asyncio.TaskGroup() as tasks:
        activity = Activity(tasks)

        def visit(transport: str, address: str) -> Callable[[int], Awaitable[None]]:
            async def step(number: int) -> None:
                name = f"{transport}-{number}"
                device = hashlib.sha256(f"{transport} {number % DEVICES}".encode()).digest()
                secret = device if number % NEW_IDENTITY else None
                async with (
                    connect(address, name=name, secret=secret, presence=number % 4 == 0) as spoke,
                    spoke.subscribe("news", since="last") as news,
                    spoke.subscribe("jobs.*", group="workers", since="start") as jobs,
                ):
                    working = tasks.create_task(jobs.handle(activity.on_event))
                    await activity.publish(spoke, f"orders.visitor.{name}", f"order {name}")
                    await activity.publish(spoke, "jobs.resize", f"job {name}")
                    if (answer := await spoke.call("echo", {"value": name})) != name:
                        raise RuntimeError(f"the call returned {answer!r} instead of {name!r}")
                    await anext(news)
                    working.cancel()

            return step

        activity.repeat("iroh clients", 0.7, visit("iroh", job["ticket"]))
        activity.repeat("WebSocket clients", 0.7, visit("websocket", job["url"]))
        await lines.serve(activity.on_request)
