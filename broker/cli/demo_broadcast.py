"""The broadcast of ``broker demo``: sends a configuration by gossip to a fleet of spokes, and reports how many received
it and how many bytes the hub sent."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple

from broker import Spoke
from broker.errors import BrokerError

if TYPE_CHECKING:
    from broker import Hub

__all__ = ["Broadcast", "broadcast"]

TOPIC: Final = "fleet.config"
DEVICES: Final = 20
INTERVAL: Final = 3.0
"""Seconds between the demo's configuration broadcasts."""
TIMEOUT: Final = 10.0
"""Seconds that the demo waits for the gossip swarm to form, and for all subscribers to confirm one broadcast."""
POLL: Final = 0.1
ROUTES: Final = [f"10.0.{subnet}.0/24" for subnet in range(200)]
"""The payload of the demo's broadcast: about 3 kB of made-up configuration."""


class Broadcast(NamedTuple):
    """The result of one demo broadcast: how many subscribers confirmed it and how fast, and the bytes of all broadcasts
    so far."""

    version: int
    subscribers: int
    received: int
    confirmed_ms: float
    gossip_bytes: int
    """The bytes of the demo's broadcasts that subscribers received only by gossip. Without gossip, the hub would have
    had to send them."""
    hub_bytes: int
    """The bytes of all gossip messages that the hub sent, including forwarding and the swarm's upkeep."""

    @property
    def saved_bytes(self) -> int:
        return self.gossip_bytes - self.hub_bytes

    def __str__(self) -> str:
        saved = f"saved {self.saved_bytes / 1000:,.0f} kB" if self.saved_bytes > 0 else "saved nothing"
        return (
            f"{TOPIC} #{self.version}: {self.received} of {self.subscribers} received it, confirmed in "
            f"{self.confirmed_ms:.0f} ms. So far gossip delivered {self.gossip_bytes / 1000:,.0f} kB; "
            f"the hub sent {self.hub_bytes / 1000:,.0f} kB and {saved}"
        )


async def broadcast(hub: Hub, show: Callable[[Broadcast], Awaitable[None]]) -> None:
    """Start the demo's fleet of subscriber spokes and broadcast a configuration to them until cancelled, calling
    ``show`` with each result."""
    operator, fleet = Spoke("operator"), [Spoke(f"device-{number}") for number in range(1, DEVICES + 1)]
    try:
        async with asyncio.TaskGroup() as group:
            for device in fleet:
                device.start(hub.ticket)
                group.create_task(_listen(device))
            operator.start(hub.ticket)
            await operator.wait_connected(TIMEOUT)
            await _wait_for_swarm(hub)
            for version in count(1):
                await show(await _push(hub, operator, version))
                await asyncio.sleep(INTERVAL)
    finally:
        await asyncio.gather(*(spoke.close() for spoke in (operator, *fleet)))


async def _listen(device: Spoke) -> None:
    with suppress(BrokerError):  # the receipts show a device that failed
        await device.wait_connected(TIMEOUT)
        async with device.subscribe(TOPIC, carrier="gossip") as events:
            async for _ in events:
                pass


async def _wait_for_swarm(hub: Hub) -> None:
    """Wait until all of the demo's subscribers receive the topic by gossip, or until the timeout. The others then get
    their copy directly from the hub."""
    deadline = time.monotonic() + TIMEOUT
    while _metric(hub, "broker_topic_subscribers", topic=TOPIC, carrier="gossip") < DEVICES:
        if time.monotonic() >= deadline:
            return
        await asyncio.sleep(POLL)


async def _push(hub: Hub, operator: Spoke, version: int) -> Broadcast:
    began = time.perf_counter()
    event = await operator.publish(TOPIC, {"version": version, "routes": ROUTES})
    receipts = await operator.receipts(TOPIC, event, timeout=TIMEOUT)
    return Broadcast(
        version=version,
        subscribers=len(receipts.received) + len(receipts.missing),
        received=len(receipts.received),
        confirmed_ms=round((time.perf_counter() - began) * 1000, 1),
        gossip_bytes=_metric(hub, "broker_subscriber_received_bytes_total", topic=TOPIC, carrier="gossip"),
        hub_bytes=_metric(hub, "broker_gossip_message_bytes_total", direction="out"),
    )


def _metric(hub: Hub, name: str, **labels: str) -> int:
    """Return the sum of the hub's metric samples that have this name and these labels."""
    samples = (sample for family in hub.router.metrics.registry.collect() for sample in family.samples)
    return int(sum(one.value for one in samples if one.name == name and labels.items() <= one.labels.items()))
