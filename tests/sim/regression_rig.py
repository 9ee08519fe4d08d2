"""Runs a scenario that is written out in a regression test."""

from __future__ import annotations

from tests.sim.network import NetworkProfile
from tests.sim.runner import Run
from tests.sim.scenario import NOTHING_STORED, Action, DiskSpec, HubSpec, Scenario, SpokeSpec

STORES_NOTHING = DiskSpec(seconds=0.001, fails=0.0, retention=NOTHING_STORED)


def play(
    seed: int,
    spokes: list[SpokeSpec],
    actions: list[Action],
    profile: NetworkProfile,
    hub_spec: HubSpec,
    *,
    lossless: bool = False,
    length: float = 6.0,
    max_in_transit: int = 65_536,
) -> Run:
    """Run a scenario, which fails if a guarantee is broken."""
    scenario = Scenario(
        seed=seed,
        lossless=lossless,
        profile=profile,
        hub_spec=hub_spec,
        spokes=tuple(spokes),
        actions=tuple(actions),
        length=length,
        max_in_transit=max_in_transit,
    )
    result = Run(scenario)
    result.run()
    return result
