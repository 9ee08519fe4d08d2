"""Creates event targets over iroh connections, whether made by `IrohEndpoint` or by another iroh library.

The side that dialled is the spoke side and opens the stream; the side that accepted is the hub side. Both get the same
kind of event target. The ALPN is ``alkhub/1``, and each frame is a 4-byte length followed by ``{"type", "detail",
"meta"?}``. iroh_streams.py implements the framing for other libraries.

`IrohEndpoint` wraps the Rust extension's endpoint for programs that use event targets without a Hub or Spoke. The
extension opens or accepts each connection's single stream and does the framing, so an :class:`IrohConnection` has no
``open_bi`` or ``accept_bi``; the factories accept it as it is. All events of a target share one send queue and stay in
order. The endpoint does not reconnect, and has no access control beyond admission.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Self

from broker import _gossip_ext as ext
from broker.protocol.codec import MAX_FRAME_BYTES
from broker.protocol.ticket import Ticket
from broker.runtime.binding import bind_exactly
from broker.runtime.ffi import attach
from broker.targets.connections import Connection as IrohConnection
from broker.targets.connections import Connections
from broker.targets.iroh_streams import OPEN_TIMEOUT, StreamTransport, open_stream
from broker.targets.remote import FrameTransport, RemoteEventTarget

__all__ = ["IrohConnection", "IrohEndpoint", "create_hub_iroh_event_target", "create_spoke_iroh_event_target"]


class IrohEndpoint(Connections):
    """An iroh endpoint, with one NodeId, that opens and accepts connections for event targets.

    Create it with :meth:`bind`: ``async with await IrohEndpoint.bind(...) as endpoint: ...``
    """

    def __init__(self, endpoint: ext.Endpoint, *, max_frame_bytes: int) -> None:
        super().__init__(endpoint, partial(attach, endpoint), max_frame_bytes=max_frame_bytes)
        self.ext = endpoint

    @classmethod
    async def bind(
        cls,
        secret: bytes | None = None,
        *,
        bind: str = "127.0.0.1:0",
        relay_urls: Sequence[str] = (),
        accept: bool = False,
        open: bool = False,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        open_timeout: float = 10.0,
        frame_timeout: float = 30.0,
    ) -> Self:
        """Bind a new endpoint on the running event loop.

        Args:
            secret: The 32-byte secret key. None generates a new identity.
            bind: The UDP address, as ``ip:port``. Port 0 picks a free one. For IPv4 and IPv6, give one address of
                each, separated by a comma.
            relay_urls: The URLs of the relays to use.
            accept: Accept incoming connections.
            open: Admit incoming connections from every NodeId.
            max_frame_bytes: The size limit of one encoded event.
            open_timeout: Seconds within which an incoming connection must open its stream and start its first frame.
            frame_timeout: Seconds for which a partly received frame may stall.
        Returns:
            The endpoint. Close it with :meth:`close` or ``async with``.
        Raises:
            BindError: The address cannot be bound.
            ValueError: An argument is invalid.
        """
        create = partial(
            ext.Endpoint.bind,
            ext.generate_secret() if secret is None else secret,
            relay_urls=relay_urls,
            accept=accept,
            open=open,
            max_frame_bytes=max_frame_bytes,
            open_timeout=open_timeout,
            frame_timeout=frame_timeout,
        )
        return cls(bind_exactly(create, bind), max_frame_bytes=max_frame_bytes)

    @property
    def node_id(self) -> str:
        """This endpoint's NodeId, as 64 hex digits."""
        return self.ext.node_id

    def addrs(self) -> list[str]:
        """Return the ``ip:port`` addresses at which peers can connect to this endpoint."""
        return self.ext.addrs()

    @property
    def ticket(self) -> str:
        """A ticket with this endpoint's NodeId, addresses and relays, which a peer can pass to :meth:`connect`."""
        return Ticket(self.node_id, tuple(self.addrs()), tuple(self.ext.relay_urls()), None).encode()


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
