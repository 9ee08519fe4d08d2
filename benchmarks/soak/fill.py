"""Fills the tables whose bounds are constants, before the churn begins.

The churn would need hours to reach those bounds, and until then the growth of the tables would look like a leak. Each
function takes ``share``, the part of its work to do, and does a little more than its bound needs.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

from broker import Spoke, connect
from broker.protocol.reports.message import MAX_ROWS
from broker.protocol.reports.positions import MAX_POSITIONS
from broker.protocol.topics.retained import MAX_RETAINED_DURABLE_BYTES
from broker.protocol.topics.sequence import MAX_PARKED, MAX_TRACKERS
from broker.protocol.topics.sequence_table import MAX_CURRENT_SEQUENCES, MAX_IDLE_SEQUENCES

__all__ = ["fill_publishers", "fill_receipts", "fill_retained", "fill_sequences"]

MARGIN = 1.05
BATCH = 100
RECEIPT_TOPICS = MAX_ROWS // 2
"""Few enough for one delivery report, and for the soak's limit on topics."""
RECEIPT_TIMEOUT = 60.0

Publish = Callable[[Spoke, str, str], Awaitable[None]]
"""Publishes on a topic an event with an id, which must arrive."""


async def _repeat(count: float, concurrency: int, step: Callable[[int], Awaitable[object]]) -> None:
    numbers = range(math.ceil(count * MARGIN))
    for first in numbers[::concurrency]:
        await asyncio.gather(*map(step, numbers[first : first + concurrency]))


async def fill_sequences(publisher: Spoke, publish: Publish, share: float) -> None:
    """Use new topics until a subscription's sequences, the publisher's topics and the hub's evicted topics are full."""
    count = (MAX_TRACKERS + MAX_PARKED) * share
    await _repeat(count, BATCH, lambda n: publish(publisher, f"orders.fill.{n}", f"order fill {n}"))


async def fill_retained(publisher: Spoke, topic: str, detail: str, share: float) -> None:
    """Publish ``detail`` until the publisher retains as many acknowledged events as it may."""
    for _ in range(math.ceil(MAX_RETAINED_DURABLE_BYTES / len(detail) * share)):
        await publisher.publish(topic, detail)
    await publisher.flush()


async def fill_publishers(url: str, topic: str, publish: Publish, share: float) -> None:
    """Publish one job from each of as many short-lived spokes as the hub remembers for a topic."""

    async def visit(number: int) -> None:
        async with connect(url) as spoke:
            await publish(spoke, topic, f"job fill {number}")

    await _repeat((MAX_CURRENT_SEQUENCES + MAX_IDLE_SEQUENCES + BATCH * 5) * share, 4, visit)


async def fill_receipts(url: str, share: float) -> None:
    """Let subscribers report their positions in many topics, until the hub's table for receipts is full."""
    async with connect(url) as publisher, AsyncExitStack() as stack:
        subscriptions = []
        for _ in range(math.ceil(MAX_POSITIONS / RECEIPT_TOPICS * share * MARGIN)):
            spoke = await stack.enter_async_context(connect(url))
            subscriptions.append(await stack.enter_async_context(spoke.subscribe("receipts.*")))
            await subscriptions[-1].settle()
        for number in range(RECEIPT_TOPICS):
            await publisher.publish(f"receipts.{number}", None)
        async with asyncio.timeout(RECEIPT_TIMEOUT):
            for events in subscriptions:
                for _ in range(RECEIPT_TOPICS):
                    await anext(events)
