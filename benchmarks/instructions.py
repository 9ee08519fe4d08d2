"""Counts the CPU instructions of one call, delivery and handled event with callgrind.

The hub and the spokes share one process and one thread, over real connections, so that the batches vary little
between runs. Instructions in the kernel are not counted. ``python -m benchmarks.instructions`` is that process.
"""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

import broker
from benchmarks.load import call_value, event_value
from benchmarks.processes import KILL_WITH_PARENT
from benchmarks.table import SummaryRow, format_ratio
from broker.config import HubConfig, LimitsConfig, TopicsConfig
from broker.runtime.clock import SystemClock, Timer
from broker.spoke import SpokeOptions

__all__ = ["count_instructions", "summary_rows"]

RECORDED: Final = {
    "call": 292_000,
    "call in a task": 329_000,
    "delivery": 35_500,
    "handled event": 38_500,
    "handled event that waits": 54_600,
    "job": 372_000,
}
"""The instruction counts in README.md, measured with CPython 3.11.7 on x86-64. Update both together."""
IN_FLIGHT, SUBSCRIBERS, TURNS = 64, 10, 20
SENT: Final = TURNS * IN_FLIGHT
REPETITIONS: Final = {
    "call": SENT,
    "call in a task": SENT,
    "delivery": SENT * SUBSCRIBERS,
    "handled event": SENT * SUBSCRIBERS,
    "handled event that waits": SENT * SUBSCRIBERS,
    "job": SENT,
}
"""How often each workload repeats its unit, in the order in which the workloads run."""
TIMEOUT: Final = 300.0
"""The timeout of every step, in seconds. Under callgrind everything takes about fifty times as long."""


class _SlowClock(SystemClock):
    """A clock that slows a subscriber's time as much as callgrind slows its work.

    Without it, the subscriber's periodic reports would be counted fifty times too often.
    """

    monotonic = staticmethod(lambda: time.monotonic() / 50)

    def call_later(self, delay: float, action: Callable[..., object], /, *args: Any) -> Timer:
        return super().call_later(delay * 50, action, *args)


def count_instructions(directory: Path) -> Iterator[dict[str, Any]]:
    """Run this module under callgrind, and yield the instruction count of each workload's unit."""
    out = directory / "callgrind"
    valgrind = ["valgrind", "--quiet", "--tool=callgrind", "--instr-atstart=no", f"--callgrind-out-file={out}"]
    environment = {**os.environ, "PYTHONHASHSEED": "0"}
    subprocess.run(
        [*KILL_WITH_PARENT, *valgrind, sys.executable, "-m", __name__], env=environment, check=True, timeout=3 * TIMEOUT
    )
    for dump, (of, repetitions) in enumerate(REPETITIONS.items(), 1):
        (total,) = re.findall(r"^totals: (\d+)", Path(f"{out}.{dump}").read_text(), re.MULTILINE)
        count = int(total) // repetitions
        yield {"figure": "instructions", "system": "driven", "of": of, "count": count, "load": os.getloadavg()}


def summary_rows(figures: list[dict[str, Any]]) -> Iterator[SummaryRow]:
    """Yield rows of the summary table that compare the instruction counts with the recorded ones."""
    for one in figures:
        if one["figure"] == "instructions":
            count, recorded = one["count"], RECORDED[one["of"]]
            name = f"instructions per {one['of']}, hub and spokes together"
            yield SummaryRow(name, f"{count:,}", f"{recorded:,} (recorded)", format_ratio(count, recorded))


def _callgrind(option: str) -> None:
    subprocess.run(["callgrind_control", option, str(os.getpid())], check=True, capture_output=True, timeout=TIMEOUT)


async def _run_counted(work: Callable[[], Awaitable[None]]) -> None:
    await work()  # warm up, so that the interpreter has specialised the bytecode
    _callgrind("--instr=on")
    await work()
    _callgrind("--dump")
    _callgrind("--instr=off")


async def _count_calls(caller: broker.Spoke, provider: broker.Spoke) -> None:
    async def echo(value: Any, call: Any) -> Any:
        return value

    async def echo_in_task(value: Any, call: Any) -> Any:
        return await echo(value, call)

    async def call_repeatedly(operation: str, value: Any) -> None:
        for _ in range(TURNS):
            await caller.call(operation, value)

    async def calls(operation: str) -> None:
        await asyncio.gather(*(call_repeatedly(operation, call_value()) for _ in range(IN_FLIGHT)))

    for operation, handler in (("echo", echo), ("task", echo_in_task)):
        provider.offer(operation, handler, kind="query")
        await asyncio.sleep(0)
        await provider.call("hub.topics")
        await _run_counted(partial(calls, operation))


async def _count_deliveries(publisher: broker.Spoke, readers: list[broker.Spoke]) -> None:
    async def deliveries() -> None:
        for _ in range(TURNS):
            for number in range(IN_FLIGHT):
                await publisher.publish("news", event_value(number))
            for subscription in subscriptions:
                for _ in range(IN_FLIGHT):
                    await anext(subscription)

    async with AsyncExitStack() as stack:
        subscriptions = [await stack.enter_async_context(spoke.subscribe("news")) for spoke in readers]
        for spoke in readers:
            await spoke.call("hub.topics")
        await _run_counted(deliveries)


async def _count_handlers(
    publisher: broker.Spoke, workers: list[broker.Spoke], topic: str, *, waits: bool = False, **options: Any
) -> None:
    """Count the events of ``topic`` with a handler that does nothing on each of ``workers``."""
    left, finished = 0, asyncio.Event()

    async def handle(event: broker.Event) -> None:
        nonlocal left
        if waits:
            await asyncio.sleep(0)
        left -= 1
        if not left:
            finished.set()

    async def events() -> None:
        nonlocal left
        for _ in range(TURNS):
            left = IN_FLIGHT * len(workers)
            finished.clear()
            for number in range(IN_FLIGHT):
                await publisher.publish(topic, event_value(number))
            await finished.wait()

    for spoke in workers:
        spoke.on(topic, **options)(handle)
        await asyncio.sleep(0)
        await spoke.call("hub.topics")
    await _run_counted(events)


async def _main() -> None:
    limits, options = LimitsConfig(idle_timeout=TIMEOUT), SpokeOptions(idle_timeout=TIMEOUT, direct=False)
    config = HubConfig(open=True, http="", limits=limits, topics=TopicsConfig(carrier="stream"))
    async with broker.Hub(config) as hub, AsyncExitStack() as stack:

        async def connect(clock: SystemClock) -> broker.Spoke:
            spoke = broker.Spoke(options=options, clock=clock)
            spoke.start(hub.ticket)
            stack.push_async_callback(spoke.close)
            await spoke.wait_connected(TIMEOUT)
            return spoke

        sender = await connect(SystemClock())
        await _count_calls(sender, await connect(SystemClock()))
        readers = [await connect(_SlowClock()) for _ in range(SUBSCRIBERS)]
        await _count_deliveries(sender, readers)
        await _count_handlers(sender, readers, "fast")
        await _count_handlers(sender, readers, "slow", waits=True)
        await _count_handlers(sender, readers[:1], "jobs", group="workers", concurrency=IN_FLIGHT)


if __name__ == "__main__":
    broker.run(_main())
