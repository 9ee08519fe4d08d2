"""The results of fleet.py as a table, with ratios to NATS."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from benchmarks.fleet import ERRORS

__all__ = ["COLUMNS", "FIGURES", "all_delivered", "label", "rows"]

FIGURES = ("fleet", "sweep")
COLUMNS = ("row", "subscribers", "system", "seconds", "× NATS", "hub MB", "copies", "× NATS", "delivery")
NAMES = {"ours": "ours", "stream": "ours, stream", "nats": "core NATS"}

Figure = dict[str, Any]


def label(figure: Figure) -> str:
    name = NAMES[figure["system"]]
    return f"{name}, {figure['burst']} burst" if figure["system"] == "ours" else name


def rows(figures: Sequence[Figure]) -> list[tuple[str, ...]]:
    """Return one row of COLUMNS for each result. A ratio below 1 means less time or fewer bytes than NATS."""
    results = [one for one in figures if one["figure"] in FIGURES]
    nats = {_case(one): one for one in results if one["system"] == "nats"}
    return [_row(one, nats.get(_case(one), {})) for one in results]


def all_delivered(figures: Sequence[Figure]) -> bool:
    """Return whether every subscriber got every event exactly once and in order, in every run."""
    return not any(one[name] for one in figures if one["figure"] in FIGURES for name in ERRORS)


def _case(figure: Figure) -> tuple[str, str, int]:
    return figure["figure"], figure["row"], figure["subscribers"]


def _row(figure: Figure, nats: Figure) -> tuple[str, ...]:
    finished = figure["seconds"] is not None

    def ratio(key: str) -> str:
        return f"{figure[key] / nats[key]:.2f}" if finished and nats.get("seconds") else ""

    problems = [f"{figure[name]:,} {name}" for name in (*ERRORS, "overruns") if figure[name]]
    return (
        figure["row"],
        str(figure["subscribers"]),
        label(figure),
        f"{figure['seconds']:.1f}" if finished else "unfinished",
        ratio("seconds"),
        f"{figure['hub_bytes'] / 1e6:.1f}",
        f"{figure['hub_copies']:.1f}",
        ratio("hub_bytes"),
        ", ".join(problems) or "ok",
    )
