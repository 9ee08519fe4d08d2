"""The connection on which a new hub fetches the cluster's secret is no link between hubs."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

from broker import Will, connect
from broker.protocol.ticket import Ticket
from broker.protocol.wire import CLUSTER_CAPABILITY
from tests.hub.cluster.rig import echo, invite_ticket, knows, only
from tests.redis.in_memory_rig import on_redis
from tests.rig import TIMEOUT, a_hub, a_peer, serving


@asynccontextmanager
async def joining(hub):
    """Yield a peer that has asked to join, and keeps that connection open."""
    async with a_peer(only(hub), hello=False) as peer:
        address = Ticket(peer.endpoint.node_id, tuple(peer.endpoint.addrs())).place()
        invite = invite_ticket(hub, "realm").secret
        capabilities = [CLUSTER_CAPABILITY, hub.router.store.capability]
        peer.send("hub.register", {"operations": [], "capabilities": capabilities, "join": address, "invite": invite})
        assert "secret" in await peer.receive("hub.realm")
        yield peer


async def test_a_joining_hub_is_sent_no_providers_presence_or_queries():
    async with a_hub(**on_redis()) as hub, joining(hub) as new, serving(hub.ticket, "provider", t__echo=echo):
        await knows(hub, "t.echo")
        async with connect(hub.ticket, will=Will("gone")) as spoke:
            assert await spoke.call("t.echo", {"text": "a"}) == "a"
            unanswered = (await spoke.call("hub.operations", {}))["unanswered"]
        assert [(one["node_id"], one["reason"]) for one in unanswered] == [(new.endpoint.node_id, "unreachable")]
        new.send("hub.ping", {"n": 1})
        await new.receive("hub.pong", n=1)
        assert new.received == []


async def test_a_stopping_hub_sends_no_spoke_to_a_joining_hub():
    async with AsyncExitStack() as peers:
        async with asyncio.timeout(TIMEOUT), a_hub(**on_redis()) as hub:
            await peers.enter_async_context(joining(hub))
            spoke = await peers.enter_async_context(a_peer(only(hub), hello=False))
            spoke.send("hub.register", {"operations": [], "capabilities": ["hub.leaving"]})
            await spoke.receive("hub.register")
        await spoke.wait_closed()
        assert "hub.leaving" not in [one["type"] for one in spoke.received]
