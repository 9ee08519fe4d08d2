"""Simulated runs with faults in which reloads change the carriers and uplinks of one hub or of a cluster."""

from collections import Counter

import pytest

from tests.sim.runner import run
from tests.sim.scenario import WITH_RELOADS

pytestmark = [pytest.mark.slow, pytest.mark.extended]

SEEDS = 150


@pytest.mark.timeout(600)
def test_every_guarantee_holds_while_carriers_change():
    runs = Counter()
    for seed in range(WITH_RELOADS, WITH_RELOADS + SEEDS):
        runs.update(run(seed).counts().keys())
    assert min(runs["reloads"], runs["reloads in a cluster"]) > SEEDS / 5
