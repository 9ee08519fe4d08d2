"""The summary of a benchmark run."""

from collections import defaultdict

from benchmarks.report import markdown


def test_the_last_line_counts_the_delivery_errors_of_our_systems():
    machine = defaultdict(str, figure="machine")
    ours = {"figure": "any", "system": "threaded", "missing": 1, "doubled": 2, "faults": 4}
    theirs = {"figure": "any", "system": "nats", "missing": 100}
    assert markdown([machine, ours, theirs]).endswith(": 7\n")
