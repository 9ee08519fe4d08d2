"""The fleet processes of a run with calls. Beside their other work, their spokes can call a back end, or be it.

The argument is the payload: ``text``, ``json`` or ``file``. This also runs with the ``broker`` of another checkout.
"""

from __future__ import annotations

import asyncio
import random
import secrets
import sys
import time

import broker
from benchmarks.thousand import file_worker
from benchmarks.thousand.json_worker import CatalogueWorker
from broker.lab.fleet_worker import Json, SpokeWorker, serve

OPERATION = "prices.get"
ITEM_BYTES = 100
PAUSES = (0.5, 1.5)
TIMEOUT = 10


class CallWorker(SpokeWorker):
    """The public methods are documented at their callers in ``CallingFleet``."""

    def __init__(self) -> None:
        super().__init__()
        self._tills: list[asyncio.Task[None]] = []
        self._in_progress: dict[asyncio.Task[None], tuple[int, float]] = {}
        self._ended: list[tuple[int, float, float, str]] = []

    async def answer_calls(self) -> None:
        async def price(item: str) -> Json:
            return {"price": 199}

        (spoke,) = self._spokes.values()
        spoke.operation(OPERATION)(price)
        await spoke.call("hub.topics", timeout=TIMEOUT)  # answered after the hub has registered the operation

    async def start_calls(self, hosts: list[int]) -> None:
        self._tills += [asyncio.create_task(self._keep_calling(host)) for host in hosts]

    async def stop_calls(self) -> None:
        for till in self._tills:
            till.cancel()
        await asyncio.gather(*self._in_progress)

    async def calls(self) -> list[tuple[int, float, float, str]]:
        now = time.monotonic()
        return [*self._ended, *((host, began, now, "") for host, began in self._in_progress.values())]

    async def _keep_calling(self, host: int) -> None:
        rng = random.Random(host)
        while True:
            await asyncio.sleep(rng.uniform(*PAUSES))
            # The next call does not wait for this one, so a blocked line cannot hide behind fewer calls.
            began = time.monotonic()
            task = asyncio.create_task(self._call(host, began))
            self._in_progress[task] = host, began
            task.add_done_callback(self._in_progress.pop)

    async def _call(self, host: int, began: float) -> None:
        failure = ""
        try:
            await self._spokes[host].call(OPERATION, {"item": secrets.token_hex(ITEM_BYTES // 2)}, timeout=TIMEOUT)
        except Exception as error:
            failure = type(error).__name__
        self._ended.append((host, began, time.monotonic(), failure))


class CatalogueCallWorker(CallWorker, CatalogueWorker):
    pass


class FileCallWorker(CallWorker, file_worker.FileWorker):
    pass


if __name__ == "__main__":
    if sys.argv[1] == "file":
        broker.run(file_worker.main(FileCallWorker()))
    else:
        broker.run(serve(CatalogueCallWorker() if sys.argv[1] == "json" else CallWorker()))
