"""The process of a file storm that watches all paths and the receipts of the newest file. It suffers no fault.

At the command ``settle`` it waits until all receivers have the newest file and their receipts, and records how far they
got. At ``purge`` it purges the topic.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

from broker import Spoke
from broker.admin import Admin
from broker.errors import BrokerError
from tests.faults.storm.client import TIMEOUT, commands, run_client
from tests.faults.storm.files.checker import lagging
from tests.faults.storm.files.paths import Paths
from tests.faults.storm.files.spokes import TOPIC, connect_host
from tests.faults.storm.records import Record, Row

PATHS_INTERVAL = 0.01
RECEIPTS_INTERVAL = 0.1


class Observer:
    def __init__(self, spoke: Spoke, file: Path, arguments: dict[str, Any]) -> None:
        self._spoke = spoke
        self._arguments = arguments
        self._record = Record(file)
        self._paths = Paths(file.parent, arguments["receivers"])
        self._newest: Row = {"sha256": None, "received": [], "paths": {}}
        self._answered = asyncio.Event()

    async def watch_paths(self) -> None:
        before = None
        while True:
            if (hashes := self._paths.hashes()) != before:
                self._record("seen", paths=hashes)
                before = hashes
            await asyncio.sleep(PATHS_INTERVAL)

    async def poll_receipts(self) -> None:
        while True:
            with suppress(BrokerError):  # the hub is unreachable
                await self._ask()
            await asyncio.sleep(RECEIPTS_INTERVAL)

    async def _ask(self) -> None:
        receipts = await self._spoke.receipts(TOPIC)
        if (newest := receipts.newest) and newest.sha256:
            self._newest = {
                "transfer": (newest.author, newest.epoch, newest.first),
                "sha256": newest.sha256,
                "received": [one.name for one in receipts.received],
                "complete": receipts.complete,
                "postponed": [one.name for one in receipts.missing if one.step == "postponed"],
                "paths": self._paths.hashes(),
                "postponing": [name for name, file in self._paths.postponed.items() if file.exists()],
                "is_open": self._paths.window.exists(),
            }
            self._record("newest", **self._newest)
            self._answered.set()

    async def settle(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT):
                await self._next_answer()  # whose query may be older than the last send
                await self._next_answer()
                while lagging(self._arguments, self._newest):
                    await self._next_answer()
        self._record("settled", **self._newest)

    async def purge(self) -> None:
        await Admin(self._spoke).purge(TOPIC)
        self._record("purged")

    async def _next_answer(self) -> None:
        self._answered.clear()
        await self._answered.wait()


async def main(file: Path, arguments: dict[str, Any]) -> None:
    async with connect_host(arguments) as spoke, asyncio.TaskGroup() as group:
        observer = Observer(spoke, file, arguments)
        watching = group.create_task(observer.watch_paths())
        polling = group.create_task(observer.poll_receipts())
        async for command in commands():
            await (observer.purge() if command == "purge" else observer.settle())
        watching.cancel()
        polling.cancel()


if __name__ == "__main__":
    run_client(main)
