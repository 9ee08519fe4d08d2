"""The end of a spoke that leaves no caller without an answer, and no event behind.

Whoever asks goes on asking until he has heard that nothing is offered any more, and an answer counts when it is there,
not when it is sent. So the hub and each neighbour are asked something, before the running handlers are waited for and
after: messages keep their order, so an answer says that all that was under way has arrived. Datagrams, and events for a
hub that acknowledges none, are waited for in the same way. Not here: saying that nothing is offered (life.py), the
handlers (answers.py), and what the log is told of events that are left (publisher.py).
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
"""Seconds between two looks at a queue of which no event tells."""


async def drain(link: Link, calls: CallClient, answers: CallServer, directs: DirectManager, timeout: float) -> int:
    """Finishes what is answered, and what is still on its way here. The hub was told that nothing is offered. Returns
    how many were cancelled at the deadline."""
    now = asyncio.get_running_loop().time
    until = now() + timeout

    async def all_arrived() -> None:
        """Or there is no time left."""
        ways = [peer.link for peer in directs.peers.by_id.values() if peer.link is not None]
        questions = [calls.round_trip(way) for way in (*ways, *([None] if link.up else []))]
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until):
                await asyncio.gather(*questions)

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
    """Returns when the hub has everything that was published, or False after ``timeout`` seconds."""
    try:
        async with asyncio.timeout(max(timeout - QUICK_CLOSE_TIMEOUT, 0)):
            await publisher.finish()
            if link.up and (datagrams.sent or not publisher.hub_acknowledges):
                while link.transport is not None and link.conn in dict(link.transport.queued()):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_INTERVAL)
                await calls.round_trip()
    except TimeoutError:
        return False
    return True
