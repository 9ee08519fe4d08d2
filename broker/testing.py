"""Tests of a service of one's own: a hub and its spokes in one process, without a socket or a file."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from random import SystemRandom
from typing import Final, NamedTuple, cast

from broker import _gossip_ext as ext
from broker.config import HubConfig
from broker.hub.cluster_state import Cluster
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.wiring import HubRouter
from broker.protocol.ticket import Ticket
from broker.runtime.ffi import Handler, SwarmHandler
from broker.spoke import Spoke, SpokeOptions
from broker.spoke.link.network import BoundTransport
from broker.spoke.options import transport_frame_limit
from broker.transport.memory import Network

__all__ = ["in_memory"]

CONNECT_TIMEOUT: Final = 10.0
"""Seconds for a spoke to connect, which takes a few turns of the loop."""


class _StubEndpoint(NamedTuple):
    """What a hub without gossip asks of iroh."""

    node_id: str

    def addrs(self) -> list[str]:
        return []

    def relay_urls(self) -> list[str]:
        return []


@asynccontextmanager
async def in_memory(*services: Spoke) -> AsyncIterator[Spoke]:
    """Runs the services at an open hub of their own, and gives one more spoke to call them and to publish to them.

    Hub and spokes are the real ones, without gossip and direct connections. Afterwards the services are closed, and
    can be run again."""
    network, chance, key = Network(), SystemRandom(), ext.generate_secret()
    hub = network.transport(ext.node_id(key), open=True)

    def bind(
        secret: bytes, options: SpokeOptions, _ticket: Ticket | None, handler: Handler, _: SwarmHandler
    ) -> BoundTransport:
        transport = network.transport(ext.node_id(secret), max_frame_bytes=transport_frame_limit(options))
        return BoundTransport(transport, transport.attach(handler), transport.close)

    router = HubRouter(
        HubConfig.model_validate({"open": True, "http": "", "gossip": {"enabled": False}}),
        hub,
        cast("ext.Endpoint", _StubEndpoint(hub.node_id)),
        HubMetrics(),
        Cluster.load(None, hub.node_id, chance),
        clock=network.clock,
        rng=chance,
        sign=partial(ext.sign, key),
        ticket=lambda secret: Ticket(hub.node_id, secret=secret),
    )
    async with AsyncExitStack() as stack:
        stack.callback(hub.close)
        stack.callback(router.stop)
        stack.callback(hub.attach(router))
        for spoke in (*services, client := Spoke("test")):
            stack.callback(setattr, spoke, "network", spoke.network)
            spoke.network = bind
            spoke.start(Ticket(hub.node_id))
            stack.push_async_callback(spoke.close)
            await spoke.wait_connected(CONNECT_TIMEOUT)
        yield client
