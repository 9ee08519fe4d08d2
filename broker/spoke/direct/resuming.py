"""Calls that came over a direct connection and are asked again by way of the hub: each goes on where it was.

One that never came begins. Of any other its caller gets what it has not heard: the answer that it had, or the one that
it will have; of a stream the items from there on, and its end. Not here: what is remembered and for how long
(protocol/calls/result_cache.py), and who asks again (calls.py).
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
from broker.runtime.clock import Clock
from broker.spoke.calls.operations import Call, Offer, raw_offer
from broker.spoke.calls.server import CallServer, unknown_result_error, unknown_result_offer

__all__ = ["CallResumer"]

PREFETCH_ITEMS: Final = 4
"""Items of a stream that are made before they are wanted. One at a time takes twice as long; each waits here, and may
be as large as a frame."""


class ResumableLink(Protocol):
    """A direct connection as `CallResumer` uses it: its calls keep running in ``server`` after it has ended."""

    node_id: str
    ended: bool
    server: CallServer

    @property
    def serves_shortcut(self) -> bool: ...
    def close(self, code: int, reason: str) -> None: ...


class CallResumer:
    """The memory of one spoke."""

    def __init__(self, offers: Mapping[str, Offer], clock: Clock) -> None:
        self._offers, self._clock = offers, clock
        self.cache = ResultCache()
        self.counts = {"resumed": 0, "forgotten": 0}
        """Calls that were asked again here, and those that were not after their connection's end, and were stopped."""
        self._links: dict[ConnectionResults, ResumableLink] = {}
        self._waiting: dict[CallResults, asyncio.Future[None]] = {}

    def on_link_opened(self, link: ResumableLink, word: str) -> ConnectionResults | None:
        """A caller has said what it calls its connection. None: there is no room for one more."""
        if (life := self.cache.open(link.node_id, word)) is not None:
            self._links[life] = link
        return life

    def on_link_ended(self, life: ConnectionResults, link: ResumableLink, *, permanently: bool) -> None:
        """A connection has ended. ``for_good``: nobody will ask for what came over it, which stops."""
        if permanently:
            link.server.on_connection_lost()
            self._forget(life)
            return
        self.cache.on_closed(life, self._clock.monotonic())
        self._clock.call_later(RETENTION_SECONDS, self._tick)

    def on_caller_gone(self, caller: str) -> None:
        """It will not ask again for what came over shortcuts that have ended."""
        for life, link in list(self._links.items()):
            if life.caller == caller and link.ended and link.serves_shortcut:
                self.on_link_ended(life, link, permanently=True)

    def on_result(self, asked: CallResults) -> None:
        """A call has an answer, or an item more."""
        if (waiter := self._waiting.get(asked)) is not None and not waiter.done():
            waiter.set_result(None)

    def resume(self, start: StartCall) -> Offer | None:
        """What answers a call that was asked before. None: the operation is not offered."""
        assert start.resume is not None
        caller, again = str((start.identity or {}).get("id")), start.resume
        connection, request_id = again["connection"], again["requestId"]
        life = self.cache.find_connection(caller, connection)
        found = self.cache.resume(caller, connection, request_id, again["heard"], start.operation)
        self.counts["resumed"] += 1
        if life is None:
            return unknown_result_offer(start)
        link = self._links[life]
        if not link.ended:  # this side has not noticed yet; what it still brings must not be read
            link.close(CloseCode.NORMAL, "the caller asks again by way of the hub")
        if found is ResumeStatus.NEW:
            return self._offers.get(start.operation)
        if found is ResumeStatus.UNKNOWN:
            return unknown_result_offer(start)
        if found.stream:
            return raw_offer(Operation(start.operation, "subscription"), self._stream_handler(found, link))
        return raw_offer(Operation(start.operation), self._call_handler(found, link))

    def close(self) -> None:
        for life, link in list(self._links.items()):
            link.server.on_connection_lost()
            self._forget(life)

    # Going on with a call.

    def _call_handler(self, asked: CallResults, link: ResumableLink) -> Any:
        async def answer(_input: Any, _call: Call) -> Any:
            try:
                return _output_or_raise(*await self._next_response(asked, link))
            finally:
                self._release(asked, link)

        return answer

    def _stream_handler(self, asked: CallResults, link: ResumableLink) -> Any:
        async def items(_input: Any, _call: Call) -> AsyncIterator[Any]:
            try:
                while (said := await self._next_response(asked, link))[0] != "call.completed":
                    yield _output_or_raise(*said)
            finally:
                self._release(asked, link)

        return items

    async def _next_response(self, asked: CallResults, link: ResumableLink) -> tuple[str, Any]:
        """The type and detail of the next message that its caller has not heard. A stream makes items when all that was
        under way when its connection ended has been taken."""
        while (found := self.cache.pop_response(asked)) is None:
            waiter = self._waiting[asked] = asyncio.get_running_loop().create_future()
            if asked.stream:
                link.server.ensure_credit(asked.request_id, PREFETCH_ITEMS)
            try:
                await waiter
            finally:
                del self._waiting[asked]
        if isinstance(found, ResumeStatus):
            raise unknown_result_error(asked.operation)
        type, detail, _ = decode(found)
        return type, detail

    def _release(self, asked: CallResults, link: ResumableLink) -> None:
        """Its caller has all of it, or wants no more."""
        if asked.running:
            link.server.on_message("call.aborted", {"requestId": asked.request_id, "reason": "the caller gave up"})
        self.cache.drop(asked.connection, asked.request_id)

    # The end of what is remembered.

    def _tick(self) -> None:
        """What runs for a connection that is long gone, and was not asked for again, stops."""
        for life in self.cache.tick(self._clock.monotonic()):
            link = self._links.pop(life)
            self.counts["forgotten"] += link.server.abort_all_except(life.calls)

    def _forget(self, life: ConnectionResults) -> None:
        self._links.pop(life, None)
        self.cache.forget(life)


def _output_or_raise(type: str, detail: Any) -> Any:
    if type == "call.responded":
        return detail.get("output")
    raise call_error(detail["code"], detail["message"], detail.get("details"))
