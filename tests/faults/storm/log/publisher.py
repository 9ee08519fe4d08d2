"""The publisher process of a log storm: one long-lived publisher and a series of short-lived ones, or a single burst.

The command ``pause`` stops publishing and waits for the acknowledgements, and ``resume`` starts it again.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from pathlib import Path
from typing import Any

from broker import Spoke, connect
from broker.errors import BrokerError, CallTimeout
from tests.faults.storm.client import OPTIONS, TIMEOUT, commands, run_client
from tests.faults.storm.publisher import BRIEF_TIMEOUT, pause
from tests.faults.storm.records import Record

KEYS = [f"key{n}" for n in range(6)]
SIZES = (0, 0, 0, 0, 200, 2_000)


class Publisher:
    """Publishes events that are numbered across all topics, and records them before the hub can have them."""

    def __init__(self, spoke: Spoke, topics: dict[str, int], record: Record, rng: random.Random) -> None:
        self._spoke, self._topics, self._record, self._rng = spoke, topics, record, rng
        self._count = 0

    async def burst(self, size: int) -> None:
        """Publish to random topics without a flush.

        The last event is an order. Those are never deleted, so it shows whether an unacknowledged burst was stored.
        """
        rng = self._rng
        families = [*rng.choices(list(self._topics), k=size - 1), "orders"]
        events = [(f"{family}.{rng.randrange(self._topics[family])}", rng.choice(KEYS)) for family in families]
        self._record("publishing", publisher=self._spoke.node_id, events=events)
        for topic, key in events:
            self._count += 1
            await self._spoke.publish(topic, [self._count, "x" * rng.choice(SIZES)], key=key, carrier="stream")

    async def flush(self, timeout: float) -> None:
        await self._spoke.flush(timeout)
        self._record("acknowledged", publisher=self._spoke.node_id, count=self._count)


async def run_long_lived(publisher: Publisher, rng: random.Random, paused: asyncio.Event) -> None:
    while not paused.is_set():
        await publisher.burst(rng.choice((1, 3, 3, 10, 40)))
        if rng.random() < 0.3:
            with suppress(CallTimeout):
                await publisher.flush(0.5)
        await pause(paused, rng.expovariate(5))
    await publisher.flush(TIMEOUT)


async def publish_once(arguments: dict[str, Any], record: Record, rng: random.Random, size: int, limit: float) -> None:
    """Publish one burst under a new identity."""
    async with connect(arguments["ticket"], timeout=limit, options=OPTIONS) as spoke:
        publisher = Publisher(spoke, arguments["topics"], record, rng)
        await publisher.burst(size)
        await publisher.flush(limit)


async def run_short_lived(arguments: dict[str, Any], record: Record, rng: random.Random, paused: asyncio.Event) -> None:
    while not paused.is_set():
        with suppress(BrokerError):  # the hub is unreachable
            await publish_once(arguments, record, rng, rng.randint(2, 10), BRIEF_TIMEOUT)
        await pause(paused, rng.expovariate(4))


async def main(file: Path, arguments: dict[str, Any]) -> None:
    record, rng, paused = Record(file), random.Random(arguments["seed"]), asyncio.Event()
    if arguments["once"]:
        await publish_once(arguments, record, rng, 300, TIMEOUT)
        return
    async with connect(arguments["ticket"], timeout=TIMEOUT, options=OPTIONS) as spoke:
        publisher = Publisher(spoke, arguments["topics"], record, rng)

        def start() -> asyncio.Future[Any]:
            paused.clear()
            return asyncio.gather(
                run_long_lived(publisher, rng, paused), run_short_lived(arguments, record, rng, paused)
            )

        running = start()
        async for command in commands():
            if command == "pause":
                paused.set()
                await running
            else:
                running = start()


if __name__ == "__main__":
    run_client(main)
