"""The waits of ``POST /publish/TOPIC?receipts=SECONDS``.

While one device is off, every wait on its topics lasts its whole time. So waits have a limit of their own, and share a
budget for their queries of ``hub.receipts``, each of which may visit all subscribers of a topic.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Literal
from weakref import WeakValueDictionary

from aiohttp import web

from broker.errors import HubAway
from broker.http_server.server import beyond_limit
from broker.hub.calls.listings import MAX_PAGE_ROWS
from broker.hub.http.connection import HttpConnection
from broker.hub.http.shares import Shares
from broker.hub.metrics.metrics import HubMetrics
from broker.protocol.reports.message import RECEIPTS
from broker.receipts import FIRST_POLL, QUERY_TIMEOUT, SLOWEST_POLL, Receipts, poll_receipts, receipt_to_json
from broker.runtime.memory import memory_limit
from broker.runtime.system import open_file_limit
from broker.transport.websocket.server import TLS_SOCKET_BYTES

__all__ = ["ReceiptWaits"]

MAX_HTTP_WAITS: Final = 4_096
MIN_HTTP_WAITS: Final = 128
"""The waits that a hub allows however scarce its files and memory are."""
RESOURCE_SHARE: Final = 8
"""Waits may use one in this many of the process's open files and bytes of memory."""
ROWS_PER_SECOND: Final = 25_000
"""The subscribers that the repeated queries of all waits visit in a second. Above it, their pauses grow."""
QUERY_ROWS: Final = 50
"""The fixed cost of a query, as a number of subscribers."""
POLLS_PER_TOPIC: Final = 4
"""How many of a token's waits on one topic poll at a time. With one, a cluster would end one wait in a round trip."""
MAX_OPEN_QUERIES: Final = 128
"""The most unanswered queries, which count as their tokens' calls in flight."""
QUERIES_PER_TURN: Final = 8
"""The most queries that start in one turn of the event loop, so that waits which end together do not stop it."""
LIST_OPTIONS: Final = {"missing": True, "limit": MAX_PAGE_ROWS}
"""Arguments that keep the pages of receipts few."""
LAST_WAIT: Final = 2.0
"""Seconds that remain of a wait at a stopping hub, so that connected subscribers can still report."""
CHECK_INTERVAL: Final = 0.25
"""Seconds between checks for waits that must end early."""


@dataclass(slots=True, eq=False)
class _Wait:
    """One request's wait. Its times are those of the event loop."""

    request: web.Request
    connection: HttpConnection
    query: dict[str, Any]
    began_at: float
    poll_at: float = 0.0
    rows: int = 0
    """The cost of its last poll."""
    received: int = 0
    """The number of subscribers that had the event in the hub's last answer."""
    timeout: asyncio.Timeout | None = None
    """The handle that ends the polling, while that lasts."""
    cut_short: Literal["limit", "stopping"] | None = None

    def end_by(self, time: float) -> bool:
        """Make the polling end by ``time``, and return whether that shortens it."""
        if self.timeout is None or self.timeout.expired() or (self.timeout.when() or 0) <= time:
            return False
        self.timeout.reschedule(time)
        return True


class ReceiptWaits:
    """Holds the requests whose events are published, until their receipts are final or their time is over."""

    def __init__(self, metrics: HubMetrics, is_ready: Callable[[], bool]) -> None:
        self._metrics = metrics
        self._is_ready = is_ready
        self._loop = asyncio.get_running_loop()
        self._waits: set[_Wait] = set()
        self._shares = Shares(_max_waits())
        self._rows = 0
        """The cost of one poll of every wait that polls."""
        self._topic_turns = WeakValueDictionary[tuple[str, float | None], asyncio.Semaphore]()
        """The turns to poll, by epoch and ``max_offline``. An epoch belongs to one token and topic."""
        self._open_queries = asyncio.Semaphore(MAX_OPEN_QUERIES)
        self._starting_queries = asyncio.Semaphore(QUERIES_PER_TURN)
        self._check_timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._waits)

    async def wait(
        self,
        request: web.Request,
        connection: HttpConnection,
        query: dict[str, Any],
        seconds: float,
        on_admitted: Callable[[], object],
    ) -> dict[str, Any]:
        """Return the field ``receipts`` of a response. Raise CallError if the hub cannot list them.

        ``on_admitted`` is called when the request begins to count as a wait. At the limit it is answered at once.
        """
        wait = _Wait(request, connection, query, self._loop.time())
        if not self._shares.has_room(connection.node_id):
            if seconds:
                wait.cut_short = "limit"
                self._metrics.record_limit("http_waits")
            return _to_json(wait, await self._list(wait))
        with self._counting(wait), beyond_limit(request):
            on_admitted()
            with suppress(TimeoutError):
                return _to_json(wait, await self._list_when_final(wait, seconds))
            return _to_json(wait, await self._list(wait))

    @contextmanager
    def _counting(self, wait: _Wait) -> Iterator[None]:
        self._waits.add(wait)
        self._shares.take(wait.connection.node_id)
        if self._check_timer is None:
            self._check_timer = self._loop.call_later(CHECK_INTERVAL, self._check)
        try:
            yield
        finally:
            self._waits.remove(wait)
            self._shares.release(wait.connection.node_id)
            self._rows -= wait.rows
            if not self._waits and self._check_timer is not None:
                self._check_timer.cancel()
                self._check_timer = None

    def _check(self) -> None:
        """End the waits whose client or connection is gone, and shorten all if the hub is stopping."""
        now = self._loop.time()
        is_stopping = not self._is_ready()
        for wait in self._waits:
            if wait.request.transport is None or wait.connection.closing:
                wait.end_by(now)
            elif is_stopping and wait.end_by(now + LAST_WAIT):
                wait.cut_short = "stopping"
        self._check_timer = self._loop.call_later(CHECK_INTERVAL, self._check)

    async def _list_when_final(self, wait: _Wait, seconds: float) -> Receipts:
        """Return the receipts when they are final. Raise TimeoutError if the wait ends before that."""

        async def ask(input: dict[str, Any]) -> Any:
            return await (self._poll if "summary" in input else self._ask)(wait, input)

        try:
            async with asyncio.timeout(seconds) as wait.timeout:
                receipts = await poll_receipts(ask, wait.query, math.inf)
        finally:
            wait.timeout = None
        wait.cut_short = None
        return receipts

    async def _list(self, wait: _Wait) -> Receipts:
        """Return the receipts as they are now."""
        return await poll_receipts(partial(self._ask, wait), wait.query, 0)

    async def _poll(self, wait: _Wait, input: dict[str, Any]) -> Any:
        """Return the first summary in which no subscriber is behind or offline.

        Such a subscriber also lacks the later events of the sequence, so only the oldest waits of a topic poll.
        """
        key = input["epoch"], input["maxOffline"]
        turn = self._topic_turns.setdefault(key, asyncio.Semaphore(POLLS_PER_TOPIC))
        await asyncio.sleep(wait.poll_at - self._loop.time())
        async with turn:
            while True:
                summary = await self._ask(wait, input)
                self._plan_poll(wait, QUERY_ROWS + sum(summary["counts"].values()))
                if summary["counts"].keys().isdisjoint(("behind", "offline")):
                    return summary
                await asyncio.sleep(wait.poll_at - self._loop.time())

    def _plan_poll(self, wait: _Wait, rows: int) -> None:
        """Set the time of a wait's next poll. A young wait polls sooner, because most subscribers report at once."""
        self._rows += rows - wait.rows
        wait.rows = rows
        now = self._loop.time()
        slowdown = max(1.0, self._rows / SLOWEST_POLL / ROWS_PER_SECOND)
        pause = min(max((now - wait.began_at) / 2, FIRST_POLL), SLOWEST_POLL)
        wait.poll_at = now + pause * slowdown

    async def _ask(self, wait: _Wait, input: dict[str, Any]) -> Any:
        async with self._open_queries:
            async with self._starting_queries:
                await asyncio.sleep(0)
            if wait.request.transport is None:
                raise HubAway("the client has closed its connection", retryable=False)
            output = await wait.connection.call(RECEIPTS, input | LIST_OPTIONS, QUERY_TIMEOUT)
        wait.received = output["counts"].get("received", 0)
        return output


def _max_waits() -> int:
    sockets = open_file_limit()
    if (memory := memory_limit()) is not None:
        sockets = min(sockets, memory // TLS_SOCKET_BYTES)
    return min(MAX_HTTP_WAITS, max(MIN_HTTP_WAITS, sockets // RESOURCE_SHARE))


def _to_json(wait: _Wait, receipts: Receipts) -> dict[str, Any]:
    missing = [receipt_to_json(one) for one in receipts.missing]
    is_complete = wait.received > 0 and not missing and receipts.partial is None
    answer = {
        "complete": is_complete,
        "partial": receipts.partial,
        "received": wait.received,
        "left_out": receipts.left_out,
        "missing": missing,
    }
    if wait.cut_short and not is_complete:
        answer["cut_short"] = wait.cut_short
    return answer
