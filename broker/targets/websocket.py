"""Creates an event target on a hub's WebSocket endpoint, for networks without UDP. Unlike a spoke, it does not
reconnect."""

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
from broker.transport.base import ConnectionLimits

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
    """Connect to a hub over WebSocket, and create an event target on the connection.

    The target logs in with a ``hub.register`` that offers no operations; dispatch another one to replace it. If the hub
    does not admit the identity, the target emits ``ERROR`` and closes.

    Args:
        url: The hub's URL, such as ``wss://hub.example.org/ws``, or an invite link.
        key: The 32-byte secret key to log in with. Without ``key`` or ``token``, a new identity is generated.
        token: A login token, as printed by ``broker key token``.
        ca: A PEM file of the certificate authorities to trust. None uses the system's.
        subscribe: Send ``__subscribe`` to the hub when a topic gets its first listener, and ``__unsubscribe`` when its
            last listener is removed.
        dial_timeout: Seconds to wait for the connection.
        max_frame_bytes: The size limit of one encoded event.
    Returns:
        The event target, which owns the connection.
    Raises:
        TicketError: ``url`` is not a valid URL of a hub.
        Unreachable: The hub did not answer.
        Refused: The server refused the request, or its certificate is not trusted.
        ConfigError: The file ``ca`` cannot be loaded.
        ValueError: Both ``key`` and ``token`` were given.
    """
    from broker.transport.websocket.client import WebSocketClient  # load picows only when it is needed

    if key is not None and token is not None:
        raise ValueError("key and token each define an identity; pass only one of them")
    if (hub := Ticket.read(url)).url is None:
        raise TicketError("url must be a URL, but this is a ticket; use create_spoke_iroh_event_target for tickets")
    secret = secret_of(token) if token is not None else ext.generate_secret() if key is None else key
    client = WebSocketClient(secret, SystemClock(), ConnectionLimits(max_frame_bytes), ca=ca)
    connections = Connections(client, client.attach, max_frame_bytes=max_frame_bytes)
    try:
        connection = await connections.connect(hub.node_id, hub.addrs, dial_timeout=dial_timeout)
    except BaseException:
        await connections.close()
        raise
    target = RemoteEventTarget(connection, subscribe=subscribe)
    target.dispatch_event(Event("hub.register", {"operations": [], **({"invite": hub.secret} if hub.secret else {})}))
    return target
