"""A UDP proxy on loopback between spokes and a hub, which drops all packets while it is cut.

A spoke that is cut off may still find a direct path, because hubs announce their addresses.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import replace
from typing import Self

from broker.config import split_address
from broker.protocol.ticket import Ticket

__all__ = ["UdpProxy"]

Address = tuple[str, int]


class _ReplyForwarder(asyncio.DatagramProtocol):
    """Forwards the hub's packets to one peer of a `UdpProxy`."""

    def __init__(self, proxy: UdpProxy, peer: Address) -> None:
        self._proxy, self._peer = proxy, peer

    def datagram_received(self, data: bytes, address: Address) -> None:
        if not self._proxy.cut:
            self._proxy.transport.sendto(data, self._peer)


class UdpProxy(asyncio.DatagramProtocol):
    """Forwards UDP packets between any number of peers and one hub, unless ``cut`` is set."""

    transport: asyncio.DatagramTransport

    def __init__(self, hub: Address) -> None:
        self._hub = hub
        self._upstreams: dict[Address, asyncio.Future[asyncio.DatagramTransport]] = {}
        self.cut = False
        self.min_size = 0
        """Shorter packets of the peers are dropped."""
        self.dropped: deque[int] = deque(maxlen=1_000)
        """The sizes of the peers' latest packets that were dropped."""

    @classmethod
    async def to(cls, ticket: str) -> tuple[Self, str]:
        """Start a proxy to the hub of a ticket, and return it with a ticket that leads through it."""
        target = Ticket.decode(ticket)
        loop = asyncio.get_running_loop()
        transport, proxy = await loop.create_datagram_endpoint(
            lambda: cls(split_address(target.addrs[0])), local_addr=("127.0.0.1", 0)
        )
        proxy.transport = transport
        host, port = transport.get_extra_info("sockname")
        return proxy, replace(target, addrs=(f"{host}:{port}",)).encode()

    def datagram_received(self, data: bytes, address: Address) -> None:
        if self.cut or len(data) < self.min_size:
            self.dropped.append(len(data))
            return
        if (upstream := self._upstreams.get(address)) is None:
            upstream = self._upstreams[address] = asyncio.ensure_future(self._open(address))
        if upstream.done():
            upstream.result().sendto(data)
        else:
            upstream.add_done_callback(lambda upstream: upstream.result().sendto(data))

    async def _open(self, peer: Address) -> asyncio.DatagramTransport:
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
            lambda: _ReplyForwarder(self, peer), remote_addr=self._hub
        )
        return transport

    def close(self) -> None:
        self.transport.close()
        for upstream in self._upstreams.values():
            if upstream.done():
                upstream.result().close()
            else:
                upstream.cancel()
