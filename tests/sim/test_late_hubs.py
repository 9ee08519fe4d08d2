"""Simulated hubs that join late or return have the order in which events were published in turn at another hub."""

from collections import Counter
from dataclasses import replace

import pytest

from tests.sim.network import NetworkProfile
from tests.sim.order_checker import OrderChecker
from tests.sim.regression_rig import play
from tests.sim.runner import Run, run
from tests.sim.scenario import WITH_LATE_HUBS, Action, DiskSpec, HubSpec, SpokeSpec, draw
from tests.sim.shrink import find_failure
from tests.sim.world import Failure

pytestmark = pytest.mark.slow

SEEDS = [WITH_LATE_HUBS + seed for seed in (0, 2, 3, 96, 140, 243, 77_638)]


def test_every_hub_keeps_the_order_of_turns():
    reached = sum((Counter(run(seed).counts()) for seed in SEEDS), Counter())
    assert min(reached[f"turns kept at {hub}"] for hub in ("h1", "h2", "h3")) > 50


@pytest.mark.extended
def test_a_hub_that_catches_up_one_publisher_at_a_time_is_found(monkeypatch):
    def offer_no_replay(self, peer, link, state):
        self._context.lagging.send_heads(state, peer)

    monkeypatch.setattr("broker.hub.replication.linked.LinkedTopics._offer", offer_no_replay)
    assert any("unlike their turns" in str(find_failure(draw(seed))) for seed in SEEDS)


@pytest.mark.parametrize(
    ("disk", "order"), [(None, ["s1", "s2"]), (DiskSpec(seconds=0.001, fails=0.0, retention=()), ["s2", "s1"])]
)
def test_a_hub_needs_a_store_to_keep_turns_across_its_own_restart(disk, order):
    actions = [
        Action(1.0, "join", "h2", ("h1",)),
        Action(5.0, "publish", "s2", ("t", 1, 0)),
        Action(6.0, "depart", "s2", ()),
        Action(7.0, "partition", "h1", (20.0, ("h1",))),
        Action(8.0, "crash", "h2", (0.1, 0.1, False)),
        Action(15.0, "publish", "s1", ("t", 1, 0)),
    ]
    spokes = [SpokeSpec(name=name, ticket=("h2",)) for name in ("s1", "s2")]
    result = play(1, spokes, actions, NetworkProfile(), HubSpec(disk=disk), length=40.0)
    events = [*result.stored_before["h2r2"], *result.checker.accepted_by["h2r2"]]
    assert [result.names[key[1]] for key, _ in events] == order


@pytest.mark.parametrize("steps", ["old new restart", "old restart regain new", "old restore new", "old other new"])
def test_a_restart_excuses_no_turn_during_which_the_hub_had_the_older_event(steps):
    checker, keys = OrderChecker(), {"old": ("t", "1", "a"), "new": ("t", "2", "b")}
    for step in steps.split():
        if step in keys:
            checker.on_published(keys[step], 1, "h1")
            checker.on_accepted(keys[step], 1, "h1")
            checker.on_acknowledged(keys[step], range(1, 2), "h1")
        elif step == "regain":
            checker.on_accepted(keys["old"], 1, "h1")
        else:
            checker.on_hub_started("h2" if step == "other" else "h1", [(keys["old"], 1)] if step == "restore" else [])
    with pytest.raises(Failure, match="unlike their turns"):
        checker.check("h3", [(keys["new"], 1), (keys["old"], 1)], {})


def test_hubs_that_both_lack_the_newest_event_announce_its_loss_once():
    result, announced = Run(draw(1_489_091)), set()

    def check(line):
        if '"topic.lost"' in line:
            _, _, route, message = line.split(maxsplit=3)
            if route.startswith("h") and '"topic":"u"' in message:
                assert (route, message) not in announced
                announced.add((route, message))

    result.world.trace = check
    result.run()
    assert {"h2>h1r3", "h1r3>h2", "h1r3>s2r2"} <= {route for route, _ in announced}


def test_an_event_that_enters_at_another_hub_has_no_turn_at_the_hub_that_acknowledges_it():
    """s2 publishes before it notices that h1 is dead, sends the event to h2, and returns to h1 when h2 dies."""
    Run(draw(1_440_419).only([1, 3, 4, 5, 28, 29, 30, 31, 32, 44])).run()


def test_a_member_of_a_shared_swarm_supplies_a_hub_whose_link_is_cut():
    """A hub misses some gossip, and gets it from a member before it hears of another publisher's older events."""
    scenario = draw(71_168).only([0, 1, 2, 3, 11, 12, 13, 14, 15, 19, 20, 23, 25, 27, 28, 36, 37])
    Run(replace(scenario, seed=15)).run()  # the seed chooses which packets are lost


@pytest.mark.parametrize(("hub", "numbers"), [("h1", range(1, 2)), ("h2", range(2, 2))])
def test_a_reconnect_excuses_no_event_that_went_to_one_hub_only(hub, numbers):
    checker, old, new = OrderChecker(), ("t", "1", "a"), ("t", "2", "b")
    for key in (old, new):
        checker.on_published(key, 1, "h1")
        checker.on_retried(key, numbers, hub)
        checker.on_accepted(key, 1, "h1")
        checker.on_acknowledged(key, range(1, 2), "h1")
    with pytest.raises(Failure, match="unlike their turns"):
        checker.check("h2", [(new, 1), (old, 1)], {})


@pytest.mark.parametrize("gossips", [True, False])
def test_a_publisher_that_moves_to_a_late_hub_causes_no_repair_that_overtakes_the_replay(gossips):
    actions = [
        *(Action(1.0 + turn / 5, "publish", "s1", ("t", 1, 500)) for turn in range(30)),
        Action(8.0, "publish", "s2", ("t", 1, 0)),
        Action(9.0, "join", "h2", ("h1",)),
        Action(9.05, "crash", "h1", (0.5, 0.1, False)),
    ]
    spokes = [SpokeSpec(name=name, ticket=("h1", "h2"), retained=0, gossips=gossips) for name in ("s1", "s2")]
    hub = HubSpec(events=3, carrier="stream", disk=DiskSpec(seconds=0.1, fails=0.0, retention=()))
    result = play(1, spokes, actions, NetworkProfile(), hub, length=20.0)
    assert [result.names[key[1]] for key, _ in result.checker.accepted_by["h2"]] == ["s1"] * 30 + ["s2"]
