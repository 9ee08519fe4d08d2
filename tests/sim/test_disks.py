"""Simulated runs with durable topics on slow and failing disks, and proof that the checker finds bugs in a store."""

import pytest

from tests.sim.mutations import STORE_BUGS
from tests.sim.scenario import WITH_DISKS, draw
from tests.sim.shrink import find_failure
from tests.sim.test_sim import sim

pytestmark = pytest.mark.slow


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("first", "count"), [(0, 25), pytest.param(25, 35, marks=pytest.mark.extended)])
def test_every_guarantee_holds_with_disks(first, count):
    assert sim("--first", str(WITH_DISKS + first), "--seeds", str(count), "--jobs", "1").endswith(": 0 failed\n")


@pytest.mark.timeout(300)
@pytest.mark.parametrize("bug", STORE_BUGS)
@pytest.mark.extended
def test_a_planted_store_bug_is_found(bug, monkeypatch):
    monkeypatch.setattr(*STORE_BUGS[bug])
    scenarios = map(draw, range(WITH_DISKS, WITH_DISKS + 1_000))
    fitting = (one for one in scenarios if len(one.spokes) < 6 and "crash" in one.fault_kinds())
    rules = (("t.>", False),) if "not durable" in bug else ()
    found = next(filter(None, (find_failure(one) for one in fitting if one.hub_spec.disk.retention == rules)), "")
    assert found.startswith("Failure: ")
