"""A fleet process whose spokes also send and receive files.

It imports nothing from ``benchmarks``, so that it also runs with the package of another checkout.
"""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import broker
from broker.lab.fleet_worker import SpokeWorker, serve
from broker.spoke.files.receiving import receiving

__all__ = ["TOPIC", "path_of"]

TOPIC = "fleet.firmware"


def path_of(host: int) -> Path:
    """Return where a host has the file, relative to the directory of the run."""
    return Path(f"host-{host}", "file")


class TransferWorker(SpokeWorker):
    def __init__(self) -> None:
        super().__init__()
        self._followers: list[asyncio.Task[None]] = []
        self._installed_at: dict[int, float] = {}

    async def send_file(self, path: str) -> None:
        (spoke,) = self._spokes.values()
        await spoke.send_file(TOPIC, path)

    async def wait_for_receipts(self, count: int) -> None:
        """Wait until this many receivers have the newest file."""
        (spoke,) = self._spokes.values()
        while len((await spoke.receipts(TOPIC, timeout=0)).received) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    async def follow(self, hosts: list[int]) -> None:
        """Start to receive as ``broker receive --follow`` does, on those of the hosts that this process runs."""
        self._followers += [asyncio.create_task(self._follow(host)) for host in hosts if host in self._spokes]

    async def _follow(self, host: int) -> None:
        async with receiving(self._spokes[host]._runtime, TOPIC, path_of(host)) as receiver:
            while True:
                await receiver.receive(until_changed=True, timeout=None, progress=None)
                self._installed_at[host] = time.monotonic()

    async def installed(self) -> dict[int, float]:
        """Return when each receiver last replaced its file. Raise the error of a receiver that has ended."""
        for follower in self._followers:
            if follower.done():
                follower.result()
        return self._installed_at

    async def leave(self) -> dict[int, dict[str, int]]:
        """Close all receivers, and return how many events, and how many pieces of an exchange, each has received."""
        counts = {
            host: {
                "events": spoke.counts()["received"],
                "pieces": spoke._runtime.file_counts["received"],
            }
            for host, spoke in self._spokes.items()
        }
        for follower in self._followers:
            follower.cancel()
        await asyncio.wait(self._followers)
        await self.close(list(self._spokes))
        return counts


if __name__ == "__main__":
    broker.run(serve(TransferWorker()))
