"""The callee's side of resuming calls through the hub after their direct connection has ended.

A call whose request never arrived starts now. For any other, the caller receives what it missed: the cached or future
result of a call, or the remaining items and the end of a stream. protocol/calls/result_cache.py defines what is cached,
and spoke/calls/client.py is the caller's side.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final, Protocol

from broker.errors import call_error
from broker.protocol.calls.answering import StartCall
from broker.protocol.calls.result_cache import (
    RETENTION_SECONDS,
    CallResults,
    ConnectionResults,
    ResultCache,
    ResumeStatus,
)
from broker.protocol.codec import decode
from broker.protocol.registration import Operation
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock, TimerGroup
from broker.spoke.calls.operations import Call, Offer, raw_offer
from broker.spoke.calls.server import CallServer, unknown_result_error, unknown_result_offer

__all__ = ["CallResumer"]

PREFETCH_ITEMS: Final = 4
"""The number of items that a streaming call produces ahead of demand once it has moved from a lost direct connection to
the hub. One at a time takes twice as long; each is buffered and can be as large as a frame."""


class ResumableLink(Protocol):
    """The part of a direct connection that is needed to resume its calls through the hub. Those calls keep running in
    ``server`` after the connection has ended."""

    node_id: str
    ended: bool
    server: CallServer

    @property
    def serves_shortcut(self) -> bool: ...
    def close(self, code: int, reason: str) -> None: ...


class CallResumer:
    """Serves the calls that their callers resume through the hub after losing a direct connection. It owns the spoke's
    result cache, and answers from that and from the handlers that are still running."""

    def __init__(self, offers: Mapping[str, Offer], clock: Clock, timers: TimerGroup) -> None:
        self._offers = offers
        self._clock = clock
        self._timers = timers
        self.cache = ResultCache()
        self.counts = {"resumed": 0, "forgotten": 0}
        """Counters of the calls of lost direct connections that were ``resumed`` here through the hub, and of those
        cancelled because nobody resumed them (``forgotten``)."""
        self._links: dict[ConnectionResults, ResumableLink] = {}
        self._waiting: dict[CallResults, asyncio.Future[None]] = {}

    def on_link_opened(self, link: ResumableLink, connection_id: str) -> ConnectionResults | None:
        """Start caching the call results of a new direct connection, under the id that its caller gave it, so that the
        calls can be resumed. Return None if the cache refuses the connection."""
        if (results := self.cache.open(link.node_id, connection_id)) is not None:
            self._links[results] = link
        return results

    def on_link_ended(self, results: ConnectionResults, link: ResumableLink, *, permanently: bool) -> None:
        """Handle the end of a direct connection: keep its cached results for a limited time, so that its calls can be
        resumed. With ``permanently``, cancel the calls and discard the results instead."""
        if permanently:
            link.server.on_connection_lost()
            self._links.pop(results, None)
            self.cache.forget(results)
            return
        self.cache.on_closed(results, self._clock.monotonic())
        self._timers.call_later(RETENTION_SECONDS, self._tick)

    def on_caller_gone(self, caller: str) -> None:
        """Cancel the calls left over from a caller's ended automatic direct connections, because it has left the hub
        and will not resume them."""
        for results, link in list(self._links.items()):
            if results.caller == caller and link.ended and link.serves_shortcut:
                self.on_link_ended(results, link, permanently=True)

    def on_result(self, call: CallResults) -> None:
        """Signal that a direct call has a new cached response, waking the task that forwards it through the hub if the
        call was resumed there."""
        if (waiter := self._waiting.get(call)) is not None and not waiter.done():
            waiter.set_result(None)

    def resume(self, start: StartCall) -> Offer | None:
        """Return the handler for a call that its caller resumes through the hub after losing a direct connection.
        Return None if the call never started here and its operation is not provided."""
        assert start.resume is not None
        caller = str((start.identity or {}).get("id"))
        again = start.resume
        connection = again["connection"]
        request_id = again["requestId"]
        results = self.cache.find_connection(caller, connection)
        found = self.cache.resume(caller, connection, request_id, again["heard"], start.operation)
        self.counts["resumed"] += 1
        if results is None:
            return unknown_result_offer(start)
        link = self._links[results]
        if not link.ended:  # this side has not noticed the loss yet; late requests on it must not run
            link.close(CloseCode.NORMAL, "the caller resumes its calls through the hub")
        if found is ResumeStatus.NEW:
            return self._offers.get(start.operation)
        if found is ResumeStatus.UNKNOWN:
            return unknown_result_offer(start)
        if found.stream:
            return raw_offer(Operation(start.operation, "subscription"), self._stream_handler(found, link))
        return raw_offer(Operation(start.operation), self._call_handler(found, link))

    def close(self) -> None:
        for results, link in list(self._links.items()):
            self.on_link_ended(results, link, permanently=True)

    # Serving resumed calls.

    def _call_handler(self, call: CallResults, link: ResumableLink) -> Any:
        async def answer(_input: Any, _call: Call) -> Any:
            try:
                return _output_or_raise(*await self._next_response(call, link))
            finally:
                self._release(call, link)

        return answer

    def _stream_handler(self, call: CallResults, link: ResumableLink) -> Any:
        async def items(_input: Any, _call: Call) -> AsyncIterator[Any]:
            try:
                while (response := await self._next_response(call, link))[0] != "call.completed":
                    yield _output_or_raise(*response)
            finally:
                self._release(call, link)

        return items

    async def _next_response(self, call: CallResults, link: ResumableLink) -> tuple[str, Any]:
        """Wait for the next response of a direct call that was resumed through the hub, and return its message type and
        payload.

        Cached responses that the caller missed come first. A stream's generator gets new flow-control credit only after
        all of them have been delivered.
        """
        while (found := self.cache.pop_response(call)) is None:
            waiter = self._waiting[call] = asyncio.get_running_loop().create_future()
            if call.stream:
                link.server.ensure_credit(call.request_id, PREFETCH_ITEMS)
            try:
                await waiter
            finally:
                del self._waiting[call]
        if isinstance(found, ResumeStatus):
            raise unknown_result_error(call.operation)
        type, detail, _ = decode(found)
        return type, detail

    def _release(self, call: CallResults, link: ResumableLink) -> None:
        """Remove a call that was resumed through the hub from the result cache after it has finished or was aborted,
        and cancel its handler if that still runs."""
        if call.running:
            link.server.on_message("call.aborted", {"requestId": call.request_id, "reason": "the caller gave up"})
        self.cache.drop(call.connection, call.request_id)

    # Expiry.

    def _tick(self) -> None:
        """Discard the cached results of direct connections that ended too long ago, and cancel their calls that were
        not resumed."""
        for results in self.cache.tick(self._clock.monotonic()):
            link = self._links.pop(results)
            self.counts["forgotten"] += link.server.abort_all_except(results.calls)


def _output_or_raise(type: str, detail: Any) -> Any:
    if type == "call.responded":
        return detail.get("output")
    raise call_error(detail["code"], detail["message"], detail.get("details"))
