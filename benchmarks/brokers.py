"""The table and the plot of the benchmark ``brokers``, which fleet.py runs.

    python -m benchmarks.brokers RESULTS.json... [--picture FILE]      draws saved runs; the last result counts

The plot needs matplotlib (the dependency group ``pictures``).
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.fleet_plot import draw_saved
from benchmarks.fleet_report import NAMES, Figure, describe_delivery, format_seconds
from benchmarks.fleet_rows import REALISTIC_ROWS
from benchmarks.table import Table

__all__ = ["PICTURE", "draw", "tables"]

PICTURE = Path(__file__).parent.parent / "docs/images/broadcast.png"
COLOURS = {
    "ours": "#1971c2",
    "stream": "#868e96",
    "before": "#2f9e44",
    "nats": "#e8590c",
    "nats-cubic": "#f08c00",
    "mosquitto": "#9c36b5",
}
DASHES = {"nats": "--", "nats-cubic": "-.", "mosquitto": ":"}
CONGESTION_CONTROLS = {"bbr": "BBR", "cubic": "Cubic", "reno": "Reno"}
COLUMNS = (
    *("Uplink, Mbit/s", "Devices", "System", "Median device, s", "Last device, s"),
    *("MB sent by the server", "CPU time of all devices, s", "Delivery"),
)


def tables(figures: Sequence[Figure]) -> Iterator[Table]:
    """Yield the table of the benchmark, if it has run."""
    rows = [
        (
            f"{REALISTIC_ROWS[one['row']].hub_mbit:,}",
            str(one["subscribers"]),
            _name(one),
            format_seconds(one, "p50"),
            format_seconds(one),
            f"{one['hub_bytes'] / 1e6:.1f}",
            f"{one['fleet_cpu']:.1f}",
            describe_delivery(one),
        )
        for one in figures
        if one["figure"] == "brokers"
    ]
    if rows:
        yield Table("Broadcast beside other brokers", COLUMNS, rows)


def _name(figure: Figure) -> str:
    """Name a result's system, with the congestion control that its TCP connections had."""
    if not (control := figure.get("congestion_control")):
        return NAMES[figure["system"]]
    product = NAMES[figure["system"].removesuffix("-cubic")]
    return f"{product}, {CONGESTION_CONTROLS.get(control, control)}"


def draw(figures: Sequence[Figure], path: Path) -> None:
    """Draw the number of finished devices over time. Each step is at the median of the rounds' times for it."""
    results = {(one["row"], one["system"]): one for one in figures if one["figure"] == "brokers"}
    workloads = {(one["subscribers"], one["events"] * one["size"]) for one in results.values()}
    if len(workloads) != 1:
        raise SystemExit("the plot needs results of brokers, all with the same --scale and number of subscribers")
    ((devices, payload),), rows = workloads, dict.fromkeys(row for row, _ in results)
    # Imported by name, so that mypy passes where the optional group is not installed.
    picture = importlib.import_module("matplotlib.figure").Figure(figsize=(10, 3.6), layout="constrained")
    panels = dict(zip(rows, picture.subplots(1, len(rows), sharey=True, squeeze=False)[0], strict=True))
    for (row, system), result in results.items():
        times = [0, *(seconds for seconds in result["finished"] if seconds is not None)]
        label = "iroh-broker" if system == "ours" else _name(result)
        style = {"color": COLOURS[system], "linestyle": DASHES.get(system, "-"), "linewidth": 2}
        panels[row].step(times, range(len(times)), where="post", label=label, **style)
    for row, axes in panels.items():
        axes.set(title=f"Server with an uplink of {REALISTIC_ROWS[row].hub_mbit:,} Mbit/s", xlabel="Seconds")
        axes.set(xlim=(0, None), ylim=(0, 1.03 * devices))
        axes.grid(alpha=0.3)
        axes.spines[["top", "right"]].set_visible(False)
    picture.axes[0].set_ylabel("Devices that have every event")
    picture.axes[-1].legend(frameon=False, loc="upper left")
    picture.suptitle(f"{payload / 1e3:,.0f} kB to {devices} devices on emulated lines, from fibre to mobile")
    picture.savefig(path, dpi=110)


if __name__ == "__main__":
    draw_saved("brokers", draw, PICTURE)
