"""The hub's traffic grows in proportion to its fleet."""

import pytest

from tests.sim.fleet_cost import measure

pytestmark = pytest.mark.slow


def test_the_hub_sends_a_member_of_a_large_swarm_little_more_than_one_of_a_small_swarm():
    small, large = measure(40), measure(240)
    assert 0 < large["hub_bytes"] <= 1.5 * small["hub_bytes"]
