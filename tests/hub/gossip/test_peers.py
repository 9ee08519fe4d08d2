"""The hub sends the gossip peer list with a connection's first swarm, and every change after that."""

from __future__ import annotations

from typing import Any

from broker.hub.gossip.peers import DISCONNECT_GRACE
from broker.spoke.runtime import GOSSIP_CAPABILITIES
from tests.hub.gossip.fleet import Fleet, node
from tests.hub.gossip.rig import GossipPeer, a_gossip_peer, gossip_peers
from tests.rig import a_hub, until

GOSSIP: dict[str, Any] = {"topics": {"carrier": "gossip"}}


async def answered(peer: GossipPeer) -> None:
    """Wait until the hub has handled everything that the peer has sent, and the responses have arrived."""
    before = len(peer.received)
    peer.send("call.requested", {"requestId": f"{before}", "operationId": "hub.topics", "input": None})
    await peer.receive("call.responded", requestId=f"{before}")


def lists(peer: GossipPeer) -> list[dict[str, Any]]:
    return [message["detail"] for message in peer.received if message["type"] == "hub.peers"]


async def test_a_spoke_without_a_swarm_is_sent_no_peer_list() -> None:
    async with (
        a_hub(**GOSSIP) as hub,
        a_gossip_peer(hub, "idle") as idle,
        gossip_peers(hub, "x", "y", want=True) as (x, y),
    ):
        await until(lambda: y.node_id in x.peers)
        assert idle.node_id not in x.peers
        await answered(idle)
        assert not lists(idle)


async def test_the_peer_list_precedes_the_first_invitation_and_changes_follow() -> None:
    async with (
        a_hub(**GOSSIP) as hub,
        a_gossip_peer(hub, "x") as x,
        gossip_peers(hub, "y", want=True) as (y,),
    ):
        x.subscribe("a")
        await x.until_joined(hub)
        kinds = [message["type"] for message in x.received]
        assert kinds.index("hub.peers") < kinds.index("topic.swarm")
        (first, *_) = lists(x)
        assert first["full"]
        assert {*first["add"]} == {hub.node_id, y.node_id}
        async with a_gossip_peer(hub, "z") as z:
            z.subscribe("a")
            await until(lambda: z.node_id in x.peers)
            hub.router.kick(z.node_id, "enough")
            await until(lambda: z.node_id not in x.peers)
        assert [one["full"] for one in lists(x)] == [True] + [False] * (len(lists(x)) - 1)


async def test_a_spoke_that_claims_a_swarm_gets_the_peer_list_even_if_there_is_none() -> None:
    """The spoke's list is from an earlier connection, and may contain a NodeId that has been banned since."""
    async with a_hub(topics={"carrier": "stream"}) as hub, a_gossip_peer(hub, "x") as x:
        x.send("topic.swarm", {"topic": "a", "generation": 1, "joined": True, "neighbours": 1})
        await x.receive("hub.error", code="NO_SWARM")
        (told, *_) = lists(x)
        assert told == {"add": [hub.node_id], "remove": [], "full": True}
        x.request_peer_list()
        await answered(x)
        assert [one for one in lists(x) if one["full"]] == [told], "once a connection"


async def test_only_a_spoke_that_stays_away_is_removed_after_the_grace_period() -> None:
    fleet, returning, absent, listener = Fleet(), 1, 2, 3
    fleet.router.swarms.directory.peers.allow(listener, [node(returning), node(absent)])  # as for its neighbours
    fleet.disconnect(returning)
    fleet.disconnect(absent)
    fleet.run(1.0)
    fleet.connect(returning, *GOSSIP_CAPABILITIES)
    fleet.run(DISCONNECT_GRACE + 1.0, step=1.0)
    removed = [one for message in fleet.received(listener, "hub.peers") for one in message["detail"]["remove"]]
    assert removed == [node(absent)]
