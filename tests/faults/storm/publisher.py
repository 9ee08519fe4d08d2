"""The publisher process of a storm: ``python -m tests.faults.storm.publisher FILE ARGUMENTS``.

It publishes until it reads a line on standard input, prints ``done`` when the hub has acknowledged everything, and
exits when standard input ends. Long-lived publishers last as long as the process. Short-lived ones publish a few events
and are replaced by a publisher with a new identity.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

import orjson

from broker import Spoke, SpokeOptions, connect
from broker.errors import BrokerError
from tests.faults.storm.records import Record, fold

CONNECT_TIMEOUT = 60.0
"""Seconds allowed for connecting, which include times when the hub is down."""
FINAL_FLUSH_TIMEOUT = 30.0
"""Seconds within which all events must be acknowledged after the last fault."""
BRIEF_TIMEOUT = 5.0
"""Seconds that a short-lived publisher waits for its connection or its acknowledgements."""
SIZES = (0, 0, 0, 20, 200, 2_000, 40_000)
"""Possible payload sizes in bytes. The largest exceeds a gossip message."""


class Publisher:
    """Publishes numbered events through one spoke, and records what it published and what was acknowledged."""

    def __init__(self, spoke: Spoke, record: Record, rng: random.Random) -> None:
        self._spoke, self._record, self._rng = spoke, record, rng
        self._counts: Counter[str] = Counter()

    async def publish(self, topic: str, events: int) -> None:
        publisher, since = self._spoke.node_id, time.monotonic()
        origins, padding = [], "x" * self._rng.choice(SIZES if events < 20 else SIZES[:4])
        self._record("publishing", author=publisher, topic=topic, events=events, bytes=len(padding))
        for _ in range(events):
            self._counts[topic] += 1
            epoch, seq = await self._spoke.publish(topic, [self._counts[topic], padding])
            origins.append((topic, publisher, epoch, seq, self._counts[topic]))
        self._record("published", author=publisher, since=since, runs=fold(origins))

    async def flush(self, timeout: float) -> str:
        """Wait for the hub's acknowledgements, and return the text of the error, or "" on success."""
        try:
            await self._spoke.flush(timeout)
        except BrokerError as error:
            return f"{type(error).__name__}: {error}"
        self._record("acknowledged", author=self._spoke.node_id)
        return ""


async def run_long_lived(
    arguments: dict[str, Any], key: str, record: Record, finish: asyncio.Event, leave: asyncio.Barrier
) -> None:
    """Run a publisher that stays connected to the end, so that a restarted hub can recover events from it."""
    rng, secret = random.Random(f"{arguments['seed']} {key}"), bytes.fromhex(key)
    async with connect(arguments["ticket"], secret=secret, timeout=CONNECT_TIMEOUT, options=options(rng)) as spoke:
        publisher = Publisher(spoke, record, rng)
        while not finish.is_set():
            events = rng.choice((1, 1, 1, 5, 5, 20, 50, 200))
            await publisher.publish(rng.choice(arguments["topics"]), events)
            if rng.random() < 0.4:
                await publisher.flush(rng.uniform(0.1, 3.0))
            await pause(finish, rng.expovariate(arguments["rate"] / 20))
        if error := await publisher.flush(FINAL_FLUSH_TIMEOUT):
            record("unacknowledged", author=spoke.node_id, error=error)
        await leave.wait()
        await leave.wait()


async def run_short_lived(arguments: dict[str, Any], index: int, record: Record, finish: asyncio.Event) -> None:
    """Run one publisher after another, each with a new identity and a few events."""
    rng = random.Random(f"{arguments['seed']} {index}")
    while not finish.is_set():
        try:
            async with connect(arguments["ticket"], timeout=BRIEF_TIMEOUT, options=options(rng)) as spoke:
                publisher = Publisher(spoke, record, rng)
                for _ in range(rng.randint(1, 3)):
                    await publisher.publish(rng.choice(arguments["topics"]), rng.randint(1, 4))
                await publisher.flush(BRIEF_TIMEOUT)
        except BrokerError:
            continue  # the hub is unreachable
        await pause(finish, rng.expovariate(5))


def options(rng: random.Random) -> SpokeOptions:
    return SpokeOptions(idle_timeout=2.0, backoff_most=1.0, gossip=rng.random() < 0.7)


async def pause(finish: asyncio.Event, seconds: float) -> None:
    try:
        async with asyncio.timeout(seconds):
            await finish.wait()
    except TimeoutError:
        pass


async def main(file: str, text: str) -> None:
    arguments, record, finish = orjson.loads(text), Record(Path(file)), asyncio.Event()
    leave = asyncio.Barrier(len(arguments["keys"]) + 1)
    async with asyncio.TaskGroup() as group:
        for key in arguments["keys"]:
            group.create_task(run_long_lived(arguments, key, record, finish, leave))
        passing = [
            group.create_task(run_short_lived(arguments, at, record, finish)) for at in range(arguments["passing"])
        ]
        await asyncio.to_thread(sys.stdin.buffer.readline)
        finish.set()
        await asyncio.gather(leave.wait(), *passing)
        print("done", flush=True)  # noqa: T201 - read by the parent process
        await asyncio.to_thread(sys.stdin.buffer.read)
        await leave.wait()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
