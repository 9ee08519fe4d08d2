"""How a spoke comes by its transport. Not here: what it does with it (link.py)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from broker import _gossip_ext as ext
from broker.discovery.relays import read_authorities, way
from broker.protocol.ticket import Ticket
from broker.runtime.clock import SystemClock
from broker.runtime.ffi import Handler, SwarmHandler, attach
from broker.spoke.options import SpokeOptions, transport_frame_limit
from broker.transport import Transport
from broker.transport.base import Bounds

__all__ = ["BoundTransport", "Network", "bind_for_ticket", "bind_iroh"]

INBOX_BYTES: Final = 131_072
"""Read ahead of the program. Some hundred events: more leave the processor's cache before they are read (measured: 2.9
us of a subscriber's CPU an event beside 2.2). QUIC's windows hold the rest."""


class BoundTransport(NamedTuple):
    """A transport that tells its handler what arrives."""

    transport: Transport
    detach: Callable[[], None]
    """The handler is told nothing more."""
    close: Callable[[float], None]
    """Ends it, with so many seconds for goodbyes. It may be called twice."""
    endpoint: ext.Endpoint | None = None
    """Without one there is no gossip, no direct connection and no relay."""
    set_receive_limit: Callable[[int, int], None] = lambda _conn, _limit: None
    """Sets the largest frame that one connection accepts. Only for a transport that also connects to others than the
    hub: its connections begin with ``options.max_frame_bytes``."""


Network = Callable[[bytes, SpokeOptions, Ticket | None, Handler, SwarmHandler], BoundTransport]
"""Binds an identity's secret, for the way to a ticket's hubs (None: it waits to be dialled)."""


def bind_for_ticket(
    secret: bytes, options: SpokeOptions, ticket: Ticket | None, handler: Handler, swarms: SwarmHandler
) -> BoundTransport:
    """WebSocket for a URL, else iroh."""
    if ticket is None or ticket.url is None:
        return bind_iroh(secret, options, ticket, handler, swarms)
    from broker.transport.websocket.client import WebSocketClient  # who never dials a URL does not load picows

    client = WebSocketClient(secret, SystemClock(), Bounds(transport_frame_limit(options)), ca=options.hub_ca)
    return BoundTransport(client, client.attach(handler), client.close)


def bind_iroh(
    secret: bytes, options: SpokeOptions, ticket: Ticket | None, handler: Handler, swarms: SwarmHandler
) -> BoundTransport:
    """Raises BindError, ConfigError."""
    address, relays = way(ticket, options.relays)
    endpoint = ext.Endpoint.bind(
        secret,
        bind=options.bind or address,
        relay_urls=relays,
        relay_ca=read_authorities(options.relay_ca),
        accept=options.accept or options.gossip or options.introduced,
        open=options.accept,
        lookup=options.lookup or "",
        max_frame_bytes=transport_frame_limit(options),
        receive_limit=options.max_frame_bytes,
        inbox_bytes=INBOX_BYTES,
        idle_timeout=options.idle_timeout,
        gossip_message_bytes=options.message_bytes(ticket) if options.gossip else 0,
    )
    return BoundTransport(
        endpoint, attach(endpoint, handler, swarms), endpoint.close, endpoint, endpoint.set_receive_limit
    )
