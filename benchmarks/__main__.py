"""The ``python -m benchmarks`` command: runs benchmarks, and prints one JSON line per result and Markdown tables."""

from __future__ import annotations

import asyncio
import importlib.util
import os
import subprocess
import sys
import tempfile
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import orjson
import typer

from benchmarks import fleet, fleet_plot, selection
from benchmarks.build import check_same_build, warn_of_development_build
from benchmarks.delivery import describe_errors
from benchmarks.files import measure as measure_files
from benchmarks.fleet_rows import BASIC_ROWS, FLEET_ROWS, REALISTIC_ROWS
from benchmarks.many import measure as many
from benchmarks.many import year
from benchmarks.ordinary import measure as ordinary
from benchmarks.ordinary.report import TITLES
from benchmarks.ordinary.rows import make_rows
from benchmarks.ordinary.systems import SYSTEMS
from benchmarks.processes import AGAINST_VARIABLE, KILL_WITH_PARENT
from benchmarks.report import details, machine, markdown
from benchmarks.selection import HEADLINE
from benchmarks.servers import certificates, check_installed
from benchmarks.thousand import measure as thousand
from benchmarks.transfer import measure as transfer
from benchmarks.transfer.rows import LARGE_ROWS
from benchmarks.tuned import rows as tuned
from broker.errors import UsageError
from broker.lab.wan import check_requirements

RESULTS = Path(__file__).parent / "results"
FLEET_DEFAULTS = {
    "fleet": (",".join(FLEET_ROWS), "", ",".join(fleet.SYSTEMS)),
    "brokers": (",".join(REALISTIC_ROWS), "", "ours,nats,nats-cubic,mosquitto"),
    "transfer": (",".join(transfer.ALL_ROWS), "", "ours,libtorrent"),
    "thousand": (",".join(thousand.ROWS), "", "ours"),
    "sweep": ("warm,cold", "10,30,100,300,1000", "ours"),
}
"""The default rows, subscriber counts and systems of the fleet benchmarks. Without counts, each row has its own."""
FLEET_MODULES = {"fleet": fleet, "brokers": fleet, "transfer": transfer, "thousand": thousand, "sweep": thousand}
ALWAYS_SAVED = (HEADLINE, "thousand", "sweep")
VERIFIED = (*TITLES, "many", *FLEET_MODULES, "files")
"""The results whose delivery errors fail the run."""
LOG_TAIL_CHARS = 6_000
log = partial(print, file=sys.stderr, flush=True)


class Results:
    """Prints each result as it comes, and saves the whole run again if it has a name."""

    def __init__(self, name: str) -> None:
        self.lines: list[dict[str, Any]] = []
        self.stem = RESULTS / f"{datetime.now(UTC):%Y-%m-%d}-{name}" if name else None

    def emit(self, figure: dict[str, Any]) -> None:
        self.lines.append(figure)
        print(orjson.dumps(figure).decode(), flush=True)
        if self.stem is not None:
            RESULTS.mkdir(exist_ok=True)
            Path(f"{self.stem}.json").write_bytes(b"".join(orjson.dumps(one) + b"\n" for one in self.lines))
            Path(f"{self.stem}.md").write_text(f"{markdown(self.lines)}\n{details(self.lines)}")


def main(
    figures: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[BENCHMARK]...",
            help=f"Benchmarks to run. Default: {', '.join(selection.DEFAULT)}. Only on request: "
            f"{', '.join(selection.ON_REQUEST)}. Parts of many: {', '.join(selection.MANY + selection.MANY_MORE)}. "
            f"Rows of ordinary: {', '.join(make_rows())}. A row of any other table can be named too.",
        ),
    ] = None,
    systems: Annotated[
        str, typer.Option(help=f"Comma-separated systems to compare: {', '.join(selection.SYSTEMS)}.")
    ] = "ours,nats,jetstream,redis",
    loop: Annotated[
        str, typer.Option(help="Event loop of all clients in the ordinary rows: asyncio or uvloop.")
    ] = "asyncio",
    rounds: Annotated[int, typer.Option(min=1, max=20, help="Rounds per system; the result is their median.")] = 3,
    scale: Annotated[float, typer.Option(min=0.001, max=10, help="Factor for the number of calls and events.")] = 1.0,
    subscribers: Annotated[
        str, typer.Option(help="Numbers of subscribers for fanout (default: 100) and native (default: 10,100).")
    ] = "",
    inflight: Annotated[str, typer.Option(help="Comma-separated numbers of concurrent calls.")] = "1,64",
    processes: Annotated[
        int, typer.Option(min=1, max=8, help="Number of processes for the subscribers of fanout and native.")
    ] = 1,
    spokes: Annotated[
        int | None,
        typer.Option(
            min=2,
            max=19_000,
            help="Number of spokes for many (default: 10,000, and 5,000 over iroh).",
        ),
    ] = None,
    many_rounds: Annotated[
        int | None, typer.Option(min=1, max=20, help="Rounds of many (default: --rounds, and 1 in headline).")
    ] = None,
    fleet_rows: Annotated[
        str,
        typer.Option(
            help=f"Comma-separated rows of fleet ({', '.join(FLEET_ROWS)}), brokers ({', '.join(REALISTIC_ROWS)}), "
            f"transfer ({', '.join(transfer.ALL_ROWS)}) or thousand ({', '.join(thousand.ROWS)}). Default: all. "
            f"On request, transfer also has {', '.join(LARGE_ROWS)}."
        ),
    ] = "",
    fleet_systems: Annotated[
        str,
        typer.Option(
            help="Systems of fleet (default: ours,stream,nats), brokers (default: ours,nats,nats-cubic,mosquitto), "
            f"transfer ({', '.join(transfer.SYSTEMS)}; default: ours,libtorrent), or thousand and sweep "
            f"({', '.join(thousand.SYSTEMS)}; default: ours)."
        ),
    ] = "",
    fleet_subscribers: Annotated[
        str,
        typer.Option(help="Subscriber counts of those benchmarks. Default: by row, and 10 to 1,000 in sweep."),
    ] = "",
    fleet_parallel: Annotated[
        int, typer.Option(min=1, max=16, help="Runs of stream and of other products at a time.")
    ] = 1,
    plot: Annotated[Path, typer.Option(help="Where sweep writes its picture.")] = fleet_plot.PICTURE,
    against: Annotated[
        str, typer.Option(help="Directory of another checkout with a built extension; it is the system `before`.")
    ] = "",
    keep: Annotated[str, typer.Option(help="Save the results under this name in benchmarks/results.")] = "",
) -> None:
    """Compare the hub with NATS, JetStream and Redis Streams in the same run. The benchmarks use loopback, except
    fleet, brokers, transfer, files, thousand and sweep, which use an emulated wide-area network and need root."""
    names = systems.split(",")
    try:
        rows = make_rows(_numbers(inflight), _numbers(subscribers or "100"), processes)
        rows.update(tuned.native_rows(_numbers(subscribers or "10,100"), processes))
        rows.update(tuned.transport_rows())
        chosen = selection.select(figures or selection.DEFAULT, rows)
        rows = {name: row for name, row in rows.items() if name in chosen}
        selection.check_systems(names)
        plan = ordinary.Plan(rows, names, rounds, scale, loop)
        if loop not in ordinary.LOOPS:
            raise ValueError(f"unknown loop {loop!r}; choose from {', '.join(ordinary.LOOPS)}")
        if "before" in (*names, *fleet_systems.split(",")):
            if not (against and Path(against, "broker").is_dir()):
                raise ValueError("the system `before` needs --against with the directory of another checkout")
            check_same_build(against)
        default_clients = {"websocket": 10_000, "iroh": 5_000, "mosquitto": 10_000, "jetstream": 10_000}
        cases = [
            many.Case(name, spokes or count) for name, count in default_clients.items() if f"many-{name}" in chosen
        ]
        for case in cases:
            many.check(case)
        fleets = _plan_fleets(chosen, fleet_rows, fleet_subscribers, fleet_systems, rounds, scale, fleet_parallel)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    try:
        if "files" in chosen:
            check_requirements()
        for one in fleets:
            FLEET_MODULES[one.figure].check(one)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    except UsageError as error:
        if figures:
            raise SystemExit(str(error)) from None
        log(f"Skipping fleet: {error}")
        fleets = []
    compared = {system for row in rows.values() for system in selection.systems_of(row, names)}
    check_installed(SYSTEMS[system].server for system in compared)
    check_installed(case.variant for case in cases)
    if "sweep" in chosen and importlib.util.find_spec("matplotlib") is None:
        raise SystemExit("sweep needs matplotlib: .venv/bin/python -m pip install --group pictures")
    if against:
        os.environ[AGAINST_VARIABLE] = str(Path(against).resolve())
    results = Results(keep or next((name for name in ALWAYS_SAVED if name in chosen), ""))
    emit = results.emit
    warn_of_development_build()
    emit(host := machine())
    log(f"load {host['load']}; other busy processes: {', '.join(host['others']) or 'none'}")

    with tempfile.TemporaryDirectory(prefix="broker-bench-") as name:
        directory = Path(name)
        (log_file := directory / "log").touch()
        files = certificates(directory)
        failed = ["an interrupted run"]
        try:
            if rows:
                asyncio.run(ordinary.measure(plan, files, directory, emit))
            for case in cases:
                count = many_rounds or (1 if HEADLINE in chosen else rounds)
                asyncio.run(many.measure(case, count, scale, files, directory, emit))
            if "many-year" in chosen:
                asyncio.run(year.measure(scale, directory, emit))
            if "files" in chosen:
                asyncio.run(measure_files(rounds, scale, directory, emit))
            if "instructions" in chosen:
                command = [*KILL_WITH_PARENT, sys.executable, "-m", "benchmarks.work"]
                subprocess.run(command, stdout=sys.stderr, check=True)
            for one in fleets:
                asyncio.run(FLEET_MODULES[one.figure].measure(one, directory, emit, log))
            failed = [
                f"{line.get('row', line['figure'])}, {line['system']}: {errors}"
                for line in results.lines
                if line["figure"] in VERIFIED and (errors := describe_errors(line))
            ]
        finally:
            if failed:
                log(log_file.read_text()[-LOG_TAIL_CHARS:])
            log(markdown(results.lines))
            if results.stem is not None:
                log(f"Saved as {results.stem}.md and .json")
    if "sweep" in chosen:
        fleet_plot.draw(results.lines, plot)
    if failed:
        raise SystemExit("\n".join(["Not every message arrived exactly once and in order:", *failed]))


def _plan_fleets(
    chosen: set[str], rows: str, subscribers: str, systems: str, rounds: int, scale: float, parallel: int
) -> list[fleet.Plan]:
    """Return the fleet benchmarks to run. An empty string stands for a benchmark's default."""
    plans = []
    if HEADLINE in chosen:
        # The uplink alone decides the runs of NATS and of walled, and each takes minutes, so they have one round.
        scenarios, counts = rows.split(",") if rows else [*BASIC_ROWS], _numbers(subscribers or "100")
        plans.append(fleet.Plan("fleet", scenarios, counts, ["nats"], 1, scale, len(scenarios)))
        plans += [
            fleet.Plan("fleet", [row], counts, ["ours"], 1 if row == "walled" else rounds, scale) for row in scenarios
        ]
    for name, (all_rows, all_counts, all_systems) in FLEET_DEFAULTS.items():
        if name in chosen:
            scenarios, peers = (rows or all_rows).split(","), (systems or all_systems).split(",")
            counts = _numbers(subscribers or all_counts) if subscribers or all_counts else []
            plans.append(fleet.Plan(name, scenarios, counts, peers, rounds, scale, parallel))
    return plans


def _numbers(text: str) -> list[int]:
    if not all(one.strip().isdecimal() and int(one) > 0 for one in text.split(",")):
        raise ValueError(f"{text!r} must be positive integers, separated by commas")
    return [int(one) for one in text.split(",")]


if __name__ == "__main__":
    app = typer.Typer(pretty_exceptions_enable=False)
    app.command()(main)
    app()
