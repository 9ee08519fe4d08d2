"""Turns the results of the gossip benchmarks (gossip.py) into rows of the summary table (report.py)."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median
from typing import Any

from benchmarks.table import SummaryRow, format_ratio

__all__ = ["NATIVE", "SUBSCRIBER_KINDS", "break_even", "summary_rows"]

Figures = list[dict[str, Any]]

GROWTH_COUNTS = (50, 200)
"""The two numbers of spokes between which the growth of the hub's cost per event is reported."""
NATIVE = "gossip-native"
"""The system name for our spokes when they count events in Rust without decoding them, as bare iroh-gossip does."""
SUBSCRIBER_KINDS = {"gossip": "Python", NATIVE: "native"}
"""The kind of subscriber, as shown in the table, for each of our gossip systems."""
COSTS = (("hub_bytes", "bytes sent by the hub"), ("hub_cpu_us", "hub CPU us"))


def summary_rows(figures: Figures) -> Iterator[SummaryRow]:
    """Yield rows for what the run measured: medians of the rounds, but the lowest share of delivered events."""
    yield from _throughput_rows(figures)
    yield from _latency_rows(figures)
    yield from _cost_rows(figures)
    yield from _auto_rows(figures)
    yield from _repair_rows(figures)


def _rounds(figures: Figures, figure: str, system: str, count: int) -> Figures:
    wanted = (figure, system, count)
    return [one for one in figures if (one["figure"], one.get("system"), one.get("subscribers")) == wanted]


def _counts(figures: Figures, figure: str) -> list[int]:
    return sorted({one["subscribers"] for one in figures if one["figure"] == figure})


def _throughput_rows(figures: Figures) -> Iterator[SummaryRow]:
    for count in _counts(figures, "gossip-flat"):
        for system, kind in SUBSCRIBER_KINDS.items():
            ours, bare = (_rounds(figures, "gossip-flat", one, count) for one in (system, "bare"))
            if not ours or not bare:
                continue
            rate, bare_rate = (median(one["per_second"] for one in rounds) for rounds in (ours, bare))
            share, bare_share = (min(one["delivered_percent"] for one in rounds) for rounds in (ours, bare))
            name = f"gossip, 1 publisher at full speed, {count} {kind} subscribers"
            yield SummaryRow(f"{name}: delivered", f"{share:g} %", f"{bare_share:g} % (bare iroh-gossip)")
            baseline = f"{bare_rate:,.0f} (bare iroh-gossip)"
            yield SummaryRow(f"{name}: deliveries/s", f"{rate:,.0f}", baseline, format_ratio(rate, bare_rate))


def _latency_rows(figures: Figures) -> Iterator[SummaryRow]:
    for count in _counts(figures, "gossip-latency"):
        systems = (_rounds(figures, "gossip-latency", system, count) for system in ("gossip", "bare"))
        times = [[one["p50_ms"] for one in rounds if one["p50_ms"]] for rounds in systems]
        if all(times):
            ours, bare = map(median, times)
            name = f"gossip, p50 in ms at 100 events/s, {count} spokes"
            yield SummaryRow(name, f"{ours:.2f}", f"{bare:.2f} (bare iroh-gossip)", format_ratio(ours, bare))


def _costs(figures: Figures, key: str) -> dict[str, dict[int, float]]:
    """Return the median of ``key`` by delivery mode and number of spokes."""
    return {
        mode: {
            count: median(one[key] for one in rounds)
            for count in _counts(figures, "gossip-cost")
            if (rounds := _rounds(figures, "gossip-cost", mode, count))
        }
        for mode in ("gossip", "stream")
    }


def _cost_rows(figures: Figures) -> Iterator[SummaryRow]:
    for key, name in COSTS:
        costs = _costs(figures, key)
        few, many = GROWTH_COUNTS
        for mode, by_count in costs.items():
            if few not in by_count or many not in by_count or by_count[few] <= 0:
                continue
            yield SummaryRow(
                f"{name} per event by {mode}, by number of spokes",
                ", ".join(f"{count}: {cost:,.0f}" for count, cost in by_count.items()),
                f"{many} spokes against {few}",
                format_ratio(by_count[many], by_count[few]),
            )
        if costs["gossip"] and costs["stream"]:
            yield SummaryRow(f"{name}: gossip is cheaper from", break_even(costs["gossip"], costs["stream"]))


def break_even(gossip: dict[int, float], stream: dict[int, float]) -> str:
    """Describe the number of spokes from which streams cost more than gossip, by linear interpolation."""
    counts = sorted(gossip.keys() & stream.keys())
    previous = None
    for count in counts:
        excess = stream[count] - gossip[count]
        if excess > 0:
            if previous is None:
                return f"{count} spokes or fewer"
            last_count, last_excess = previous
            return f"{last_count + (count - last_count) * -last_excess / (excess - last_excess):.0f} spokes"
        previous = count, excess
    return f"more than {counts[-1]} spokes" if counts else "nothing measured"


def _auto_rows(figures: Figures) -> Iterator[SummaryRow]:
    for one in figures:
        if one["figure"] == "gossip-auto" and (cheaper := one.get("cheaper")) is not None:
            name = f"mode chosen by auto, {one['subscribers']} spokes, uplink of {one['uplink_bytes']:,} bytes/s"
            yield SummaryRow(name, one["carrier"], f"{cheaper} (the cheaper mode)")


def _repair_rows(figures: Figures) -> Iterator[SummaryRow]:
    for one in figures:
        if one["figure"] != "gossip-repair":
            continue
        spokes = one["holes"]
        name = f"seconds to repair a gap of {one['hole_events']:,} events at {spokes} spokes"
        yield SummaryRow(name, f"{one['seconds']:.2f}")
        if spokes > 1:
            merged = f"{one['repairs_merged']:,} for {one['repairs_served']:,} requests"
            yield SummaryRow(f"merged look-ups at the hub for the same gap at {spokes} spokes", merged)
