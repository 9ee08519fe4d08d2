"""The results of the benchmark ``thousand`` as a table."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from benchmarks.fleet_report import NAMES, Figure, describe_delivery, format_seconds
from benchmarks.table import Table

__all__ = ["tables"]

COLUMNS = (
    *("Row", "Subscribers", "System", "Seconds", "Hub MB", "Hub CPU, s", "Copies downloaded"),
    *("Disconnects, worst run", "Neighbours lost; at the end", "Delivery"),
)


def tables(figures: Sequence[Figure]) -> Iterator[Table]:
    """Yield the table of the benchmark, if it has run."""
    if rows := [_row(one) for one in figures if one["figure"] == "thousand"]:
        yield Table("Broadcast on the shared clock", COLUMNS, rows)


def _row(figure: Figure) -> tuple[str, ...]:
    return (
        figure["row"],
        f"{figure['subscribers']:,}",
        NAMES[figure["system"]],
        format_seconds(figure, digits=2),
        f"{figure['hub_bytes'] / 1e6:.1f}",
        f"{figure['hub_cpu']:.1f}",
        str(figure.get("copies_down", "")),
        f"{max(figure['disconnects_turns']):,}",
        f"{figure['neighbours_lost']:,.0f}; {figure['neighbours']:,.0f}",
        describe_delivery(figure),
    )
