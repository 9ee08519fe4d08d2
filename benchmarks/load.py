"""The workload that every system gets, and the code that times and counts it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

import orjson

__all__ = ["COUNT_STEP", "QUIET_SECONDS", "Counter", "call_value", "event_value", "measure_calls", "publish_all"]

WARM_UP_CALLS = 200
YIELD_EVENTS = 64
COUNT_STEP = 500
"""Subscribers report their deliveries in steps of this size. The events of a run must be a multiple of it."""
QUIET_SECONDS = 10.0

Call = Callable[[Any], Awaitable[Any]]


def call_value(size: int = 200) -> dict[str, str]:
    """Return a call input whose JSON has ``size`` bytes."""
    return {"x": "x" * (size - len(orjson.dumps({"x": ""})))}


def event_value(number: int, size: int = 256) -> dict[str, Any]:
    """Return an event payload that contains ``number`` and whose JSON has about ``size`` bytes."""
    return {"n": number, "x": "x" * (size - 13 - len(str(number)))}


async def measure_calls(call: Call, request: dict[str, Any]) -> dict[str, Any]:
    """Make ``request["calls"]`` calls, ``request["inflight"]`` at a time, and return their rate and latency.

    ``call`` must return the decoded response.
    """
    value, seconds = call_value(), list[float]()
    clock = time.perf_counter

    async def caller(left: Any) -> None:
        for _ in left:
            began = clock()
            answer = await call(value)
            seconds.append(clock() - began)
            if answer != value:
                raise RuntimeError(f"the echo call returned a different value: {answer!r}")

    async def run_calls(count: int) -> float:
        left = iter(range(count))
        began = clock()
        async with asyncio.TaskGroup() as group:
            for _ in range(request["inflight"]):
                group.create_task(caller(left))
        return clock() - began

    await run_calls(WARM_UP_CALLS)
    seconds.clear()
    total = await run_calls(request["calls"])
    ordered = sorted(seconds)
    return {
        "per_second": request["calls"] / total,
        "p50_us": ordered[len(ordered) // 2] * 1e6,
        "p99_us": ordered[len(ordered) * 99 // 100] * 1e6,
    }


async def publish_all(
    publish: Callable[[dict[str, Any]], Awaitable[Any]], flush: Callable[[], Awaitable[Any]], request: dict[str, Any]
) -> dict[str, Any]:
    """Publish ``request["events"]`` events at full speed, or ``burst`` of them every ``pause`` seconds."""
    began = time.perf_counter()
    burst, pause = request.get("burst", YIELD_EVENTS), request.get("pause", 0)
    for number in range(request["events"]):
        await publish(event_value(number, request["size"]))
        if number % burst == burst - 1:
            await asyncio.sleep(pause)
    await flush()
    return {"began": began, "ended": time.perf_counter()}


class Counter:
    """Counts the deliveries to the subscribers of one process.

    Each subscriber must receive the numbers 0, 1, 2, ... in a round, and adds any other to ``faults``.
    """

    def __init__(self) -> None:
        self.faults = 0
        self._left = 0
        self._done = asyncio.Event()
        self._received = 0
        self.ended = 0.0

    def begin(self, deliveries: int) -> None:
        self._left, self._received, self.faults = deliveries, 0, 0
        self._done.clear()

    def add(self, count: int) -> None:
        self._left -= count
        self._received += count
        if self._left <= 0:
            self.ended = time.perf_counter()
            self._done.set()

    async def result(self) -> dict[str, Any]:
        """Wait until all deliveries have arrived or none has for QUIET_SECONDS, and return the totals."""
        before = -1
        while not self._done.is_set() and before != self._received:
            before = self._received
            try:
                async with asyncio.timeout(QUIET_SECONDS):
                    await self._done.wait()
            except TimeoutError:
                self.ended = time.perf_counter()
        return {"received": self._received, "missing": self._left, "faults": self.faults, "ended": self.ended}
