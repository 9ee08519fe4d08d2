"""Hubs that keep their topics, on disks that are slow and fail; and that the judge finds the bugs of a store."""

import pytest

from broker.hub.topics import watermarks as marks
from broker.hub.topics.backlog import Backlog
from broker.hub.topics.lagging import LaggingSubscribers
from broker.protocol.topics.ring import Ring
from tests.sim.scenario import WITH_DISKS, draw
from tests.sim.shrink import failure_of
from tests.sim.test_sim import sim

SEEDS = 60
BUGS = {
    "acknowledged before the commit": (Ring, "_safe", lambda _ring, source: source.newest),
    "repairs from the ring alone": (Backlog, "_repair", LaggingSubscribers._repair),
    "marks are used again after a kill": (marks, "RESTART_INCREMENT", 0),
    "what was not kept is no gap": (marks, "all_durable", lambda _rules, _pattern: True),
}


@pytest.mark.timeout(300)
def test_every_promise_holds_with_disks():
    assert sim("--first", str(WITH_DISKS), "--seeds", str(SEEDS)).endswith(": 0 failed\n")


@pytest.mark.timeout(300)
@pytest.mark.parametrize("bug", BUGS)
def test_a_bug_of_the_store_is_found(bug, monkeypatch):
    monkeypatch.setattr(*BUGS[bug])
    worlds = map(draw, range(WITH_DISKS, WITH_DISKS + 1_000))
    fitting = (one for one in worlds if len(one.spokes) < 6 and "crash" in one.disturbed())
    rules = (("t.>", False),) if "not kept" in bug else ()
    found = next(filter(None, (failure_of(one) for one in fitting if one.rings.disk.keep == rules)), "")
    assert found.startswith("Failure: ")
