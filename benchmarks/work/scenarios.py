"""What the spokes of a row do. A row fails unless every message arrives exactly once."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Coroutine
from itertools import product
from pathlib import Path
from typing import Any, Final

import broker
from benchmarks.work.meter import Meter, pause
from benchmarks.work.rows import Row
from benchmarks.work.system import System
from broker.spoke import Subscription

__all__ = ["run"]

SETTLE_SECONDS: Final = 2.0
TAIL_SECONDS: Final = 0.4
"""How long counting continues after the last message, so that postponed work is included."""
TIMEOUT: Final = 600.0
"""The virtual seconds after which a row fails, as it does when a message is lost."""

Message = dict[str, Any]


class _Inbox:
    """The messages that one subscriber, or all workers or providers together, have received."""

    def __init__(self, row: Row) -> None:
        self.expected = list(product(range(row.senders), range(row.messages)))
        self.received: list[tuple[int, int]] = []
        self.full = asyncio.Event()

    def add(self, message: Message) -> None:
        self.received.append((message["p"], message["n"]))
        if len(self.received) == len(self.expected):
            self.full.set()


class _Workload:
    """The roles of one row. Each connects, and then waits for the start."""

    def __init__(self, row: Row, system: System) -> None:
        self._row, self._system, self._started = row, system, asyncio.Event()
        self._inboxes: list[_Inbox] = []
        self._subscriptions: list[Subscription] = []
        self._readers: list[asyncio.Task[None]] = []

    async def store_backlog(self) -> None:
        self._started.set()
        await self._publish(0)
        self._started.clear()
        await pause(SETTLE_SECONDS)

    async def count(self) -> None:
        roles = asyncio.gather(*self._roles())
        await pause(SETTLE_SECONDS)
        with self._system.meter.counting():
            self._started.set()
            await roles
            for inbox in self._inboxes:
                await inbox.full.wait()
            await pause(TAIL_SECONDS)
        if any(sorted(inbox.received) != inbox.expected for inbox in self._inboxes):
            raise RuntimeError("a message arrived twice")
        if verdicts := [one.verdict for one in self._subscriptions if one.verdict != "complete"]:
            raise RuntimeError(f"every event arrived, but a verdict is {verdicts[0]}")
        for reader in self._readers:
            reader.cancel()

    def _roles(self) -> list[Coroutine[Any, Any, None]]:
        row = self._row
        shared = row.scenario in ("calls", "group")
        inboxes = [_Inbox(row)] * row.receivers if shared else [_Inbox(row) for _ in range(row.receivers)]
        self._inboxes = inboxes
        match row.scenario:
            case "events":
                return [*map(self._publish, range(row.senders)), *map(self._subscribe, inboxes)]
            case "handlers":
                return [*map(self._publish, range(row.senders)), *map(self._handle, inboxes)]
            case "calls":
                return [self._call(), *map(self._provide, inboxes)]
            case "group":
                return [self._subscribe(inbox, "worker", since="start", group="workers") for inbox in inboxes]
            case "replay":
                return [self._subscribe(inbox, since="start") for inbox in inboxes]

    def _message(self, sender: int, number: int) -> Message:
        return {"p": sender, "n": number, "note": "x" * (220 + self._row.padding)}

    async def _publish(self, sender: int) -> None:
        row, spoke = self._row, await self._system.connect("publisher")
        await self._started.wait()
        await pause(row.pause * sender / row.senders)
        for number in range(row.messages):
            topic = (sender * 50 + number) % row.topics + (0 if row.shared else sender * row.topics)
            await spoke.publish(f"t.{topic}", self._message(sender, number), confirm=row.confirm)
            if row.pause and (number + 1) % row.burst == 0:
                await pause(row.pause)
        await spoke.flush()

    async def _subscribe(self, inbox: _Inbox, role: str = "subscriber", **options: str) -> None:
        async def read() -> None:
            async for event in events:
                inbox.add(event.detail)

        spoke = await self._system.connect(role)
        if "since" in options:  # the backlog arrives at once
            await self._started.wait()
        events = await self._system.subscribe(spoke, **options)
        self._subscriptions.append(events)
        self._readers.append(asyncio.create_task(read()))

    async def _handle(self, inbox: _Inbox) -> None:
        spoke = await self._system.connect("subscriber")

        @spoke.on("t.*")
        async def handle(event: broker.Event) -> None:
            if self._row.waits:
                await asyncio.sleep(0)
            inbox.add(event.detail)

    async def _provide(self, inbox: _Inbox) -> None:
        async def echo(order: dict) -> dict:  # type: ignore[type-arg]
            inbox.add(order)
            return order

        async def echo_later(order: dict) -> dict:  # type: ignore[type-arg]
            await asyncio.sleep(0)
            return await echo(order)

        spoke = await self._system.connect("provider")
        spoke.operation("orders.check")(echo_later if self._row.waits else echo)

    async def _call(self) -> None:
        async def call_in_turn(sender: int) -> None:
            for number in range(self._row.messages):
                message = self._message(sender, number)
                if (response := await spoke.call("orders.check", {"order": message})) != message:
                    raise RuntimeError(f"the call with {message!r} returned {response!r}")

        spoke = await self._system.connect("caller")
        await self._started.wait()
        await asyncio.gather(*map(call_in_turn, range(self._row.senders)))


async def run(row: Row, meter: Meter) -> None:
    """Run a row, and leave its counts in ``meter``. A backlog is stored first, before a restart of the hub."""
    with tempfile.TemporaryDirectory() as directory:
        system = System(Path(directory), meter)
        workload = _Workload(row, system)
        async with asyncio.timeout(TIMEOUT):
            if row.scenario in ("group", "replay"):
                async with system.running():
                    await workload.store_backlog()
            async with system.running():
                await workload.count()
