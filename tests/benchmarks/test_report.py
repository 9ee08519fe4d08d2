"""The summary table of a benchmark run."""

from benchmarks.report import break_even, summary_rows


def test_the_last_row_counts_the_delivery_errors_of_our_systems():
    ours = {"figure": "native", "system": "threaded", "missing": 1, "doubled": 2, "faults": 4}
    assert summary_rows([ours, {"figure": "native", "system": "nats", "missing": 100}])[-1].result == "7"


def test_the_summary_says_from_how_many_spokes_gossip_is_cheaper():
    figures = [
        {"figure": "gossip", "system": system, "spokes": spokes, "event_bytes": sent, "event_us": 1}
        for system, spokes, sent in (("ours", 10, 5), ("ours", 50, 5), ("stream", 10, 4), ("stream", 50, 8))
    ]
    assert [row.result for row in summary_rows(figures)[:-1]] == ["20 spokes", "more than 50 spokes"]


def test_break_even_is_where_streams_begin_to_cost_more() -> None:
    assert break_even({10: 5, 50: 5}, {10: 3, 50: 7}) == "30 spokes"
    assert break_even({10: 5, 50: 5}, {10: 9, 50: 7}) == "10 spokes or fewer"
    assert break_even({10: 5, 50: 5}, {10: 1, 50: 2}) == "more than 50 spokes"
