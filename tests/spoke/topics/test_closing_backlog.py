"""A publisher that closes before its events have crossed a slow link leaves a trace at the hub and its subscribers."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from broker import connect
from tests.faults.storm.proxy import Address, UdpProxy
from tests.rig import FAST, a_hub, until

BYTES_PER_SECOND = 30_000
EVENTS = 1_000


class SlowProxy(UdpProxy):
    """Forwards packets to the hub at `BYTES_PER_SECOND`, and drops none."""

    free_at = 0.0

    def datagram_received(self, data: bytes, address: Address) -> None:
        loop = asyncio.get_running_loop()
        self.free_at = max(self.free_at, loop.time()) + len(data) / BYTES_PER_SECOND
        loop.call_at(self.free_at, super().datagram_received, data, address)


async def test_subscribers_learn_of_the_events_that_a_closed_publisher_did_not_deliver() -> None:
    # Hub and publisher use different IP families, so that hole punching finds no way around the proxy.
    async with a_hub(bind="[::1]:0") as hub, connect(hub.ticket) as reader, reader.subscribe("readings") as events:
        assert await events.settle() == "complete"
        proxy, ticket = await SlowProxy.to(hub.ticket)
        try:
            async with connect(ticket, options=replace(FAST, bind="127.0.0.1:0")) as device:
                for _ in range(EVENTS):
                    await device.publish("readings", "x" * 1_000, carrier="stream")
            await until(lambda: len(hub.router.sessions) == 1)  # sooner than the idle timeout
            assert await events.settle(1) in ("pending", "lost")
        finally:
            proxy.cut = True
            proxy.close()
