"""The fleet process of the row ``file``. It sends a file instead of events, and an installed file is one delivery."""

from __future__ import annotations

import asyncio
import filecmp
import os
import time
import traceback
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

import broker
from broker.lab.fleet_worker import POLL_SECONDS, Json, SpokeWorker, serve
from broker.spoke.files.receiving import receiving

T = TypeVar("T")

ORIGINAL = Path("original")
TICK_TOPIC = "ticks"
"""The topic of the small events that are timed beside a file."""


class InlineExecutor(ThreadPoolExecutor):
    """Runs disk work on the main thread. The shared clock would neither wait for another thread nor charge for it."""

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future: Future[T] = Future()
        try:
            future.set_result(function(*args, **kwargs))
        except Exception as error:
            future.set_exception(error)
        return future


class FileWorker(SpokeWorker):
    _slowest_tick = 0.0

    async def _on_tick(self, event: broker.Event) -> None:
        self._slowest_tick = max(self._slowest_tick, time.monotonic() - event.detail["sent_at"])

    async def open_client(self, host: int, address: str, settings: Json) -> None:
        await super().open_client(host, address, settings | {"topics": []})
        spoke = self._spokes[host]
        for topic in settings["topics"]:
            spoke.on(TICK_TOPIC)(self._on_tick)
            self._cleanups[host].callback(asyncio.create_task(self._follow(host, topic)).cancel)
            await asyncio.sleep(POLL_SECONDS)  # the clock stands still until the receiver waits for the hub
            await spoke.call("hub.topics", timeout=settings["timeout"])  # answered after the receiver's request

    async def _follow(self, host: int, topic: str) -> None:
        """Receive as ``broker receive --follow`` does. A loop of ``receive_file`` would unsubscribe after each file."""
        path = Path(f"received-{host}")
        try:
            async with receiving(self._spokes[host]._runtime, topic, path) as receiver:
                while True:
                    await receiver.receive(until_changed=True, timeout=None, progress=None)
                    installed_at = time.monotonic()
                    if filecmp.cmp(ORIGINAL, path, shallow=False):  # a damaged file counts as missing
                        self.inboxes[host].deliveries.append((topic, 0, 0, 0, installed_at))
        except Exception:
            raise SystemExit(traceback.format_exc()) from None

    async def publish(
        self, topics: list[str], count: int, size: int, rate: float, hosts: list[int] | None, options: Json
    ) -> tuple[int, float]:
        await asyncio.to_thread(ORIGINAL.write_bytes, os.urandom(size))
        await asyncio.sleep(POLL_SECONDS)  # the clock charges that work now, before the transfer begins
        started_at, (spoke,) = time.monotonic(), self._spokes.values()
        await spoke.send_file(topics[0], ORIGINAL)
        return 0, started_at

    def describe(self, host: int) -> Json:
        spoke = self._spokes[host]
        counts = spoke.counts() | {"slowest_tick_ms": round(1_000 * self._slowest_tick)}
        return {"counts": counts, "gossip_counts": spoke.gossip_counts(), "connected": spoke.connected}


async def main(worker: FileWorker) -> None:
    asyncio.get_running_loop().set_default_executor(InlineExecutor())
    await serve(worker)


if __name__ == "__main__":
    broker.run(main(FileWorker()))
