"""Which spokes behind one address count as sharing a line."""

import math

import pytest

from broker.protocol.gossip.sites import TRAIN_INTERVAL, Sites


def with_peers(*names):
    sites = Sites()
    for peer, name in enumerate(names):
        sites.add(peer, name)
    return sites


@pytest.mark.parametrize(
    ("other", "round_trip", "hub_round_trip", "sharing"),
    [(1, 0.001, 0.04, 2), (1, 0.02, 0.01, 2), (1, 0.05, 0.2, 2), (1, 0.08, 0.05, 1), (2, 0.001, 0.04, 1)],
    ids=["cable", "slow Wi-Fi", "distant hub", "through the carrier", "another address"],
)
def test_only_a_local_link_within_a_site_shows_a_shared_line(other, round_trip, hub_round_trip, sharing):
    sites = with_peers("shop", "shop", "home")
    sites.on_link(0, other, round_trip, hub_round_trip)
    assert sites.typical_sharing(["shop"]) == sharing


def test_spokes_without_a_known_address_share_nothing():
    sites = with_peers("", "")
    sites.on_link(0, 1, 0.0, 0.04)
    assert sites.typical_size([""]) == sites.typical_sharing([""]) == 1


def test_a_spoke_that_has_left_no_longer_counts():
    sites = with_peers("shop", "shop", "shop")
    sites.on_link(1, 0, 0.0, 0.04)
    sites.on_link(2, 0, 0.0, 0.04)
    for peer, left in enumerate([2, 1, 1]):
        sites.remove(peer)
        assert sites.typical_size(["shop"]) == sites.typical_sharing(["shop"]) == left


def test_each_site_has_its_turn_before_any_has_a_second():
    sites = with_peers("shop", "shop", "shop", "office", "office", "", "")
    assert sites.in_turns(range(7)) == [0, 3, 5, 6, 1, 4, 2]


@pytest.mark.parametrize(
    ("link", "possible", "proven"),
    [(None, 20_000, math.inf), (0.001, 20_000, 20_000), (0.08, math.inf, math.inf)],
    ids=["not linked yet", "a shop", "branches"],
)
def test_one_slow_shop_counts_among_any_number_of_others(link, possible, proven):
    sites = with_peers("slow", "slow", "slow", "fast", "fast", "slow home", *map(str, range(100)))
    for peer, uplink in (0, 30_000), (3, 1_000_000), (5, 10_000):
        sites.set_uplink(peer, uplink)
    if link:
        sites.on_link(0, 1, link, 0.04)
    assert (slow := sites.slow_sites(range(106))) == {"slow": 3}
    assert sites.slowest_share(slow, is_proven=False) == possible
    assert sites.slowest_share(slow, is_proven=True) == proven


def test_a_line_is_asked_for_one_train_at_a_time():
    sites = with_peers("shop", "shop", "home")
    assert [sites.claim_train(peer, 0.0) for peer in (0, 1, 2, 0)] == [True, False, True, False]
    assert sites.claim_train(1, TRAIN_INTERVAL)
