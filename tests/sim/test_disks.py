"""Simulated runs with durable topics on slow and failing disks, and proof that the checker finds bugs in a store."""

import pytest

from tests.sim.mutations import STORE_BUGS
from tests.sim.network import NetworkProfile
from tests.sim.regression_rig import play
from tests.sim.rig import sim
from tests.sim.scenario import WITH_DISKS, Action, DiskSpec, HubSpec, SpokeSpec, SubSpec, draw
from tests.sim.shrink import find_failure

pytestmark = pytest.mark.slow


@pytest.mark.timeout(600)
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


def test_events_that_only_gossip_has_announced_make_the_verdict_unknown():
    actions = [
        Action(1.0, "publish", "s2", ("u", 1, 0)),
        Action(1.5, "publish", "s1", ("u", 3, 400)),
        Action(2.4, "crash", "h1", (12.0, 0.1, False)),
        Action(2.6, "subscribe", "s2", (SubSpec(patterns=(">",)),)),
        Action(8.0, "crash", "s1", (20.0, 0.0, True)),
    ]
    hub = HubSpec(carrier="gossip", gossips=True, disk=DiskSpec(seconds=2.0, fails=0.0, retention=()))
    spokes = [SpokeSpec(name=name, gossips=True) for name in ("s1", "s2")]
    result = play(1, spokes, actions, NetworkProfile(message_bytes=300), hub, length=30.0)
    assert {result.names[key[1]] for key in result.checker.stored} == {"s2"}
    assert result.spokes["s2"].subs[0].verdict == "unknown"
