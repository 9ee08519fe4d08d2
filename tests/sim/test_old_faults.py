"""The simulator finds by itself what the core once had wrong, when it is put back."""

from __future__ import annotations

import pytest

from tests.sim.network import Weather
from tests.sim.old_faults import FOUND
from tests.sim.scenario import Action, Rings, Scenario, SpokeSpec, SubSpec, draw
from tests.sim.shrink import failure_of

SEEDS = range(300)
"""Among so many it finds each; most in twenty."""


def five_authors_speak_once(seed: int, weather: Weather, rings: Rings, *faults: Action) -> Scenario:
    """The reader is of a released version: one that reports its progress is served by stream when it falls behind."""
    authors = [SpokeSpec(name=f"s{number}") for number in range(2, 7)]
    reader = SpokeSpec(name="s1", subs=(SubSpec(patterns=("t",), patience=0.0),), gossips=rings.gossips, released=True)
    actions = (
        Action(0.5, "publish", "s2", ("t", 1, 0)),
        *faults,
        *(Action(4.0, "publish", one.name, ("t", 1, 0)) for one in authors),
    )
    return Scenario(
        seed=seed,
        gentle=not faults,
        weather=weather,
        rings=rings,
        spokes=(reader, *authors),
        actions=actions,
        length=30.0,
    )


RARE = {
    "who_was_away_is_told_of_the_newest_authors_alone": lambda seed: five_authors_speak_once(
        seed, Weather(), Rings(events=1, authors=(1, 8, 1)), Action(3.0, "split", "net", (25.0, ("s1",)))
    ),
    "the_end_of_a_sequence_is_told_of_few_authors": lambda seed: five_authors_speak_once(
        seed, Weather(gossip_loss=0.2), Rings(carrier="gossip", gossips=True)
    ),
}
"""Faults that show in one of some hundred worlds, and worlds of that kind."""


@pytest.mark.parametrize("name", FOUND)
def test_an_old_fault_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    FOUND[name](monkeypatch)
    world = next(filter(failure_of, map(RARE.get(name, draw), SEEDS)), None)
    assert world is not None
    monkeypatch.undo()
    assert failure_of(world) is None, "it is this fault that was found"
