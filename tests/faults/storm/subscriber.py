"""The subscriber process of a storm: ``python -m tests.faults.storm.subscriber FILE ARGUMENTS [PREVIOUS]``.

Its subscriptions are read until a line arrives on standard input. Each then waits until no more events come, and
records its final verdict. ``PREVIOUS`` is the record file of the killed process that this one replaces. Subscriptions
that save their positions resume from the last ones in it.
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
from tests.faults.storm.restores import Probe

CONNECT_TIMEOUT = 60.0
"""Seconds allowed for connecting, which include times when the hub is down."""
POLL_INTERVAL = 0.1
"""Seconds between two checks of a verdict."""
SAVE_INTERVAL = 0.3
"""Minimum seconds between two saves of a subscription's positions."""
QUIET_TIME = 3.0
"""Seconds without an event for the whole spoke after which a verdict other than pending is final.

A spoke receives a topic on one stream, so new events queue behind the history that another subscription requested.
"""
SETTLE_TIMEOUT = 45.0
"""Seconds after which a verdict is final in any case. Unrecoverable events are reported lost after 31 s."""
LATE = {"patterns": [">"], "start": "start", "policy": "block", "carrier": "auto", "pace": 0.0, "keeps": False}
"""Settings of the subscription that starts after the last fault and requests all history."""


class Reader:
    """Runs one subscription after another, each of which resumes from the previous one or starts afresh."""

    def __init__(self, spoke: Spoke, spec: dict[str, Any], name: str, record: Record, finish: asyncio.Event) -> None:
        self._spoke, self._spec, self._record, self._finish = spoke, spec, record, finish
        self._names = (f"{name}.{number}" for number in itertools.count(1))
        self._rng = random.Random(name)
        self._carrier = spec["carrier"]
        self._last_event_at = 0.0
        self._last_status: tuple[str, list[Any]] | None = None

    async def run(self, saved: tuple[str, Any] | None) -> None:
        """Subscribe repeatedly until the storm ends. ``saved`` is an earlier subscription's name and positions."""
        while not self._finish.is_set():
            saved = await self._subscribe(saved, self._spec["lasts"])
            if not self._spec["keeps"]:
                saved = None

    async def once(self) -> None:
        await self._subscribe(None, None)

    async def _subscribe(self, saved: tuple[str, Any] | None, lasts: float | None) -> tuple[str, Any] | None:
        """Run one subscription, and return its name and final positions, or None if it failed."""
        spec, name = self._spec, next(self._names)
        after, since = saved or (None, spec["start"])
        patterns = spec["topics"] if self._carrier == "gossip" else spec["patterns"]
        self._record(
            "subscribe", reader=name, patterns=patterns, policy=spec["policy"], start=spec["start"], after=after
        )
        error = ""
        subscription = self._spoke.subscribe(*patterns, since=since, policy=spec["policy"], carrier=self._carrier)
        try:
            async with subscription as events:
                async with asyncio.TaskGroup() as group:
                    reading = group.create_task(self._read(events, name))
                    tasks = [group.create_task(one(events, name)) for one in (self._confirm_subscribed, self._watch)]
                    calm = await self._wait_for_end(events, reading, lasts)
                    for task in (reading, *tasks):
                        task.cancel()
                self._record_status(events, name)
                self._record_end(events, name, calm and not events.queued)
                return name, self._save_positions(events, name)
        except* BrokerError as failures:
            error = repr(failures.exceptions[0])
        self._carrier = "auto"
        self._record("ended", reader=name, status=subscription.verdict, calm=False, verdicts=[], error=error)
        return None

    async def _wait_for_end(self, events: Subscription, reading: asyncio.Task[None], lasts: float | None) -> bool:
        """Wait until the subscription should end. Return True if the storm has ended and its verdict had time to
        settle."""
        finish = asyncio.create_task(self._finish.wait())
        await asyncio.wait([reading, finish], timeout=lasts, return_when=asyncio.FIRST_COMPLETED)
        if not finish.done():
            finish.cancel()
            return False
        deadline = time.monotonic() + SETTLE_TIMEOUT
        self._last_event_at, received = time.monotonic(), 0
        while time.monotonic() < deadline:
            await asyncio.sleep(POLL_INTERVAL)
            if received != (received := self._spoke.counts()["received"]):
                self._last_event_at = time.monotonic()
            quiet = time.monotonic() > self._last_event_at + QUIET_TIME and not events.queued
            if quiet and events.verdict != "pending":
                break
        return True

    async def _read(self, events: Subscription, name: str) -> None:
        if not self._spec["pace"]:
            async for batch in events.batches():
                self._record_events(name, batch)
            return
        async for event in events:
            self._record_events(name, [event])
            if not self._finish.is_set():
                await asyncio.sleep(self._rng.expovariate(1 / self._spec["pace"]))

    def _record_events(self, name: str, events: list[Event]) -> None:
        self._last_event_at = time.monotonic()
        runs = fold((one.type, one.author, one.meta["epoch"], one.seq, one.detail[0]) for one in events)
        self._record("got", reader=name, runs=runs)

    async def _confirm_subscribed(self, events: Subscription, name: str) -> None:
        """Record when the hub has the subscription. The hub handles requests in order, so any completed
        call proves it."""
        while True:
            try:
                await self._spoke.call("hub.topics", {"limit": 1}, timeout=5)
            except BrokerError:
                await asyncio.sleep(POLL_INTERVAL)
            else:
                self._record("confirmed", reader=name)
                return

    async def _watch(self, events: Subscription, name: str) -> None:
        saved_at = 0.0
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            self._record_status(events, name)
            if self._spec["keeps"] and saved_at + SAVE_INTERVAL < self._last_event_at:
                saved_at = time.monotonic()
                self._save_positions(events, name)

    def _save_positions(self, events: Subscription, name: str) -> Any:
        """Record and return the subscription's positions. Their row follows the rows of the events that they cover."""
        positions = events.positions()
        self._record("positions", reader=name, positions=positions)
        return positions

    def _record_status(self, events: Subscription, name: str) -> None:
        """Record the subscription's verdict and lost ranges if they have changed."""
        lost = [[one.topic, one.author, one.epoch, a, b] for one in events.verdicts for a, b in one.lost]
        if self._last_status != (current := (events.verdict, lost)):
            self._last_status = current
            merged = sum(one.merged for one in events.verdicts)
            self._record("status", reader=name, status=current[0], lost=lost, merged=merged, why=events.why)

    def _record_end(self, events: Subscription, name: str, calm: bool) -> None:
        verdicts = [one.to_json() for one in events.verdicts]
        why = str(getattr(events, "why", ""))
        self._record("ended", reader=name, status=events.verdict, calm=calm, verdicts=verdicts, why=why, error="")


def saved_positions(rows: list[Row]) -> dict[str, tuple[str, Any]]:
    """Return the name and last saved positions of each reader's latest subscription."""
    return {
        row["reader"].split("/")[1].partition(".")[0]: (row["reader"], row["positions"])
        for row in rows
        if row["what"] == "positions"
    }


async def main(file: str, text: str, previous: str = "") -> None:
    path = Path(file)
    arguments, record, finish = orjson.loads(text), Record(path), asyncio.Event()
    known: Mapping[str, tuple[str, Any]] = saved_positions(read(Path(previous))) if previous else {}
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        spokes, probes = [], []
        for settings, specs in arguments["spokes"]:
            options = SpokeOptions(idle_timeout=2.0, backoff_most=1.0, **settings)
            spokes.append(
                await stack.enter_async_context(connect(arguments["ticket"], timeout=CONNECT_TIMEOUT, options=options))
            )
            if any(spec["patterns"] in ([">"], ["storm.*"]) and spec["carrier"] != "gossip" for spec in specs):
                probes.append(group.create_task(Probe(spokes[-1], record).run()))
            for spec in specs:
                reader = Reader(spokes[-1], spec, f"{path.stem}/{spec['name']}", record, finish)
                group.create_task(reader.run(known.get(spec["name"]) if spec["keeps"] else None))
        await asyncio.to_thread(sys.stdin.buffer.readline)
        finish.set()
        for probe in probes:
            probe.cancel()
        for number, spoke in enumerate(spokes):
            group.create_task(Reader(spoke, LATE, f"{path.stem}/late{number}", record, finish).once())


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
