"""The functions that open a spoke's transport: iroh, WebSocket for a hub URL, or memory for a test's hub."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from broker import _gossip_ext as ext
from broker.discovery.relays import plan_endpoint, read_authorities
from broker.discovery.routes import NetworkState, read_network_state
from broker.errors import TicketError
from broker.protocol.access.invites import relay_grounds
from broker.protocol.ticket import Ticket
from broker.runtime.binding import bind_exactly
from broker.runtime.cert_file import warn_of_unusable_cert_file
from broker.runtime.clock import SystemClock
from broker.runtime.ffi import Handler, SwarmHandler, attach
from broker.spoke.listening import advertised
from broker.spoke.options import SpokeOptions, outage_timeout, transport_frame_limit
from broker.transport import Transport
from broker.transport.base import ConnectionLimits

__all__ = [
    "IN_MEMORY_HUBS",
    "IN_MEMORY_PREFIX",
    "QUICK_CLOSE_TIMEOUT",
    "BoundTransport",
    "Network",
    "bind_for_ticket",
    "bind_iroh",
]

INBOX_BYTES: Final = 131_072
"""Bytes of received frames that the Rust extension buffers ahead of the program: a few hundred events. More would leave
the CPU cache before they are read (measured: 2.9 us of subscriber CPU per event instead of 2.2). QUIC's windows buffer
the rest."""
QUICK_CLOSE_TIMEOUT: Final = 0.1
"""Seconds allowed for closing a spoke's transport when the hub is unreachable, which is enough to notify directly
connected spokes and gossip neighbours."""


class BoundTransport(NamedTuple):
    """An open transport that is attached to its event handler, with the functions that detach and close it."""

    transport: Transport
    detach: Callable[[], None]
    """A function that stops the transport from delivering network events to its handler."""
    close: Callable[[float], None]
    """A function that starts closing the transport, with at most the given seconds to notify peers. It does not block,
    and a second call does nothing."""
    endpoint: ext.Endpoint | None = None
    """The iroh endpoint, or None for a transport without gossip, direct connections and relays."""
    set_receive_limit: Callable[[int, int], None] = lambda _conn, _limit: None
    """A function that sets the largest frame that one connection accepts. Only transports that also connect to other
    spokes need it; their connections start with ``options.max_frame_bytes``."""
    read_network: Callable[[Sequence[str]], NetworkState] | None = None
    """A function that reads the machine's routes to some addresses, or None if the transport does not use them."""
    dial_progress: Callable[[str], tuple[list[tuple[str, str, str]], bool] | None] = lambda _node_id: None
    """A function that returns the findings of a dial in progress, as `ext.Diagnostics.dial_progress` does."""
    is_closing: Callable[[], bool] = lambda: False
    """A function that returns whether closing has started and not yet ended."""


Network = Callable[[bytes, SpokeOptions, Ticket | None, Handler, SwarmHandler], BoundTransport]
"""A function that opens a spoke's transport from its secret key, options, ticket and handlers. The ticket is None for a
spoke that only listens."""

IN_MEMORY_PREFIX: Final = b"in-memory".hex()
"""The start of the NodeId of every hub of `broker.testing.in_memory`."""
IN_MEMORY_HUBS: Final[dict[tuple[int, str], Network]] = {}
"""The function that opens a transport to each running in-memory hub, by process id and NodeId."""


def bind_for_ticket(
    secret: bytes, options: SpokeOptions, ticket: Ticket | None, handler: Handler, swarms: SwarmHandler
) -> BoundTransport:
    """Open the transport that reaches the ticket's hub: memory, WebSocket if the ticket has a URL, or else iroh."""
    if ticket is not None and ticket.node_id.startswith(IN_MEMORY_PREFIX):
        if (bind := IN_MEMORY_HUBS.get((os.getpid(), ticket.node_id))) is None:
            raise TicketError(
                "this is the ticket of an in_memory block that has ended or runs in another process; "
                "to connect from another process, start a Hub"
            )
        return bind(secret, options, ticket, handler, swarms)
    if ticket is None or ticket.url is None:
        return bind_iroh(secret, options, ticket, handler, swarms)
    # imported here so that other spokes do not load picows
    from broker.transport.websocket.client import WebSocketClient

    client = WebSocketClient(secret, SystemClock(), ConnectionLimits(transport_frame_limit(options)), ca=options.hub_ca)
    return BoundTransport(client, client.attach(handler), client.close, read_network=read_network_state)


def bind_iroh(
    secret: bytes,
    options: SpokeOptions,
    ticket: Ticket | None,
    handler: Handler,
    swarms: SwarmHandler,
    *,
    defer_reports: bool = True,
) -> BoundTransport:
    """Open an iroh endpoint for a spoke and attach the handlers to it. Raises BindError or ConfigError."""
    address, relays = plan_endpoint(ticket, options.relays)
    warn_of_unusable_cert_file(relays, options.relay_ca)
    create = partial(
        ext.Endpoint.bind,
        secret,
        advertise=list(advertised(options)[0]),
        relay_urls=relays,
        relay_ca=read_authorities(options.relay_ca),
        relay_grounds=relay_grounds(ticket),
        accept=options.accept or options.gossip or options.introduced,
        open=options.accept,
        lookup=options.lookup or "",
        max_frame_bytes=transport_frame_limit(options),
        receive_limit=options.max_frame_bytes,
        inbox_bytes=INBOX_BYTES,
        idle_timeout=options.idle_timeout,
        outage_timeout=outage_timeout(options),
        metered=options.metered,
        defer_reports=defer_reports and ticket is not None and not options.accept,
        gossip_message_bytes=options.message_bytes(ticket) if options.gossip else 0,
    )
    endpoint = bind_exactly(create, options.bind) if options.bind else create(bind=address)
    detach = attach(endpoint, handler, swarms)
    progress = ext.Diagnostics(endpoint).dial_progress
    return BoundTransport(
        endpoint,
        detach,
        close=endpoint.start_close,
        endpoint=endpoint,
        set_receive_limit=endpoint.set_receive_limit,
        read_network=read_network_state,
        dial_progress=progress,
        is_closing=endpoint.is_closing,
    )
