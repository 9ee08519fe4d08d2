"""How the benchmarks verify delivery, reduce rounds, and choose what to run."""

import pytest

from benchmarks.delivery import count_errors
from benchmarks.ordinary.measure import summarise
from benchmarks.ordinary.report import tables
from benchmarks.ordinary.rows import make_rows


@pytest.mark.parametrize(
    ("ids", "topics", "errors"),
    [
        ([0, 3, 1, 4, 5, 2], 1, (0, 0, 0)),
        ([1, 0, 2, 3, 4, 5], 1, (0, 0, 1)),
        ([1, 0, 2, 3, 4, 5], 2, (0, 0, 0)),
        ([2, 1, 0, 3, 4, 5], 2, (0, 0, 1)),
        ([5, 4, 3, 2, 1, 0], 0, (0, 0, 0)),
        ([0, 1, 1, 3, 4, 5], 0, (1, 1, 0)),
        ([0, 1, 2, 3, 4, 5, 6], 1, (0, 0, 1)),
        ([], 1, (6, 0, 0)),
    ],
)
def test_each_id_must_arrive_once_and_in_order_for_its_publisher_and_topic(ids, topics, errors):
    assert tuple(count_errors([list(range(6)), ids], 2, 3, topics).values()) == errors


def result(system, key, *values, missing=0):
    clean = {"per_second": 1, "p50_ms": 1, "p99_ms": 1, "wall_seconds": 1, "doubled": 0, "faults": 0, "failures": []}
    turns = [clean | {key: value, "missing": missing, "cpu_us": {"server": value}, "switches": {}} for value in values]
    row = {"figure": "ordinary", "row": key, "description": "", "result": key, "loop": "asyncio", "system": system}
    return row | {"details": []} | summarise(turns or [{"failures": ["the server exited"]}])


def test_the_table_has_medians_and_a_ratio_only_where_everything_arrived():
    figures = [
        result("ours", "per_second", 10, 90, 20),
        result("nats", "per_second", 40),
        result("redis", "per_second", 5, missing=2),
        result("ours", "p50_ms", 2),
        result("nats", "p50_ms", 6),
        result("redis", "p50_ms"),
    ]
    comparison, cpu = tables(figures)
    assert [row[3:] for row in comparison.rows] == [
        ("20 (10 to 90)", "40 (**0.50 ×**)", "5", "Redis Streams: 2 missing"),
        ("2", "6 (**3.00 ×**)", "failed", "Redis Streams: the server exited"),
    ]
    assert cpu.rows[0] == ("per_second", "server 20", "server 40", "server 5")


def test_a_paced_row_shows_the_99th_percentile_of_each_system():
    paced = {"result": "p50_ms", "details": make_rows()["one-paced"].details}
    comparison, _ = tables([result("ours", "p99_ms", 8) | paced, result("nats", "p99_ms", 2) | paced])
    assert comparison.rows[1] == ("", "Its 99th percentile", "ms", "8", "2 (**0.25 ×**)")
