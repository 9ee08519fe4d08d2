"""Runs a hub and peers that go silent just after their handshake, all in one process (test_silent_peers.py).

``python -m tests.faults.silent_peers`` exits normally unless that crashes the QUIC implementation.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Final

from broker import SpokeOptions, connect
from broker.config import split_address
from broker.errors import BrokerError
from broker.protocol.ticket import Ticket
from tests.rig import a_hub

IDLE_TIMEOUT: Final = 3.0
"""Seconds for which QUIC keeps probing a silent peer."""
PACKETS: Final = range(4, 9)
"""Numbers of packets, in both directions together, after which a peer goes silent: just after the handshake."""
PEERS: Final = 240
PEER_INTERVAL: Final = 0.02
"""Seconds between two peers. Simultaneous peers would delay each other, which changes the packets exchanged."""


class TruncatingProxy(asyncio.DatagramProtocol):
    """Forwards only the first packets between a hub and one peer. The first sender is taken to be the peer."""

    transport: asyncio.DatagramTransport

    def __init__(self, hub: tuple[str, int], packets: int) -> None:
        self._hub, self._left = hub, packets
        self._peer: tuple[str, int] | None = None

    def datagram_received(self, data: bytes, address: tuple[str, int]) -> None:
        if self._peer is None:
            self._peer = address
        self._left -= 1
        if self._left >= 0:
            self.transport.sendto(data, self._peer if address == self._hub else self._hub)


@asynccontextmanager
async def proxy(ticket: str, packets: int) -> AsyncIterator[str]:
    """Run a `TruncatingProxy` to a hub, and yield a ticket that leads through it."""
    target = Ticket.decode(ticket)
    transport, protocol = await asyncio.get_running_loop().create_datagram_endpoint(
        lambda: TruncatingProxy(split_address(target.addrs[0]), packets), local_addr=("127.0.0.1", 0)
    )
    protocol.transport = transport
    host, port = transport.get_extra_info("sockname")
    try:
        yield replace(target, addrs=(f"{host}:{port}",)).encode()
    finally:
        transport.close()


async def peer(ticket: str, number: int) -> None:
    await asyncio.sleep(number * PEER_INTERVAL)
    options = SpokeOptions(dial_timeout=IDLE_TIMEOUT, idle_timeout=IDLE_TIMEOUT)
    async with proxy(ticket, PACKETS[number % len(PACKETS)]) as proxied:
        try:
            async with connect(proxied, options=options, timeout=IDLE_TIMEOUT):
                await asyncio.sleep(IDLE_TIMEOUT)
        except BrokerError:
            pass  # the peer went silent before it had connected


async def main() -> None:
    async with a_hub(limits={"idle_timeout": IDLE_TIMEOUT}) as hub:
        await asyncio.gather(*(peer(hub.ticket, number) for number in range(PEERS)))


if __name__ == "__main__":
    asyncio.run(main())
