"""Plots a sweep: time and hub bytes against the number of subscribers.

    python -m benchmarks.fleet_plot RESULTS.json [PICTURE]      draws a run that was saved with --keep again

Needs matplotlib (the dependency group ``pictures``).
"""

from __future__ import annotations

import argparse
import importlib
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import orjson

from benchmarks.fleet import HUB_UP_MBIT
from benchmarks.fleet_report import label

__all__ = ["PICTURE", "draw"]

PICTURE = Path(__file__).parent.parent / "docs/images/broadcast.png"
COLOURS = {"ours": "#1971c2", "stream": "#868e96", "nats": "#e8590c"}
PANELS = (("seconds", 1.0, "Seconds until every subscriber has every event"), ("hub_bytes", 1e6, "MB sent by the hub"))


def draw(figures: Sequence[dict[str, Any]], path: Path) -> None:
    """Draw medians as lines, and the range of the rounds as bands. An unfinished run leaves a gap in its line."""
    results = sorted((one for one in figures if one["figure"] == "sweep"), key=lambda one: one["subscribers"])
    if not results:
        raise SystemExit("there are no results of a sweep to draw")
    # Imported by name, so that mypy passes where the optional group is not installed.
    picture = importlib.import_module("matplotlib.figure").Figure(figsize=(10, 4), layout="constrained")
    for axes, (key, unit, title) in zip(picture.subplots(1, len(PANELS)), PANELS, strict=True):
        for name in dict.fromkeys(map(label, results)):
            series = [one for one in results if label(one) == name]
            counts, colour = [one["subscribers"] for one in series], COLOURS[series[0]["system"]]
            medians = [math.nan if one["seconds"] is None else one[key] / unit for one in series]
            rounds = [[value / unit for value in one[f"{key}_turns"] if value] or [math.nan] for one in series]
            axes.plot(counts, medians, "o--" if series[0]["burst"] == "second" else "o-", color=colour, label=name)
            axes.fill_between(counts, [*map(min, rounds)], [*map(max, rounds)], color=colour, alpha=0.15, linewidth=0)
        axes.set(title=title, xlabel="Subscribers", xticks=sorted({one["subscribers"] for one in results}))
        axes.set_xlim(left=0)
        axes.set_ylim(bottom=0)
        axes.grid(alpha=0.3)
        axes.spines[["top", "right"]].set_visible(False)
    picture.axes[0].legend(frameon=False)
    load = f"{results[0]['events']} events of {results[0]['size'] / 1000:g} kB"
    picture.suptitle(f"{load}, hub uplink {HUB_UP_MBIT} Mbit/s, 20 to 80 ms one way (emulated); lower is better")
    path.parent.mkdir(parents=True, exist_ok=True)
    picture.savefig(path, dpi=110)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Draw the plot of a saved sweep.")
    parser.add_argument("results", type=Path)
    parser.add_argument("picture", type=Path, nargs="?", default=PICTURE)
    arguments = parser.parse_args()
    draw([orjson.loads(line) for line in arguments.results.read_bytes().splitlines()], arguments.picture)
