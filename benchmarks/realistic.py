"""The command ``python -m benchmarks.realistic``: broadcast to fleets with mixed lines, NAT, loss and outages.

It runs on the emulated clock of ``thousand``. methods.md describes the method.
"""

from __future__ import annotations

import asyncio
import math
import os
import secrets
import sys
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import Annotated

import orjson
import typer

from benchmarks.build import check_same_build, warn_of_development_build
from benchmarks.delivery import describe_errors
from benchmarks.fleet import COLD_IDLE_SECONDS, Case, Figure, median_of
from benchmarks.processes import AGAINST_VARIABLE
from benchmarks.realistic_draws import Draw, Times, Trial, draw, least_stream_times
from benchmarks.realistic_rows import NETWORKS, ROWS, Row
from benchmarks.table import Table
from benchmarks.thousand.deployment import DEADLINE_SECONDS, LockstepDeployment
from benchmarks.thousand.lines import HUB_DELAY_MS, Line, outages
from benchmarks.thousand.lockstep import Lockstep
from benchmarks.thousand.measure import SYSTEMS, WARM_UP_BYTES
from broker.errors import UsageError
from broker.lab.namespace import Namespace
from broker.lab.wan import check_requirements

__all__ = ["ROWS", "Row", "run"]

TICK_NANOSECONDS = 4_000_000
OUTAGE_SECONDS = 3
SECONDS_BEFORE_OUTAGE = 3
MOST_TRIALS = 3
"""The seeds with which a draw may run. It is a miss if it exceeds its limit with the first and one other."""


async def run(row: Row, system: str, seed: int, parent: Path, deadline: float | None = None) -> list[Figure]:
    """Start a fleet in a new directory below ``parent``, and return the figures of each of a row's bursts."""
    events = max(row.kilobytes * 1_000 // row.event_bytes, 1)
    topics = [index % row.topics if row.in_turn else index * row.topics // events for index in range(events)]
    async with AsyncExitStack() as cleanup, asyncio.TaskGroup() as group:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir=parent)))
        network = Lockstep(cleanup.enter_context(closing(Namespace(directory))), TICK_NANOSECONDS)
        tasks = [group.create_task(network.watch())]
        lines = row.lines or NETWORKS[row.network](row.devices, seed)
        hub = Line(0, row.hub_mbit, HUB_DELAY_MS)
        lab = LockstepDeployment(network, cleanup, Case(row.payload, row.devices, system), hub, lines)
        await lab.connect()
        await network.sleep(COLD_IDLE_SECONDS)
        for _ in range(row.earlier_outages):
            await network.sleep(SECONDS_BEFORE_OUTAGE)
            await lab.black_out(OUTAGE_SECONDS, row.outage_events_per_second)
        if row.earlier_outages:
            await network.sleep(row.pause_seconds)
        if not row.lines:
            tasks.append(group.create_task(lab.interrupt(outages(row.devices, seed))))
        if row.payload == "file":
            tasks.append(group.create_task(lab.tick()))
        if row.warm_up:
            await lab.broadcast(row.topics, WARM_UP_BYTES, range(row.topics))
        figures = []
        for burst in range(row.bursts):
            await network.sleep(row.pause_seconds * (burst or row.warm_up))
            idle = await lab.idle(row.idle_seconds) if row.idle_seconds else {}
            figures.append(await lab.broadcast(events, row.event_bytes, topics, deadline) | idle)
        for task in tasks:
            task.cancel()
    return figures


class _Runs:
    """Runs some fleets at a time, prints each result as a line of JSON, and collects the delivery errors."""

    def __init__(self, directory: Path, jobs: int) -> None:
        self._directory, self._slots = directory, asyncio.Semaphore(jobs)
        self._draw_slots = asyncio.Semaphore(jobs)
        self.errors: list[str] = []

    async def run(self, row: Row, system: str, seed: int, deadline: float | None = None) -> list[Figure]:
        async with self._slots:
            figures = await run(row, system, seed, self._directory, deadline)
        for burst, figure in enumerate(figures, 1):
            line = {"row": str(row), "system": system, "seed": seed, "burst": burst, **figure}
            print(orjson.dumps(line).decode(), flush=True)
            if errors := describe_errors(figure | ({"missing": 0} if deadline else {})):
                self.errors.append(f"{row}, {system}, seed {seed}: {errors}")
        return figures

    async def compare(self, drawn: Draw, system: str, seed: int) -> Trial:
        """Run a draw, and then its baseline for as long as that can still show a miss."""
        row, limit = drawn
        times = limit.times(await self.run(row, system, seed))
        if row.earlier_outages:
            baseline = await self.run(row._replace(earlier_outages=0), system, seed)
        elif row.bursts > 1:
            baseline = await self.run(row, "stream", seed)
        elif limit.excess(times, least := least_stream_times(row)) <= 0:
            return Trial(times, least, limit.excess(times, least), is_calculated=True)
        else:
            baseline = await self.run(row, "stream", seed, min(max(times.values()), DEADLINE_SECONDS))
        return Trial(times, limit.times(baseline), limit.excess(times, limit.times(baseline)))

    async def judge(self, system: str, seed: int) -> tuple[float, list[str]]:
        """Print the verdict on a seed's draw, and return its excess and its cells of the table."""
        drawn = draw(seed)
        others: list[float] = []
        is_miss = False
        async with self._draw_slots:
            first = await self.compare(drawn, system, seed)
            while first.excess > 0 and not is_miss and 1 + len(others) < MOST_TRIALS:
                others.append((await self.compare(drawn, system, seed + 1 + len(others))).excess)
                is_miss = others[-1] > 0
        excesses = ", ".join(f"{excess:+.2f}" for excess in (first.excess, *others))
        baseline = "at least " * first.is_calculated + _format_times(first.baseline)
        cells = ["MISS" if is_miss else "ok", str(drawn.row), str(seed), _format_times(first.times), baseline, excesses]
        print(" | ".join(cells), file=sys.stderr, flush=True)
        return first.excess, cells

    async def table_of_rows(self, names: Sequence[str], systems: Sequence[str], seeds: Sequence[int]) -> Table:
        cases = [(name, system) for name in names for system in systems]
        by_case = (asyncio.gather(*(self.run(ROWS[name], system, seed) for seed in seeds)) for name, system in cases)
        rows = []
        for (name, system), runs in zip(cases, await asyncio.gather(*by_case), strict=True):
            for burst, turns in enumerate(zip(*runs, strict=True), 1):
                times = (_format(median_of(turns, key)) for key in ("p50", "p90", "seconds"))
                sizes = (f"{median_of(turns, key) / 1e6:.1f}" for key in ("hub_bytes", "most_uploaded"))
                rows.append([name, system, str(burst), *times, *sizes, str(max(one["disconnects"] for one in turns))])
        columns = "Row", "System", "Burst", "Median, s", "p90, s", "Last, s", "Hub MB", "Most uploaded, MB"
        return Table(f"Medians of the seeds {', '.join(map(str, seeds))}", [*columns, "Disconnects, worst run"], rows)

    async def table_of_draws(self, system: str, seeds: Sequence[int]) -> Table:
        judged = sorted(await asyncio.gather(*(self.judge(system, seed) for seed in seeds)), reverse=True)
        columns = "Verdict", "Combination", "Seed", "Median; p90, s", "Baseline, s", "Above the limit with each seed, s"
        return Table("The default beside its baselines, worst first", columns, [cells for _, cells in judged])


def _format_times(times: Times) -> str:
    return "; ".join(f"{seconds:.2f}" if math.isfinite(seconds) else "unfinished" for seconds in times.values())


def _format(seconds: float | None) -> str:
    return "unfinished" if seconds is None else f"{seconds:.1f}"


def main(
    rows: Annotated[list[str] | None, typer.Argument(help=f"Rows to run. Default: {', '.join(ROWS)}.")] = None,
    systems: Annotated[str, typer.Option(help=f"Comma-separated systems: {', '.join(SYSTEMS)}.")] = "ours",
    rounds: Annotated[int, typer.Option(min=1, help="Number of seeds for each row.")] = 5,
    draws: Annotated[
        int, typer.Option("--draw", min=0, help="Instead of rows, judge the default in so many random combinations.")
    ] = 0,
    seed: Annotated[int | None, typer.Option(help="The first seed. Default: a random one.")] = None,
    jobs: Annotated[int, typer.Option(min=1, max=16, help="Runs at a time, each on its own clock.")] = 2,
    against: Annotated[str, typer.Option(help="Directory of another checkout, which is the system `before`.")] = "",
) -> None:
    """Broadcast to fleets with mixed lines, NAT, loss and outages, on an emulated network and clock. Needs root."""
    names, chosen, first = rows or [*ROWS], systems.split(","), secrets.randbelow(10**6) if seed is None else seed
    try:
        if unknown := {*names} - {*ROWS} | {*chosen} - {*SYSTEMS}:
            raise ValueError(f"unknown row or system {min(unknown)!r}; see --help")
        if "before" in chosen:
            if not (against and Path(against, "broker").is_dir()):
                raise ValueError("the system `before` needs --against with the directory of another checkout")
            check_same_build(against)
            os.environ[AGAINST_VARIABLE] = str(Path(against).resolve())
        check_requirements()
    except (ValueError, UsageError) as error:
        raise typer.BadParameter(str(error)) from None
    warn_of_development_build()
    with tempfile.TemporaryDirectory(prefix="broker-bench-") as directory:
        runs = _Runs(Path(directory), jobs)
        seeds = range(first, first + (draws or rounds))
        judged = "before" if "before" in chosen else "ours"
        table = asyncio.run(runs.table_of_draws(judged, seeds) if draws else runs.table_of_rows(names, chosen, seeds))
    print(table.markdown(), file=sys.stderr)
    if runs.errors:
        raise SystemExit("\n".join(["Not every event arrived exactly once and in order:", *runs.errors]))


if __name__ == "__main__":
    app = typer.Typer(pretty_exceptions_enable=False)
    app.command()(main)
    app()
