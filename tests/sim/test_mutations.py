"""The simulator finds each planted bug within a few seeds, and shrinks the failing scenario."""

from __future__ import annotations

import pytest

from tests.sim.mutations import MUTATIONS
from tests.sim.scenario import draw
from tests.sim.shrink import find_failure, shrink

pytestmark = [pytest.mark.slow, pytest.mark.extended]

SEEDS = 150
"""Number of seeds within which each bug must be found. Most are found within two."""


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", MUTATIONS)
def test_a_bug_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    MUTATIONS[name](monkeypatch)
    found = next((failure_text for seed in range(SEEDS) if (failure_text := find_failure(draw(seed)))), None)
    assert found is not None
    assert found.startswith("Failure: "), "the checker found it, not an unrelated exception"


def test_a_failing_scenario_is_shrunk(monkeypatch: pytest.MonkeyPatch) -> None:
    MUTATIONS["duplicates_are_delivered"](monkeypatch)
    seed, failure = next((seed, failure_text) for seed in range(SEEDS) if (failure_text := find_failure(draw(seed))))
    kept, smaller = shrink(seed, failure, max_runs=200)
    assert len(kept) < draw(seed).items / 2
    assert find_failure(draw(seed).only(kept)) == smaller, "the printed command replays it"
