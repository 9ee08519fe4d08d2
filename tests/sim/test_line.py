"""A hub behind a narrow line, in virtual time: when ``auto`` moves a topic, and that nothing is lost at the change,
which the simulator's judge sees to. Not here: a real line (tests/wan/test_deployment.py)."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from broker.hub.gossip import throttle as valve
from broker.hub.gossip.swarm import MAX_QUEUED_BYTES
from broker.protocol.gossip.progress import MAX_LAG, WINDOW_BYTES
from broker.protocol.gossip.uplink import LOSS_WINDOW
from tests.sim.network import Weather
from tests.sim.runner import Run
from tests.sim.scenario import Action, Rings, Scenario, SpokeSpec, SubSpec

READERS = tuple(SpokeSpec(name=f"s{n}", subs=(SubSpec(patterns=("t",)),), gossips=True) for n in range(1, 10))
AUTHOR = SpokeSpec(name="s20", gossips=True)
EVENTS = 150
FLOOD = Action(2.0, "publish", AUTHOR.name, ("t", EVENTS, 2_000))
BY_STREAM = EVENTS * len(READERS)


def made(*actions, line=500_000, authors=(AUTHOR,), carrier="auto", seed=1):
    return Run(
        Scenario(
            seed=seed,
            gentle=True,
            weather=Weather(line=line, burst=2, room=1_000),
            rings=Rings(carrier=carrier, uplink=1e9, gossips=True, bytes=10_000_000),
            spokes=(*READERS, *authors),
            actions=actions,
            length=max(one.at for one in actions) + 6,
        )
    )


def played(run):
    run.run()
    hub = run.hubs["h1"]
    assert hub.router.throttle.bytes == 0
    return hub


def in_the_ring_at(run, *times):
    found = []
    for at in times:
        run.world.after(at, lambda: found.append(len(run.hubs["h1"].router.topics.by_name["t"].ring)))
    played(run)
    return found


def test_each_flood_on_a_narrow_line_goes_by_gossip_and_the_topic_comes_back():
    hub = played(made(FLOOD, replace(FLOOD, at=25.0)))
    assert hub.router.swarms.totals.switches == {"gossip": 2, "stream": 2}
    assert hub.endpoint.handed < 2 * BY_STREAM / 4


def test_a_second_flood_takes_the_swarm_that_stands_by():
    hub = played(made(FLOOD, replace(FLOOD, at=16.0)))
    assert hub.router.swarms.totals.switches["gossip"] == 2
    assert hub.router.swarms.totals.joins["hub"] == 1
    assert hub.endpoint.handed < 2 * BY_STREAM / 4


def test_a_flood_while_the_swarm_ends_gets_another():
    """The standby swarm ends at 15 s, since too few subscribe for a moment."""
    leave = [Action(14.5, "leave", who, (0,)) for who in ("s1", "s2")]
    back = [Action(15.5, "subscribe", who, READERS[0].subs) for who in ("s1", "s2")]
    hub = played(made(FLOOD, *leave, *back, replace(FLOOD, at=16.0)))
    assert hub.router.swarms.totals.joins["hub"] == 2
    assert hub.endpoint.handed < 2 * BY_STREAM / 3


@pytest.mark.parametrize("how", [{}, {"gossips": False}, {"released": True}], ids=["new", "no gossip", "released"])
def test_the_hub_feeds_the_backlog_to_the_swarm_whoever_published_it(how):
    run = made(FLOOD, authors=(replace(AUTHOR, **how),))
    waiting, later = in_the_ring_at(run, 2.5, 4.0)
    assert waiting < later == EVENTS
    assert run.hubs["h1"].endpoint.handed < BY_STREAM / 4


@pytest.mark.parametrize("how", [{"line": 0}, {"carrier": "stream"}], ids=["wide line", "by the config"])
def test_a_flood_that_stays_on_streams_is_not_held_up(how):
    run = made(FLOOD, **how)
    assert in_the_ring_at(run, 2.2) == [EVENTS]
    assert not run.hubs["h1"].router.swarms.totals.switches["gossip"]


def test_what_a_narrow_line_takes_stays_on_streams():
    trickle = [Action(2.0 + n / 10, "publish", AUTHOR.name, ("t", 1, 2_000)) for n in range(50)]
    assert not played(made(*trickle)).router.swarms.totals.switches["gossip"]


def test_subscribers_that_hang_are_no_full_line():
    hang = [Action(1.9, "freeze", one.name, (5.0,)) for one in READERS]
    run = made(*hang, replace(FLOOD, args=("t", 2 * EVENTS, 2_000)), line=0)
    held, after = in_the_ring_at(run, 3.0, 2.2 + LOSS_WINDOW)
    assert held < after == 2 * EVENTS
    assert not run.hubs["h1"].router.swarms.totals.switches["gossip"]


def test_who_does_not_come_to_hear_the_swarm_is_not_waited_for_long():
    assert in_the_ring_at(made(Action(1.0, "deaf", "s1", (30.0,)), FLOOD), 4.0 + valve.JOIN_WAIT) == [EVENTS]


@pytest.mark.parametrize("gossips", [True, False])
def test_a_backlog_waits_for_a_member_that_has_not_said_a_word_yet(gossips):
    """The hub runs no further ahead than a member can queue, until it serves that member by stream."""
    size, events = 20_000, 200
    flood, hangs = replace(FLOOD, at=4.0, args=("t", events, size)), Action(3.9, "freeze", "s1", (6.0,))
    run = made(FLOOD, hangs, flood, authors=(replace(AUTHOR, gossips=gossips),))
    held, after = in_the_ring_at(run, 3.5 + MAX_LAG, 5.5 + MAX_LAG)
    assert WINDOW_BYTES <= (held - EVENTS) * size < WINDOW_BYTES + MAX_QUEUED_BYTES + 4 * size
    assert after == EVENTS + events
    assert run.hubs["h1"].router.swarms.totals.demoted == 1


def test_what_an_author_sent_is_taken_when_it_goes():
    run = made(FLOOD, Action(2.5, "crash", AUTHOR.name, (5.0, 0.0, False)))
    before, after = in_the_ring_at(run, 2.49, 2.51)
    assert before < after == EVENTS


def test_beyond_the_bound_a_backlog_is_let_in(monkeypatch):
    monkeypatch.setattr(valve, "MAX_BACKLOG_BYTES", 50_000)
    run = made(FLOOD)
    assert in_the_ring_at(run, 2.2) == [EVENTS]
    registry = run.hubs["h1"].router.metrics.registry
    assert [one.value for family in registry.collect() for one in family.samples if "line" in one.labels.values()] == [
        1
    ]


@pytest.mark.parametrize("seed", range(12))
def test_whatever_breaks_during_the_change(seed):
    rng = random.Random(seed)
    other = SpokeSpec(name="s21", gossips=rng.random() < 0.5, subs=READERS[0].subs)
    faults = {
        "cut": (rng.choice((0.0, 1.0)), rng.choice((0.0, 4.0))),
        "crash": (0.1, rng.choice((0.0, 4.0)), True),
        "freeze": (2.0,),
        "deaf": (8.0,),
        "leave": (0,),
        "subscribe": (SubSpec(patterns=("t",), since="start"),),
        "ban": (),
    }
    actions = [FLOOD, Action(rng.uniform(2, 4), "publish", other.name, ("t", 30, rng.choice((100, 5_000))))]
    for kind in rng.sample(list(faults), 3):
        who = rng.choice(("s1", "s20", "s21"))
        actions.append(Action(rng.uniform(2, 4.5), kind, who, faults[kind]))
    played(made(*actions, authors=(AUTHOR, other), seed=seed))


def test_a_stream_that_drains_while_the_swarm_goes_first_is_served_afterwards():
    """The hub waited for ever to be told again that the connection has room."""
    by_stream = SpokeSpec(name="s10", subs=READERS[0].subs)
    bursts = [replace(FLOOD, at=at) for at in (2.0, 4.0, 4.4, 4.8)]
    scenario = made(*bursts, authors=(AUTHOR, by_stream)).scenario
    run = Run(replace(scenario, weather=replace(scenario.weather, room=50)))
    played(run)
    assert run.counts()["delivered"] == len(bursts) * EVENTS * (len(READERS) + 1)
