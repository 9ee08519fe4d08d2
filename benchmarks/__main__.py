"""The ``python -m benchmarks`` command: runs benchmarks, and prints one JSON line per result and a summary table."""

from __future__ import annotations

import asyncio
import importlib.util
import os
import tempfile
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import orjson
import typer
from rich.console import Console
from rich.table import Table

from benchmarks import durable, fleet, fleet_plot, fleet_report, transports
from benchmarks.console import measure as measure_console
from benchmarks.gossip import PARTS, GossipBench, build_bare
from benchmarks.instructions import count_instructions
from benchmarks.measure import Bench
from benchmarks.processes import AGAINST_VARIABLE
from benchmarks.report import machine, markdown, summary_rows
from benchmarks.servers import OURS, certificates
from benchmarks.table import COLUMNS
from broker.errors import UsageError

RESULTS = Path(__file__).parent / "results"
FIGURES = (
    "calls",
    "direct",
    "fanout",
    "native",
    "cost",
    "memory",
    "scrape",
    "kept",
    "transports",
    "console",
    "instructions",
    "fleet",
)
"""The benchmarks that run by default. ``kept`` measures durable topics."""
GOSSIP = "gossip"
"""This benchmark runs only on request, because it builds a Rust program."""
SWEEP = "sweep"
"""This benchmark runs only on request, because it overwrites a picture in the documentation."""
FLEET_DEFAULTS = {
    "fleet": (",".join(fleet.ROWS), "100", ",".join(fleet.SYSTEMS)),
    SWEEP: ("burst", "10,50,100,200", "ours,nats"),
}
"""The default scenarios, subscriber counts and systems of the two fleet benchmarks."""
console = Console(stderr=True)


def main(
    figures: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[BENCHMARK]...",
            help=f"Benchmarks to run. Default: {', '.join(FIGURES)}. Only on request: {GOSSIP}, {SWEEP}.",
        ),
    ] = None,
    systems: Annotated[str, typer.Option(help="Comma-separated systems to compare.")] = "driven,threaded,nats,redis",
    rounds: Annotated[int, typer.Option(min=1, max=20, help="Rounds per system; the result is their median.")] = 5,
    scale: Annotated[float, typer.Option(min=0.01, max=10, help="Factor for the number of calls and events.")] = 1.0,
    subscribers: Annotated[str, typer.Option(help="Numbers of subscribers for fanout and native.")] = "10,100",
    inflight: Annotated[str, typer.Option(help="Comma-separated numbers of concurrent calls.")] = "1,64",
    processes: Annotated[int, typer.Option(min=1, max=8, help="Number of processes for the subscribers.")] = 1,
    spokes: Annotated[
        int, typer.Option(min=10, max=5000, help="Number of spokes for memory, scrape and console.")
    ] = 1000,
    gossip_spokes: Annotated[
        str, typer.Option(help="Numbers of spokes for comparing gossip with bare iroh-gossip.")
    ] = "10,50",
    gossip_cost: Annotated[
        str, typer.Option(help="Numbers of spokes for measuring the hub's cost of gossip.")
    ] = "10,50,200",
    gossip_parts: Annotated[str, typer.Option(help="Comma-separated parts of the gossip benchmark.")] = ",".join(PARTS),
    fleet_rows: Annotated[str, typer.Option(help=f"Scenarios of fleet: {','.join(fleet.ROWS)} (default: all).")] = "",
    fleet_systems: Annotated[
        str, typer.Option(help="Systems of fleet (default: ours,stream,nats) and sweep (default: ours,nats).")
    ] = "",
    fleet_subscribers: Annotated[
        str, typer.Option(help="Subscriber counts of fleet (default: 100) and sweep (default: 10,50,100,200).")
    ] = "",
    fleet_parallel: Annotated[
        int, typer.Option(min=1, max=16, help="Runs of stream and nats at a time, each on its own network.")
    ] = 1,
    plot: Annotated[Path, typer.Option(help="Where sweep writes its picture.")] = fleet_plot.PICTURE,
    against: Annotated[
        str, typer.Option(help="Directory of another checkout with a built extension; it is the system `before`.")
    ] = "",
    keep: Annotated[str, typer.Option(help="Save the results under this name in benchmarks/results.")] = "",
) -> None:
    """Compare the hub with NATS and Redis Streams in the same run. The benchmarks use loopback with TLS, except fleet
    and sweep, which use an emulated wide-area network and need root."""
    chosen = figures or list(FIGURES)
    if unknown := set(chosen) - {*FIGURES, GOSSIP, SWEEP}:
        raise typer.BadParameter(
            f"unknown benchmark {', '.join(unknown)}; choose from {', '.join(FIGURES)}, {GOSSIP}, {SWEEP}"
        )
    names = systems.split(",")
    if against:
        os.environ[AGAINST_VARIABLE] = against
    parts = gossip_parts.split(",")
    if wrong := set(parts) - set(PARTS):
        raise typer.BadParameter(f"unknown gossip part {', '.join(wrong)}; choose from {', '.join(PARTS)}")
    plans = []
    for name, (rows, counts, peers) in FLEET_DEFAULTS.items():
        if name not in chosen:
            continue
        rows = rows if name == SWEEP else fleet_rows or rows
        try:
            sizes, peers = _numbers(fleet_subscribers or counts), fleet_systems or peers
            plan = fleet.Plan(name, rows.split(","), sizes, peers.split(","), rounds, scale, fleet_parallel)
            fleet.check(plan)
            plans.append(plan)
        except ValueError as error:
            raise typer.BadParameter(str(error)) from None
        except UsageError as error:
            if figures:
                raise SystemExit(str(error)) from None
            console.print(f"Skipping {name}: {error}", markup=False)
    if SWEEP in chosen and importlib.util.find_spec("matplotlib") is None:
        raise SystemExit("sweep needs matplotlib: .venv/bin/python -m pip install --group pictures")
    bare = build_bare() if GOSSIP in chosen else None
    lines: list[dict[str, Any]] = [machine()]
    console.print(f"load {lines[0]['load']}; other busy processes: {', '.join(lines[0]['others']) or 'none'}")

    def emit(figure: dict[str, Any]) -> None:
        lines.append(figure)
        print(orjson.dumps(figure).decode(), flush=True)

    print(orjson.dumps(lines[0]).decode(), flush=True)
    with tempfile.TemporaryDirectory(prefix="broker-bench-") as directory:
        (Path(directory) / "log").touch()
        files = certificates(Path(directory))
        bench = Bench(files, Path(directory), rounds, scale, emit)
        gossip = GossipBench(Path(directory) / "log", rounds, scale, emit)
        try:
            if bare is not None:
                asyncio.run(gossip.run(parts, _numbers(gossip_spokes), _numbers(gossip_cost), bare))
            if "kept" in chosen:
                asyncio.run(durable.measure(files, Path(directory), rounds, scale, emit))
            if "console" in chosen:
                asyncio.run(measure_console(spokes, rounds, emit))
            if "transports" in chosen:
                asyncio.run(transports.measure(files, Path(directory) / "log", rounds, emit))
            asyncio.run(_measure(bench, chosen, names, _numbers(subscribers), _numbers(inflight), processes, spokes))
            for figure in count_instructions(Path(directory)) if "instructions" in chosen else ():
                emit(figure)
            for plan in plans:
                asyncio.run(fleet.measure(plan, Path(directory), emit, partial(console.out, highlight=False)))
        except BaseException:
            console.print((Path(directory) / "log").read_text()[-6000:], markup=False)
            raise
        finally:
            if keep:  # an interrupted run also saves the results that it has so far
                RESULTS.mkdir(exist_ok=True)
                stem = RESULTS / f"{datetime.now(UTC):%Y-%m-%d}-{keep}"
                stem.with_suffix(".json").write_bytes(b"".join(orjson.dumps(one) + b"\n" for one in lines))
                stem.with_suffix(".md").write_text(markdown(lines))
    table = Table(*COLUMNS)
    for row in summary_rows(lines):
        table.add_row(*row)
    console.print(table)
    if plans:
        table = Table(*fleet_report.COLUMNS)
        for cells in fleet_report.rows(lines):
            table.add_row(*cells)
        console.print(table)
    if SWEEP in chosen:
        fleet_plot.draw(lines, plot)
    if not fleet_report.all_delivered(lines):
        raise SystemExit("some events of a fleet were missing, duplicated or out of order")


async def _measure(
    bench: Bench,
    chosen: list[str],
    names: list[str],
    subscribers: list[int],
    inflight: list[int],
    processes: int,
    spokes: int,
) -> None:
    ours = [name for name in names if name in OURS]
    if "calls" in chosen:
        for count in inflight:
            await bench.calls(names, count, 1_500 if count == 1 else 15_000)
    if "direct" in chosen:
        for count in inflight:
            await bench.calls(names, count, 1_500 if count == 1 else 15_000, direct=True)
    if "fanout" in chosen:
        for count in subscribers:
            await bench.fanout(names, count, max(1_000, min(20_000, 800_000 // count)), processes=processes)
    if "native" in chosen:
        for count in subscribers:
            await bench.fanout(
                ["bare", *(name for name in names if not name.startswith("redis"))],
                count,
                max(2_000, min(40_000, 2_000_000 // count)),
                native=True,
                processes=processes,
            )
    if "cost" in chosen:
        for system in ours:
            # Thirty bursts per pass. Every pass counts the same work, and its duration is set by the pauses.
            await bench.event_cost(system, (10, 100, 1_000), events=480, burst=16, pause=0.1)
    if "memory" in chosen:
        await bench.memory(ours, spokes, processes=4)
    if "scrape" in chosen:
        await bench.scrape(ours, spokes, processes=4)


def _numbers(text: str) -> list[int]:
    return [int(one) for one in text.split(",")]


if __name__ == "__main__":
    app = typer.Typer(pretty_exceptions_enable=False)
    app.command()(main)
    app()
