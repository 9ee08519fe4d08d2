"""How the fleet benchmark verifies and reports its runs, and that all benchmark workers get equal settings."""

import subprocess
import sys
import zlib
from pathlib import Path

import orjson
import pytest

from benchmarks import fleet, fleet_report
from benchmarks.delivery import describe_errors
from benchmarks.thousand import measure as thousand
from benchmarks.thousand.json_worker import catalogue
from broker.lab.fleet import FleetDelivery, FleetSubscriberReport
from broker.runtime.loop import GC_THRESHOLD

ROOT = Path(__file__).resolve().parents[2]


def report(numbers, duplicates=0, out_of_order=0):
    return FleetSubscriberReport(
        [FleetDelivery("topic", 3, number, 0.0, 1.0) for number in numbers], duplicates, out_of_order
    )


def result(system, *seconds, hub_bytes=100_000_000, row="burst"):
    clean = {"hub_bytes": hub_bytes, "doubled": 0, "faults": 0, "overruns": 0, "on_gossip": 0, "cpu_busy": 0.1}
    clean |= {"copies_down": 1.1, "copies_up": 0.2}
    turns = [
        {**clean, "seconds": one, "p99": one, "slowest": one, "missing": 7 if one is None else 0} for one in seconds
    ]
    plan = fleet.Plan("fleet", [row], [100], [system], len(turns))
    return fleet.summarise(plan, fleet.Case(row, 100, system), "first", turns)


def test_every_deviation_from_exactly_once_in_order_is_counted():
    reports = [report([1, 2]), report([1]), report([1, 2], duplicates=3), report([2, 1, 9], out_of_order=1)]
    assert fleet.count_errors(reports, [1, 2]) == {"missing": 1, "doubled": 3, "faults": 2}


def test_the_table_has_medians_and_ratios_to_nats():
    figures = [{"figure": "machine"}, result("ours", 4, 30, 10, hub_bytes=5_000_000), result("nats", 40)]
    assert fleet_report.rows(figures)[0] == (
        "burst",
        "100",
        "ours, first burst",
        "10.0",
        "0.25",
        "5.0",
        "5.0",
        "0.05",
        "ok",
    )
    assert fleet_report.all_delivered(figures)


def test_a_scenario_is_compared_with_the_fastest_run_of_nats():
    comparison, _ = fleet_report.tables([result("ours", 4, 30, 10, hub_bytes=5_000_000), result("nats", 70, 40, None)])
    assert comparison.rows == [("burst", "100", "10.0 (4.0 to 30.0)", "", "40.0", "4.00 ×", "5.0", "100.0", "ok")]


def test_an_unfinished_run_counts_as_the_slowest_and_fails_the_benchmark():
    figures = [result("ours", 4, None, 10), result("stream", 4, None, None), result("nats", 40)]
    assert [(*row[3:5], row[-1]) for row in fleet_report.rows(figures)[:2]] == [
        ("10.0", "0.25", "7 missing"),
        ("unfinished", "", "14 missing"),
    ]
    assert not fleet_report.all_delivered(figures)


def test_two_hubs_are_compared_with_streams_and_with_one_hub():
    figures = [result("ours", 3, row="two-hubs"), result("stream", 6, row="two-hubs"), result("ours", 2, row="one-hub")]
    (table,) = fleet_report.tables(figures)
    assert [row[5:7] for row in table.rows] == [("0.50", "1.50"), ("1.00", ""), ("", "")]


def test_one_restart_from_which_a_spoke_does_not_return_fails_the_benchmark():
    plan = fleet.Plan("thousand", ["restart"], [], ["ours"], 3)
    turns = [{"seconds": seconds, "missing": 0} for seconds in (5, None, 7)]
    summary = thousand.summarise(plan, fleet.Case("restart", 1_000, "ours"), turns)
    assert (summary["seconds"], describe_errors(summary)) == (7, "1 of 3 runs unfinished")


def test_the_catalogue_has_the_size_asked_for_and_compresses_like_varied_records():
    text = b"".join(map(orjson.dumps, catalogue(8, 4_000)))
    assert len(text) == pytest.approx(32_000, rel=0.03)
    assert 4 < len(text) / len(zlib.compress(text)) < 6


@pytest.mark.slow
@pytest.mark.parametrize("system", ["many", "soak"])
def test_every_worker_has_the_same_garbage_collector_threshold(system):
    program = """
import gc
from benchmarks import worker
async def print_threshold(job):
    print(gc.get_threshold()[0])
worker._main = print_threshold
worker.main()
"""
    job = f'{{"system": "{system}"}}\n'
    output = subprocess.check_output([sys.executable, "-c", program], input=job, text=True, cwd=ROOT)
    assert int(output) == GC_THRESHOLD
