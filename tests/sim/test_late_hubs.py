"""Simulated hubs that join late or return have the order in which events were published in turn at another hub."""

from collections import Counter

import pytest

from tests.sim.runner import run
from tests.sim.scenario import WITH_LATE_HUBS, draw
from tests.sim.shrink import find_failure

pytestmark = pytest.mark.slow

SEEDS = [WITH_LATE_HUBS + seed for seed in (0, 2, 3, 96, 140, 243, 77_638)]


def test_every_hub_keeps_the_order_of_turns():
    reached = sum((Counter(run(seed).counts()) for seed in SEEDS), Counter())
    assert min(reached[f"turns kept at {hub}"] for hub in ("h1", "h2", "h3")) > 50


@pytest.mark.extended
def test_a_hub_that_catches_up_one_publisher_at_a_time_is_found(monkeypatch):
    monkeypatch.setattr("broker.hub.gossip.linked.HUB_REPLAY", "unsupported")
    assert any("unlike their turns" in str(find_failure(draw(seed))) for seed in SEEDS)
