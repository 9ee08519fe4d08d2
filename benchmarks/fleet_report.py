"""The results of fleet.py as tables, with ratios to NATS and to streams."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from benchmarks.delivery import ERRORS, describe_errors
from benchmarks.fleet_rows import BASIC_ROWS, NETWORK_ROWS
from benchmarks.table import Table, format_ratio

__all__ = [
    "COLUMNS",
    "NAMES",
    "Figure",
    "all_delivered",
    "describe_delivery",
    "format_seconds",
    "label",
    "rows",
    "tables",
]

COLUMNS = ("row", "subscribers", "system", "seconds", "× NATS", "hub MB", "copies", "× NATS", "delivery")
NAMES = {
    "ours": "ours",
    "stream": "ours, stream",
    "nats": "core NATS",
    "nats-cubic": "core NATS, Cubic",
    "mosquitto": "Mosquitto",
    "libtorrent": "libtorrent",
    "rsync": "rsync -z",
    "before": "the other checkout",
}
NETWORK_COLUMNS = (
    *("Scenario", "Subscribers", "System", "Slowest delivery, s", "p99, s", "× stream", "× one hub"),
    *("Copies from hubs", "Copies on a line: down; up", "Delivery"),
)

Figure = dict[str, Any]


def label(figure: Figure) -> str:
    name = NAMES[figure["system"]]
    return f"{name}, {figure['burst']} burst" if figure["system"] in ("ours", "before") else name


def rows(figures: Sequence[Figure]) -> list[tuple[str, ...]]:
    """Return one row of COLUMNS for each result. A ratio below 1 means less time or fewer bytes than NATS."""
    results = [one for one in figures if one["figure"] == "fleet" and one["row"] in BASIC_ROWS]
    nats = {_case(one): one for one in results if one["system"] == "nats"}
    return [_row(one, nats.get(_case(one), {})) for one in results]


def tables(figures: Sequence[Figure]) -> Iterator[Table]:
    """Yield the comparison of each scenario with NATS, and the table of all results, if a fleet has run."""
    results = [one for one in figures if one["figure"] == "fleet" and one["row"] in BASIC_ROWS]
    if ours := [one for one in results if (one["system"], one["burst"]) == ("ours", "first")]:
        columns = ("Scenario", "Subscribers", "Ours, s", "Ours, second burst, s", "Core NATS, fastest run, s")
        more = ("Speed relative to NATS", "MB sent by our hub", "MB sent by NATS", "Delivery")
        yield Table("Broadcast to a fleet", columns + more, [_comparison(one, results) for one in ours])
    if results:
        yield Table("All results of the fleet", COLUMNS, rows(figures))
    if networks := [one for one in figures if one["figure"] == "fleet" and one["row"] in NETWORK_ROWS]:
        yield Table("Other networks", NETWORK_COLUMNS, [_network_row(one, networks) for one in networks])


def format_seconds(figure: Figure, key: str = "seconds", digits: int = 1) -> str:
    """Format the median of a time, with the range of the rounds that finished."""
    finished = [seconds for seconds in figure[f"{key}_turns"] if seconds is not None]
    spread = f" ({min(finished):.{digits}f} to {max(finished):.{digits}f})" if len(finished) > 1 else ""
    return "unfinished" if figure[key] is None else f"{figure[key]:.{digits}f}{spread}"


def describe_delivery(figure: Figure) -> str:
    """Say what went wrong in a result or distorted it, or "ok"."""
    overruns = f"{figure['overruns']:,} overruns" if figure["overruns"] else ""
    return ", ".join(filter(None, (describe_errors(figure), overruns))) or "ok"


def _network_row(figure: Figure, results: Sequence[Figure]) -> tuple[str, ...]:
    row, system = figure["row"], figure["system"]
    slowest = {
        (one["row"], one["system"]): one["slowest"] for one in results if one["subscribers"] == figure["subscribers"]
    }

    def ratio(baseline: tuple[str, str]) -> str:
        return format_ratio(figure["slowest"], slowest.get(baseline) or 0) if figure["slowest"] else ""

    return (
        row,
        str(figure["subscribers"]),
        NAMES[system],
        format_seconds(figure, "slowest", 2),
        format_seconds(figure, "p99", 2),
        ratio((row, "stream")),
        ratio(("one-hub", system)) if row == "two-hubs" else "",
        f"{figure['hub_copies']:.1f}",
        f"{figure['copies_down']:.2f}; {figure['copies_up']:.2f}",
        describe_delivery(figure),
    )


def _comparison(first: Figure, results: Sequence[Figure]) -> tuple[str, ...]:
    """Compare a median of ours with the fastest NATS run on the same events. Firewalls make no difference to NATS."""
    second = next((one for one in results if _case(one) == _case(first) and one["burst"] == "second"), {})
    work = ("figure", "subscribers", "events", "size")
    nats_runs = [
        (seconds, hub_bytes)
        for one in results
        if one["system"] == "nats" and all(one[key] == first[key] for key in work)
        for seconds, hub_bytes in zip(one["seconds_turns"], one["hub_bytes_turns"], strict=True)
        if seconds is not None
    ]
    nats_seconds, nats_bytes = min(nats_runs, default=(None, 0))
    return (
        first["row"],
        str(first["subscribers"]),
        format_seconds(first),
        f"{second['seconds']:.1f}" if second.get("seconds") else "",
        f"{nats_seconds:.1f}" if nats_seconds else "",
        f"{nats_seconds / first['seconds']:.2f} ×" if nats_seconds and first["seconds"] else "",
        f"{first['hub_bytes'] / 1e6:.1f}",
        f"{nats_bytes / 1e6:.1f}" if nats_seconds else "",
        describe_errors(first) or describe_errors(second) or "ok",
    )


def all_delivered(figures: Sequence[Figure]) -> bool:
    """Return whether every subscriber got every event exactly once and in order, in every run."""
    return not any(one[name] for one in figures if one["figure"] == "fleet" for name in ERRORS)


def _case(figure: Figure) -> tuple[str, str, int]:
    return figure["figure"], figure["row"], figure["subscribers"]


def _row(figure: Figure, nats: Figure) -> tuple[str, ...]:
    finished = figure["seconds"] is not None

    def ratio(key: str) -> str:
        return f"{figure[key] / nats[key]:.2f}" if finished and nats.get("seconds") else ""

    return (
        figure["row"],
        str(figure["subscribers"]),
        label(figure),
        f"{figure['seconds']:.1f}" if finished else "unfinished",
        ratio("seconds"),
        f"{figure['hub_bytes'] / 1e6:.1f}",
        f"{figure['hub_copies']:.1f}",
        ratio("hub_bytes"),
        describe_delivery(figure),
    )
