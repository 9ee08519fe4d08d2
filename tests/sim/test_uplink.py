"""Simulated runs with a slow hub uplink: when the delivery mode ``auto`` moves a topic to gossip, without loss.

tests/wan/test_deployment.py tests a real slow link.
"""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from broker.config import TopicsConfig
from broker.hub.gossip import throttle
from broker.hub.gossip.swarm import MAX_QUEUED_BYTES
from broker.protocol.gossip.overlay import LINK_TIMEOUT
from broker.protocol.gossip.policy import MAX_LAG, MAX_STREAM_WAIT
from broker.protocol.gossip.progress import WINDOW_BYTES
from tests.sim.network import NetworkProfile
from tests.sim.runner import Run
from tests.sim.scenario import Action, HubSpec, Scenario, SpokeSpec, SubSpec

SUBSCRIBERS = tuple(SpokeSpec(name=f"s{n}", subs=(SubSpec(patterns=("t",)),), gossips=True) for n in range(1, 10))
PUBLISHER = SpokeSpec(name="s20", gossips=True)
EVENTS = 150
FLOOD = Action(2.0, "publish", PUBLISHER.name, ("t", EVENTS, 2_000))
BY_STREAM = EVENTS * len(SUBSCRIBERS)


def make_run(*actions, uplink_rate=500_000, publishers=(PUBLISHER,), carrier="auto", seed=1):
    return Run(
        Scenario(
            seed=seed,
            lossless=True,
            profile=NetworkProfile(uplink_rate=uplink_rate, burst=2, capacity=1_000),
            hub_spec=HubSpec(carrier=carrier, uplink=TopicsConfig().uplink_bytes, gossips=True, bytes=10_000_000),
            spokes=(*SUBSCRIBERS, *publishers),
            actions=actions,
            length=max(one.at for one in actions) + 6,
        )
    )


def play(run):
    run.run()
    hub = run.hubs["h1"]
    assert hub.router.throttle.bytes == 0
    return hub


def ring_sizes_at(run, *times):
    found = []
    for at in times:
        run.world.after(at, lambda: found.append(len(run.hubs["h1"].router.topics.by_name["t"].ring)))
    play(run)
    return found


def test_each_flood_on_a_slow_uplink_moves_the_topic_to_gossip_and_back():
    hub = play(make_run(FLOOD, replace(FLOOD, at=25.0)))
    assert hub.router.swarms.totals.switches == {"gossip": 2, "stream": 2}
    assert hub.endpoint.sent_events < 2 * BY_STREAM / 4


def test_a_second_flood_uses_the_standby_swarm():
    hub = play(make_run(FLOOD, replace(FLOOD, at=16.0)))
    assert hub.router.swarms.totals.switches["gossip"] == 2
    assert hub.router.swarms.totals.joins["hub"] == 1
    assert hub.endpoint.sent_events < 2 * BY_STREAM / 4


def test_a_flood_while_the_swarm_ends_gets_another():
    """The standby swarm ends at 15 s, because the topic briefly has too few subscribers."""
    leave = [Action(14.5, "leave", who, (0,)) for who in ("s1", "s2")]
    back = [Action(15.5, "subscribe", who, SUBSCRIBERS[0].subs) for who in ("s1", "s2")]
    hub = play(make_run(FLOOD, *leave, *back, replace(FLOOD, at=16.0)))
    assert hub.router.swarms.totals.joins["hub"] == 2
    assert hub.endpoint.sent_events < 2 * BY_STREAM / 3


@pytest.mark.parametrize("how", [{}, {"gossips": False}, {"is_basic": True}], ids=str)
def test_the_hub_feeds_the_backlog_to_the_swarm_whoever_published_it(how):
    run = make_run(FLOOD, publishers=(replace(PUBLISHER, **how),))
    waiting, later = ring_sizes_at(run, 2.5, 4.0)
    assert waiting < later == EVENTS
    assert run.hubs["h1"].endpoint.sent_events < BY_STREAM / 4


@pytest.mark.parametrize("how", [{"uplink_rate": 0}, {"carrier": "stream"}], ids=["fast uplink", "configured stream"])
def test_a_flood_that_stays_on_streams_is_not_held_up(how):
    run = make_run(FLOOD, **how)
    assert ring_sizes_at(run, 2.2) == [EVENTS]
    assert not run.hubs["h1"].router.swarms.totals.switches["gossip"]


def test_traffic_that_fits_the_uplink_stays_on_streams():
    trickle = [Action(2.0 + n / 10, "publish", PUBLISHER.name, ("t", 1, 2_000)) for n in range(50)]
    assert not play(make_run(*trickle)).router.swarms.totals.switches["gossip"]


def test_frozen_subscribers_do_not_count_as_a_saturated_uplink():
    hang = [Action(1.9, "freeze", one.name, (5.0,)) for one in SUBSCRIBERS]
    run = make_run(*hang, replace(FLOOD, args=("t", 2 * EVENTS, 2_000)), uplink_rate=0)
    held, after = ring_sizes_at(run, 3.0, 2.2 + MAX_STREAM_WAIT)
    assert held < after == 2 * EVENTS
    assert not run.hubs["h1"].router.swarms.totals.switches["gossip"]


def test_the_hub_waits_only_briefly_for_a_member_that_cannot_join():
    assert ring_sizes_at(make_run(Action(1.0, "block_gossip", "s1", (30.0,)), FLOOD), 4.0 + LINK_TIMEOUT) == [EVENTS]


@pytest.mark.parametrize("gossips", [True, False])
@pytest.mark.slow
def test_a_backlog_waits_for_a_member_that_has_not_reported_yet(gossips):
    """The hub gets no further ahead than a member can queue, until it serves that member by stream."""
    size, events = 20_000, 200
    flood, hangs = replace(FLOOD, at=4.0, args=("t", events, size)), Action(3.9, "freeze", "s1", (6.0,))
    run = make_run(FLOOD, hangs, flood, publishers=(replace(PUBLISHER, gossips=gossips),))
    held, after = ring_sizes_at(run, 5.2, 5.5 + MAX_LAG)
    assert WINDOW_BYTES <= (held - EVENTS) * size < WINDOW_BYTES + MAX_QUEUED_BYTES + 4 * size
    assert after == EVENTS + events
    assert run.hubs["h1"].router.swarms.totals.demoted == 1


def test_throttled_events_are_accepted_when_their_publisher_disconnects():
    run = make_run(FLOOD, Action(2.5, "crash", PUBLISHER.name, (5.0, 0.0, False)))
    before, after = ring_sizes_at(run, 2.49, 2.51)
    assert before < after == EVENTS


def test_a_backlog_above_the_limit_is_accepted(monkeypatch):
    monkeypatch.setattr(throttle, "MAX_BACKLOG_BYTES", 50_000)
    run = make_run(FLOOD)
    assert ring_sizes_at(run, 2.2) == [EVENTS]
    registry = run.hubs["h1"].router.metrics.registry
    assert [one.value for family in registry.collect() for one in family.samples if "line" in one.labels.values()] == [
        1
    ]


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.slow
def test_guarantees_hold_with_faults_during_a_mode_switch(seed):
    rng = random.Random(seed)
    other = SpokeSpec(name="s21", gossips=rng.random() < 0.5, subs=SUBSCRIBERS[0].subs)
    faults = {
        "cut": (rng.choice((0.0, 1.0)), rng.choice((0.0, 4.0))),
        "crash": (0.1, rng.choice((0.0, 4.0)), True),
        "freeze": (2.0,),
        "block_gossip": (8.0,),
        "leave": (0,),
        "subscribe": (SubSpec(patterns=("t",), since="start"),),
        "ban": (),
    }
    actions = [FLOOD, Action(rng.uniform(2, 4), "publish", other.name, ("t", 30, rng.choice((100, 5_000))))]
    for kind in rng.sample(list(faults), 3):
        who = rng.choice(("s1", "s20", "s21"))
        actions.append(Action(rng.uniform(2, 4.5), kind, who, faults[kind]))
    play(make_run(*actions, publishers=(PUBLISHER, other), seed=seed))


@pytest.mark.slow
def test_a_stream_that_drains_while_the_swarm_goes_first_is_served_afterwards():
    """The hub used to wait forever for a second notification that the connection is writable."""
    by_stream = SpokeSpec(name="s10", subs=SUBSCRIBERS[0].subs)
    bursts = [replace(FLOOD, at=at) for at in (2.0, 4.0, 4.4, 4.8)]
    scenario = make_run(*bursts, publishers=(PUBLISHER, by_stream)).scenario
    run = Run(replace(scenario, profile=replace(scenario.profile, capacity=50)))
    play(run)
    assert run.counts()["delivered"] == len(bursts) * EVENTS * (len(SUBSCRIBERS) + 1)
