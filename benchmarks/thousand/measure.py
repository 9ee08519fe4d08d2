"""The rows of the benchmark ``thousand``, and which of them share a fleet. ../methods.md describes the method."""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, closing
from functools import partial
from pathlib import Path

from benchmarks.delivery import ERRORS
from benchmarks.fleet import COLD_IDLE_SECONDS, IDLE_SECONDS, Case, Figure, Plan, check_names, median_of
from benchmarks.fleet_rows import BURST, warm_up_bytes
from benchmarks.thousand.deployment import LockstepDeployment
from benchmarks.thousand.lines import Line, equal_lines
from benchmarks.thousand.lockstep import Lockstep
from broker.lab.namespace import Namespace
from broker.lab.wan import check_requirements

__all__ = ["ROWS", "SYSTEMS", "check", "measure", "reduce_turns", "summarise"]

ROWS = {
    "warm": BURST._replace(subscribers=1_000),
    "restart": BURST._replace(subscribers=1_000, events=10),
    "cold": BURST._replace(subscribers=1_000, warm_up=False),
    "vanish": BURST._replace(events=62),
    "json": BURST._replace(subscribers=1_000),
    "file": BURST._replace(events=1, size=20_000_000, warm_up=False),
}
FLEETS = (("warm", "restart"), ("cold",), ("vanish",), ("json",), ("file",))
"""The rows that share a fleet. A timed burst is the first of its fleet, since used connections are faster."""
SYSTEMS = ("ours", "stream", "before")
HUB_LINE = Line(0, BURST.hub_mbit, 10)
MAX_SUBSCRIBERS = 10_000
VANISHING_SHARE = 0.1
SUMMED = (*ERRORS, "overruns")


def check(plan: Plan) -> None:
    """Raise ValueError for an invalid plan, and UsageError if this machine cannot run it."""
    check_names(plan, ROWS, SYSTEMS)
    if (most := max(plan.subscribers, default=0)) > MAX_SUBSCRIBERS:
        raise ValueError(f"{plan.figure} takes at most {MAX_SUBSCRIBERS:,} subscribers, not {most:,}")
    check_requirements()


async def measure(plan: Plan, directory: Path, emit: Callable[[Figure], None], log: Callable[[str], None]) -> None:
    """Run every row once per round, and report the medians."""
    fleets = [
        [Case(row, count, system) for row in rows]
        for sharing in FLEETS
        if (rows := [row for row in sharing if row in plan.rows])
        for count in plan.subscribers or [ROWS[rows[0]].subscribers]
        for system in plan.systems
    ]
    runs: dict[Case, list[Figure]] = {}

    def record(began: float, case: Case, turn: Figure) -> None:
        runs.setdefault(case, []).append(turn)
        log(f"round {len(runs[case])}, {case}, after {time.monotonic() - began:.0f} real seconds: {turn}")

    try:
        for seed in range(plan.rounds):
            for cases in fleets:
                await _run(cases, plan.scale, directory, seed, partial(record, time.monotonic()))
    finally:  # an interrupted benchmark still reports the runs that it has finished
        for case, turns in runs.items():
            emit(summarise(plan, case, turns))


async def _run(
    cases: Sequence[Case], scale: float, parent: Path, seed: int, record: Callable[[Case, Figure], None]
) -> None:
    async with AsyncExitStack() as cleanup, asyncio.TaskGroup() as group:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir=parent)))
        network = Lockstep(cleanup.enter_context(closing(Namespace(directory))))
        watching = group.create_task(network.watch())
        lines = equal_lines(cases[0].subscribers, BURST.down_mbit, BURST.up_mbit)
        lab = LockstepDeployment(network, cleanup, cases[0], HUB_LINE, lines)
        await lab.connect()
        await network.sleep(COLD_IDLE_SECONDS)
        untimed = [await lab.broadcast(1, warm_up_bytes(len(lines)))] if ROWS[cases[0].row].warm_up else []
        for case in cases:
            row = ROWS[case.row].scaled(scale)
            if row.warm_up:
                await network.sleep(IDLE_SECONDS)
            if case.row == "vanish":
                lab.vanish(VANISHING_SHARE, seed)
            if case.row == "restart":
                turn = await lab.restart()
                untimed.append(await lab.broadcast(row.events, row.size))
            else:
                turn = await lab.broadcast(row.events, row.size)
            record(case, turn | {name: sum(one.get(name, 0) for one in (turn, *untimed)) for name in SUMMED})
            untimed = []
        watching.cancel()


def reduce_turns(turns: Sequence[Figure]) -> Figure:
    """Return the sums of the rounds' errors, and the median and all values of each other figure."""
    result: Figure = {}
    for name in turns[0]:
        values = [turn[name] for turn in turns]
        if name in SUMMED:
            result[name] = sum(values)
        else:
            result |= {name: median_of(turns, name), f"{name}_turns": values}
    return result


def summarise(plan: Plan, case: Case, turns: Sequence[Figure]) -> Figure:
    """Reduce the rounds of one case to a result line. A run that did not finish counts as the slowest, and fails."""
    row = ROWS[case.row].scaled(plan.scale)
    result: Figure = {"figure": "thousand", **case._asdict(), "events": row.events, "size": row.size}
    result |= reduce_turns(turns)
    unfinished = result["seconds_turns"].count(None)
    result["failures"] = [f"{unfinished} of {len(turns)} runs unfinished"] if unfinished else []
    return result | {"load": [round(one, 2) for one in os.getloadavg()]}
