"""Simulated runs with faults in which publishers take turns, and every subscription must follow the hub's order."""

import pytest

from tests.sim.runner import run
from tests.sim.scenario import LAST_VALUE_SEEDS, WITH_LAST_VALUES

pytestmark = pytest.mark.slow

SEEDS = [seed for seed in range(WITH_LAST_VALUES, WITH_LAST_VALUES + 20) if seed not in LAST_VALUE_SEEDS]


@pytest.mark.parametrize(("seeds", "least"), [(LAST_VALUE_SEEDS, 6), (SEEDS, 3)], ids=["pinned", "with sites"])
def test_subscriptions_from_the_last_value_follow_the_hubs_order(seeds, least):
    """The order is guaranteed, and so checked, in only about a quarter of the unpinned runs."""
    counts = [run(seed).counts() for seed in seeds]
    assert sum("subscriptions in the hub's order" in one for one in counts) >= least


def test_gossip_that_overtakes_the_start_of_a_returning_publisher_brings_no_replaced_value():
    assert "subscriptions in the hub's order" in run(974_435).counts()
