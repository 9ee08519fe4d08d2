"""Instructions of the processor for one call and for one delivery, counted by callgrind: what a change costs, whatever
else the machine does.

Hub and spokes are one process on one thread, over real connections, so that batches are the same in every run. The
kernel's share is not counted. ``python -m benchmarks.instructions`` is that process.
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
from pathlib import Path
from typing import Any, Final

import broker
from benchmarks.load import call_value, event_value
from benchmarks.table import SummaryRow, format_ratio
from broker.config import HubConfig, LimitsConfig, TopicsConfig
from broker.runtime.clock import SystemClock, Timer
from broker.spoke import SpokeOptions

__all__ = ["count_instructions", "summary_rows"]

RECORDED: Final = {"call": 285_000, "delivery": 34_750}
"""The instruction counts in README.md, measured with CPython 3.11.7 on x86-64. Update both together."""
IN_FLIGHT, SUBSCRIBERS, TURNS = 64, 10, 20
TIMES: Final = {"call": TURNS * IN_FLIGHT, "delivery": TURNS * IN_FLIGHT * SUBSCRIBERS}
PATIENCE: Final = 300.0
"""Seconds: everything takes fifty times as long here."""


class _SlowClock(SystemClock):
    """Stretches a subscriber's time as callgrind stretches its work. Otherwise its periodic reports would count fifty
    times too often."""

    monotonic = staticmethod(lambda: time.monotonic() / 50)

    def call_later(self, delay: float, action: Callable[..., object], /, *args: Any) -> Timer:
        return super().call_later(delay * 50, action, *args)


def count_instructions(directory: Path) -> Iterator[dict[str, Any]]:
    """One figure for each of MOST."""
    out = directory / "callgrind"
    valgrind = ["valgrind", "--quiet", "--tool=callgrind", "--instr-atstart=no", f"--callgrind-out-file={out}"]
    same = {**os.environ, "PYTHONHASHSEED": "0"}
    subprocess.run([*valgrind, sys.executable, "-m", __name__], env=same, check=True, timeout=PATIENCE)
    for dump, (of, times) in enumerate(TIMES.items(), 1):
        (total,) = re.findall(r"^totals: (\d+)", Path(f"{out}.{dump}").read_text(), re.MULTILINE)
        count = int(total) // times
        yield {"figure": "instructions", "system": "driven", "of": of, "count": count, "load": os.getloadavg()}


def summary_rows(figures: list[dict[str, Any]]) -> Iterator[SummaryRow]:
    """Yield rows of the summary table that compare the instruction counts with the recorded ones."""
    for one in figures:
        if one["figure"] == "instructions":
            count, recorded = one["count"], RECORDED[one["of"]]
            name = f"instructions per {one['of']}, hub and spokes together"
            yield SummaryRow(name, f"{count:,}", f"{recorded:,} (recorded)", format_ratio(count, recorded))


def _callgrind(order: str) -> None:
    subprocess.run(["callgrind_control", order, str(os.getpid())], check=True, capture_output=True, timeout=PATIENCE)


async def _counted(work: Callable[[], Awaitable[None]]) -> None:
    await work()  # until the interpreter has specialised it
    _callgrind("--instr=on")
    await work()
    _callgrind("--dump")
    _callgrind("--instr=off")


async def _main() -> None:
    limits, options = LimitsConfig(idle_timeout=PATIENCE), SpokeOptions(idle_timeout=PATIENCE, direct=False)
    config = HubConfig(open=True, http="", limits=limits, topics=TopicsConfig(carrier="stream"))
    async with broker.Hub(config) as hub, AsyncExitStack() as stack:

        async def connect() -> broker.Spoke:
            return await stack.enter_async_context(broker.connect(hub.ticket, options=options, timeout=PATIENCE))

        async def echo(value: Any, call: Any) -> Any:
            return value

        async def ask(value: Any) -> None:
            for _ in range(TURNS):
                await asking.call("echo", value)

        async def calls() -> None:
            await asyncio.gather(*(ask(call_value()) for _ in range(IN_FLIGHT)))

        async def deliveries() -> None:
            for _ in range(TURNS):
                for number in range(IN_FLIGHT):
                    await asking.publish("news", event_value(number))
                for subscription in subscriptions:
                    for _ in range(IN_FLIGHT):
                        await anext(subscription)

        asking, answering = await connect(), await connect()
        answering.offer("echo", echo, kind="query")
        await answering.call("hub.topics")
        await _counted(calls)
        subscriptions = []
        for _ in range(SUBSCRIBERS):
            spoke = broker.Spoke(options=options, clock=_SlowClock())
            spoke.start(hub.ticket)
            stack.push_async_callback(spoke.close)
            await spoke.wait_connected(PATIENCE)
            subscriptions.append(await stack.enter_async_context(spoke.subscribe("news")))
            await spoke.call("hub.topics")
        await _counted(deliveries)


if __name__ == "__main__":
    broker.run(_main())
