"""Worlds whose spokes are members of names; and that their judge finds what is wrong."""

import pytest

from broker.protocol.groups.dispatcher import Dispatcher
from broker.protocol.groups.progress import GroupProgress
from tests.sim.scenario import WITH_NAMES, draw
from tests.sim.shrink import failure_of
from tests.sim.test_sim import sim

BUGS = {
    "unmarked": (Dispatcher, "expect", lambda *_: None),
    "never handled": (GroupProgress, "fail", lambda self, track, place, _: self.settle(track, place)),
}


@pytest.mark.timeout(300)
def test_every_promise_holds_with_names():
    assert sim("--first", str(WITH_NAMES), "--seeds", "30").endswith(": 0 failed\n")


@pytest.mark.parametrize("words", BUGS)
def test_the_judge_finds_a_bug(words, monkeypatch):
    monkeypatch.setattr(*BUGS[words])
    assert any(words in str(failure_of(draw(seed))) for seed in range(WITH_NAMES, WITH_NAMES + 100))
