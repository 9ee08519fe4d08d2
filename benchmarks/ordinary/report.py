"""The results of the ordinary rows as tables."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from benchmarks.delivery import describe_errors
from benchmarks.ordinary.rows import RATE
from benchmarks.table import Table

__all__ = ["tables"]

NAMES = {"ours": "Ours", "nats": "Core NATS", "jetstream": "JetStream", "redis": "Redis Streams", "before": "Before"}

Figure = dict[str, Any]


def tables(figures: Sequence[Figure]) -> Iterator[Table]:
    """Yield the comparison and the CPU times, if any row has run."""
    rows: dict[str, dict[str, Figure]] = {}
    for one in figures:
        if one["figure"] == "ordinary":
            rows.setdefault(one["row"], {})[one["system"]] = one
    if not rows:
        return
    systems = [system for system in NAMES if any(system in row for row in rows.values())]
    names = [NAMES[system] for system in systems]
    comparison, cpu = [], []
    for name, row in rows.items():
        some = next(iter(row.values()))
        errors = [f"{NAMES[system]}: {text}" for system, one in row.items() if (text := describe_errors(one))]
        lines = {some["result"]: (name, some["description"])}
        if name.endswith("-paced"):
            lines["p99_ms"] = ("", "Its 99th percentile")
        for key, labels in lines.items():
            results = [_result(key, row[system], row.get("ours")) if system in row else "" for system in systems]
            comparison.append((*labels, "per s" if key == RATE else "ms", *results, "; ".join(errors) or "ok"))
        cpu.append((name, *(_cpu(row.get(system, {})) for system in systems)))
    title = f"Ordinary use on {next(iter(next(iter(rows.values())).values()))['loop']}"
    yield Table(title, ("Row", "Workload", "Unit", *names, "Delivery"), comparison)
    yield Table("CPU time per message, µs", ("Row", *names), cpu)


def _number(value: float) -> str:
    return f"{float(f'{value:.3g}'):,.0f}" if value >= 100 else f"{value:.3g}"


def _result(key: str, figure: Figure, ours: Figure | None) -> str:
    """Format a median. Ours has its range, and a peer's has our speed relative to it if both delivered everything."""
    if key not in figure:
        return "failed"
    text, turns = _number(figure[key]), figure[f"{key}_turns"]
    if figure is ours and len(turns) > 1:
        return f"{text} ({_number(min(turns))} to {_number(max(turns))})"
    if ours is None or figure is ours or describe_errors(ours) or describe_errors(figure):
        return text
    return f"{text} (**{ours[key] / figure[key] if key == RATE else figure[key] / ours[key]:.2f} ×**)"


def _cpu(figure: Figure) -> str:
    return ", ".join(f"{role} {_number(us)}" for role, us in figure.get("cpu_us", {}).items())
