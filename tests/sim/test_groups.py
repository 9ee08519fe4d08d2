"""Simulated runs with consumer groups, and proof that the checker finds bugs in them."""

import pytest

from broker.protocol.groups.group import ConsumerGroup
from broker.protocol.groups.progress import GroupProgress
from tests.sim.rig import sim
from tests.sim.scenario import WITH_GROUPS, draw
from tests.sim.shrink import find_failure

pytestmark = pytest.mark.slow

BUGS = {
    "unmarked": (ConsumerGroup, "mark_all_dispatched", lambda *_: None),
    "never handled": (GroupProgress, "fail", lambda self, track, index, _: self.settle(track, index)),
}


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("first", "count"), [(0, 25), pytest.param(25, 25, marks=pytest.mark.extended)])
def test_every_guarantee_holds_with_consumer_groups(first, count):
    assert sim("--first", str(WITH_GROUPS + first), "--seeds", str(count), "--jobs", "1").endswith(": 0 failed\n")


@pytest.mark.parametrize("words", BUGS)
@pytest.mark.extended
def test_a_planted_group_bug_is_found(words, monkeypatch):
    monkeypatch.setattr(*BUGS[words])
    assert any(words in str(find_failure(draw(seed))) for seed in range(WITH_GROUPS, WITH_GROUPS + 100))
