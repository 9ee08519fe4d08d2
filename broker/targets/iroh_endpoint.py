"""Our own endpoint and connection for programs that use event targets directly, without a Hub or Spoke around them.

A thin asyncio form of the extension's Endpoint: dialling and accepting are awaited, and each connection is a carrier.
The extension opens and accepts the one stream of a connection and frames it in Rust, so an :class:`IrohConnection` has
no ``open_bi`` or ``accept_bi``: the two factories (iroh.py) take it as it is. All of a target's events go through one
lane, in order. Not here: policy beyond the admission sets, reconnecting (broker/spoke/), or streams of other libraries
(iroh_streams.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Self

from broker import _gossip_ext as ext
from broker.protocol.codec import MAX_FRAME_BYTES
from broker.protocol.ticket import Ticket
from broker.runtime.ffi import attach
from broker.targets.connections import Connection as IrohConnection
from broker.targets.connections import Connections

__all__ = ["IrohConnection", "IrohEndpoint"]


class IrohEndpoint(Connections):
    """One UDP socket and one identity. ``async with await IrohEndpoint.bind(...) as endpoint: ...``"""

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
        """Binds on the running loop; the parameters are the extension's. Without ``secret`` the identity is a new one.
        ``accept`` takes connections, ``open`` from anybody. Raises BindError."""
        endpoint = ext.Endpoint.bind(
            ext.generate_secret() if secret is None else secret,
            bind=bind,
            relay_urls=relay_urls,
            accept=accept,
            open=open,
            max_frame_bytes=max_frame_bytes,
            open_timeout=open_timeout,
            frame_timeout=frame_timeout,
        )
        return cls(endpoint, max_frame_bytes=max_frame_bytes)

    @property
    def node_id(self) -> str:
        return self.ext.node_id

    def addrs(self) -> list[str]:
        """Where it can be dialled."""
        return self.ext.addrs()

    @property
    def ticket(self) -> str:
        """All that a peer needs to dial it."""
        return Ticket(self.node_id, tuple(self.addrs()), tuple(self.ext.relay_urls()), None).encode()
