"""The ``python -m benchmarks.soak`` command: samples the soak's processes, and fails if they grow or lose events."""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import Annotated, Any

import aiohttp
import typer

from benchmarks.build import warn_of_development_build
from benchmarks.processes import CpuMeter, Worker
from benchmarks.soak.checks import MAX_GROWTH, Ledger, Trend

MAX_SAMPLES = 120
MIN_SAMPLES = 8
SAMPLE_INTERVAL = 15.0
FILL_TIMEOUT = 600.0
DRAIN_TIMEOUT = 60.0
"""Seconds for the last events to arrive. A job of a member that has left can take 17 s."""
MEASURES: dict[str, tuple[str, int, Callable[[Sequence[float]], float]]] = {
    "bytes": ("resident MiB", 2**20, median),
    "blocks": ("thousand Python blocks", 1000, median),
    "heap": ("MiB of heap, lowest", 2**20, min),  # closed endpoints and swarms free their buffers a little later
}

Sample = dict[str, Any]


class Soak:
    """The running processes, and all that they have reported."""

    def __init__(self, workers: dict[str, Worker]) -> None:
        self._workers = workers
        self.ledger = Ledger()
        self.failed_steps: list[str] = []
        self.history: dict[str, list[Sample]] = {role: [] for role in workers}

    async def _ask(self, role: str, *, stop: bool = False, types: bool = False) -> Sample:
        sample = await self._workers[role].request({"stop": stop, "types": types})
        self.ledger.add(sample.pop("acknowledged", ()), sample.pop("received", ()))
        self.failed_steps += sample.pop("failures", ())
        return sample

    async def run(self, seconds: float, metrics_url: str) -> None:
        """Sample every process for ``seconds``, and scrape the hub's metrics as Prometheus would."""
        count = min(MAX_SAMPLES, max(MIN_SAMPLES, round(seconds / SAMPLE_INTERVAL)))
        began = time.monotonic()
        async with aiohttp.ClientSession(raise_for_status=True) as http:
            for number in range(1, count + 1):
                await asyncio.sleep(began + seconds * number / count - time.monotonic())
                async with http.get(metrics_url) as response:
                    await response.read()
                for role, samples in self.history.items():
                    samples.append(await self._ask(role, types=number in (count // 2, count)))
                sizes = (
                    f"{role} {samples[-1]['bytes'] / 2**20:.1f} MiB, {samples[-1]['blocks']:,} blocks"
                    for role, samples in self.history.items()
                )
                print(f"{time.monotonic() - began:5.0f} s  {'; '.join(sizes)}", flush=True)

    async def drain(self) -> None:
        """Stop the churn, and wait until the acknowledged events have arrived or DRAIN_TIMEOUT has passed."""
        await self._ask("visitors", stop=True)
        deadline = time.monotonic() + DRAIN_TIMEOUT
        await self._ask("residents", stop=True)
        while self.ledger.lost and time.monotonic() < deadline:
            await asyncio.sleep(0.5)
            await self._ask("residents")

    def report(self) -> list[str]:
        """Print the results, and return a message for each failed check."""
        failures = []
        print("\n| Process | Unit | Quarter 1 | 2 | 3 | 4 | 4 against 3 |\n|---|---|---|---|---|---|---|")
        for role, samples in self.history.items():
            for measure, (unit, size, statistic) in MEASURES.items():
                if measure not in samples[0]:
                    continue
                trend = Trend.of([sample[measure] / size for sample in samples], statistic)
                print(f"| {role} | {unit} | {' | '.join(f'{one:.1f}' for one in trend)} | {trend.growth:+.1%} |")
                if not trend.is_level:
                    failures.append(
                        f"{role}: {measure} grew by {trend.growth:.1%} in the last quarter, and the limit is "
                        f"{MAX_GROWTH:.0%}; objects added in the second half: {_added_objects(samples)}"
                    )
        steps = {name: n for samples in self.history.values() for name, n in samples[-1].get("steps", {}).items()}
        print(f"\nChurn: {', '.join(f'{n:,} {name}' for name, n in steps.items())}.")
        lost, duplicated = self.ledger.lost, self.ledger.duplicated
        print(
            f"Events: {len(self.ledger.acknowledged):,} acknowledged, {len(lost)} lost, {len(duplicated)} duplicated."
        )
        for fault, ids in (("lost", lost), ("duplicated", duplicated)):
            if ids:
                failures.append(f"{len(ids)} acknowledged events were {fault}, such as: {', '.join(ids[:5])}")
        if self.failed_steps:
            failures.append(f"{len(self.failed_steps)} steps failed, such as: {'; '.join(self.failed_steps[:5])}")
        return failures


def _added_objects(samples: list[Sample]) -> str:
    middle, end = (Counter[str](sample["types"]) for sample in samples if "types" in sample)
    return ", ".join(f"{count:,} {name}" for name, count in (end - middle).most_common(5)) or "none"


async def _soak(seconds: float, fill: float, directory: Path) -> list[str]:
    async with AsyncExitStack() as stack:
        job: dict[str, Any] = {"system": "soak", "data": str(directory / "data"), "fill": fill}
        workers: dict[str, Worker] = {}
        began = time.monotonic()
        for role in ("hub", "residents", "fillers", "visitors"):
            workers[role] = worker = await Worker.launch(job | {"role": role}, directory / "log", FILL_TIMEOUT)
            stack.push_async_callback(worker.stop)
            if role == "hub":
                job |= worker.ready
        fillers = workers.pop("fillers")
        await fillers.stop()
        print(f"Filling the bounded tables took {time.monotonic() - began:.0f} s.", flush=True)
        soak, meters = Soak(workers), [CpuMeter(worker.pid) for worker in workers.values()]
        soak.ledger.add(fillers.ready["acknowledged"], ())
        await soak.run(seconds, job["url"].replace("ws://", "http://").removesuffix("/ws") + "/metrics")
        cores = sum(meter.lap()["all"] for meter in meters) / seconds
        await soak.drain()
        failures = soak.report()
        print(f"CPU: {cores:.2f} cores.")
        return failures


def main(
    minutes: Annotated[
        float, typer.Option(min=0.05, help="Length of the run. A much shorter one ends before memory has levelled off.")
    ] = 30,
    fill: Annotated[
        float, typer.Option(min=0, max=1, help="How far the tables with fixed bounds are filled before the churn.")
    ] = 1,
) -> None:
    """Churn clients, topics, consumer groups and swarms. Fail if memory keeps growing or an event is lost."""
    with tempfile.TemporaryDirectory(prefix="broker-soak-") as directory:
        try:
            failures = asyncio.run(_soak(minutes * 60, fill, Path(directory)))
        except Exception:
            print((Path(directory) / "log").read_text()[-6000:])
            raise
    if failures:
        raise SystemExit("\n".join(f"FAILED: {failure}" for failure in failures))
    print("Memory has levelled off, and no acknowledged event was lost.")


if __name__ == "__main__":
    warn_of_development_build()
    app = typer.Typer(pretty_exceptions_enable=False)
    app.command()(main)
    app()
