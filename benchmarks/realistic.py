"""The command ``python -m benchmarks.realistic``: broadcast to fleets with mixed lines, NAT, loss and outages.

It runs on the emulated clock of ``thousand``. methods.md describes the method.
"""

from __future__ import annotations

import asyncio
import itertools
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
from benchmarks.delivery import ERRORS, describe_errors
from benchmarks.fleet import COLD_IDLE_SECONDS, LINGER_SECONDS, Case, Figure, median_of
from benchmarks.fleet_rows import warm_up_bytes
from benchmarks.processes import AGAINST_VARIABLE
from benchmarks.realistic_bound import physical_bound
from benchmarks.realistic_draws import KINDS, LEAST_RATIOS, Draw, draw, kind_of, least_stream_times
from benchmarks.realistic_limits import Check, Times, Trial, check_harm, is_miss, needs_another_seed, stream_call_needed
from benchmarks.realistic_rows import ROWS, Row
from benchmarks.table import Table
from benchmarks.thousand import measure as thousand
from benchmarks.thousand.deployment import DEADLINE_SECONDS, PUBLISHER_LINE, LockstepDeployment
from benchmarks.thousand.lines import churn, mixed_lines, outages
from benchmarks.thousand.lockstep import SPEED, Lockstep
from broker.errors import UsageError
from broker.lab.namespace import Namespace
from broker.lab.wan import check_requirements

__all__ = ["ROWS", "Row", "bound_of", "run"]

FAST_TICK_MS = 8
FAST_SPEED = 8
"""From `FAST_TICK_MS` on, the clock may run so many times faster than the real one. A step still lasts 1 ms or more."""
OUTAGE_SECONDS = 3
SECONDS_BEFORE_OUTAGE = 3
RELAY_SETTLE_SECONDS = 8
"""The time in which new spokes examine their network and leave the relay for a direct path."""
CALLS_BEFORE_SECONDS = 2
CALLS_AFTER_SECONDS = 3
CHURN_SECONDS = 3
"""The time over which new devices connect during a burst."""
FEED_AFTER_SECONDS = 15
"""The time after a burst from which a feed is measured."""
FEED_SECONDS = 8
HEADER_FACTOR = 1.04
"""The least bytes on a line for each byte of content: IP, UDP and QUIC add about 60 to a packet of 1,500."""
HARM_COLUMNS = {
    "slowest_call": "Slowest call, s",
    "failed_calls": "Failed calls, all runs",
    "trickle_mb_a_day": "Trickle, MB a day",
    "feed_upload_kbit": "Upload for the feed, kbit/s",
}


async def run(
    row: Row, system: str, seed: int, parent: Path, deadline: float | None = None, slow_call: float = 0
) -> list[Figure]:
    """Start a fleet in a new directory below ``parent``, and return the figures of each of a row's bursts.

    Each also has the figures of the whole run: those of the trickle, the feed and the calls. A row without a burst
    has only these. With ``deadline``, a burst is given up after it, once a call has taken ``slow_call`` seconds.
    """
    if row.has_relay and (row.churn or row.earlier_outages):
        raise ValueError("a row with a relay cannot have outages, because the emulator never drops TCP")
    async with AsyncExitStack() as cleanup, asyncio.TaskGroup() as group:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir=parent)))
        namespace = cleanup.enter_context(closing(Namespace(directory)))
        network = Lockstep(namespace, row.tick_ms * 1_000_000, FAST_SPEED if row.tick_ms >= FAST_TICK_MS else SPEED)
        tasks = [group.create_task(network.watch())]
        case = Case(row.payload, row.devices, system)
        lab = LockstepDeployment(
            network,
            cleanup,
            case,
            row.hub_line,
            row.draw_lines(seed),
            has_relay=row.has_relay,
            has_calls=row.has_calls,
            has_second_hub=row.has_second_hub,
        )
        await _prepare(lab, network, row)
        if row.has_outages:
            tasks.append(group.create_task(lab.interrupt(outages(row.devices, seed))))
        if row.payload == "file":
            tasks.append(group.create_task(lab.tick()))
        steps = [await lab.trickle(*row.trickle)] if row.trickle else []
        if row.warm_up:
            await lab.broadcast(row.topics, warm_up_bytes(row.devices, row.topics), range(row.topics))
        bursts = []
        for burst in range(row.bursts if row.kilobytes else 0):
            await network.sleep(row.pause_seconds * (burst or row.warm_up))
            if burst and row.quiet_seconds:
                await network.hurry(row.quiet_seconds)
            if burst and row.restarts:
                await lab.restart()
            idle = await lab.idle(row.idle_seconds) if row.idle_seconds else {}
            if row.churn:
                tasks.append(group.create_task(lab.interrupt(churn(row.devices, row.churn, seed))))
                tasks.append(group.create_task(lab.admit(mixed_lines(row.churn, seed), CHURN_SECONDS)))
            topics = _topics_of_events(row)
            figure = await lab.broadcast(len(topics), row.event_bytes, topics, deadline, slow_call)
            bursts.append(figure | idle | {"bound": round(bound_of(row, seed), 3)})
        if row.feed:
            steps.append(await lab.feed(*row.feed, FEED_AFTER_SECONDS - LINGER_SECONDS, FEED_SECONDS))
        if row.has_calls:
            was_given_up = deadline is not None and any(burst["missing"] for burst in bursts)
            if not was_given_up:
                await network.sleep(CALLS_AFTER_SECONDS)
                await lab.stop_calls()
            steps.append(await lab.calls())
        for task in tasks:
            task.cancel()
    return [_merge(burst, steps) for burst in bursts or [{}]]


def bound_of(row: Row, seed: int) -> float:
    """Return the physical bound on the time from the start of a row's burst until the last device has it."""
    size = row.kilobytes * 1_000 * LEAST_RATIOS[row.payload] * HEADER_FACTOR
    to_hub = (PUBLISHER_LINE.delay + row.hub_line.delay) / 1_000
    hubs = [row.hub_line] * (2 if row.has_second_hub else 1)
    return to_hub + physical_bound(size, hubs, row.draw_lines(seed))


async def _prepare(lab: LockstepDeployment, network: Lockstep, row: Row) -> None:
    """Connect the fleet, start its calls, and take it through the earlier outages."""
    await lab.connect()
    await network.sleep(RELAY_SETTLE_SECONDS if row.has_relay else COLD_IDLE_SECONDS)
    if row.has_calls:
        await lab.start_calls()
        await network.sleep(CALLS_BEFORE_SECONDS)
    for _ in range(row.earlier_outages):
        await network.sleep(SECONDS_BEFORE_OUTAGE)
        await lab.black_out(OUTAGE_SECONDS, row.outage_events_per_second)
    if row.earlier_outages:
        await network.sleep(row.pause_seconds)


def _topics_of_events(row: Row) -> list[int]:
    events = max(row.kilobytes * 1_000 // row.event_bytes, 1)
    return [index % row.topics if row.in_turn else index * row.topics // events for index in range(events)]


def _merge(burst: Figure, steps: Sequence[Figure]) -> Figure:
    """Add the figures of the other steps to those of a burst. Delivery errors add up."""
    parts = [burst, *steps]
    merged = {name: value for part in parts for name, value in part.items()}
    return merged | {name: sum(part.get(name, 0) for part in parts) for name in ERRORS}


class _Runs:
    """Runs some fleets at a time, prints each result as a line of JSON, and collects the delivery errors."""

    def __init__(self, directory: Path, jobs: int) -> None:
        self._directory, self._slots = directory, asyncio.Semaphore(jobs)
        self._draw_slots = asyncio.Semaphore(jobs)
        self.errors: list[str] = []

    async def run(
        self, row: Row, system: str, seed: int, deadline: float | None = None, slow_call: float = 0
    ) -> list[Figure]:
        async with self._slots:
            figures = await run(row, system, seed, self._directory, deadline, slow_call)
        for burst, figure in enumerate(figures, 1):
            line = {"row": str(row), "system": system, "seed": seed, "burst": burst, **figure}
            print(orjson.dumps(line).decode(), flush=True)
            if errors := describe_errors(figure | ({} if deadline is None else {"missing": 0})):
                self.errors.append(f"{row}, {system}, seed {seed}: {errors}")
        return figures

    async def compare(self, drawn: Draw, system: str, seed: int) -> Trial:
        """Run a draw, and then its baselines for as long as they can still show a miss."""
        row, limit = drawn
        figures = await self.run(row, system, seed)
        times = limit.times(figures)
        slow_call = stream_call_needed(figures[-1])
        least = least_stream_times(row)
        is_calculated = False
        if row.earlier_outages:
            baseline = limit.times(await self.run(row._replace(earlier_outages=0), system, seed))
            streams = await self.run(row, "stream", seed) if slow_call else [{}]
        elif row.bursts > 1 or row.feed or not row.kilobytes:
            streams = await self.run(row, "stream", seed)
            baseline = limit.times(streams)
        elif is_calculated := limit.excess(times, least) <= 0:
            streams = await self.run(row, "stream", seed, 0, slow_call) if slow_call or row.trickle else [{}]
            baseline = least
        else:
            deadline = max(times.values())
            deadline = deadline if math.isfinite(deadline) else DEADLINE_SECONDS
            streams = await self.run(row, "stream", seed, deadline, slow_call)
            baseline = limit.times(streams)
        return Trial(
            times, baseline, limit.excess(times, baseline), is_calculated, check_harm(figures[-1], streams[-1])
        )

    async def judge(self, system: str, seed: int) -> tuple[tuple[bool, int, float], list[str]]:
        """Print the verdict on a seed's draw, and return how bad it is and its cells of the table."""
        drawn = draw(seed)
        async with self._draw_slots:
            trials = [await self.compare(drawn, system, seed)]
            while needs_another_seed(trials):
                trials.append(await self.compare(drawn, system, seed + len(trials)))
        first = trials[0]
        cells = [
            "MISS" if is_miss(trials) else "ok",
            f"{kind_of(seed)}: {drawn.row}",
            str(seed),
            _format_times(first.times),
            "at least " * first.is_calculated + _format_times(first.baseline),
            "; ".join(map(_format_check, first.checks)),
            " / ".join(", ".join(trial.exceeded) or "none" for trial in trials),
        ]
        print(" | ".join(cells), file=sys.stderr, flush=True)
        return (is_miss(trials), len(first.exceeded), first.excess), cells

    async def table_of_rows(self, names: Sequence[str], systems: Sequence[str], seeds: Sequence[int]) -> Table:
        cases = [(name, system) for name in names for system in systems]
        by_case = (asyncio.gather(*(self.run(ROWS[name], system, seed) for seed in seeds)) for name, system in cases)
        results = await asyncio.gather(*by_case)
        harms = [key for key in HARM_COLUMNS if any(key in runs[0][0] for runs in results)]
        rows = []
        for (name, system), runs in zip(cases, results, strict=True):
            for burst, turns in enumerate(zip(*runs, strict=True), 1):
                harm_cells = (_format_harm(turns, key) for key in harms)
                rows.append([name, system, str(burst), *_burst_cells(turns), *harm_cells])
        columns = ["Row", "System", "Burst", "Median, s", "p90, s", "Last, s", "Bound, s", "Hub MB"]
        columns += ["Most uploaded, MB", "Disconnects, worst run", *(HARM_COLUMNS[key] for key in harms)]
        return Table(f"Medians of the seeds {', '.join(map(str, seeds))}", columns, rows)

    async def table_of_draws(self, system: str, seeds: Sequence[int]) -> Table:
        judged = sorted(await asyncio.gather(*(self.judge(system, seed) for seed in seeds)), reverse=True)
        columns = ["Verdict", "Combination", "Seed", "Median; p90, s", "Baseline, s", "Other figures (streams)"]
        columns.append("Limits exceeded with each seed")
        return Table("The default beside its baselines, worst first", columns, [cells for _, cells in judged])


def _burst_cells(turns: Sequence[Figure]) -> list[str]:
    if "p50" not in turns[0]:
        return [""] * 7
    times = (_format(median_of(turns, key)) for key in ("p50", "p90", "seconds"))
    sizes = (f"{median_of(turns, key) / 1e6:.1f}" for key in ("hub_bytes", "most_uploaded"))
    bound = f"{median_of(turns, 'bound'):.2f}"
    return [*times, bound, *sizes, str(max(one["disconnects"] for one in turns))]


def _format_harm(turns: Sequence[Figure], key: str) -> str:
    if key not in turns[0]:
        return ""
    # A median would hide a failed call.
    value = sum(turn[key] for turn in turns) if key == "failed_calls" else median_of(turns, key)
    return f"{round(value, 2):g}"


def _format_check(check: Check) -> str:
    baseline = "not run" if check.baseline is None else f"{round(check.baseline, 2):g}"
    return f"{check.name} {round(check.value, 2):g}{check.unit} ({baseline})"


def _format_times(times: Times) -> str:
    return "; ".join(f"{seconds:.2f}" if math.isfinite(seconds) else "unfinished" for seconds in times.values())


def _format(seconds: float | None) -> str:
    return "unfinished" if seconds is None else f"{seconds:.1f}"


def main(
    rows: Annotated[list[str] | None, typer.Argument(help=f"Rows to run. Default: {', '.join(ROWS)}.")] = None,
    systems: Annotated[str, typer.Option(help=f"Comma-separated systems: {', '.join(thousand.SYSTEMS)}.")] = "ours",
    rounds: Annotated[int, typer.Option(min=1, help="Number of seeds for each row.")] = 5,
    draws: Annotated[
        int, typer.Option("--draw", min=0, help="Instead of rows, judge the default in so many random combinations.")
    ] = 0,
    kinds: Annotated[str, typer.Option(help=f"Draw only these comma-separated kinds: {', '.join(KINDS)}.")] = "",
    seed: Annotated[int | None, typer.Option(help="The first seed. Default: a random one.")] = None,
    jobs: Annotated[int, typer.Option(min=1, max=16, help="Runs at a time, each on its own clock.")] = 2,
    against: Annotated[str, typer.Option(help="Directory of another checkout; it is the system `before`.")] = "",
) -> None:
    """Broadcast to fleets with mixed lines, NAT, loss and outages, on an emulated network and clock. Needs root."""
    names, chosen, first = rows or [*ROWS], systems.split(","), secrets.randbelow(10**6) if seed is None else seed
    chosen_kinds = kinds.split(",") if kinds else [*KINDS]
    try:
        if unknown := {*chosen_kinds} - {*KINDS}:
            raise ValueError(f"unknown kind {min(unknown)!r}; see --help")
        if unknown := {*names} - {*ROWS} | {*chosen} - {*thousand.SYSTEMS}:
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
        of_kinds = (seed for seed in itertools.count(first) if kind_of(seed) in chosen_kinds)
        seeds = [*itertools.islice(of_kinds, draws)] if draws else range(first, first + rounds)
        judged = "before" if "before" in chosen else "ours"
        table = asyncio.run(runs.table_of_draws(judged, seeds) if draws else runs.table_of_rows(names, chosen, seeds))
    print(table.markdown(), file=sys.stderr)
    if runs.errors:
        raise SystemExit("\n".join(["Not every event arrived exactly once and in order:", *runs.errors]))


if __name__ == "__main__":
    app = typer.Typer(pretty_exceptions_enable=False)
    app.command()(main)
    app()
