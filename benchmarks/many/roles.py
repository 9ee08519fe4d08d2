"""The client processes: the backend, and groups of devices."""

from __future__ import annotations

import asyncio
import gc
import logging
import math
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

from benchmarks.many.clients import BACKEND, CLIENTS, CONFIG
from benchmarks.old.history import device_name, moment, reading
from benchmarks.ordinary.client import random_text
from benchmarks.processes import WorkerIO

__all__ = ["backend", "devices"]

PING_INTERVAL = 0.1
NICE_STEP = 1.25
"""The factor by which one step of niceness lowers a process's weight in Linux's scheduler."""


async def backend(job: dict[str, Any], io: WorkerIO) -> None:
    """Read all readings, push numbered configurations, and time round trips between ``watch`` and ``stall``."""
    readings: list[int] = []
    client = CLIENTS[job["variant"]](job, BACKEND, lambda message: readings.append(message["id"]))
    watchers: list[asyncio.Task[float]] = []

    async def watch() -> float:
        longest = 0.0
        while watchers:
            began = time.monotonic()
            await client.ping()
            longest = max(longest, time.monotonic() - began)
            await asyncio.sleep(PING_INTERVAL)
        return longest

    async def on_request(request: dict[str, Any]) -> dict[str, Any]:
        match request["do"]:
            case "push":
                await client.publish(
                    CONFIG, {"id": request["id"], "text": random_text(request["id"], request.get("size", 200))}
                )
            case "watch":
                watchers.append(asyncio.create_task(watch()))
            case "stall":
                return {"seconds": await watchers.pop()}
            case _:
                return {"ids": readings}
        return {}

    await client.start()
    await io.serve(on_request)


def _share_priority(processes: int) -> None:
    """Lower this process's priority, so that ``processes`` of its kind together weigh as much as the hub.

    Otherwise the scheduler would leave the hub a twentieth of the machine, while real clients take none of its time.
    """
    niceness = min(19, round(math.log(processes, NICE_STEP)))
    os.nice(niceness)
    with suppress(OSError):  # where Linux schedules by session, only the session's value counts
        Path("/proc/self/autogroup").write_text(str(niceness))


class _Device:
    def __init__(self, job: dict[str, Any], number: int) -> None:
        self.number, self.ids, self._is_configured = number, list[int](), asyncio.Event()
        self._moment = moment(number)
        self.client = CLIENTS[job["variant"]](job, device_name(number), self._on_config)

    def _on_config(self, message: Any) -> None:
        self.ids.append(message["id"])
        self._is_configured.set()

    async def boot(self, slots: asyncio.Semaphore) -> None:
        async with slots:
            await self.client.start()
            await self._is_configured.wait()

    async def send_reading(self, first_id: int, seconds: float) -> None:
        await asyncio.sleep(self._moment * seconds)
        await self.client.publish(f"sales.{self.client.name}", reading(first_id + self.number))


async def devices(job: dict[str, Any], io: WorkerIO) -> None:
    """Run the devices with the job's ``numbers``, of which at most ``concurrency`` boot at a time."""
    gc.disable()  # one collection over thousands of clients would count as a delay of the server
    _share_priority(job["processes"])
    logging.disable(logging.ERROR)
    if job.get("like_spoke"):  # aiomqtt connects in a thread, and the default six would make devices wait for others
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(len(job["numbers"])))
    slots, fleet = asyncio.Semaphore(job["concurrency"]), [_Device(job, number) for number in job["numbers"]]

    async def on_request(request: dict[str, Any]) -> dict[str, Any]:
        match request["do"]:
            case "boot":
                await asyncio.gather(*(one.boot(slots) for one in fleet))
            case "readings":
                await asyncio.gather(*(one.send_reading(request["first"], request["seconds"]) for one in fleet))
            case "lacking":
                return {"devices": sum(request["id"] not in one.ids for one in fleet)}
            case _:
                return {"devices": [(one.ids, *one.client.status()) for one in fleet]}
        return {}

    await io.serve(on_request)
