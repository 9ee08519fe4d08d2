"""Measures what three hubs on one Redis cost, compared with one hub: CPU time per event, and memory in Redis.

Three publishers each have their own topics and one subscriber. They all use one hub, or each uses its own.
Run it with ``python -m benchmarks.cluster``; it needs redis-server.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import sys
import tempfile
import time
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import NamedTuple

import orjson
from redis.asyncio import Redis

from benchmarks.build import warn_of_development_build
from benchmarks.processes import READY_TIMEOUT, CpuMeter, Process
from broker import connect
from broker.protocol.ticket import Ticket

PUBLISHERS = 3
ROUNDS = 3
DETAIL = "x" * 200


class Load(NamedTuple):
    """The traffic of one publisher: ``batches`` of ``events`` each, ``pause`` seconds apart, on ``topics`` in turn."""

    batches: int
    events: int
    pause: float
    topics: int


LOADS = {
    "batches of 200 events": Load(200, 200, 0.02, 1),
    "single events on 300 topics": Load(1_000, 1, 0.003, 100),
}


class Cost(NamedTuple):
    """The result of one run. Microseconds of CPU time and bytes are per event."""

    events_per_second: float
    hubs_us: float
    redis_us: float
    redis_bytes: float


async def _start_redis(directory: Path, stack: AsyncExitStack) -> tuple[Process, str]:
    socket = directory / "redis.sock"
    command = ["redis-server", "--port", "0", "--unixsocket", str(socket), "--dir", str(directory)]
    command += ["--appendonly", "yes", "--appendfsync", "always"]
    process = await Process.start(*command, log=directory / "log", stdout=asyncio.subprocess.DEVNULL)
    stack.push_async_callback(process.stop)
    return process, f"unix://{socket}"


async def _start_hub(directory: Path, settings: dict[str, str], stack: AsyncExitStack) -> tuple[Process, str]:
    """Start a hub, and return it with a ticket that leads to no other hub."""
    command = [sys.executable, "-m", "broker", "hub", "--open", "--json", "--http", "off"]
    hub = await Process.start(
        *command, log=directory / "log", env=os.environ | settings, stdout=asyncio.subprocess.PIPE
    )
    stack.push_async_callback(hub.stop)
    assert hub.process.stdout is not None
    line = await asyncio.wait_for(hub.process.stdout.readline(), READY_TIMEOUT)
    return hub, replace(Ticket.decode(orjson.loads(line)["ticket"]), others=(), cluster=None).encode()


async def _publish_and_read(ticket: str, prefix: str, load: Load, ready: asyncio.Barrier) -> None:
    async with connect(ticket) as publisher, connect(ticket) as reader, reader.subscribe(f"{prefix}.*") as events:

        async def read() -> None:
            for _ in range(load.batches * load.events):
                await anext(events)

        await events.settle()
        await ready.wait()
        async with asyncio.timeout(READY_TIMEOUT), asyncio.TaskGroup() as tasks:
            tasks.create_task(read())
            for batch in range(load.batches):
                for _ in range(load.events):
                    await publisher.publish(f"{prefix}.{batch % load.topics}", DETAIL)
                await asyncio.sleep(load.pause)
            await publisher.flush(READY_TIMEOUT)
        if (verdict := await events.settle()) != "complete":
            raise SystemExit(f"the verdict of {prefix}.* is {verdict}")


async def measure(hub_count: int, load: Load) -> Cost:
    """Run a load on a new cluster."""
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        redis, url = await _start_redis(directory, stack)
        settings = {"BROKER_STORE_ENGINE": url, "BROKER_CLUSTER_SECRET": secrets.token_hex(32)}
        hubs = [await _start_hub(directory, settings, stack) for _ in range(hub_count)]
        await asyncio.sleep(2)  # the hubs' start-up work is not part of the result
        ready = asyncio.Barrier(PUBLISHERS + 1)
        async with asyncio.TaskGroup() as tasks:
            for n in range(PUBLISHERS):
                tasks.create_task(_publish_and_read(hubs[n % hub_count][1], f"p{n}", load, ready))
            await ready.wait()
            meters, started = [CpuMeter(one.pid) for one in (redis, *(hub for hub, _ in hubs))], time.monotonic()
        seconds, events = time.monotonic() - started, PUBLISHERS * load.batches * load.events
        redis_us, *hubs_us = (meter.lap()["all"] / events * 1e6 for meter in meters)
        client = await stack.enter_async_context(Redis.from_url(url))
        memory = sum([await client.memory_usage(key, samples=0) or 0 async for key in client.scan_iter()])
        return Cost(events / seconds, sum(hubs_us), redis_us, memory / events)


async def main() -> None:
    for name, load in LOADS.items():
        rounds = [[await measure(hub_count, load) for hub_count in (1, PUBLISHERS)] for _ in range(ROUNDS)]
        print(f"{name}: one hub, three hubs, ratio (medians of {ROUNDS} rounds)")
        for field in Cost._fields:
            one, three = (median(getattr(cost, field) for cost in costs) for costs in zip(*rounds, strict=True))
            print(f"  {field:18} {one:9.1f} {three:9.1f} {three / one:6.2f}", flush=True)


if __name__ == "__main__":
    warn_of_development_build()
    asyncio.run(main())
