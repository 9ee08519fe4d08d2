"""The reader process of a log storm: ordinary subscriptions and ones with ``carrier="log"``, each on its own spoke.

They start at the oldest event, or at the positions that an earlier run of the process saved in its records. The command
``settle`` records their verdicts, and ``settle and replay`` then also reads the whole history with new subscriptions.
``witness`` waits until the hub has answered as often as makes a witness (restores.py).
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import orjson

from broker import connect
from broker.spoke import Subscription
from tests.faults.storm.client import OPTIONS, TIMEOUT, commands, run_client
from tests.faults.storm.records import Record, Row, read
from tests.faults.storm.restores import ANSWERS, Probe

SAVE_INTERVAL = {"log": 0.05, "stream": 0.5}
"""Minimum seconds between two saves of a subscription's positions, by carrier."""


class Reader:
    """Records the events, positions and verdicts of one subscription."""

    def __init__(self, events: Subscription, name: str, carrier: str, record: Record, probe: Probe) -> None:
        self._events, self._name, self._carrier, self._record = events, name, carrier, record
        self._rng = random.Random(name)
        self.probe = probe
        self.has_saved = asyncio.Event()

    async def read(self) -> None:
        save_at = 0.0
        async for event in self._events:
            self._record("got", reader=self._name, event=(event.author, event.detail[0]), topic=event.topic)
            if time.monotonic() > save_at:
                self._save()
                save_at = time.monotonic() + SAVE_INTERVAL[self._carrier]

    def _save(self) -> None:
        positions, queued = self._events.positions(), self._events.queued
        size = len(orjson.dumps(positions))
        self._record("positions", reader=self._name, positions=positions, bytes=size, queued=queued, **self._losses())
        self.has_saved.set()

    def _losses(self) -> dict[str, Any]:
        ranges = [(one.topic, one.author, *span) for one in self._events.verdicts for span in one.lost]
        return {"lost": self._events.summary.lost, "ranges": ranges, "why": self._events.why}

    async def settle(self, *, calm: bool) -> None:
        """Record the verdict, after the events that it covers."""
        asked = time.monotonic()
        verdict = await self._events.settle(TIMEOUT if calm else 0.3)
        while self._events.queued:  # noqa: ASYNC110 - nothing signals an empty queue
            await asyncio.sleep(0.01)
        losses = self._losses() if calm else {}
        self._record("verdict", reader=self._name, asked=asked, verdict=verdict, calm=calm, **losses)

    async def watch(self) -> None:
        """Record verdicts during the faults too, because none of them may be a false ``complete``."""
        while True:
            await asyncio.sleep(self._rng.uniform(1.0, 3.0))
            await self.settle(calm=False)


@asynccontextmanager
async def reading(
    ticket: str, name: str, spec: dict[str, Any], record: Record, saved: Row | None = None
) -> AsyncIterator[Reader]:
    """Run a subscription, from the start or from the row of its ``saved`` positions."""
    async with connect(ticket, timeout=TIMEOUT, options=OPTIONS) as spoke:
        record("subscribe", reader=name, after=saved and saved["reader"], **spec)
        since = saved["positions"] if saved else "start"
        events = spoke.subscribe(*spec["patterns"], since=since, carrier=spec["carrier"])
        async with events, asyncio.TaskGroup() as group:
            reader = Reader(events, name, spec["carrier"], record, Probe(spoke, record))
            tasks = [group.create_task(reader.read()), group.create_task(reader.watch())]
            if spec["carrier"] == "stream":
                tasks.append(group.create_task(reader.probe.run()))
            yield reader
            for task in tasks:
                task.cancel()


def saved_positions(file: Path) -> dict[str, Row]:
    """Return the last row of positions that earlier runs of this process saved for each subscription."""
    process, run = file.stem.split(".")
    earlier = (row for n in range(1, int(run)) for row in read(file.with_stem(f"{process}.{n}")))
    return {row["reader"].partition("/")[2]: row for row in earlier if row["what"] == "positions"}


async def main(file: Path, arguments: dict[str, Any]) -> None:
    record, saved, numbers = Record(file), saved_positions(file), itertools.count(1)
    ticket, specs = arguments["ticket"], arguments["subscriptions"]

    async def read_history(name: str) -> None:
        async with reading(ticket, f"{file.stem}/{name}-{next(numbers)}", specs[name], record) as reader:
            await reader.settle(calm=True)

    async with AsyncExitStack() as stack:
        readers = [
            await stack.enter_async_context(reading(ticket, f"{file.stem}/{name}", spec, record, saved.get(name)))
            for name, spec in specs.items()
        ]
        if not saved:
            await asyncio.gather(*(reader.has_saved.wait() for reader in readers))
        async for command in commands():
            if command == "witness":
                await readers[-1].probe.wait(ANSWERS)
                continue
            await asyncio.gather(*(reader.settle(calm=True) for reader in readers))
            if command == "settle and replay":
                await asyncio.gather(*map(read_history, specs))


if __name__ == "__main__":
    run_client(main)
