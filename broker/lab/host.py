"""Reads this host's load, memory, disks and processes with psutil. The demo and the testbed's nodes offer them."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from typing import Any

from broker.spoke import Spoke

__all__ = ["READINGS", "cpu_usage", "disks", "load", "memory", "offer_readings", "processes"]

CPU_CACHE_SECONDS = 0.5
"""Seconds for which a measurement of CPU usage is reused."""


class CpuUsage:
    """Measures CPU usage since the previous measurement, without ever blocking.

    The first measurement covers the time since boot. Results are cached briefly, because a measurement immediately
    after another would cover no time.
    """

    def __init__(self) -> None:
        self._at = 0.0
        self._percent = 0.0

    def percent(self) -> float:
        import psutil

        now = time.monotonic()
        if now - self._at >= CPU_CACHE_SECONDS:
            since_last = psutil.cpu_percent(interval=None)
            if self._at:
                self._percent = since_last
            else:
                times = psutil.cpu_times()
                self._percent = round(100 * (1 - times.idle / sum(times)), 1)
            self._at = now
        return self._percent


cpu_usage = CpuUsage()


def load() -> dict[str, Any]:
    """Return the host's load averages and its recent CPU usage in percent."""
    import psutil

    one, five, fifteen = psutil.getloadavg()
    return {"load": [round(one, 2), round(five, 2), round(fifteen, 2)], "cpu_percent": cpu_usage.percent()}


def memory() -> dict[str, Any]:
    """Return the host's memory and swap usage in bytes."""
    import psutil

    ram = psutil.virtual_memory()
    swap = psutil.swap_memory()
    return {"total": ram.total, "available": ram.available, "percent": ram.percent, "swap_used": swap.used}


def disks() -> list[dict[str, Any]]:
    """Return the size and usage of each mounted file system."""
    import psutil

    rows = []
    for partition in psutil.disk_partitions():
        with contextlib.suppress(OSError):  # this user may not access the mount point
            usage = psutil.disk_usage(partition.mountpoint)
            rows.append({"mount": partition.mountpoint, "total": usage.total, "percent": usage.percent})
    return rows


def processes() -> dict[str, Any]:
    """Return the number of processes, and the five that use the most memory."""
    import psutil

    rows = [process.info for process in psutil.process_iter(["pid", "name", "memory_info"])]
    rows.sort(key=lambda info: info["memory_info"].rss if info["memory_info"] else 0, reverse=True)
    largest = [
        {"pid": info["pid"], "name": info["name"], "rss": info["memory_info"].rss}
        for info in rows[:5]
        if info["memory_info"]
    ]
    return {"count": len(rows), "largest": largest}


READINGS = {"host.load": load, "host.memory": memory, "host.disks": disks, "host.processes": processes}


def offer_readings(spoke: Spoke) -> None:
    """Offer each of `READINGS` as an operation of a spoke."""
    for operation, reading in READINGS.items():
        spoke.offer(operation, _make_handler(reading), kind="query", description=reading.__doc__)


def _make_handler(reading: Callable[[], Any]) -> Callable[[Any, Any], Awaitable[Any]]:
    async def handler(_input: Any, _call: Any) -> Any:
        # Listing all processes takes tens of milliseconds, which would block the event loop.
        return await asyncio.to_thread(reading)

    return handler
