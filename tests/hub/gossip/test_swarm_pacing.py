"""The hub blocks a publisher for swarm members that report being behind, and releases it when they catch up."""

from __future__ import annotations

import pytest

from broker.protocol.gossip.pacing import MAX_WINDOW, MIN_LEAD
from tests.hub.gossip.rig import (
    EPOCH,
    FAR,
    a_gossip_peer,
    gossip_peers,
    may_send,
    publishes,
    says,
    tolerate_lag,
)
from tests.protocol.gossip.rig import member_positions
from tests.rig import MetricValues, a_hub, until


@pytest.fixture(autouse=True)
def _tolerate_lag(monkeypatch: pytest.MonkeyPatch) -> None:
    tolerate_lag(monkeypatch)


async def test_a_publisher_waits_for_the_slowest_member_and_goes_on_with_it() -> None:
    async with (
        a_hub(topics={"carrier": "gossip"}) as hub,
        gossip_peers(hub, "x", "y", "z", want=True, reports=False) as (x, y, z),
    ):
        swarm = hub.router.swarms.by_topic["a"]
        await publishes(x, swarm, 100)
        await until(lambda: may_send(x) == 100 + swarm.pacing.size)
        says(y, x, 60)
        says(z, x, 20)
        await until(lambda: len(member_positions(swarm.pacing, (x.node_id, EPOCH))) == 2)
        await publishes(x, swarm, 1_000)
        await until(lambda: may_send(x) == 20 + MIN_LEAD)
        says(z, x, 1_000)
        await until(lambda: may_send(x) == 60 + swarm.pacing.max_lead((x.node_id, EPOCH)))
        says(y, x, 1_000)
        await until(lambda: may_send(x) == 1_000 + swarm.pacing.size)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["its budget is spent", "it is gone", "it goes back to the stream"])
async def test_a_publisher_does_not_wait_for_ever(how: str) -> None:
    async with (
        a_hub(topics={"carrier": "gossip"}) as hub,
        gossip_peers(hub, "x", "y", want=True, reports=False) as (x, y),
        a_gossip_peer(hub, "z", reports=False) as z,
    ):
        swarm = hub.router.swarms.by_topic["a"]
        z.send("__subscribe", {"topics": ["a"], "patience": 0.5 if how == "its budget is spent" else 60.0})
        await z.until_joined(hub)
        await publishes(x, swarm, 100)
        says(y, x, 10_000)
        says(z, x, 1)
        await until(lambda: len(member_positions(swarm.pacing, (x.node_id, EPOCH))) == 2)
        await publishes(x, swarm, FAR)
        await until(lambda: may_send(x) == FAR)
        if how == "it is gone":
            z.close()
        elif how == "it goes back to the stream":
            z.report(joined=False)
        await until(lambda: may_send(x) == FAR + swarm.pacing.size)
        left_behind = float(how == "its budget is spent")
        assert MetricValues(hub)("swarm_left_behind_total") == left_behind
        swarm.close()
        assert MetricValues(hub)("swarm_left_behind_total") == left_behind, "it outlives the swarm"


async def test_a_reconnected_publisher_does_not_wait_for_stale_member_positions() -> None:
    """The publisher continued in the swarm meanwhile, and the members' reports of that were not used for pacing."""
    async with (
        a_hub(topics={"carrier": "gossip"}) as hub,
        gossip_peers(hub, "x", want=True, reports=False) as (x,),
        a_gossip_peer(hub, "y", reports=False) as y,
    ):
        swarm = hub.router.swarms.by_topic["a"]
        y.send("__subscribe", {"topics": ["a"], "patience": 60.0})
        await y.until_joined(hub)
        await publishes(x, swarm, 100)
        says(y, x, 1)
        await until(lambda: len(member_positions(swarm.pacing, (x.node_id, EPOCH))) == 1)
        await publishes(x, swarm, FAR)
        await until(lambda: may_send(x) == FAR)
        x.send("topic.head", {"topic": "a", "epoch": EPOCH, "seq": FAR, "acked": FAR, "gossip": FAR})
        await until(lambda: may_send(x) == FAR + swarm.pacing.size)


async def test_a_publisher_that_fills_a_restarted_hub_does_not_wait_for_members_that_have_it_all() -> None:
    """The members report only once, when the hub has almost none of the events."""
    async with (
        a_hub(topics={"carrier": "gossip"}) as hub,
        gossip_peers(hub, "x", want=True, reports=False) as (x,),
        a_gossip_peer(hub, "y", reports=False) as y,
    ):
        swarm, last = hub.router.swarms.by_topic["a"], 100 + MAX_WINDOW + FAR
        y.send("__subscribe", {"topics": ["a"], "patience": 60.0})
        await y.until_joined(hub)
        await publishes(x, swarm, 100)
        says(y, x, last + FAR)
        await until(lambda: len(member_positions(swarm.pacing, (x.node_id, EPOCH))) == 1)
        await publishes(x, swarm, last)
        await until(lambda: may_send(x) == last + swarm.pacing.size)


@pytest.mark.slow
async def test_a_false_position_does_not_keep_other_members_left_behind() -> None:
    """A member that was left behind is waited for again once it is near the newest event that really exists."""
    async with (
        a_hub(topics={"carrier": "gossip"}) as hub,
        gossip_peers(hub, "x", "y", want=True, reports=False) as (x, y),
        a_gossip_peer(hub, "z", reports=False) as z,
    ):
        swarm = hub.router.swarms.by_topic["a"]
        z.send("__subscribe", {"topics": ["a"], "patience": 0.5})
        await z.until_joined(hub)
        await publishes(x, swarm, 100)
        says(y, x, 2**40)
        says(z, x, 1)
        await until(lambda: len(member_positions(swarm.pacing, (x.node_id, EPOCH))) == 2)
        await publishes(x, swarm, FAR)
        await until(lambda: len(member_positions(swarm.pacing, (x.node_id, EPOCH))) == 1)
        await publishes(x, swarm, 100 + MAX_WINDOW)
        says(z, x, 100 + MAX_WINDOW)
        await until(lambda: len(member_positions(swarm.pacing, (x.node_id, EPOCH))) == 2)


async def test_non_blocking_members_and_non_subscribers_delay_no_publisher() -> None:
    async with (
        a_hub(topics={"carrier": "gossip"}) as hub,
        gossip_peers(hub, "x", want=True, reports=False) as (x,),
        a_gossip_peer(hub, "y", reports=False) as y,
        a_gossip_peer(hub, "z", reports=False) as z,
    ):
        swarm = hub.router.swarms.by_topic["a"]
        y.send("__subscribe", {"topics": ["a"], "policy": "drop_oldest"})
        z.request_swarm()
        await y.until_joined(hub)
        await until(lambda: len(swarm.overlay.joined()) == 3)
        await publishes(x, swarm, 100)
        for member in (y, z):
            says(member, x, 1)
            member.send("topic.head", {"topic": "b", "author": x.node_id, "epoch": EPOCH, "seq": 1})
        await publishes(x, swarm, FAR)
        await until(lambda: may_send(x) == FAR + swarm.pacing.size)
        assert member_positions(swarm.pacing, (x.node_id, EPOCH)) == {}


async def test_a_publisher_that_reports_its_own_events_has_not_come_back_and_is_not_waited_for() -> None:
    async with (
        a_hub(topics={"carrier": "gossip"}) as hub,
        gossip_peers(hub, "x", "y", want=True, reports=False) as (x, y),
    ):
        swarm = hub.router.swarms.by_topic["a"]
        await publishes(x, swarm, 100)
        says(x, x, 600)
        says(x, y, 1)
        await until(lambda: member_positions(swarm.pacing, (y.node_id, EPOCH)))
        assert not swarm.state.announced
        assert not member_positions(swarm.pacing, (x.node_id, EPOCH))
