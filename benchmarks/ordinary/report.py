"""The results of the ordinary and the tuned rows as tables."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from benchmarks.delivery import describe_errors
from benchmarks.ordinary.rows import ORDINARY, RATE
from benchmarks.ordinary.systems import SYSTEMS
from benchmarks.table import Table

__all__ = ["TITLES", "tables"]

TITLES = {
    ORDINARY: "Ordinary use on {loop}",
    "native": "Native subscribers",
    "transports": "Transports",
    "websocket": "Bare WebSocket hubs",
}
DETAILS = {
    "p99_ms": "Its 99th percentile",
    "server_us": "The server's CPU time for each",
}
UNITS = {"second": "per s", "ms": "ms", "us": "µs", "kib": "KiB"}
"""The unit of a value, by the last word of its key."""

Figure = dict[str, Any]


def tables(figures: Sequence[Figure]) -> Iterator[Table]:
    """Yield a comparison for each benchmark that has run, and the CPU times of the ordinary rows."""
    for table, title in TITLES.items():
        if not (own := [one for one in figures if one["figure"] == table]):
            continue
        rows: dict[str, dict[str, Figure]] = {}
        for one in own:
            rows.setdefault(one["row"], {})[one["system"]] = one
        systems = [system for system in SYSTEMS if any(system in row for row in rows.values())]
        names = [SYSTEMS[system].title for system in systems]
        columns = ("Row", "Workload", "Unit", *names, *(["Delivery"] if any(map(describe_errors, own)) else []))
        lines = [line[: len(columns)] for row in rows.values() for line in _lines(row, systems)]
        yield Table(title.format_map(own[0]), columns, lines)
        if table == ORDINARY:
            cpu = [(name, *(_cpu(row.get(system, {})) for system in systems)) for name, row in rows.items()]
            yield Table("CPU time per message, µs", ("Row", *names), cpu)


def _lines(row: dict[str, Figure], systems: Sequence[str]) -> Iterator[tuple[str, ...]]:
    """Yield the lines of one row. The last cell of each has the delivery errors."""
    some, ours = next(iter(row.values())), row.get("ours") or row.get("websocket")
    errors = [f"{SYSTEMS[system].title}: {text}" for system, one in row.items() if (text := describe_errors(one))]
    labels = {some["result"]: (some["row"], some["description"])} | {key: ("", DETAILS[key]) for key in some["details"]}
    for key, label in labels.items():
        results = [_result(key, row[system], ours) if system in row else "" for system in systems]
        yield *label, UNITS.get(key.rpartition("_")[2], ""), *results, "; ".join(errors) or "ok"


def _number(value: float) -> str:
    return f"{float(f'{value:.3g}'):,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def _result(key: str, figure: Figure, ours: Figure | None) -> str:
    """Format a median. Ours has its range, and a peer's has our speed relative to it if both delivered everything."""
    if key not in figure:
        return "failed"
    text, turns = _number(figure[key]), figure[f"{key}_turns"]
    if figure is ours and len(turns) > 1:
        return f"{text} ({_number(min(turns))} to {_number(max(turns))})"
    if (
        ours is None
        or figure is ours
        or describe_errors(ours)
        or describe_errors(figure)
        or min(ours[key], figure[key]) <= 0
    ):
        return text
    return f"{text} (**{ours[key] / figure[key] if key == RATE else figure[key] / ours[key]:.2f} ×**)"


def _cpu(figure: Figure) -> str:
    return ", ".join(f"{role} {_number(us)}" for role, us in figure.get("cpu_us", {}).items())
