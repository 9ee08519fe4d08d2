"""The hub's clients. Each reader runs in a worker process, where it cannot delay the fleet."""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import time
import uuid
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from typing import Any

from benchmarks.old.history import DEEP_TOPIC, Batch, payload
from benchmarks.processes import WorkerIO
from broker import Spoke, connect

__all__ = ["TIMEOUT", "Fleet", "backend", "replayer"]

TIMEOUT = 900.0
"""Seconds for any one step of the benchmark."""
GATEWAYS = 100
FLUSH_EVERY = 20
"""The readings for whose confirmations a gateway waits together when it sends at full speed."""
SALES = "sales.*"


class Fleet:
    """Sends the readings of all ``topics`` through a few spokes, the *gateways*, one ``batch`` at a time."""

    def __init__(self, topics: Sequence[str], batch: Batch) -> None:
        self._batch = batch
        self._shares = [topics[first::GATEWAYS] for first in range(min(GATEWAYS, len(topics)))]
        self._gateways: dict[str, Spoke] = {}
        # Half a period away from the topics whose readings are too old, or both would change the same pages.
        self._turns = itertools.islice(itertools.cycle(topics), len(topics) // 2, None)
        self.sent = 0

    async def start(self, url: str, stack: AsyncExitStack) -> None:
        """Connect, and send a reading on each topic, because a publisher's first one costs the hub more."""
        for share in self._shares:
            gateway = await stack.enter_async_context(connect(url, timeout=TIMEOUT))
            self._gateways |= dict.fromkeys(share, gateway)
        await asyncio.gather(*(self._send_at_full_speed(share, math.inf) for share in self._shares))

    async def flood(self, seconds: float) -> None:
        """Send readings as fast as the hub confirms them."""
        deadline = time.monotonic() + seconds
        await asyncio.gather(*(self._send_at_full_speed(itertools.cycle(share), deadline) for share in self._shares))

    async def pace(self, rate: float, until: asyncio.Future[Any]) -> list[float]:
        """Send ``rate`` batches a second, and return the seconds from when each was due to its confirmation."""

        async def send(topic: str, due: float) -> float:
            for _ in range(self._batch.events - 1):
                await self._publish(topic, confirm=False)
            await self._publish(topic, confirm=True)
            return time.monotonic() - due

        tasks = []
        due = time.monotonic()
        while not until.done():
            tasks.append(asyncio.create_task(send(next(self._turns), due)))
            due += 1 / rate
            await asyncio.sleep(due - time.monotonic())
        return await asyncio.gather(*tasks)

    async def _send_at_full_speed(self, topics: Iterable[str], deadline: float) -> None:
        topics = iter(topics)
        while time.monotonic() < deadline and (some := list(itertools.islice(topics, FLUSH_EVERY))):
            for topic in some:
                await self._publish(topic, confirm=False)
            await self._gateways[some[0]].flush(TIMEOUT)

    async def _publish(self, topic: str, *, confirm: bool) -> None:
        detail = payload(self.sent, self._batch.readings)
        self.sent += 1
        await self._gateways[topic].publish(topic, detail, id=uuid.uuid4().hex, confirm=confirm, timeout=TIMEOUT)


async def backend(job: dict[str, Any], io: WorkerIO) -> None:
    """Read all new readings, and answer each request with their ids."""
    ids: list[int] = []

    async def on_request(_: dict[str, Any]) -> dict[str, Any]:
        return {"ids": ids}

    async with (
        connect(job["url"], timeout=TIMEOUT) as spoke,
        spoke.subscribe(SALES) as events,
        asyncio.TaskGroup() as tasks,
    ):
        tasks.create_task(io.serve(on_request))
        while True:
            ids.append((await anext(events)).detail["id"])


async def replayer(job: dict[str, Any], io: WorkerIO) -> None:
    """Replay a number of ``readings`` of all topics ``since`` a time, or the deep topic up to its ``last`` id."""
    logging.disable(logging.WARNING)  # retention deletes ahead of a replay from the start

    async def on_request(request: dict[str, Any]) -> dict[str, Any]:
        async with connect(job["url"], timeout=TIMEOUT) as spoke:
            if "since" in request:
                began = time.monotonic()
                async with spoke.subscribe(SALES, since=datetime.fromtimestamp(request["since"], UTC)) as events:
                    await anext(events)
                    first_seconds = time.monotonic() - began
                    for _ in range(request["readings"] - 1):
                        await anext(events)
                return {"first_event_seconds": first_seconds}
            async with spoke.subscribe(DEEP_TOPIC, since="start") as events:
                while (await anext(events)).detail["id"] != request["last"]:
                    pass
        return {}

    await io.serve(on_request)
