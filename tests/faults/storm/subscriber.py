"""A program of subscribers: ``python -m tests.faults.storm.subscriber FILE ARGUMENTS [FORMER]``. Its readers read, each
in its way, until it is told to finish; then each waits until nothing more comes, and writes down its last word.

``FORMER`` is the file of this program's former life, which a SIGKILL ended: readers that keep their place go on from
the last one that stands there. Not here: any expectation.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import sys
import time
from collections.abc import Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import orjson

from broker import Event, Spoke, SpokeOptions, connect
from broker.errors import BrokerError
from broker.spoke import Subscription
from tests.faults.storm.records import Record, Row, fold, read

CONNECTS = 60.0
"""Seconds: hubs are away meanwhile."""
LOOK = 0.1
"""Seconds between two looks at a verdict."""
PLACES = 0.3
"""Seconds between two positions that are written down."""
QUIET = 3.0
"""Seconds without an event for its spoke after which a verdict that is not pending is the last one. A topic has one
stream to a spoke, so new events come behind the history that another of its subscriptions has asked for."""
SETTLES = 45.0
"""Seconds after which it is the last one in any case: what nobody has is lost after 31 s."""
LATE = {"patterns": [">"], "start": "start", "policy": "block", "carrier": "auto", "pace": 0.0, "keeps": False}
"""One that comes when all is over, and wants everything."""


class Reader:
    """One subscription after the other: what one has read, the next one goes on from, or else begins anew."""

    def __init__(self, spoke: Spoke, way: dict[str, Any], name: str, record: Record, finish: asyncio.Event) -> None:
        self._spoke, self._way, self._record, self._finish = spoke, way, record, finish
        self._names = (f"{name}.{number}" for number in itertools.count(1))
        self._rng = random.Random(name)
        self._carrier = way["carrier"]
        self._came = 0.0
        self._told: tuple[str, list[Any]] | None = None

    async def run(self, place: tuple[str, Any] | None) -> None:
        """``place``: the name of a subscription, and its positions."""
        while not self._finish.is_set():
            place = await self._subscribe(place, self._way["lasts"])
            if not self._way["keeps"]:
                place = None

    async def once(self) -> None:
        await self._subscribe(None, None)

    async def _subscribe(self, place: tuple[str, Any] | None, lasts: float | None) -> tuple[str, Any] | None:
        """One subscription. Returns its name and where it was."""
        way, name = self._way, next(self._names)
        after, since = place or (None, way["start"])
        patterns = way["topics"] if self._carrier == "gossip" else way["patterns"]
        self._record("subscribe", reader=name, patterns=patterns, policy=way["policy"], start=way["start"], after=after)
        error = ""
        subscription = self._spoke.subscribe(*patterns, since=since, policy=way["policy"], carrier=self._carrier)
        try:
            async with subscription as events:
                async with asyncio.TaskGroup() as group:
                    reading = group.create_task(self._read(events, name))
                    tasks = [group.create_task(one(events, name)) for one in (self._begin, self._watch)]
                    calm = await self._last(events, reading, lasts)
                    for task in (reading, *tasks):
                        task.cancel()
                self._look(events, name)
                self._ended(events, name, calm and not events.queued)
                return name, self._place(events, name)
        except* BrokerError as failures:
            error = repr(failures.exceptions[0])
        self._carrier = "auto"
        self._record("ended", reader=name, word=subscription.verdict, calm=False, verdicts=[], error=error)
        return None

    async def _last(self, events: Subscription, reading: asyncio.Task[None], lasts: float | None) -> bool:
        """Waits for the end. True when it is one of which a verdict can speak: nothing more is under way."""
        finish = asyncio.create_task(self._finish.wait())
        await asyncio.wait([reading, finish], timeout=lasts, return_when=asyncio.FIRST_COMPLETED)
        if not finish.done():
            finish.cancel()
            return False
        deadline = time.monotonic() + SETTLES
        self._came, received = time.monotonic(), 0
        while time.monotonic() < deadline:
            await asyncio.sleep(LOOK)
            if received != (received := self._spoke.counts()["received"]):
                self._came = time.monotonic()
            quiet = time.monotonic() > self._came + QUIET and not events.queued
            if quiet and events.verdict != "pending":
                break
        return True

    async def _read(self, events: Subscription, name: str) -> None:
        if not self._way["pace"]:
            async for batch in events.batches():
                self._got(name, batch)
            return
        async for event in events:
            self._got(name, [event])
            if not self._finish.is_set():
                await asyncio.sleep(self._rng.expovariate(1 / self._way["pace"]))

    def _got(self, name: str, events: list[Event]) -> None:
        self._came = time.monotonic()
        runs = fold((one.type, one.author, one.meta["epoch"], one.seq, one.detail[0]) for one in events)
        self._record("got", reader=name, runs=runs)

    async def _begin(self, events: Subscription, name: str) -> None:
        """The hub answers what it is asked in order: when it has answered this, it has heard of the subscription."""
        while True:
            try:
                await self._spoke.call("hub.topics", {"limit": 1}, timeout=5)
            except BrokerError:
                await asyncio.sleep(LOOK)
            else:
                self._record("told", reader=name)
                return

    async def _watch(self, events: Subscription, name: str) -> None:
        placed = 0.0
        while True:
            await asyncio.sleep(LOOK)
            self._look(events, name)
            if self._way["keeps"] and placed + PLACES < self._came:
                placed = time.monotonic()
                self._place(events, name)

    def _place(self, events: Subscription, name: str) -> Any:
        """Of what was read: it stands behind that in the file."""
        positions = events.positions()
        self._record("place", reader=name, positions=positions)
        return positions

    def _look(self, events: Subscription, name: str) -> None:
        """Writes down the word, if it is another one."""
        lost = [[one.topic, one.author, one.epoch, a, b] for one in events.verdicts for a, b in one.lost]
        if self._told != (told := (events.verdict, lost)):
            self._told = told
            merged = sum(one.merged for one in events.verdicts)
            self._record("word", reader=name, word=told[0], lost=lost, merged=merged)

    def _ended(self, events: Subscription, name: str, calm: bool) -> None:
        verdicts = [one.to_json() for one in events.verdicts]
        why = str(getattr(events, "why", ""))
        self._record("ended", reader=name, word=events.verdict, calm=calm, verdicts=verdicts, why=why, error="")


def places(rows: list[Row]) -> dict[str, tuple[str, Any]]:
    """By reader, where its last subscription was."""
    return {
        row["reader"].split("/")[1].partition(".")[0]: (row["reader"], row["positions"])
        for row in rows
        if row["what"] == "place"
    }


async def main(file: str, text: str, former: str = "") -> None:
    path = Path(file)
    arguments, record, finish = orjson.loads(text), Record(path), asyncio.Event()
    known: Mapping[str, tuple[str, Any]] = places(read(Path(former))) if former else {}
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        spokes = []
        for said, ways in arguments["spokes"]:
            options = SpokeOptions(idle_timeout=2.0, backoff_most=1.0, **said)
            spokes.append(
                await stack.enter_async_context(connect(arguments["ticket"], timeout=CONNECTS, options=options))
            )
            for way in ways:
                reader = Reader(spokes[-1], way, f"{path.stem}/{way['name']}", record, finish)
                group.create_task(reader.run(known.get(way["name"]) if way["keeps"] else None))
        await asyncio.to_thread(sys.stdin.buffer.readline)
        finish.set()
        for number, spoke in enumerate(spokes):
            group.create_task(Reader(spoke, LATE, f"{path.stem}/late{number}", record, finish).once())


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
