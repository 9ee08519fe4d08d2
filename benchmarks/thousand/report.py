"""The results of the benchmark ``thousand`` as tables, one for each kind of payload."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from benchmarks.fleet_report import NAMES, Figure, describe_delivery, format_seconds
from benchmarks.fleet_rows import BURST
from benchmarks.table import Table, format_ratio
from broker.lab.wan import BYTES_PER_MBIT

__all__ = ["tables"]

PAYLOADS = {"": "random text", "json": "compressible JSON", "file": "a random file"}
"""The payload by row. The rows that are not named have the first."""


def tables(figures: Sequence[Figure]) -> Iterator[Table]:
    """Yield a table for each kind of payload that has run."""
    results = [one for one in figures if one["figure"] == "thousand"]
    for payload in PAYLOADS.values():
        alike = [one for one in results if PAYLOADS.get(one["row"], PAYLOADS[""]) == payload]
        if rows := [_cells(one) for one in alike]:
            yield Table(f"Broadcast of {payload} on the shared clock", [*rows[0]], [[*row.values()] for row in rows])


def _cells(figure: Figure) -> dict[str, str]:
    seconds, payload = figure["seconds"], figure["events"] * figure["size"]
    cells = {
        "Row": figure["row"],
        "Subscribers": f"{figure['subscribers']:,}",
        "System": NAMES[figure["system"]],
        "Seconds": format_seconds(figure, digits=2),
        "Hub MB": f"{figure['hub_bytes'] / 1e6:.1f}",
    }
    if figure["row"] == "file":
        bound = figure["subscribers"] * payload / (BURST.hub_mbit * BYTES_PER_MBIT)
        cells["Copies from the hub"] = format_ratio(figure["hub_bytes"], payload)
        cells["Least time by stream, s"] = f"{bound:.1f}"
        cells["Speed, × that bound"] = format_ratio(bound, seconds or 0)
    return cells | {
        "Hub CPU, s": f"{figure['hub_cpu']:.1f}",
        "Copies downloaded": str(figure.get("copies_down", "")),
        "Disconnects, worst run": f"{max(figure['disconnects_turns']):,}",
        "Neighbours lost; at the end": f"{figure['neighbours_lost']:,.0f}; {figure['neighbours']:,.0f}",
        "Delivery": describe_delivery(figure),
    }
