"""Members and publishers do anything in any order: the hub raises nothing, and every member learns of every event."""

from __future__ import annotations

from random import Random

import pytest

from broker.protocol.wire import GOSSIP
from tests.hub.gossip.fleet import MEMBERS, PUBLISHER, Fleet, node
from tests.hub.gossip.rig import EPOCH

STREAM, RELEASED, PASSING = 50, 51, 52


def step(fleet: Fleet, rng: Random) -> None:
    conn = rng.choice([*MEMBERS, RELEASED])
    state = {"topic": "a", "generation": fleet.invitation(conn).get("generation", 1)}
    match rng.randrange(14):
        case 0:
            fleet.publish(rng.choice([1, 80]), 4_000)
        case 1 if fleet.invitation().get("id") and all(map(fleet.invitation, MEMBERS)):
            fleet.join()
        case 2 if len(fleet.endpoint.swarms) == 1:
            fleet.confirm(rng.sample(MEMBERS, rng.choice([2, 12, len(MEMBERS)])))
        case 3:
            fleet.send_message(
                conn, "topic.swarm", **state, joined=False, want=rng.random() < 0.7, pin=rng.random() < 0.1
            )
        case 4:
            fleet.send_message(conn, "topic.swarm", **state, joined=rng.random() < 0.5, linked=True)
        case 5:
            fleet.endpoint.full.add(STREAM)
        case 6:
            fleet.drain(STREAM)
        case 7:
            fleet.send_message(
                conn, "topic.repair", topic="a", author=node(PUBLISHER), epoch=EPOCH, **{"from": 1, "to": 60}
            )
        case 8 if PASSING in fleet.endpoint.live:
            fleet.endpoint.disconnect(PASSING)
            fleet.router.closed(PASSING, None, "gone", True)
        case 8:
            fleet.connect(PASSING, GOSSIP)
            fleet.subscribe(PASSING)
        case 9:
            fleet.run(rng.choice([2.0, 15.0]), step=0.25)
        case _:
            fleet.run(0.1)


@pytest.mark.parametrize("seed", range(6))
async def test_every_subscriber_learns_of_every_event(seed: int) -> None:
    rng, fleet = Random(seed), Fleet()
    fleet.connect(STREAM)
    fleet.connect(RELEASED, "gossip/1")
    fleet.subscribe(STREAM)
    fleet.subscribe(RELEASED)
    fleet.stand_by()
    for _ in range(50):
        step(fleet, rng)
    fleet.drain(STREAM)
    for conn in MEMBERS:
        fleet.send_message(conn, "topic.sync")
    fleet.run(60.0, step=0.25)
    fleet.leave()
    newest = fleet.newest[PUBLISHER, EPOCH]
    assert fleet.streamed(STREAM) == list(range(1, newest + 1))
    assert fleet.received(PUBLISHER, "topic.ack")[-1]["detail"]["seq"] == newest
    for conn in MEMBERS:
        heads = [message["detail"]["seq"] for message in fleet.received(conn, "topic.head")]
        assert max(fleet.streamed(conn) + heads) == newest
        assert len(fleet.received(conn, "topic.sync")) == 1
