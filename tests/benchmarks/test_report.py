"""The summary table of a benchmark run shows every result with its baseline and ratio, favourable or not."""

from __future__ import annotations

from typing import Any

from benchmarks.gossip_report import break_even
from benchmarks.instructions import RECORDED
from benchmarks.report import summary_rows
from benchmarks.table import SummaryRow


def figure(name: str, system: str, subscribers: int, **values: Any) -> dict[str, Any]:
    return {"figure": name, "system": system, "subscribers": subscribers, **values}


def cost(system: str, subscribers: int, spent: float) -> dict[str, Any]:
    return figure("gossip-cost", system, subscribers, hub_bytes=spent, hub_cpu_us=spent)


FAVOURABLE = [
    *(
        figure("gossip-flat", "gossip", 10, per_second=rate, delivered_percent=100.0)
        for rate in (9_000, 10_000, 11_000)
    ),
    figure("gossip-flat", "gossip-native", 10, per_second=12_000, delivered_percent=100.0),
    figure("gossip-flat", "bare", 10, per_second=3_000, delivered_percent=98.0),
    figure("gossip-latency", "gossip", 50, p50_ms=3.0),
    figure("gossip-latency", "bare", 50, p50_ms=2.0),
    *(cost("gossip", count, spent) for count, spent in ((10, 2_000), (50, 2_100), (200, 2_400))),
    *(cost("stream", count, spent) for count, spent in ((10, 1_000), (50, 20_000), (200, 80_000))),
    figure("gossip-auto", "auto", 10, uplink_bytes=500, cheaper="stream", carrier="stream"),
    figure("gossip-auto", "auto", 10, uplink_bytes=None, cheaper=None, carrier="gossip"),
    figure("gossip-repair", "gossip", 100, seconds=0.7, holes=1, hole_events=1_000),
    figure(
        "gossip-repair", "gossip", 100, seconds=2.7, holes=100, hole_events=1_000, repairs_served=100, repairs_merged=95
    ),
]
UNFAVOURABLE = [
    figure("gossip-flat", "gossip", 10, per_second=8_000, delivered_percent=99.9),
    figure("gossip-flat", "gossip-native", 10, per_second=8_900, delivered_percent=100.0),
    figure("gossip-flat", "bare", 10, per_second=3_000, delivered_percent=98.0),
    figure("gossip-latency", "gossip", 50, p50_ms=3.1),
    figure("gossip-latency", "bare", 50, p50_ms=2.0),
    *(cost("gossip", count, spent) for count, spent in ((50, 2_000), (200, 2_500))),
    figure("gossip-auto", "auto", 10, uplink_bytes=500, cheaper="stream", carrier="gossip"),
    figure("gossip-repair", "gossip", 100, seconds=1.1, holes=1, hole_events=1_000),
    figure(
        "gossip-repair", "gossip", 100, seconds=0.7, holes=100, hole_events=1_000, repairs_served=100, repairs_merged=0
    ),
]


def rows(figures: list[dict[str, Any]]) -> list[SummaryRow]:
    """Return the table without its last row, which counts the delivery errors of all benchmarks."""
    return summary_rows([{"figure": "machine"}, *figures])[:-1]


def test_gossip_rows_show_the_median_with_its_baseline_and_ratio() -> None:
    found = rows(FAVOURABLE)
    assert len(found) == 15
    assert (
        "gossip, 1 publisher at full speed, 10 Python subscribers: deliveries/s",
        "10,000",
        "3,000 (bare iroh-gossip)",
        "3.33",
    ) in found
    assert [row.result for row in found if "cheaper from" in row.measurement] == ["12 spokes", "12 spokes"]


def test_unfavourable_results_are_shown_too() -> None:
    assert [(row.result, row.ratio) for row in rows(UNFAVOURABLE)] == [
        ("99.9 %", ""),
        ("8,000", "2.67"),
        ("100 %", ""),
        ("8,900", "2.97"),
        ("3.10", "1.55"),
        ("50: 2,000, 200: 2,500", "1.25"),
        ("50: 2,000, 200: 2,500", "1.25"),
        ("gossip", ""),
        ("1.10", ""),
        ("0.70", ""),
        ("0 for 100 requests", ""),
    ]


def test_instruction_counts_are_compared_with_the_recorded_ones() -> None:
    (row,) = rows([{"figure": "instructions", "system": "driven", "of": "call", "count": RECORDED["call"] * 11 // 10}])
    assert row.ratio == "1.10"


def test_the_last_row_counts_the_delivery_errors_of_our_systems() -> None:
    ours = figure("fanout", "driven", 3, missing=1, doubled=2, faults=4)
    assert summary_rows([ours, figure("fanout", "nats", 3, missing=100)])[-1].result == "7"


def test_an_incomplete_comparison_has_no_row() -> None:
    assert (
        rows([figure("gossip-flat", "gossip", 10, per_second=1, delivered_percent=1.0), cost("gossip", 50, 1.0)]) == []
    )


def test_break_even_is_where_streams_begin_to_cost_more() -> None:
    assert break_even({10: 5, 50: 5}, {10: 3, 50: 7}) == "30 spokes"
    assert break_even({10: 5, 50: 5}, {10: 9, 50: 7}) == "10 spokes or fewer"
    assert break_even({10: 5, 50: 5}, {10: 1, 50: 2}) == "more than 50 spokes"
