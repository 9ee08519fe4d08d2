"""Simulated runs with faults in which the delivery mode ``auto`` moves a topic to a hub-fed swarm and back."""

import pytest

from tests.sim.runner import run
from tests.sim.scenario import WITH_BURSTS
from tests.sim.test_sim import sim

SEEDS = 40


@pytest.mark.timeout(300)
def test_every_guarantee_holds_with_bursts():
    assert sim("--first", str(WITH_BURSTS), "--seeds", str(SEEDS)).endswith(": 0 failed\n")


@pytest.mark.timeout(300)
def test_the_burst_seeds_cover_mode_switches_and_chunks():
    wanted = {"moved to gossip", "moved back", "member demoted", "gossip events in chunks", "gossip chunks lost"}
    for seed in range(WITH_BURSTS, WITH_BURSTS + SEEDS):
        result = run(seed)
        totals = result.hubs["h1"].router.swarms.totals
        moves = {"moved to gossip": totals.switches["gossip"], "moved back": totals.switches["stream"]}
        wanted -= {
            name for name, count in {**result.counts(), **moves, "member demoted": totals.demoted}.items() if count
        }
        if not wanted:
            break
    assert wanted == set()
