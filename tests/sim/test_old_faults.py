"""The simulator finds each past bug of old_faults.py when it is reintroduced."""

from __future__ import annotations

import pytest

from tests.sim.network import NetworkProfile
from tests.sim.old_faults import FOUND
from tests.sim.scenario import Action, HubSpec, Scenario, SpokeSpec, SubSpec, draw
from tests.sim.shrink import find_failure

pytestmark = [pytest.mark.slow, pytest.mark.extended]

SEEDS = range(300)
"""Seeds within which each bug must be found. Most are found within twenty."""
FIRST_SEEDS = {"a_numeric_since_also_applies_to_later_publishers": 69}
"""Where the search begins for bugs that few scenarios show."""


def five_publishers(seed: int, profile: NetworkProfile, hub_spec: HubSpec, *faults: Action) -> Scenario:
    """Return a scenario in which five publishers each send one event at the same time."""
    publishers = [SpokeSpec(name=f"s{number}") for number in range(2, 7)]
    subscriber = SpokeSpec(name="s1", subs=(SubSpec(patterns=("t",), max_block=0.0),), gossips=hub_spec.gossips)
    actions = (
        Action(0.5, "publish", "s2", ("t", 1, 0)),
        *faults,
        *(Action(4.0, "publish", one.name, ("t", 1, 0)) for one in publishers),
    )
    return Scenario(
        seed=seed,
        lossless=not faults,
        profile=profile,
        hub_spec=hub_spec,
        spokes=(subscriber, *publishers),
        actions=actions,
        length=30.0,
    )


RARE = {
    "a_sequence_starts_at_its_first_gossiped_event": lambda seed: five_publishers(
        seed,
        NetworkProfile(gossip_loss=0.3),
        HubSpec(carrier="gossip", gossips=True),
        *(Action(3.9, "publish", f"s{number}", ("t", 1, 0)) for number in range(2, 7)),
    ),
    "a_returning_subscriber_hears_only_of_current_publishers": lambda seed: five_publishers(
        seed,
        NetworkProfile(),
        HubSpec(events=1, sequence_limits=(1, 8, 1)),
        Action(3.0, "partition", "net", (25.0, ("s1",))),
    ),
    "heads_are_announced_for_too_few_publishers": lambda seed: five_publishers(
        seed, NetworkProfile(gossip_loss=0.2), HubSpec(carrier="gossip", gossips=True)
    ),
}
"""Special scenarios for the bugs that only one in several hundred generated scenarios would show."""
CRASHES = {"an_ended_subscription_resumes_after_its_pause": "KeyError: "}
"""Bugs whose symptom is an exception in the spoke, rather than a `Failure` from the checker."""


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", FOUND)
def test_an_old_fault_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    FOUND[name](monkeypatch)
    scenarios = map(RARE.get(name, draw), SEEDS[FIRST_SEEDS.get(name, 0) :])
    scenario, failure = next(((one, text) for one in scenarios if (text := find_failure(one))), (None, ""))
    assert failure.startswith(CRASHES.get(name, "Failure: ")), "the bug was found, not an unrelated exception"
    monkeypatch.undo()
    assert find_failure(scenario) is None, "the scenario passes without the bug"
