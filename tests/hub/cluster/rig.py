"""Clusters of real and fake hubs, and access to the internals of their hubs and spokes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import AsyncMock

from broker import Hub
from broker import _gossip_ext as ext
from broker.config import HubConfig
from broker.hub.cluster import membership
from broker.hub.cluster_state import Cluster
from broker.hub.spokes.registrations import Registrations
from broker.protocol.ticket import Ticket
from broker.protocol.wire import CLUSTER_CAPABILITY
from tests.redis.in_memory_rig import on_redis
from tests.rig import Peer, a_hub, a_peer, until

FAST: dict[str, Any] = {"open": True, "http": "off"}
UNSTORED: dict[str, Any] = {"topics": {"retention": {">": False}}}


def invite_ticket(hub, *scopes):
    """Return a ticket with a new invite to these scopes, as ``broker invite`` does."""
    secret, _ = hub.router.admission.create_invite(scopes, 60)
    return hub._make_ticket(secret)


def dial(hub, other):
    """Make a hub dial another one, even if they are connected."""
    hub._dials.add_target(Ticket(other.node_id, tuple(other.router.endpoint.addrs())))


def hold_pings(monkeypatch):
    """Keep hubs that start from now on from answering pings. Return a list that gets a function to answer each."""
    held, on_ping = [], Registrations._on_ping
    monkeypatch.setattr(Registrations, "_on_ping", lambda *arguments: held.append(partial(on_ping, *arguments)))
    return held


def hold_greetings(monkeypatch, hub):
    """Let a hub accept registrations without answering, as on a slow line. Return a list like `hold_pings`."""
    held, send = [], hub.router.registrations._send_registration

    def answer(*arguments):
        send(*arguments)
        hub.router.flush_all()

    monkeypatch.setattr(hub.router.registrations, "_send_registration", lambda *all: held.append(partial(answer, *all)))
    return held


def send_away(hub, node_id, target):
    """Tell a spoke to move to another hub, as a rebalance does."""
    [peer] = hub.router.sessions.open_peers(node_id)
    hub.router.sessions.send(peer, "hub.leaving", {"hubs": [target.node_id]})
    hub.router.flush_all()


def keep_stopped_hubs(monkeypatch):
    """Let the hubs that start from now on stay in their cluster when they stop, as if they had just been killed."""
    monkeypatch.setattr(membership, "LEASE_SECONDS", 600)
    monkeypatch.setattr(membership.Membership, "leave", AsyncMock())


def knows_hub(spoke, hub):
    """Return whether a spoke has a hub's address, and so can fail over to it."""
    return hub.node_id in spoke._link.hubs


def send_control(spoke, type, detail):
    spoke._link.control(type, detail)


def add_former_member(data, address="127.0.0.1:1"):
    """Make a stopped hub's directory that of a member of a cluster without Redis, and return the other's NodeId."""
    state = Cluster.load(data, "", Random())
    state.add(Ticket(node_id := ext.node_id(bytes(range(32))), (address,)))
    return node_id


def cluster_invite(hub: Hub) -> str:
    """Return the ticket that an administrator gets from ``broker invite --scopes realm``."""
    return invite_ticket(hub, "realm").encode()


@asynccontextmanager
async def two_hubs(tmp_path: Path, both=FAST, **second: Any) -> AsyncIterator[tuple[Hub, Hub]]:
    async with Hub(HubConfig(**on_redis(tmp_path / "one"), **both)) as one:
        joining = HubConfig(**on_redis(tmp_path / "two"), join=cluster_invite(one), **{**both, **second})
        async with Hub(joining) as two:
            await until(lambda: one.router.sessions.hubs() and two.router.sessions.hubs())
            yield one, two


async def subscribed(hub: Hub, count: int) -> None:
    """Wait until the hub has ``count`` subscriptions, so that they receive what is published next."""
    await until(lambda: len(hub.router.subscriptions) >= count)


@asynccontextmanager
async def cluster(tmp_path, *configs: dict[str, Any]) -> AsyncIterator[list[Hub]]:
    """Run one hub for each config, by default two, named hub0, hub1 and so on."""
    async with AsyncExitStack() as stack:
        hubs: list[Hub] = []
        for number, config in enumerate(configs or ({}, {})):
            join = {"join": invite_ticket(hubs[0], "realm").encode()} if hubs else {}
            name = f"hub{number}"
            hubs.append(await stack.enter_async_context(a_hub(name=name, **on_redis(tmp_path / name) | config, **join)))
        await until(lambda: all(len(hub.router.sessions.hubs()) == len(hubs) - 1 for hub in hubs))
        yield hubs


def only(hub: Hub) -> str:
    """Return a ticket that leads to this hub alone."""
    return Ticket(hub.node_id, tuple(hub.router.endpoint.addrs())).encode()


async def knows(hub: Hub, operation: str, providers: int = 1) -> None:
    """Wait until a hub knows that many providers of an operation."""
    await until(lambda: hub.router.calls.count_providers(operation) == providers)


@asynccontextmanager
async def fake_hub(hub: Hub, capabilities=(CLUSTER_CAPABILITY,), **options: Any) -> AsyncIterator[Peer]:
    """Connect a raw peer that registers as another hub of the cluster, on the same Redis."""
    async with a_peer(only(hub), hello=False, **options) as peer:
        capabilities = (*capabilities, hub.router.store.capability)
        peer.send("hub.register", {"capabilities": capabilities, "invite": invite_ticket(hub, "realm").secret})
        await peer.receive("hub.register")
        yield peer


def request(peer: Peer, id: str, operation: str, **more: Any) -> None:
    peer.send("call.requested", {"requestId": id, "operationId": operation, **more})


async def echo(text: str) -> str:
    return text
