"""The simulator finds each planted bug within a few seeds, and shrinks the failing scenario."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count, islice

import pytest

from tests.sim.mutations import MUTATIONS
from tests.sim.scenario import Action, draw
from tests.sim.shrink import find_failure, shrink

pytestmark = [pytest.mark.slow, pytest.mark.extended]

SEEDS = 150
"""Number of suitable seeds within which each bug must be found. Most are found within two."""
BETWEEN_HUBS = "events_relayed_by_another_hub_are_ignored"
FIRST_SEEDS = {BETWEEN_HUBS: 488}
"""Where the search begins for bugs that few scenarios show."""


def seeds_for(name: str) -> Iterator[int]:
    """Return the seeds in which the named bug can have an effect."""
    drawn = (
        seed
        for seed in count(FIRST_SEEDS.get(name, 0))
        if name != BETWEEN_HUBS or any(map(is_join, draw(seed).actions))
    )
    return islice(drawn, SEEDS)


def is_join(action: object) -> bool:
    """Return whether an item of a scenario adds a second hub."""
    return isinstance(action, Action) and action.kind == "join"


@pytest.mark.parametrize("name", MUTATIONS)
def test_a_bug_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    MUTATIONS[name](monkeypatch)
    found = next((failure_text for seed in seeds_for(name) if (failure_text := find_failure(draw(seed)))), None)
    assert found is not None
    assert found.startswith("Failure: "), "the checker found it, not an unrelated exception"


def test_a_bug_between_hubs_is_found_only_with_two_hubs(monkeypatch: pytest.MonkeyPatch) -> None:
    MUTATIONS[BETWEEN_HUBS](monkeypatch)
    seed = next(seed for seed in seeds_for(BETWEEN_HUBS) if find_failure(draw(seed)))
    scenario = draw(seed)
    alone = [at for at, one in scenario.numbered() if not is_join(one)]
    assert len(alone) < scenario.items, "a second hub joins"
    assert find_failure(scenario.only(alone)) is None, "the scenario passes with one hub"


def test_a_failing_scenario_is_shrunk(monkeypatch: pytest.MonkeyPatch) -> None:
    MUTATIONS["duplicates_are_delivered"](monkeypatch)
    seed, failure = next((seed, failure_text) for seed in range(SEEDS) if (failure_text := find_failure(draw(seed))))
    kept, smaller = shrink(seed, failure, max_runs=200)
    assert len(kept) < draw(seed).items / 2
    assert find_failure(draw(seed).only(kept)) == smaller, "the printed command replays it"
