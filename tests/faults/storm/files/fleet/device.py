"""A device of a storm's fleet, which records what its handler and its installer really do.

At the command ``move CHANNEL`` it stops following its channel, and follows that one if there is one. At ``visit
CHANNEL`` it fetches one file. At ``probe N`` it waits for so many answers of the hub (``storm/restores.py``).
"""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any

from broker import Event, Spoke, SpokeOptions
from broker.spoke import ReceivedFile
from tests.faults.storm.client import TIMEOUT, commands, run_client
from tests.faults.storm.files.fleet.plan import PLANNED_ERROR, topics
from tests.faults.storm.files.fleet.versions import read_version
from tests.faults.storm.records import Record
from tests.faults.storm.restores import Probe

SLOW_SECONDS = 2.5
"""Longer than a report and a poll of the receipts take, so that a premature receipt is seen."""


class Device:
    def __init__(self, file: Path, arguments: dict[str, Any]) -> None:
        self._arguments = arguments
        self._name = arguments["name"]
        self._path = file.with_name(f"{self._name}.bin")
        self._record = Record(file)
        options = SpokeOptions(bind=arguments["bind"], backoff_most=0.5)
        self._spoke = Spoke(self._name, secret=arguments["key"].encode().ljust(32), options=options)
        self._tasks: dict[str, asyncio.Task[None]] = {}
        """What follows each topic, except for a handler."""

    async def run(self) -> None:
        channel = self._arguments["channel"]
        if channel and self._arguments.get("has_handler"):
            self._spoke.on(topics(channel)[1], since="last")(self._handle)
        async with self._spoke.running(self._arguments["ticket"]), asyncio.TaskGroup() as group:
            await self._spoke.wait_connected(TIMEOUT)
            self._follow(channel, group)
            async for command in commands():
                action, _, argument = command.partition(" ")
                if action == "visit":
                    await self._visit(topics(argument)[0])
                elif action == "probe":
                    probe = Probe(self._spoke, self._record)
                    probing = group.create_task(probe.run())
                    await probe.wait(int(argument))
                    probing.cancel()
                else:
                    await self._cancel()
                    self._follow(argument, group)
            for task in self._tasks.values():
                task.cancel()

    def _note(self, what: str, topic: str, **fields: Any) -> None:
        self._record(what, name=self._name, topic=topic, **fields)

    def _follow(self, channel: str | None, group: asyncio.TaskGroup) -> None:
        if not channel:
            return
        files, events = topics(channel)
        self._note("following", files)
        self._note("following", events)
        self._tasks[files] = group.create_task(self._follow_file(files))
        if not self._arguments.get("has_handler"):
            self._tasks[events] = group.create_task(self._read(events))

    async def _cancel(self) -> None:
        while self._tasks:
            topic, task = self._tasks.popitem()
            self._note("cancelled", topic)
            task.cancel()
            await asyncio.wait([task])

    async def _visit(self, topic: str) -> None:
        since = time.monotonic()
        self._note("following", topic)
        await self._spoke.receive_file(topic, self._path, timeout=TIMEOUT)
        self._note("done", topic, version=self._version()["number"], since=since)
        self._note("cancelled", topic)

    async def _follow_file(self, topic: str) -> None:
        async def install(_: ReceivedFile) -> None:
            await self._work(topic, self._version())

        await self._spoke.follow_file(topic, self._path, install, limit_rate=self._arguments.get("limit_rate"))

    def _version(self) -> dict[str, Any]:
        version = read_version(self._path)
        assert version is not None, f"{self._path} is missing or damaged"
        return version

    async def _read(self, topic: str) -> None:
        since = time.monotonic()  # such an event is `received` when it has reached the spoke
        async with self._spoke.subscribe(topic, since="last") as events:
            async for event in events:
                self._note("began", topic, version=event.detail["number"])
                self._note("done", topic, version=event.detail["number"], since=since)

    async def _handle(self, event: Event) -> None:
        await self._work(event.topic, event.detail)

    async def _work(self, topic: str, version: dict[str, Any]) -> None:
        self._note("began", topic, version=version["number"])
        if self._name in version.get("slow", ()):
            await asyncio.sleep(SLOW_SECONDS)
        if self._name in version.get("fails", ()):
            self._note("failed", topic, version=version["number"])
            raise RuntimeError(PLANNED_ERROR)
        self._note("done", topic, version=version["number"])


async def main(file: Path, arguments: dict[str, Any]) -> None:
    await Device(file, arguments).run()


if __name__ == "__main__":
    run_client(main)
