"""Simulated runs in which readings fill the store, and proof that the checker finds past bugs in what it deletes."""

from collections import Counter

import pytest

from tests.sim.old_faults import OF_FULL_STORES
from tests.sim.runner import run
from tests.sim.scenario import WITH_FULL_STORES, draw
from tests.sim.shrink import find_failure

pytestmark = pytest.mark.slow

EXPECTED = {
    "deleted for space": 1_000,
    "events that a forgotten group lost": 500,
    "newest files kept": 8,
    "last values read by a new kiosk": 20,
    "hubs restarted": 1,
}
"""The least that the runs of the first test must count, so that they cannot pass by doing nothing."""


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(12, 300), marks=pytest.mark.extended)], ids=str)
def test_history_goes_before_last_values_and_newest_files(seeds):
    counts = sum((Counter(run(WITH_FULL_STORES + seed).counts()) for seed in seeds), Counter())
    assert {what: counts[what] for what, least in EXPECTED.items() if counts[what] < least} == {}


@pytest.mark.timeout(300)
@pytest.mark.parametrize("plant", OF_FULL_STORES)
@pytest.mark.extended
def test_an_old_fault_is_found(plant, monkeypatch):
    plant(monkeypatch)
    scenarios = map(draw, range(WITH_FULL_STORES, WITH_FULL_STORES + 40))
    found = next((one for one in scenarios if f"Failure: {OF_FULL_STORES[plant]}: " in str(find_failure(one))), None)
    assert found is not None
    monkeypatch.undo()
    assert find_failure(found) is None, "the scenario passes without the bug"
