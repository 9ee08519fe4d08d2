"""Plots the results of ``thousand`` and ``sweep``: time and hub bytes against the number of subscribers.

    python -m benchmarks.fleet_plot RESULTS.json... [--picture FILE]      draws saved runs; the last result counts

Needs matplotlib (the dependency group ``pictures``).
"""

from __future__ import annotations

import argparse
import importlib
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import orjson

from benchmarks.fleet_report import NAMES
from benchmarks.fleet_rows import BURST
from broker.lab.wan import BYTES_PER_MBIT

__all__ = ["PICTURE", "draw", "draw_saved"]

PICTURE = Path(__file__).parent / "results/sweep.png"
COLOURS = {"ours": "#1971c2", "stream": "#868e96", "before": "#2f9e44"}
LINES = {"warm": ("o-", "with a standby swarm"), "cold": ("o--", "as the topic's first event")}
PANELS = (("seconds", 1.0, "Seconds until every subscriber has every event"), ("hub_bytes", 1e6, "MB sent by the hub"))


def draw(figures: Sequence[dict[str, Any]], path: Path) -> None:
    """Draw medians as lines, and the range of the rounds as bands. An unfinished run leaves a gap in its line."""
    latest = {
        (one["subscribers"], one["system"], one["row"]): one
        for one in figures
        if one["figure"] == "thousand" and one["row"] in LINES
    }
    results = [latest[key] for key in sorted(latest)]
    if len({(one["events"], one["size"]) for one in results}) != 1:
        raise SystemExit("the plot needs results of the rows warm or cold of thousand, all with the same --scale")
    sizes, payload = sorted({one["subscribers"] for one in results}), results[0]["events"] * results[0]["size"]
    one_copy = {"seconds": payload / (BURST.hub_mbit * BYTES_PER_MBIT), "hub_bytes": payload}
    # Imported by name, so that mypy passes where the optional group is not installed.
    picture = importlib.import_module("matplotlib.figure").Figure(figsize=(10, 4), layout="constrained")
    for axes, (key, unit, title) in zip(picture.subplots(1, len(PANELS)), PANELS, strict=True):
        floor = [count * one_copy[key] / unit for count in sizes]
        axes.plot(sizes, floor, ":", color="#e8590c", label="one copy for each subscriber (calculated)")
        for system, row in dict.fromkeys((one["system"], one["row"]) for one in results):
            series = [one for one in results if (one["system"], one["row"]) == (system, row)]
            counts, colour, (style, when) = [one["subscribers"] for one in series], COLOURS[system], LINES[row]
            medians = [math.nan if one["seconds"] is None else one[key] / unit for one in series]
            rounds = [[value / unit for value in one[f"{key}_turns"] if value] or [math.nan] for one in series]
            axes.plot(counts, medians, style, color=colour, label=f"{NAMES[system]}, {when}")
            axes.fill_between(counts, [*map(min, rounds)], [*map(max, rounds)], color=colour, alpha=0.15, linewidth=0)
        axes.set(title=title, xlabel="Subscribers", xscale="log", yscale="log")
        axes.set_xticks(sizes, [f"{count:,}" for count in sizes])
        axes.set_ylim(bottom=min(1, axes.get_ylim()[0]))
        axes.yaxis.get_major_locator().set_params(subs=(1, 2, 5))
        axes.yaxis.set_major_formatter("{x:,g}")
        axes.minorticks_off()
        axes.grid(alpha=0.3)
        axes.spines[["top", "right"]].set_visible(False)
    picture.axes[0].legend(frameon=False)
    load = f"{results[0]['events']} events of {results[0]['size'] / 1000:g} kB"
    picture.suptitle(f"{load}, hub uplink {BURST.hub_mbit} Mbit/s, 20 to 80 ms one way (emulated network and clock)")
    path.parent.mkdir(parents=True, exist_ok=True)
    picture.savefig(path, dpi=110)


def draw_saved(benchmark: str, plot: Callable[[list[dict[str, Any]], Path], None], picture: Path) -> None:
    """Draw a plot of the saved runs that the command line names."""
    parser = argparse.ArgumentParser(description=f"Draw the plot of saved runs of {benchmark}.")
    parser.add_argument("results", type=Path, nargs="+")
    parser.add_argument("--picture", type=Path, default=picture)
    arguments = parser.parse_args()
    lines = [line for path in arguments.results for line in path.read_bytes().splitlines()]
    plot([orjson.loads(line) for line in lines], arguments.picture)


if __name__ == "__main__":
    draw_saved("thousand or sweep", draw, PICTURE)
