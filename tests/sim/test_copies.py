"""Simulated runs with restores from unmarked copies, and proof that the checker finds a hub that hides one."""

from collections import Counter

import pytest

from broker.hub.history.losses import Losses
from broker.hub.topics.watermarks import Watermarks
from tests.sim.runner import run
from tests.sim.scenario import WITH_COPIES, draw
from tests.sim.shrink import find_failure

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

EXPECTED = (
    "restores from unmarked copies",
    "complete before a witness",
    "restores revealed by a witness",
    "unknown after a restore",
    "kiosks after a revealed restore",
    "new last values after a restore",
)
"""What the runs of the first test must count, so that they cannot pass by doing nothing."""


def stamps_are_ignored(patch):
    patch.setattr(Losses, "find_fork", lambda *_: None)


def running_subscriptions_are_not_told(patch):
    patch.setattr(Watermarks, "announce_loss", lambda *_, **__: None)


def last_values_are_not_withheld(patch):
    patch.setattr(Losses, "withholds", lambda *_: False)


def a_stamp_covers_more_than_is_committed(patch):
    stamp = Losses.stamp
    patch.setattr(Losses, "stamp", lambda self: stamp(self)._replace(version=self.version + 1))


BUGS = {
    stamps_are_ignored: "false verdict",
    running_subscriptions_are_not_told: "false verdict",
    last_values_are_not_withheld: "gone back",
    a_stamp_covers_more_than_is_committed: "false alarm",
}
"""Each bug with the check that must find it."""


@pytest.mark.parametrize("seeds", [(6, 13, 15, 16, 17), pytest.param(range(100), marks=pytest.mark.extended)], ids=str)
def test_a_restore_is_hidden_only_until_a_witness_has_returned(seeds):
    counts = sum((Counter(run(WITH_COPIES + seed).counts()) for seed in seeds), Counter())
    assert [what for what in EXPECTED if not counts[what]] == []


@pytest.mark.parametrize("plant", BUGS)
@pytest.mark.extended
def test_a_planted_bug_is_found(plant, monkeypatch):
    plant(monkeypatch)
    failures = (find_failure(draw(WITH_COPIES + seed)) for seed in range(13, 73))
    assert any(str(failure).startswith(f"Failure: {BUGS[plant]}: ") for failure in failures)
