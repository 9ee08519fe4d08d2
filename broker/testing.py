"""Helpers for testing your own services: a hub and its spokes in one process, without sockets or files."""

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
from broker.transport.memory import MemoryNetwork

__all__ = ["in_memory"]

CONNECT_TIMEOUT: Final = 10.0
"""Seconds for an in-memory spoke to connect, which normally takes a few turns of the event loop."""


class _StubEndpoint(NamedTuple):
    """Stands in for the iroh endpoint of an in-memory hub, which has no addresses."""

    node_id: str

    def addrs(self) -> list[str]:
        return []

    def relay_urls(self) -> list[str]:
        return []

    def set_peer_addresses(self, conn: int, addrs: object) -> None:
        pass


@asynccontextmanager
async def in_memory(*services: Spoke) -> AsyncIterator[Spoke]:
    """Run services against a private in-memory hub, for the duration of an ``async with`` block.

    The hub and spokes are the real ones, without access control, gossip and direct connections. On exit the services
    are closed, and can be run again.

    Args:
        *services: The spokes under test. They must not be running.
    Yields:
        One more connected spoke, with which the test calls operations, publishes and subscribes.
    """
    network, rng, key = MemoryNetwork(), SystemRandom(), ext.generate_secret()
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
        Cluster.load(None, hub.node_id, rng),
        clock=network.clock,
        rng=rng,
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
