"""Measures a metrics scrape: how long it blocks the hub's event loop, and the response time for the client.

It is measured with few labels and with every label in use, as happens when spokes use many topic and operation names.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import Any

import aiohttp

from benchmarks.processes import CpuMeter, Worker, split_evenly

__all__ = ["measure_scrapes"]

SCRAPES = 100
PROMETHEUS_HEADERS = {"Accept": "application/openmetrics-text;version=1.0.0", "Accept-Encoding": "gzip"}
PAUSE = 0.05
"""The seconds between scrapes, so that each finds the event loop idle, as a scrape by Prometheus does."""


async def measure_scrapes(
    systems: Sequence[str],
    spokes: int,
    processes: int,
    log: Path,
    emit: Callable[[str, str, list[dict[str, Any]], tuple[str, ...], dict[str, Any]], None],
) -> None:
    """Measure scrapes for each system, and call ``emit(figure, system, turns, names, context)`` with each result."""
    for system in systems:
        async with AsyncExitStack() as stack:
            hub = await Worker.launch({"system": system, "role": "hub", "http": "127.0.0.1:0"}, log)
            stack.push_async_callback(hub.stop)
            for share in split_evenly(spokes, processes):
                job = {"system": system, "role": "idle", "ticket": hub.ready["ticket"], "subscribers": share}
                stack.push_async_callback((await Worker.launch(job, log)).stop)
            session = await stack.enter_async_context(aiohttp.ClientSession(headers=PROMETHEUS_HEADERS))
            url = f"http://{hub.ready['http']}/metrics"
            for labels in ("few", "all"):
                if labels == "all":
                    await hub.request({"do": "fill"})
                seen = await hub.request({"do": "look"})
                turn, text = await _measure_round(session, url, hub)
                series = sum(not line.startswith("#") for line in text.splitlines())
                context = {"spokes": seen["connected"], "labels": labels, "series": series, "bytes": len(text)}
                emit("scrape", system, [turn], tuple(turn), context)


async def _measure_round(session: aiohttp.ClientSession, url: str, hub: Worker) -> tuple[dict[str, float], str]:
    text, seconds = "", []
    blocked = (await hub.request({"do": "encode", "times": SCRAPES}))["seconds"]
    cpu = CpuMeter(hub.pid)
    for _ in range(SCRAPES):
        began = time.perf_counter()
        async with session.get(url) as response:
            text = await response.text()
        seconds.append(time.perf_counter() - began)
        await asyncio.sleep(PAUSE)
    spent = cpu.lap()["all"]
    return {
        "held_ms": median(blocked) * 1e3,
        "held_most_ms": max(blocked) * 1e3,
        "answer_ms": median(seconds) * 1e3,
        "answer_most_ms": max(seconds) * 1e3,
        "hub_cpu_ms": spent / SCRAPES * 1e3,
    }, text
