"""The ``python -m benchmarks.old`` command: prints one JSON line for each result, and Markdown tables."""

from __future__ import annotations

import gc
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import orjson
import typer

from benchmarks.build import warn_of_development_build
from benchmarks.old.hub import ENGINES, LIMITS
from benchmarks.old.measure import MIN_HISTORY_SECONDS, PARTS, Figure, Plan, measure
from benchmarks.old.report import tables
from broker import run

ROOT = Path(__file__).parents[2]
LOG_TAIL_LINES = 40


def main(
    parts: Annotated[
        list[str] | None, typer.Argument(metavar="[PART]...", help=f"Parts to run. Default: {', '.join(PARTS)}.")
    ] = None,
    engines: Annotated[str, typer.Option(help="Engines. Only cpu and overload run on Redis.")] = ",".join(ENGINES),
    limits: Annotated[str, typer.Option(help="Limits for cpu and overload.")] = ",".join(LIMITS),
    devices: Annotated[int, typer.Option(min=1, max=90_000, help="Number of devices, each with a topic.")] = 10_000,
    depth: Annotated[int, typer.Option(min=2, help="Stored readings of each device in SQLite.")] = 100,
    redis_depth: Annotated[int, typer.Option(min=2, help="Stored readings of each device in Redis.")] = 20,
    rate: Annotated[float, typer.Option(min=1, help="Readings, or batches, a second of all devices together.")] = 167,
    seconds: Annotated[float, typer.Option(min=1, help="Duration of alone, cpu, overload and writes.")] = 20,
    rounds: Annotated[int, typer.Option(min=1, max=20, help="Number of rounds.")] = 1,
    checkout: Annotated[
        Path, typer.Option(show_default=False, help="Measure the hub of another checkout, with a built extension.")
    ] = ROOT,
) -> None:
    """Measure a hub whose store is at its retention limit. This needs a C compiler, and redis-server for Redis."""
    depths = {name: depth if name == "sqlite" else redis_depth for name in _choose(engines.split(","), ENGINES)}
    if (span := devices * min(depths.values()) / rate) < MIN_HISTORY_SECONDS:
        raise typer.BadParameter(
            f"the stored readings span {span:.0f} s, and must span {MIN_HISTORY_SECONDS} s; "
            "raise --devices, --depth or --redis-depth, or lower --rate"
        )
    if not (checkout / "broker").is_dir():
        raise typer.BadParameter(f"{checkout} has no package broker; give the directory of a checkout")
    chosen = _choose(parts or PARTS, PARTS)
    plan = Plan(chosen, depths, _choose(limits.split(","), LIMITS), devices, rate, seconds, rounds, checkout)
    figures: list[Figure] = []

    def emit(figure: Figure) -> None:
        figures.append(figure)
        print(orjson.dumps(figure).decode(), flush=True)
        gc.collect()

    warn_of_development_build()
    gc.disable()  # a collection during a part would count as a delay of the hub
    with tempfile.TemporaryDirectory(prefix="broker-bench-") as directory:
        (log := Path(directory, "log")).touch()
        try:
            run(measure(plan, Path(directory), emit))
            if failed := [one for one in figures if one["failure"]]:
                raise SystemExit("\n".join("{part}, {engine}, {limit}: {failure}".format_map(one) for one in failed))
        except BaseException:
            problems = [line for line in log.read_text().splitlines() if " INFO " not in line]
            print(*problems[-LOG_TAIL_LINES:], sep="\n", file=sys.stderr)
            raise
        finally:
            for table in tables(figures):
                print(table.markdown(), file=sys.stderr)


def _choose(names: Sequence[str], known: Sequence[str]) -> Sequence[str]:
    for name in names:
        if name not in known:
            raise typer.BadParameter(f"{name!r} is unknown; choose from {', '.join(known)}")
    return names


if __name__ == "__main__":
    app = typer.Typer(pretty_exceptions_enable=False)
    app.command()(main)
    app()
