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
from broker.spoke.moving import HubMover
from broker.spoke.topics.datagrams import SpokeDatagrams
from broker.spoke.topics.publisher import Publisher

__all__ = ["LEAVE_TIMEOUT", "CallDrain", "flush_before_close"]

POLL_INTERVAL: Final = 0.005
"""Seconds between checks whether a closing spoke's send queue is empty; the transport has no event for that."""


class CallDrain:
    """Lets a spoke that is shutting down finish its incoming calls, and tracks whether their results have arrived."""

    def __init__(
        self, link: Link, calls: CallClient, answers: CallServer, directs: DirectManager, mover: HubMover
    ) -> None:
        self._mover = mover
        self._link = link
        self._calls = calls
        self._answers = answers
        self._directs = directs
        self._is_confirmed = True
        """Whether a round trip has followed the last result."""
        self._busy_conn: int | None = None
        """The connection to the hub on which calls were running during the drain, until their results are confirmed."""

    @property
    def may_have_lost_results(self) -> bool:
        return not self._is_confirmed or self._busy_conn is not None

    async def run(self, timeout: float, *, has_offers: bool) -> int:
        """Wait for the incoming calls, including those still in transit, and return the number cancelled after
        ``timeout`` seconds.

        The hub must already have been told that this spoke provides no operations.
        """
        now = asyncio.get_running_loop().time
        until = now() + timeout
        self._is_confirmed = not has_offers
        self._directs.peers.stopping = True
        self._directs.on_offers_changed()
        self._note_running()
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until):
                await self._round_trips()
        self._note_running()
        left = max(until - now(), 0)
        cancelled = await asyncio.gather(self._answers.finish(left), self._directs.finish(left))
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until):
                await self.confirm()
        return sum(cancelled)

    async def confirm(self) -> None:
        """Wait until the results have arrived, unless that is known."""
        if not self._is_confirmed:
            await self._round_trips()
            self._is_confirmed = True
            if self._link.conn == self._busy_conn:
                self._busy_conn = None

    def _note_running(self) -> None:
        if self._answers.running and self._busy_conn is None:
            self._busy_conn = self._link.conn

    async def _round_trips(self) -> None:
        """Wait for a round trip to the hub, to the hubs that the spoke has just left, and to each direct peer."""
        routes = [peer.link for peer in self._directs.peers.by_id.values() if peer.link is not None]
        trips = map(self._calls.round_trip, (*routes, *([None] if self._link.up else [])))
        await asyncio.gather(*trips, self._mover.confirm())


async def flush_before_close(
    link: Link, calls: CallClient, publisher: Publisher, datagrams: SpokeDatagrams, drain: CallDrain, timeout: float
) -> bool:
    """Wait until everything that was published, and the results of drained calls, have arrived. Return False if that
    takes more than ``timeout`` seconds, of which a `ProgressTimeout` counts only those without progress."""
    try:
        async with asyncio.timeout(max(timeout - QUICK_CLOSE_TIMEOUT, 0)) as limit:
            await publisher.finish(limit, timeout)
            if link.up and (datagrams.sent or link.hub_is_plain):
                while link.transport is not None and link.conn in dict(link.transport.queued()):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_INTERVAL)
                await calls.round_trip()
            await drain.confirm()
    except TimeoutError:
        return False
    return True
