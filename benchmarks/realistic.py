"""The command ``python -m benchmarks.realistic``: broadcast to fleets with mixed lines, NAT, loss and outages.

It runs on the emulated clock of ``thousand``. README.md describes the method.
"""

from __future__ import annotations

import asyncio
import math
import os
import random
import secrets
import sys
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import Annotated, NamedTuple

import orjson
import typer

from benchmarks.build import check_same_build, warn_of_development_build
from benchmarks.delivery import describe_errors
from benchmarks.fleet import COLD_IDLE_SECONDS, Case, Figure, median_of
from benchmarks.processes import AGAINST_VARIABLE
from benchmarks.table import Table
from benchmarks.thousand.deployment import LockstepDeployment
from benchmarks.thousand.lines import HUB_DELAY_MS, Line, equal_lines, mixed_lines, outages
from benchmarks.thousand.lockstep import Lockstep
from benchmarks.thousand.measure import SYSTEMS, WARM_UP_BYTES
from broker.errors import UsageError
from broker.lab.namespace import Namespace
from broker.lab.wan import check_requirements

__all__ = ["ROWS", "Row", "excess", "run"]

TICK_NANOSECONDS = 4_000_000
PAUSE_SECONDS = 20
"""The pause after a warm-up or a burst, in which a topic returns to streams."""
FACTOR, ALLOWANCE = 1.2, 1.5
"""The default may take this many times as long as streams, plus these seconds."""
RERUN_SEEDS = 3


class Row(NamedTuple):
    """A fleet and its broadcast. Without ``lines``, they are drawn from the seed, and devices have outages."""

    devices: int = 100
    hub_mbit: float = 20
    kilobytes: int = 1_000
    event_bytes: int = 4_000
    payload: str = "text"
    topics: int = 1
    in_turn: bool = False
    """Whether the topics take turns with each event, instead of following each other."""
    warm_up: bool = False
    bursts: int = 1
    lines: Sequence[Line] = ()
    idle_seconds: float = 0
    """The time for which the traffic is measured between the warm-up and the burst."""

    def __str__(self) -> str:
        topics = f"{self.topics} topics{' in turn' * self.in_turn}" if self.topics > 1 else "1 topic"
        payload = f"{self.kilobytes:,} kB of {self.payload} in events of {self.event_bytes // 1_000} kB"
        return f"{self.devices} devices, {self.hub_mbit:g} Mbit/s, {payload}, {topics}{', in use' * self.warm_up}"


ROWS = {
    "hundred": Row(),
    "six-hundred": Row(600),
    "six-hundred-in-use": Row(600, warm_up=True),
    "one-topic": Row(40),
    "twelve-topics": Row(40, topics=12),
    "200-mbit": Row(hub_mbit=200, bursts=2),
    "1-gbit": Row(hub_mbit=1_000, bursts=2),
    "catalogue": Row(40, 1_000, payload="json"),
    "slow-lines": Row(32, 6, 2_000, 2_000_000, "file", lines=equal_lines(32, 10, 2)),
    "firmware": Row(24, 20, 3_000, 3_000_000, "file"),
    "standby": Row(40, topics=8, warm_up=True, idle_seconds=180),
    "lossy-lines": Row(5, 1_000, 4_000, lines=[Line(25, 6, 38, 400, loss=0.01)] * 5),
}


async def run(row: Row, system: str, seed: int, parent: Path, deadline: float | None = None) -> list[Figure]:
    """Start a fleet in a new directory below ``parent``, and return the figures of each of a row's bursts."""
    events = max(row.kilobytes * 1_000 // row.event_bytes, 1)
    topics = [index % row.topics if row.in_turn else index * row.topics // events for index in range(events)]
    async with AsyncExitStack() as cleanup, asyncio.TaskGroup() as group:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir=parent)))
        network = Lockstep(cleanup.enter_context(closing(Namespace(directory))), TICK_NANOSECONDS)
        tasks = [group.create_task(network.watch())]
        lines, hub = row.lines or mixed_lines(row.devices, seed), Line(0, row.hub_mbit, HUB_DELAY_MS)
        lab = LockstepDeployment(network, cleanup, Case(row.payload, row.devices, system), hub, lines)
        await lab.connect()
        await network.sleep(COLD_IDLE_SECONDS)
        if not row.lines:
            tasks.append(group.create_task(lab.interrupt(outages(row.devices, seed))))
        if row.payload == "file":
            tasks.append(group.create_task(lab.tick()))
        if row.warm_up:
            await lab.broadcast(row.topics, WARM_UP_BYTES, range(row.topics))
        figures = []
        for burst in range(row.bursts):
            await network.sleep(PAUSE_SECONDS * (burst or row.warm_up))
            idle = await lab.idle(row.idle_seconds) if row.idle_seconds else {}
            figures.append(await lab.broadcast(events, row.event_bytes, topics, deadline) | idle)
        for task in tasks:
            task.cancel()
    return figures


def excess(default: Figure, streams: Figure) -> float:
    """Return the seconds by which the default exceeds what it may take, at the median or the 90th percentile."""
    return max(_seconds(default[name]) - (FACTOR * _seconds(streams[name]) + ALLOWANCE) for name in ("p50", "p90"))


def _seconds(value: float | None) -> float:
    return math.inf if value is None else value


def draw(rng: random.Random) -> Row:
    """Draw a combination of fleet size, hub uplink, payload and topics."""
    kilobytes = rng.choice((100, 300, 1_000, 2_000))
    event_bytes, payload = rng.choice(((1_000, "text"), (4_000, "text"), (4_000, "json"), (100_000, "text")))
    topics = min(rng.choice((1, 1, 3, 12)), kilobytes * 1_000 // event_bytes)
    devices, hub_mbit = round(10 * 15 ** rng.random()), rng.choice((5, 20, 50, 100, 200, 500, 1_000))
    return Row(devices, hub_mbit, kilobytes, event_bytes, payload, topics, rng.random() < 0.5, rng.random() < 0.3)


class _Runs:
    """Runs some fleets at a time, prints each result as a line of JSON, and collects the delivery errors."""

    def __init__(self, directory: Path, jobs: int) -> None:
        self._directory, self._slots = directory, asyncio.Semaphore(jobs)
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

    async def compare(self, row: Row, seed: int) -> tuple[Figure, Figure]:
        """Return the figures of the default and of streams. The latter are given up once they have clearly lost."""
        (default,) = await self.run(row, "ours", seed)
        (streams,) = await self.run(row, "stream", seed, 2 * (default["p90"] or 60) + ALLOWANCE)
        return default, streams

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

    async def table_of_draws(self, count: int, first_seed: int) -> Table:
        async def judge(seed: int) -> tuple[float, list[str]]:
            row = draw(random.Random(seed))
            pair, reruns = await self.compare(row, seed), ""
            if excess(*pair) > 0:
                pairs = await asyncio.gather(*(self.compare(row, seed + count * (1 + n)) for n in range(RERUN_SEEDS)))
                reruns = ", ".join(f"{excess(*one):+.1f}" for one in pairs)
            times = ("; ".join(_format(one[key]) for key in ("p50", "p90")) for one in pair)
            return excess(*pair), [str(row), str(seed), *times, f"{excess(*pair):+.1f}", reruns]

        judged = sorted(await asyncio.gather(*map(judge, range(first_seed, first_seed + count))), reverse=True)
        columns = "Combination", "Seed", "Default: median; p90, s", "Streams", "Above the limit, s", "With other seeds"
        return Table("The default beside streams, worst first", columns, [cells for _, cells in judged])


def _format(seconds: float | None) -> str:
    return "unfinished" if seconds is None else f"{seconds:.1f}"


def main(
    rows: Annotated[list[str] | None, typer.Argument(help=f"Rows to run. Default: {', '.join(ROWS)}.")] = None,
    systems: Annotated[str, typer.Option(help=f"Comma-separated systems: {', '.join(SYSTEMS)}.")] = "ours",
    rounds: Annotated[int, typer.Option(min=1, help="Number of seeds for each row.")] = 5,
    draws: Annotated[
        int, typer.Option("--draw", min=0, help="Instead of rows, compare with streams in so many random combinations.")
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
        runs, seeds = _Runs(Path(directory), jobs), range(first, first + rounds)
        table = asyncio.run(runs.table_of_draws(draws, first) if draws else runs.table_of_rows(names, chosen, seeds))
    print(table.markdown(), file=sys.stderr)
    if runs.errors:
        raise SystemExit("\n".join(["Not every event arrived exactly once and in order:", *runs.errors]))


if __name__ == "__main__":
    app = typer.Typer(pretty_exceptions_enable=False)
    app.command()(main)
    app()
