"""Simulated runs with outboxes on slow lines, outages and kills, and proof that the checker finds past bugs."""

from collections import Counter
from dataclasses import replace

import pytest

from tests.sim.old_faults import OF_OUTBOXES, an_outbox_keeps_a_full_connection_from_draining
from tests.sim.runner import run
from tests.sim.scenario import KBIT, WITH_OUTBOXES, Action, DiskSpec, HubSpec, draw
from tests.sim.shrink import find_failure

pytestmark = pytest.mark.slow

EXPECTED = {
    "outbox order held across topics": 1_000,
    "publisher order held across topics": 100,
    "outages that a connection survives": 10,
    "outages that end a connection": 3,
    "restarts with a backlog": 5,
    "alarms confirmed beside a backlog": 10,
    "events made to wait": 50,
    "refusals": 5,
    "passed a topic that was held back": 100,
}
"""The least that the runs of the first test must count, so that they cannot pass by doing nothing."""


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seeds", [range(10), pytest.param(range(10, 200), marks=pytest.mark.extended)], ids=str)
def test_the_store_gets_each_event_once_and_in_order(seeds):
    counts = sum((Counter(run(WITH_OUTBOXES + seed).counts()) for seed in seeds), Counter())
    assert {what: counts[what] for what, least in EXPECTED.items() if counts[what] < least} == {}


@pytest.mark.timeout(300)
@pytest.mark.parametrize("plant", OF_OUTBOXES)
@pytest.mark.extended
def test_an_old_fault_is_found(plant, monkeypatch):
    plant(monkeypatch)
    scenarios = map(draw, range(WITH_OUTBOXES, WITH_OUTBOXES + 60))
    found = next((one for one in scenarios if f"Failure: {OF_OUTBOXES[plant]}: " in str(find_failure(one))), None)
    assert found is not None
    monkeypatch.undo()
    assert find_failure(found) is None, "the scenario passes without the bug"


def alarms_beside_a_backlog(capacity):
    """Return a scenario whose connection queues ``capacity`` frames."""
    drawn = draw(WITH_OUTBOXES)
    worker, device, *_ = drawn.spokes
    alarms = (Action(2.0 + 0.37 * number, "alarm", device.name) for number in range(10))
    return replace(
        drawn,
        profile=replace(drawn.profile, capacity=capacity, loss=0.0, latency=0.05, jitter=0.0),
        hub_spec=HubSpec(disk=DiskSpec(seconds=0.001, fails=0.0, retention=())),
        spokes=(worker, replace(device, line_rate=256 * KBIT)),
        actions=(Action(1.0, "add", device.name, (("sales",), 600, 1_000)), *alarms),
        length=30.0,
    )


@pytest.mark.extended
def test_an_outbox_lets_a_full_connection_drain_for_the_publisher(monkeypatch):
    # The fault needs a queue of about the outbox's window, which drawn scenarios seldom have.
    scenarios = [alarms_beside_a_backlog(capacity) for capacity in range(40, 80, 2)]
    assert not any(map(find_failure, scenarios))
    an_outbox_keeps_a_full_connection_from_draining(monkeypatch)
    assert any("late alarm" in str(find_failure(one)) for one in scenarios)
