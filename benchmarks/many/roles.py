"""The client processes: one publisher, and groups of subscribers. They reconnect and resume as any spoke does."""

from __future__ import annotations

import asyncio
import gc
import itertools
import logging
import math
import os
import time
from collections import Counter
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

from benchmarks.ordinary.client import random_text
from benchmarks.processes import WorkerIO
from broker import SpokeOptions, connect
from broker.spoke import Subscription

__all__ = ["publisher", "subscribers"]

TOPIC = "news"
NICE_STEP = 1.25
"""The factor by which one step of niceness lowers a process's weight in Linux's scheduler."""


async def publisher(job: dict[str, Any], io: WorkerIO) -> None:
    """Publish numbered events between the requests ``start`` and ``stop``. Every response has their times."""
    sent: list[float] = []
    running: list[asyncio.Task[None]] = []
    # It reconnects eagerly, so that its own backoff does not count as the subscribers'.
    async with connect(job["ticket"], options=SpokeOptions(backoff_most=0.2, dial_timeout=2)) as spoke:

        async def broadcast() -> None:
            for number in itertools.count():
                sent.append(time.monotonic())
                await spoke.publish(TOPIC, {"id": number, "text": random_text(number, 200)})
                await asyncio.sleep(sent[0] + len(sent) * job["interval"] - time.monotonic())

        async def on_request(request: dict[str, Any]) -> dict[str, Any]:
            if request["do"] == "start":
                running.append(asyncio.create_task(broadcast()))
            elif request["do"] == "stop":
                running.pop().cancel()
            return {"sent": sent}

        await io.serve(on_request)


def _share_priority(processes: int) -> None:
    """Lower this process's priority, so that ``processes`` of its kind together weigh as much as the hub.

    Otherwise the scheduler would leave the hub a twentieth of the machine, while real clients take none of its time.
    """
    niceness = min(19, round(math.log(processes, NICE_STEP)))
    os.nice(niceness)
    with suppress(OSError):  # where Linux schedules by session, only the session's value counts
        Path("/proc/self/autogroup").write_text(str(niceness))


async def subscribers(job: dict[str, Any], io: WorkerIO) -> None:
    """Connect ``count`` subscribers on request, at most ``concurrency`` at a time, and record their events."""
    gc.disable()  # one collection over thousands of spokes would count as a delay of the hub
    _share_priority(job["processes"])
    logging.getLogger("broker").setLevel(logging.ERROR)
    slots, failures = asyncio.Semaphore(job["concurrency"]), Counter[str]()
    subscriptions: list[Subscription] = []
    ids: list[list[int]] = []
    times: list[list[float]] = []
    tasks: list[asyncio.Task[None]] = []

    async def subscriber() -> None:
        try:
            async with AsyncExitStack() as stack:
                async with slots:
                    spoke = await stack.enter_async_context(connect(job["address"], timeout=job["timeout"]))
                    events = await stack.enter_async_context(spoke.subscribe(TOPIC))
                    await events.settle(job["timeout"])
                subscriptions.append(events)
                ids.append(own_ids := list[int]())
                times.append(own_times := list[float]())
                async for event in events:
                    own_ids.append(event.detail["id"])
                    own_times.append(time.monotonic())
        except Exception as error:
            failures[type(error).__name__] += 1

    async def on_request(request: dict[str, Any]) -> dict[str, Any]:
        match request["do"]:
            case "connect":
                tasks.extend(asyncio.create_task(subscriber()) for _ in range(job["count"]))
                return {}
            case "subscribed":
                return {"count": len(ids) + failures.total()}
            case "reached":
                return {"count": sum(bool(own) and own[-1] >= request["id"] for own in ids) + failures.total()}
            case _:
                verdicts = Counter(one.verdict.partition("(")[0] for one in subscriptions)
                return {"ids": ids, "times": times, "verdicts": verdicts, "failures": failures}

    await io.serve(on_request)
