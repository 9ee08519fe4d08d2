"""Simulated runs with faults in which the delivery mode ``auto`` moves a topic to a hub-fed swarm and back."""

from collections import Counter

import pytest

from tests.sim.runner import run
from tests.sim.scenario import WITH_BURSTS

pytestmark = pytest.mark.slow

SEEDS = 40


@pytest.mark.timeout(300)
def test_every_guarantee_holds_with_bursts_mode_switches_chunks_and_sites():
    wanted = {"moved to gossip", "moved back", "member demoted", "gossip events in chunks", "gossip chunks lost"}
    wanted |= {"members alone at a site", "members without a site", "over 30 spokes"}
    runs = Counter()
    for seed in range(WITH_BURSTS, WITH_BURSTS + SEEDS):
        result = run(seed)
        totals = result.hubs["h1"].router.swarms.totals
        moves = {"moved to gossip": totals.switches["gossip"], "moved back": totals.switches["stream"]}
        others = {"member demoted": totals.demoted, "over 30 spokes": len(result.spokes) > 30}
        runs.update(name for name, count in (result.counts() | moves | others).items() if count)
    assert wanted - runs.keys() == set()
    assert runs["members"] > SEEDS * 2 / 3
    assert runs["members that share a site"] > SEEDS / 3
