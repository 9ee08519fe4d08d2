"""An asyncio wrapper of the Rust extension's iroh endpoint, for programs that use event targets without a Hub or Spoke.

The extension opens or accepts each connection's single stream and does the framing, so an :class:`IrohConnection` has
no ``open_bi`` or ``accept_bi``; the factories in iroh.py accept it as it is. All events of a target share one send
queue and stay in order. The endpoint does not reconnect, and has no access control beyond admission.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Self

from broker import _gossip_ext as ext
from broker.protocol.codec import MAX_FRAME_BYTES
from broker.protocol.ticket import Ticket
from broker.runtime.binding import bind_exactly
from broker.runtime.ffi import attach
from broker.targets.connections import Connection as IrohConnection
from broker.targets.connections import Connections

__all__ = ["IrohConnection", "IrohEndpoint"]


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
