"""Which departed hubs count as lost, and for how long."""

import pytest

from broker.hub.cluster.departures import LOST_FOR, MAX_REMEMBERED, Departures

LEASE = 5


def play(*steps):
    """Each step is a time, and the hubs that have a lease (a string) or the hub that departs (a list)."""
    departures = Departures()
    for now, what in steps:
        if isinstance(what, str):
            departures.on_leases(set(what), {}, now, LEASE)
        else:
            departures.on_departed(*what, now)
        departures.expire(now)
    return departures


A_AND_B_DIE = (0, "ab"), (100, "ab"), (101, ""), (102, ["a"]), (102, ["b"])


@pytest.mark.parametrize(
    ("steps", "lost"),
    [
        pytest.param([*A_AND_B_DIE, (101 + LOST_FOR, "")], "ab", id="nothing happens"),
        pytest.param([*A_AND_B_DIE, (102 + LOST_FOR, "")], "", id="an hour passes"),
        pytest.param([*A_AND_B_DIE, (200, "b"), (201, "b")], "a", id="one returns"),
        pytest.param([*A_AND_B_DIE, (200, "c"), (201, "c")], "b", id="a new hub replaces only one"),
        pytest.param([(0, "a"), (97, "ac"), (100, "ac"), (102, ["a"])], "", id="replaced within its lease"),
        pytest.param([(0, "a"), (90, "ac"), (100, "ac"), (102, ["a"])], "a", id="the cluster grew before"),
        pytest.param([(99, "ac"), (100, "ac"), (102, ["a"])], "a", id="the other hub ran before this one"),
        pytest.param([(0, "ab"), (60, ""), (61, "b"), (66, ["a"])], "a", id="Redis ended all leases"),
        pytest.param([(0, ""), (6, ["a"])], "", id="it left before this hub started"),
    ],
)
def test_a_hub_is_lost_until_it_returns_or_is_replaced(steps, lost):
    assert "".join(play(*steps).lost) == lost


def test_all_losses_are_counted_and_the_newest_are_remembered():
    hubs = [chr(ord("A") + number) for number in range(MAX_REMEMBERED + 2)]
    departures = play((0, "".join(hubs)), *((1, [hub]) for hub in hubs))
    assert (list(departures.lost), departures.counts["lost"]) == (hubs[2:], len(hubs))
