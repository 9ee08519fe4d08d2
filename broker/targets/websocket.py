"""The event target of a hub's ``/ws``, for where there is no UDP. Not here: reconnecting (broker/spoke/)."""

from __future__ import annotations

from pathlib import Path

from broker import _gossip_ext as ext
from broker.errors import TicketError
from broker.protocol.access.login import secret_of
from broker.protocol.codec import MAX_FRAME_BYTES
from broker.protocol.ticket import Ticket
from broker.runtime.clock import SystemClock
from broker.targets.connections import Connections
from broker.targets.event_target import Event
from broker.targets.remote import RemoteEventTarget
from broker.transport.base import Bounds

__all__ = ["create_websocket_client_event_target"]


async def create_websocket_client_event_target(
    url: str,
    *,
    key: bytes | None = None,
    token: str | None = None,
    ca: Path | str | None = None,
    subscribe: bool = True,
    dial_timeout: float = 10.0,
    max_frame_bytes: int = MAX_FRAME_BYTES,
) -> RemoteEventTarget:
    """Dials ``url``, which may be an invite's link, and logs in with a ``hub.register`` that offers nothing; a later
    one takes its place. The identity is the secret ``key``, the ``token``'s, or a new one. ``ca``: PEM file of who
    signs the hub's certificate. Raises TicketError, Unreachable, Refused; who is not admitted hears ``__error``."""
    from broker.transport.websocket.client import WebSocketClient  # who never dials a URL does not load picows

    if key is not None and token is not None:
        raise ValueError("key and token are two identities: give one")
    if (hub := Ticket.read(url)).url is None:
        raise TicketError("this is a ticket, not a URL: create_spoke_iroh_event_target is for those")
    secret = secret_of(token) if token is not None else ext.generate_secret() if key is None else key
    client = WebSocketClient(secret, SystemClock(), Bounds(max_frame_bytes), ca=ca)
    connections = Connections(client, client.attach, max_frame_bytes=max_frame_bytes)
    try:
        connection = await connections.connect(hub.node_id, hub.addrs, dial_timeout=dial_timeout)
    except BaseException:
        await connections.close()
        raise
    target = RemoteEventTarget(connection, subscribe=subscribe)
    target.dispatch_event(Event("hub.register", {"operations": [], **({"invite": hub.secret} if hub.secret else {})}))
    return target
