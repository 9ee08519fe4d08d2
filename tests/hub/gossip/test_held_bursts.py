"""A burst goes by the hub's own swarm even if it comes from another hub, or its publisher has left."""

from contextlib import closing

import pytest

from broker.hub.store.redis import RedisStore
from broker.protocol.ticket import Ticket
from broker.protocol.wire import (
    BEGIN,
    CLUSTER_CAPABILITY,
    GOSSIP,
    PENDING,
)
from tests.hub.gossip.fleet import MEMBERS, PUBLISHER, Fleet, node
from tests.hub.gossip.rig import EPOCH, event
from tests.redis.in_memory_rig import MemoryRedis

HUB, REMOTE, MEMBER = 200, node(201), MEMBERS[0]


@pytest.fixture
def fleet():
    """A fleet whose hub is linked to another, with the connection `HUB`. The topic crosses that link alone."""
    with MemoryRedis() as redis, closing(RedisStore(redis.url, hub=node(0))) as engine:
        fleet = Fleet(engine=engine, topics={"retention": {"a": False}})
        fleet.router.cluster.add(Ticket(node(HUB)))
        fleet.router.links.trust_hubs()
        fleet.connect(HUB, GOSSIP, CLUSTER_CAPABILITY, fleet.router.store.capability)
        fleet.send_message(HUB, "hub.interest", add=[], remove=[])
        yield fleet


def relay(fleet, *seqs, size=1):
    fleet.send(HUB, [event(REMOTE, seq, "x" * size) for seq in seqs])


@pytest.mark.slow
def test_a_standby_swarm_carries_another_hubs_burst_and_stands_by_again(fleet):
    fleet.stand_by()
    relay(fleet, *range(1, 101), size=4_000)
    fleet.run_until(lambda: fleet.confirm() or 100 in fleet.gossiped())
    assert len(fleet.streamed(MEMBER)) < 20
    fleet.publish()
    fleet.run_until(lambda: fleet.confirm() or fleet.invitation()["mode"] == "standby")
    relay(fleet, 101, 102)
    fleet.publish()
    fleet.run(1.0)
    assert sorted(fleet.streamed(MEMBER)[-3:]) == [3, 101, 102]
    assert fleet.streamed(HUB) == [1, 2, 3]
    assert not fleet.received(HUB, "topic.swarm", "hub.resend")


def test_another_hubs_first_event_waits_for_a_swarm_and_is_not_requested_meanwhile(fleet):
    relay(fleet, 1, size=900_000)
    fleet.send_message(HUB, "hub.heads", topic="a", at=[[REMOTE, EPOCH, 1]])
    fleet.run(1.5)
    fleet.join()
    fleet.run_until(fleet.gossiped)
    assert not fleet.streamed(MEMBER)
    assert not fleet.received(HUB, "hub.resend")


def after_exit():
    """Return a fleet whose hub holds a large event, which its publisher announced before it closed."""
    fleet = Fleet()
    fleet.router.closed(MEMBER, 0, "closed by the spoke", True)
    fleet.connect(MEMBER, GOSSIP, BEGIN, PENDING)
    fleet.subscribe(MEMBER)
    fleet.publish(size=900_000)
    fleet.send_message(PUBLISHER, "topic.head", topic="a", epoch=EPOCH, seq=1, first=1, acked=0)
    fleet.router.closed(PUBLISHER, 0, "closed by the spoke", True)
    fleet.run_until(fleet.invitation)
    return fleet


def request(fleet):
    gap = {"from": 1, "to": 1}
    fleet.send_message(MEMBER, "topic.repair", topic="a", author=node(PUBLISHER), epoch=EPOCH, **gap)


@pytest.mark.parametrize("arrives", [True, False])
def test_the_burst_of_a_publisher_that_has_closed_is_sent_by_stream_only_where_gossip_fails(arrives):
    fleet = after_exit()
    request(fleet)
    fleet.join()
    fleet.run_until(fleet.gossiped)
    request(fleet)
    fleet.confirm(MEMBERS[1:])
    fleet.run_until(lambda: not fleet.router.topics.by_name["a"].swarm_first)
    request(fleet)
    assert len(fleet.received(MEMBER, "topic.pending")) == 3
    if arrives:
        fleet.confirm()
        fleet.run(1.0)
        assert not any(map(fleet.streamed, MEMBERS))
    else:
        fleet.run_until(lambda: request(fleet) or fleet.streamed(MEMBER))


def test_a_stopping_hub_accepts_the_burst_of_a_publisher_that_has_closed():
    fleet = after_exit()
    fleet.router.stop()
    assert len(fleet.router.topics.by_name["a"].ring) == 1


def test_another_hubs_publishers_keep_their_order_in_the_throttle(fleet):
    later = node(202)
    relay(fleet, *range(1, 21), size=100_000)
    fleet.send(HUB, [event(later, 1)])
    fleet.join()
    fleet.run_until(lambda: fleet.confirm() or 20 in fleet.gossiped())
    fleet.run(0.2)
    assert fleet.gossiped()[-2:] == [20, 1]
