"""Measures what the coverage of broadcasts adds to the CPU time of a hub's event loop.

    python -m benchmarks.coverage --spokes 1000 --topics 20

Real spokes in two processes subscribe to all topics, over WebSocket so that they leave the processors to the hub. One
event is published on each topic, and again after one process has been killed. Scrapes with and without the coverage
metrics take turns. The hub runs in this process.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from statistics import median
from tempfile import TemporaryDirectory

import orjson

from broker import Hub, HubConfig, connect, run
from broker.hub.reports.coverage import SAVE_INTERVAL
from broker.monitoring.exposition import encode

SCRAPES, SCRAPE_PAUSE = 60, 0.25
AT_ONCE = 20
SCRAPE_INTERVAL = 15.0
TIMEOUT = 180.0


class Meter:
    """Times a hub's scrapes, and the timers that update and save its coverage."""

    def __init__(self, hub: Hub) -> None:
        self._registry, self._coverage = hub.router.metrics.registry, hub.router.coverage
        self.updating = 0.0
        for component in (self._coverage, hub.router.receipts):  # the latter saves the subscribers
            component.tick = partial(self._timed, component.tick)  # type: ignore[method-assign]

    def _timed(self, tick: Callable[[float], None], now: float) -> None:
        began = time.thread_time()
        tick(now)
        self.updating += time.thread_time() - began

    async def _scrape(self) -> float:
        await asyncio.sleep(SCRAPE_PAUSE)
        began = time.thread_time()
        encode(self._registry, openmetrics=True)
        return time.thread_time() - began

    def count(self, status: str) -> int:
        """Return the subscribers with a status, summed over the topics."""
        return sum(one.counts[status] for one in self._coverage.topics().values())

    async def scrapes(self) -> dict[str, float]:
        """Return the milliseconds of a scrape without and with coverage, and of the updates between two scrapes."""
        began, self.updating, pairs = time.monotonic(), 0.0, []
        for _ in range(SCRAPES):
            self._registry.unregister(self._coverage)
            without = await self._scrape()
            self._registry.register(self._coverage)
            pairs.append((without, await self._scrape()))
        before, after = (median(times) * 1e3 for times in zip(*pairs, strict=True))
        idle = self.updating * 1e3 * SCRAPE_INTERVAL / (time.monotonic() - began)
        return {"scrape_without_ms": before, "scrape_ms": after, "ratio": after / before, "quiet_updates_ms": idle}


async def subscribe(url: str, count: int) -> None:
    """Run spokes that subscribe until the process is killed."""
    async with AsyncExitStack() as stack:

        async def join() -> None:
            spoke = await stack.enter_async_context(connect(url, timeout=TIMEOUT))
            await stack.enter_async_context(spoke.subscribe("fleet.*"))

        for start in range(0, count, AT_ONCE):
            await asyncio.gather(*(join() for _ in range(min(AT_ONCE, count - start))))
        await asyncio.Event().wait()


async def measure(spokes: int, topics: int, data: str) -> None:
    """Print one line of JSON for the healthy fleet, and one for the fleet that is half dead."""
    half = spokes // 2
    web = {"connections_per_address": spokes}
    config = HubConfig.model_validate({"open": True, "http": "127.0.0.1:0", "data": data, "web": web})
    async with Hub(config) as hub, connect(hub.ticket) as publisher, AsyncExitStack() as stack:
        url = f"ws://{hub.http_address}/ws"
        command = sys.executable, "-m", "benchmarks.coverage", "--spokes", str(half), "--subscribe-at", url
        meter, children = Meter(hub), []
        for _ in range(2):
            children.append(child := await asyncio.create_subprocess_exec(*command))
            stack.push_async_callback(_kill, child)
        subscriptions = hub.router.subscriptions
        await _until(lambda: len(subscriptions) == 2 * half)
        for fleet, status, count in (("healthy", "received", 2 * half), ("half dead", "offline", half)):
            began, meter.updating = time.thread_time(), 0.0
            for number in range(topics):
                await publisher.publish(f"fleet.{number}")
            await _until(lambda: (len(subscriptions), meter.count(status)) == (count, count * topics))  # noqa: B023
            await asyncio.sleep(SAVE_INTERVAL + 5)
            costs = {"broadcast_ms": (time.thread_time() - began) * 1e3, "its_updates_ms": meter.updating * 1e3}
            row = {name: round(value, 2) for name, value in (await meter.scrapes() | costs).items()}
            sys.stdout.write(orjson.dumps({"fleet": fleet, **row}).decode() + "\n")
            await _kill(children[0])


async def _until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(TIMEOUT):
        while not condition():  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(0.5)


async def _kill(process: asyncio.subprocess.Process) -> None:
    if process.returncode is None:
        process.kill()
    await process.wait()


def main() -> None:
    parser = argparse.ArgumentParser(description="Print what the coverage of broadcasts costs a hub.")
    parser.add_argument("--spokes", type=int, default=1_000, help="the number of subscribers, from 4 to 10,000")
    parser.add_argument("--topics", type=int, default=1, help="the number of broadcast topics, from 1 to 20")
    parser.add_argument("--subscribe-at", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.subscribe_at:
        run(subscribe(given.subscribe_at, given.spokes))
    elif 4 <= given.spokes <= 10_000 and 1 <= given.topics <= 20:
        with TemporaryDirectory() as data:
            run(measure(given.spokes, given.topics, data))
    else:
        parser.error(f"--spokes {given.spokes} or --topics {given.topics} is out of range; see --help")


if __name__ == "__main__":
    main()
