"""The hub believes a spoke's figure for its uplink only until a burst contradicts it."""

import pytest

from broker.protocol.gossip import spoke_uplinks
from broker.protocol.gossip.progress import CHECKPOINT_BYTES
from broker.protocol.gossip.spoke_uplinks import (
    FORGIVEN_AFTER,
    LIMIT_LIFETIMES,
    MAX_RATE,
    Family,
    ParentWatch,
    SpokeUplinks,
)

BURST = 16 * CHECKPOINT_BYTES


def test_a_limit_outranks_higher_reports_for_longer_each_time():
    now = [0.0]
    uplinks = SpokeUplinks(lambda: now[0])
    assert uplinks.of("a") is None
    uplinks.limit("a", 100)
    assert uplinks.of("a") == 100
    for reported, believed in (50, 50), (10**9, 100):
        uplinks.on_report("a", reported)
        assert uplinks.of("a") == believed
    for lifetime in (*LIMIT_LIFETIMES, LIMIT_LIFETIMES[-1]):
        uplinks.limit("a", 100)
        now[0] += lifetime - 1
        assert uplinks.of("a") == 100
        now[0] += 1
        assert uplinks.of("a") == MAX_RATE
    now[0] += FORGIVEN_AFTER + 1
    uplinks.limit("a", 100)
    now[0] += LIMIT_LIFETIMES[0]
    assert uplinks.of("a") == MAX_RATE


def test_the_oldest_figures_are_forgotten(monkeypatch):
    monkeypatch.setattr(spoke_uplinks, "MAX_SPOKES", 2)
    uplinks = SpokeUplinks(lambda: 0.0)
    for node_id in "abac":
        uplinks.on_report(node_id, 1)
    assert [uplinks.of(node_id) for node_id in "abc"] == [1, None, 1]


def rates_after_a_second(children, *, available=BURST, round_trip=0.04):
    watch = ParentWatch()
    assert watch.check([Family(1, round_trip, available, [0] * len(children))], 0.0) == {}
    return watch.check([Family(1, round_trip, available, children)], 1.0)


def test_a_parent_whose_children_all_get_little_has_at_most_their_rate():
    assert rates_after_a_second([0, 0, CHECKPOINT_BYTES]) == {1: 3 * 2 * CHECKPOINT_BYTES}


@pytest.mark.parametrize(
    ("children", "more"),
    [([0, 0, BURST // 2], {}), ([0], {}), ([0, 0], {"available": CHECKPOINT_BYTES}), ([0, 0], {"round_trip": 0.6})],
    ids=["one child is fast", "an only child", "little to pass on", "by satellite"],
)
def test_nothing_else_counts_against_a_parent(children, more):
    assert rates_after_a_second(children, **more) == {}
