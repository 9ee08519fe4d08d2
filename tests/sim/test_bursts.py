"""Simulated runs with faults in which the delivery mode ``auto`` moves a topic to a hub-fed swarm and back."""

import pytest

from tests.sim.runner import run
from tests.sim.scenario import WITH_BURSTS

pytestmark = pytest.mark.slow

SEEDS = 40


@pytest.mark.timeout(300)
def test_every_guarantee_holds_with_bursts_mode_switches_and_chunks():
    wanted = {"moved to gossip", "moved back", "member demoted", "gossip events in chunks", "gossip chunks lost"}
    for seed in range(WITH_BURSTS, WITH_BURSTS + SEEDS):
        result = run(seed)
        totals = result.hubs["h1"].router.swarms.totals
        moves = {"moved to gossip": totals.switches["gossip"], "moved back": totals.switches["stream"]}
        wanted -= {
            name for name, count in {**result.counts(), **moves, "member demoted": totals.demoted}.items() if count
        }
    assert wanted == set()
