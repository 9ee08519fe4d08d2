"""Simulated hubs join late, stop, die or are cut off, while publishers take turns and subscribers resume."""

from collections import Counter

import pytest

from tests.sim.mutations import CLUSTER_BUGS
from tests.sim.order_checker import OrderChecker
from tests.sim.runner import run
from tests.sim.scenario import WITH_LATE_HUBS, draw
from tests.sim.shrink import find_failure
from tests.sim.world import Failure

pytestmark = pytest.mark.slow

SEEDS = [WITH_LATE_HUBS + seed for seed in (0, 4, 27)]


def test_the_log_keeps_the_order_of_turns_and_subscribers_resume_at_any_hub():
    reached = sum((Counter(run(seed).counts()) for seed in SEEDS), Counter())
    assert reached["turns kept"] > 50
    assert min(reached["spokes moved"], reached["hubs restarted"], reached["failures of Redis"]) > 0


@pytest.mark.timeout(300)
@pytest.mark.extended
@pytest.mark.parametrize("bug", CLUSTER_BUGS)
def test_a_planted_bug_of_the_shared_log_is_found(bug, monkeypatch):
    monkeypatch.setattr(*CLUSTER_BUGS[bug])
    found = next(filter(None, (find_failure(draw(WITH_LATE_HUBS + seed)) for seed in range(100))), "")
    assert found.startswith("Failure: ")


def test_events_that_are_out_of_turn_are_found():
    checker, old, new = OrderChecker(), ("t", "1", "a"), ("u", "2", "b")
    for key in (old, new):
        checker.on_published(key, 1)
        checker.on_acknowledged(key, range(1, 2))
    assert checker.check("the log", [(old, 1), (new, 1)]) == 1
    with pytest.raises(Failure, match="unlike their turns"):
        checker.check("the log", [(new, 1), (old, 1)])
