"""The results of ``transfer`` as tables, with ratios to libtorrent and to the other checkout."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from benchmarks.fleet_report import NAMES, Figure, describe_delivery, format_seconds
from benchmarks.table import Table, format_cell, format_ratio
from benchmarks.transfer.rows import LARGE_ROWS

__all__ = ["tables"]

COLUMNS = (
    *("Row", "Receivers", "System", "Median, s", "Last, s", "× libtorrent", "× the other checkout"),
    *("Copies: from the hub; most up; mean down", "Small events, p95, s", "Delivery"),
)
LARGE_CELLS = {
    "Further receiver, s": "{further_seconds:.1f}",
    "Hub's CPU, s": "{hub_cpu:.2f}",
    "Hub's CPU for a further receiver, s": "{further_hub_cpu:.2f}",
    "Receiver's CPU, s": "{receiver_cpu:.2f}",
    "Receiver's peak memory, MB": "{peak_mb:.0f}",
    "Receiver's MB: down; up": "{down_mb:.1f}; {up_mb:.1f}",
    "Sender's MB": "{sender_mb:.1f}",
    "Copies from the hub": "{hub_copies:.2f}",
}
LARGE_COLUMNS = (
    *("Row", "Receivers", "System", "Last, s", "× libtorrent", "× rsync", "× the other checkout"),
    *LARGE_CELLS,
    *("Travelled by", "Limited by processors", "Delivery"),
)
BUSY_SHARE = 0.8
"""The share of all processors, or of one for a single process, from which they count as the limit."""
BUSY_PARTS = {"cpu_busy": "all cores", "hub_busy": "hub", "receiver_busy": "receiver", "router_busy": "router"}


def tables(figures: Sequence[Figure]) -> Iterator[Table]:
    """Yield the tables of the rows that have run."""
    transfers = [one for one in figures if one["figure"] == "transfer"]
    if results := [one for one in transfers if one["row"] not in LARGE_ROWS]:
        yield Table("A file beside libtorrent", COLUMNS, [_row(one, results) for one in results])
    if results := [one for one in transfers if one["row"] in LARGE_ROWS]:
        yield Table("Large files on fast lines", LARGE_COLUMNS, [_large_row(one, results) for one in results])


def _case(figure: Figure) -> tuple[str, str]:
    return figure["row"], str(figure["subscribers"])


def _ratios(figure: Figure, results: Sequence[Figure], systems: Sequence[str]) -> list[str]:
    seconds = figure["seconds"]
    others = {one["system"]: one["seconds"] for one in results if _case(one) == _case(figure)}
    return [format_ratio(seconds, others.get(system) or 0) if seconds else "" for system in systems]


def _large_row(figure: Figure, results: Sequence[Figure]) -> tuple[str, ...]:
    known = {name: value for name, value in figure.items() if value is not None}
    busy = [f"{part} {known[name]:.0%}" for name, part in BUSY_PARTS.items() if known.get(name, 0) >= BUSY_SHARE]
    return (
        *_case(figure),
        NAMES[figure["system"]],
        format_seconds(figure),
        *_ratios(figure, results, ("libtorrent", "rsync", "before")),
        *(format_cell(template, known) for template in LARGE_CELLS.values()),
        figure["travelled_by"],
        ", ".join(busy) or "no",
        describe_delivery(figure),
    )


def _row(figure: Figure, results: Sequence[Figure]) -> tuple[str, ...]:
    return (
        *_case(figure),
        NAMES[figure["system"]],
        format_seconds(figure, "p50"),
        format_seconds(figure),
        *_ratios(figure, results, ("libtorrent", "before")),
        "; ".join(f"{figure[name]:.1f}" for name in ("hub_copies", "most_copies_up", "copies_down")),
        format_seconds(figure, "event_p95", 2),
        describe_delivery(figure),
    )
