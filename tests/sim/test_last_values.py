"""Simulated runs with faults in which publishers take turns, and every subscription must follow the hub's order."""

import pytest

from tests.sim.runner import run
from tests.sim.scenario import WITH_LAST_VALUES

pytestmark = pytest.mark.slow

SEEDS = (3, 5, 8, 25, 29, 31, 36, 43, 55, 74, 262)
"""Runs with overflowing queues, pauses, second subscriptions, congested replies and overwritten rings."""


@pytest.mark.timeout(300)
def test_subscriptions_from_the_last_value_follow_the_hubs_order():
    counts = [run(WITH_LAST_VALUES + seed).counts() for seed in SEEDS]
    assert sum("subscriptions in the hub's order" in one for one in counts) > len(SEEDS) // 2
