"""The plan of a rebalance."""

from hypothesis import given
from hypothesis import strategies as st

from broker.protocol.balance import MAX_FAILURES, Route, is_even, plan_moves


@given(st.dictionaries(st.sampled_from("abcd"), st.integers(0, 120)), st.integers(1, 50))
def test_batches_end_even_and_no_hub_both_gives_and_takes(counts, limit):
    givers = set()
    takers = set()
    while not is_even(counts.values()):
        moves = plan_moves(counts, {hub: dict.fromkeys(counts, count) for hub, count in counts.items()}, limit)
        assert 0 < sum(targets.total() for targets in moves.values()) <= limit
        for source, targets in moves.items():
            for target in targets.elements():
                counts[source] -= 1
                counts[target] += 1
                givers.add(source)
                takers.add(target)
    assert not givers & takers
    assert not any(plan_moves(counts, dict.fromkeys(counts, counts), limit).values())


def test_the_other_hubs_share_the_spokes_that_cannot_reach_one():
    moves = plan_moves({"a": 30, "b": 0, "c": 0}, {"a": {"b": 30}, "b": {}, "c": {}}, 100)
    assert moves["a"] == {"b": 15}


def test_no_spoke_takes_the_place_of_one_that_may_fail_to_move():
    moves = plan_moves({"a": 5, "b": 5, "c": 0}, {"a": {"b": 5, "c": 5}, "b": {"a": 5}, "c": {}}, 100)
    assert moves == {"a": {"c": 2}, "b": {}, "c": {}}


def test_a_large_fleet_need_not_be_exactly_even():
    assert is_even([10_000, 9_850])
    assert not is_even([10_000, 9_700])


def test_a_route_is_given_up_for_one_run_unless_a_spoke_of_the_same_batch_got_through():
    route = Route()
    for _ in range(MAX_FAILURES):
        assert not route.is_given_up(since=0)
        route.on_failed(asked_at=1)
    assert route.is_given_up(since=0)
    assert not route.is_given_up(since=2)
    route.on_moved(asked_at=1)
    assert not route.is_given_up(since=0)
