"""Creates event targets over iroh connections, whether made by `IrohEndpoint` or by another iroh library.

The side that dialled is the spoke side and opens the stream; the side that accepted is the hub side. Both get the same
kind of event target. The ALPN is ``alkhub/1``, and each frame is a 4-byte length followed by ``{"type", "detail",
"meta"?}``. iroh_streams.py implements the framing for other libraries.
"""

from __future__ import annotations

from typing import Any

from broker.targets.iroh_endpoint import IrohConnection, IrohEndpoint
from broker.targets.iroh_streams import OPEN_TIMEOUT, StreamTransport, open_stream
from broker.targets.remote import FrameTransport, RemoteEventTarget

__all__ = ["IrohConnection", "IrohEndpoint", "create_hub_iroh_event_target", "create_spoke_iroh_event_target"]


async def create_spoke_iroh_event_target(
    connection: Any, *, subscribe: bool = True, open_timeout: float = OPEN_TIMEOUT, **limits: Any
) -> RemoteEventTarget:
    """Create an event target on an iroh connection that this side dialled, and open its stream.

    The peer sees the stream only when the first event arrives, and waits for that with a deadline, so dispatch
    ``hub.register`` immediately.

    Args:
        connection: The result of ``IrohEndpoint.connect``, or a connection of another library such as PyPI's ``iroh``.
        subscribe: Send ``__subscribe`` to the peer when a topic gets its first listener, and ``__unsubscribe`` when its
            last listener is removed.
        open_timeout: Seconds to wait for the stream to open on another library's connection.
        **limits: For another library's connection: ``max_frame_bytes``, ``queue_bytes``, and ``frame_timeout`` and
            ``write_timeout`` in seconds. An `IrohConnection` has the limits of its endpoint.
    Returns:
        The event target, which owns the connection.
    Raises:
        ConnectionLost: The stream did not open in time, or the connection ended first.
        TypeError: ``limits`` were given for an `IrohConnection`.
        ValueError: The `IrohConnection` was accepted rather than dialled, or already has an event target.
    """
    transport = await _make_transport(connection, accepted=False, open_timeout=open_timeout, limits=limits)
    return RemoteEventTarget(transport, subscribe=subscribe)


async def create_hub_iroh_event_target(
    connection: Any, *, subscribe: bool = False, open_timeout: float = OPEN_TIMEOUT, **limits: Any
) -> RemoteEventTarget:
    """Create an event target on an iroh connection that this side accepted, after waiting for the peer's stream.

    Args:
        connection: The result of ``IrohEndpoint.accept``, or a connection of another library such as PyPI's ``iroh``.
        subscribe: Send ``__subscribe`` and ``__unsubscribe`` to the peer as topics gain and lose listeners. It is off
            by default because a hub does not subscribe at its spokes.
        open_timeout: Seconds to wait for the peer's stream on another library's connection.
        **limits: For another library's connection: ``max_frame_bytes``, ``queue_bytes``, and ``frame_timeout`` and
            ``write_timeout`` in seconds. An `IrohConnection` has the limits of its endpoint.
    Returns:
        The event target, which owns the connection.
    Raises:
        ConnectionLost: The peer did not open its stream in time, or the connection ended first.
        TypeError: ``limits`` were given for an `IrohConnection`.
        ValueError: The `IrohConnection` was dialled rather than accepted, or already has an event target.
    """
    transport = await _make_transport(connection, accepted=True, open_timeout=open_timeout, limits=limits)
    return RemoteEventTarget(transport, subscribe=subscribe)


async def _make_transport(
    connection: Any, *, accepted: bool, open_timeout: float, limits: dict[str, Any]
) -> FrameTransport:
    if not isinstance(connection, IrohConnection):
        stream = await open_stream(connection, accepted=accepted, open_timeout=open_timeout)
        return StreamTransport(connection, stream, accepted=accepted, **limits)
    if limits:
        raise TypeError(
            f"{', '.join(limits)}: not allowed for an IrohConnection; set its limits in IrohEndpoint.bind()"
        )
    if connection.incoming != accepted:
        factory = "create_hub_iroh_event_target" if connection.incoming else "create_spoke_iroh_event_target"
        raise ValueError(f"this connection was {'accepted' if connection.incoming else 'dialled'}: use {factory}")
    return connection
