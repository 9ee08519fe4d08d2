"""The results of ``transfer`` as a table, with ratios to libtorrent and to the other checkout."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from benchmarks.fleet_report import NAMES, Figure, describe_delivery, format_seconds
from benchmarks.table import Table, format_ratio

__all__ = ["tables"]

COLUMNS = (
    *("Row", "Receivers", "System", "Median, s", "Last, s", "× libtorrent", "× the other checkout"),
    *("Copies: from the hub; most up; mean down", "Small events, p95, s", "Delivery"),
)


def tables(figures: Sequence[Figure]) -> Iterator[Table]:
    """Yield the table of the benchmark, if it has run."""
    if results := [one for one in figures if one["figure"] == "transfer"]:
        yield Table("A file beside libtorrent", COLUMNS, [_row(one, results) for one in results])


def _row(figure: Figure, results: Sequence[Figure]) -> tuple[str, ...]:
    case, seconds = (figure["row"], figure["subscribers"]), figure["seconds"]
    others = {one["system"]: one["seconds"] for one in results if (one["row"], one["subscribers"]) == case}
    return (
        *map(str, case),
        NAMES[figure["system"]],
        format_seconds(figure, "p50"),
        format_seconds(figure),
        *(format_ratio(seconds, others.get(system) or 0) if seconds else "" for system in ("libtorrent", "before")),
        "; ".join(f"{figure[name]:.1f}" for name in ("hub_copies", "most_copies_up", "copies_down")),
        format_seconds(figure, "event_p95", 2),
        describe_delivery(figure),
    )
