"""The worker process of a log storm, which is a member of every consumer group.

The command ``settle`` waits until the groups have no backlog, and records their verdicts. ``rejoin`` waits
until the hub has answered this member.
"""

from __future__ import annotations

import asyncio
import random
import time
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

from broker import Event, Retry, connect
from broker.errors import CallTimeout
from broker.spoke import GroupSubscription
from tests.faults.storm.client import OPTIONS, TIMEOUT, commands, run_client
from tests.faults.storm.records import Record

FAILURE_RATE = 0.01
"""Share of first attempts that fail, so that a retry must hold back the later events of its key."""


class Member:
    """Processes one group's events, and records when each starts and finishes."""

    def __init__(self, events: GroupSubscription, record: Record, rng: random.Random) -> None:
        self._events, self._record, self._rng = events, record, rng

    async def handle(self, event: Event) -> None:
        fields = {"group": self._events.group, "event": (event.author, event.detail[0])}
        self._record("started", **fields, redelivered=event.redelivered)
        await asyncio.sleep(self._rng.choice((0, 0, 0, 0.002, 0.01)))
        if not event.tries and self._rng.random() < FAILURE_RATE:
            raise Retry(after=0.05)
        self._record("finished", **fields)
        if event.topic.startswith("metrics."):  # retention can delete these, so the loss count depends on the ack
            with suppress(CallTimeout):
                await event.ack(1.0)
                self._record("acked", **fields)

    async def rejoin(self) -> None:
        await self._events.stored(TIMEOUT)

    async def settle(self, *, calm: bool) -> None:
        asked = time.monotonic()
        verdict = await self._events.settle(TIMEOUT if calm else 0.3)
        self._record("group verdict", group=self._events.group, asked=asked, verdict=verdict, calm=calm)

    async def watch(self) -> None:
        """Record verdicts during the faults too, because none of them may be a false ``complete``."""
        while True:
            await asyncio.sleep(self._rng.uniform(0.5, 1.5))
            await self.settle(calm=False)


async def main(file: Path, arguments: dict[str, Any]) -> None:
    record, rng, members = Record(file), random.Random(arguments["seed"]), []
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        spoke = await stack.enter_async_context(connect(arguments["ticket"], timeout=TIMEOUT, options=OPTIONS))
        for group, patterns in arguments["groups"].items():
            events = spoke.subscribe(*patterns, group=group, since="start", concurrency=arguments["concurrency"])
            await stack.enter_async_context(events)
            record("joined", group=group, patterns=patterns)
            members.append(member := Member(events, record, rng))
            tasks.create_task(events.handle(member.handle))
            tasks.create_task(member.watch())
        async for command in commands():
            await asyncio.gather(*(one.rejoin() if command == "rejoin" else one.settle(calm=True) for one in members))


if __name__ == "__main__":
    run_client(main)
