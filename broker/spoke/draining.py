"""Graceful shutdown of a spoke: finishes incoming calls, and flushes published events.

Callers keep sending until they learn that the operations are withdrawn, and a response is safe only once it has
arrived. So the spoke makes a round trip to the hub and to each direct peer, both before and after waiting for its
handlers: messages keep their order, so the reply shows that everything sent earlier has arrived. Datagrams, and events
for a hub that sends no acknowledgements, are flushed in the same way.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from broker.spoke.calls.client import CallClient
from broker.spoke.calls.server import CallServer
from broker.spoke.direct.manager import DirectManager
from broker.spoke.link.link import LEAVE_TIMEOUT, QUICK_CLOSE_TIMEOUT, Link
from broker.spoke.topics.datagrams import SpokeDatagrams
from broker.spoke.topics.publisher import Publisher

__all__ = ["LEAVE_TIMEOUT", "drain", "flush_before_close"]

POLL_INTERVAL: Final = 0.005
"""Seconds between checks whether a closing spoke's send queue is empty; the transport has no event for that."""


async def drain(link: Link, calls: CallClient, answers: CallServer, directs: DirectManager, timeout: float) -> int:
    """Let a spoke that is shutting down finish its incoming calls, including those still in transit, and return the
    number cancelled after ``timeout`` seconds.

    The hub must already have been told that this spoke provides no operations.
    """
    now = asyncio.get_running_loop().time
    until = now() + timeout

    async def all_arrived() -> None:
        """Wait for a round trip to the hub and to each direct peer, at most until the deadline."""
        routes = [peer.link for peer in directs.peers.by_id.values() if peer.link is not None]
        round_trips = [calls.round_trip(route) for route in (*routes, *([None] if link.up else []))]
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until):
                await asyncio.gather(*round_trips)

    directs.peers.stopping = True
    directs.on_offers_changed()
    await all_arrived()
    left = max(until - now(), 0)
    cancelled = await asyncio.gather(answers.finish(left), directs.finish(left))
    await all_arrived()
    return sum(cancelled)


async def flush_before_close(
    link: Link, calls: CallClient, publisher: Publisher, datagrams: SpokeDatagrams, timeout: float
) -> bool:
    """Wait until the hub has everything that was published. Return False if that takes more than ``timeout`` seconds,
    of which a `ProgressTimeout` counts only those without progress."""
    try:
        async with asyncio.timeout(max(timeout - QUICK_CLOSE_TIMEOUT, 0)) as limit:
            await publisher.finish(limit, timeout)
            if link.up and (datagrams.sent or not publisher.hub_acknowledges):
                while link.transport is not None and link.conn in dict(link.transport.queued()):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_INTERVAL)
                await calls.round_trip()
    except TimeoutError:
        return False
    return True
