"""The asking side of calls: futures and streams on top of protocol/calls/caller.py.

Every wait has a deadline. A call that the program stops waiting for is aborted at the hub, which aborts what it caused.
A call goes to the hub, or over a direct connection with the spoke that answers it (a `Way`); when that ends, what was
asked there is asked again through the hub, once, and a stream goes on. Not here: answering (answers.py), and which way
a call goes (ways of direct/connection.py).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from math import inf
from typing import Any, Final, Protocol

from broker.errors import (
    CallError,
    Closed,
    EventTooLarge,
    ExecutionFailed,
    HubAway,
    ValidationFailed,
    call_error,
)
from broker.protocol.calls import caller
from broker.protocol.codec import request_id_of
from broker.protocol.values import convert_to
from broker.runtime.clock import Alarm
from broker.runtime.loop import push
from broker.runtime.owner_loop import OwnerLoop
from broker.spoke.calls.server import RunningHandler
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.link.link import Link

__all__ = ["Answer", "CallClient", "CallReporter", "DirectRoute", "Missing", "RollCall"]

MAX_RESUMED_STREAM_BYTES: Final = 4_194_304
"""Of items on their way at a time, of all streams that go on by way of the hub: half of what a hub queues for one
connection. A direct connection makes a stream wait when it is full, a hub ends it."""

MAX_BURST: Final = 32
"""Calls that are sent without waiting for the loop's turn to end. Else all that a program has in flight travel as one
batch, and of caller, hub and answering spoke only one works at a time."""

PROBE_REQUEST: Final = {"operationId": "hub.topics", "input": {"limit": 1}}
"""For who wants to know whether the hub answers. Any answer will do, a refusal too: a hub that knows only the
specification does not have it."""

CallReporter = Callable[[str, str, str, float], None]
"""Is told requestId, operation, code and seconds of a call that has ended."""


class DirectRoute(Protocol):
    """A connection with the spoke that is asked, beside the hub's (direct/connection.py)."""

    in_flight: dict[str, tuple[dict[str, Any], float]]
    """Calls that went this way and have not ended: the call.requested, and when."""
    resumes_streams: bool
    """Whether a stream can be asked for again by way of the hub."""
    largest_frame: int
    """Bytes of the largest message that has come this way."""
    report: CallReporter | None
    """Of a shortcut, where this side does what the hub would: it counts calls, and keeps their deadlines."""

    def send_request(self, detail: dict[str, Any]) -> bool:
        """False: there is no room. ValueError, EventTooLarge as of the link."""

    def control(self, type: str, detail: Any) -> None:
        """Aborts and credit."""


@dataclass(frozen=True, slots=True)
class Answer:
    """One spoke's answer in a roll-call: ``output``, or the ``error`` that it ended with."""

    node_id: str
    name: str | None
    output: Any = None
    error: CallError | None = None


@dataclass(frozen=True, slots=True)
class Missing:
    """A spoke that was asked and did not answer in time."""

    node_id: str
    name: str | None


@dataclass(slots=True)
class RollCall:
    answers: list[Answer] = field(default_factory=list)
    missing: list[Missing] = field(default_factory=list)


class _StreamBuffer:
    """Items of one call on their way to the program. Bounded by the call's window."""

    __slots__ = ("done", "error", "items", "waiter")

    def __init__(self) -> None:
        self.items: deque[caller.StreamItem] = deque()
        self.done: caller.StreamFinished | None = None
        self.error: CallError | None = None
        self.waiter: asyncio.Future[None] | None = None

    def wake(self) -> None:
        if self.waiter is not None and not self.waiter.done():
            self.waiter.set_result(None)


class CallClient(Component):
    """All calls in flight of one spoke."""

    def __init__(self, link: Link, owner: OwnerLoop) -> None:
        self._owner = owner
        self._link, self._send, self._control, self._clock = link, link.send, link.control, link.clock
        self.controls = {
            type: partial(self.on_response, type) for type in ("call.responded", "call.completed", "call.error")
        }
        self._loop: asyncio.AbstractEventLoop
        """Set by each first word of a hub: nothing is under way before. To ask for it is a system call up to 3.11."""
        self._outgoing = caller.OutgoingCalls()
        self._results: dict[str, asyncio.Future[Any]] = {}
        self._streams: dict[str, _StreamBuffer] = {}
        self._routes: dict[str, DirectRoute] = {}
        """Of calls that did not go to the hub."""
        self._ids = map(f"{link.rng.randbytes(4).hex()}-{{}}".format, count(1))
        self.started_count = 0
        """Calls, streams and roll-calls so far."""
        self._burst = 0
        """Calls since the last answer or push."""
        self._alarm = Alarm(link.clock, self._tick)
        """For local deadlines. They are late by design: the hub's TIMEOUT normally comes first."""
        self.hub_supports_roll_call = True
        """Whether the hub knows roll-calls."""
        self.direct_count = self.resumed_count = 0
        """Calls that went another way than the hub's, and those of them that had to be asked again."""

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        self.hub_supports_roll_call = "call.all" in hub.registration.capabilities
        self._loop = asyncio.get_running_loop()

    async def call(
        self,
        operation: str,
        input: Any,
        *,
        timeout: float,
        parent: RunningHandler | None,
        route: DirectRoute | None = None,
        result: Any = None,
    ) -> Any:
        """``result``: the type that its answer is read as."""
        request_id = next(self._ids)
        self._start(request_id, operation, input, timeout, parent=parent, route=route)
        future: asyncio.Future[Any] = asyncio.Future(loop=self._loop)
        self._results[request_id] = future
        try:
            return await future if result is None else _convert_output(operation, await future, result)
        finally:
            self._results.pop(request_id, None)
            if future.cancelled() or not future.done():
                self._abort(request_id)
            if parent is not None:
                parent.children.pop(request_id, None)
            if route is not None:
                self._end_direct_call(request_id, future)

    async def stream(
        self,
        operation: str,
        input: Any,
        *,
        timeout: float | None,
        window: int,
        parent: RunningHandler | None,
        find_route: Callable[[], DirectRoute | None],
        result: Any = None,
    ) -> AsyncGenerator[Any, None]:
        """Yield the outputs of a stream. Only its first read shows on which event loop it is used."""
        if self._owner.is_foreign():
            same = self.stream(
                operation, input, timeout=timeout, window=window, parent=parent, find_route=find_route, result=result
            )
            async with aclosing(self._owner.iterate(same)) as outputs:
                async for output in outputs:
                    yield output
            return
        way = find_route()
        async with aclosing(self._items(operation, input, timeout, window, parent, everyone=False, route=way)) as items:
            async for item in items:
                if isinstance(item, caller.StreamItem):
                    yield _convert_output(operation, item.output, result)

    async def roll_call(
        self, operation: str, input: Any, *, timeout: float, parent: RunningHandler | None, result: Any = None
    ) -> RollCall:
        roll = RollCall()
        async with aclosing(self._items(operation, input, timeout, 1, parent, everyone=True)) as items:
            async for item in items:
                if isinstance(item, caller.StreamItem):
                    roll.answers.append(_to_answer(operation, item, result))
                else:
                    roll.missing = [Missing(peer.node_id, peer.name) for peer in item.missing]
        return roll

    async def _items(
        self,
        operation: str,
        input: Any,
        timeout: float | None,
        window: int,
        parent: RunningHandler | None,
        *,
        everyone: bool,
        route: DirectRoute | None = None,
    ) -> AsyncGenerator[caller.StreamItem | caller.StreamFinished, None]:
        request_id = next(self._ids)
        stream = self._streams[request_id] = _StreamBuffer()
        try:
            self._start(
                request_id,
                operation,
                input,
                timeout,
                parent=parent,
                everyone=everyone,
                stream=not everyone,
                window=window,
                route=route,
            )
            while True:
                while stream.items:
                    yield stream.items.popleft()
                    self._apply(self._outgoing.on_consumed(request_id))
                if stream.error is not None:
                    raise stream.error
                if stream.done is not None:
                    yield stream.done
                    return
                stream.waiter = self._loop.create_future()
                await stream.waiter
        finally:
            self._streams.pop(request_id, None)
            if stream.error is None and stream.done is None:
                self._abort(request_id)
            if parent is not None:
                parent.children.pop(request_id, None)
            if route is not None:
                self._end_direct_call(request_id)

    async def round_trip(self, route: DirectRoute | None = None) -> None:
        """Returns when the hub has all that was sent to it before, and all that it sent until then is here: messages
        keep their order. Or when it is gone. The same of another ``way``. The question is none of the program's calls,
        which may be as many as there may be."""
        request_id = next(self._ids)
        answer = self._results[request_id] = self._loop.create_future()
        if route is not None:
            self._routes[request_id] = route
        try:
            control = self._control if route is None else route.control
            control("call.requested", {"requestId": request_id, "stream": False, **PROBE_REQUEST})
            await answer
        finally:
            del self._results[request_id]
            self._routes.pop(request_id, None)

    def probe(self) -> asyncio.Future[Any] | None:
        """The same question to the hub, which does not wait for room: None if there is none."""
        request_id = next(self._ids)
        if not self._send("call.requested", {"requestId": request_id, "stream": False, **PROBE_REQUEST}):
            return None
        answer = self._results[request_id] = self._loop.create_future()
        answer.add_done_callback(lambda _: self._results.pop(request_id))
        return answer

    # What the link tells it.

    def on_response(self, type: str, detail: Any) -> None:
        """call.responded, call.completed or call.error."""
        self._burst = 0
        if effects := self._outgoing.on_message(type, detail, self._clock.monotonic()):
            self._apply(effects)
        else:
            self._apply([caller.CallResolved(detail["requestId"], None)])  # if anybody waits for it, that is `settled`

    def on_hub_disconnected(self) -> None:
        """The connection to the hub is gone, and with it every answer that was to come by it."""
        failure = self._link.failure()
        why, again = (str(failure).splitlines()[0], failure.retryable) if failure else ("the connection was lost", True)
        for lost in self._outgoing.on_connection_lost(why, keep=self._routes):
            self._fail(lost.request_id, HubAway(lost.message, retryable=again))
        self._release_round_trips(None)

    # What a direct connection tells it.

    def on_direct_response(self, way: DirectRoute, type: str, detail: Any) -> None:
        """The same over a direct connection, which speaks of what was asked there alone."""
        if self._routes.get(request_id_of(detail, type)) is way:
            self.on_response(type, detail)

    def on_route_lost(self, way: DirectRoute, again: dict[str, Any] | None) -> None:
        """It has ended. What was asked there is asked again by way of the hub, with ``again`` and the requestId, for
        the time that is left; the spoke that was asked knows what it has done of it, and which items have come here.
        ``again`` is None when the hub does not know the word: it would ask anybody."""
        now = self._clock.monotonic()
        asked, way.in_flight = way.in_flight, {}
        most = MAX_RESUMED_STREAM_BYTES // (
            max(way.largest_frame, 1) * max(len(asked.keys() & self._streams.keys()), 1)
        )
        for request_id, (detail, since) in asked.items():
            del self._routes[request_id]
            if request_id not in self._outgoing:
                continue
            stream, left = request_id in self._streams, detail.get("timeoutMs", inf) - (now - since) * 1000
            if again is None or left < 1 or (stream and not way.resumes_streams):
                self._apply(self._outgoing.fail(request_id, "the direct connection to the spoke that answers was lost"))
                continue
            self.resumed_count += 1
            detail = {**detail, "again": {**again, "requestId": request_id}}
            if left < inf:
                detail["timeoutMs"] = int(left)
            if stream:
                detail["credit"] = self._outgoing.reroute_stream(request_id, most)
            why = "there is no hub to ask again by way of"
            try:
                if self._send("call.requested", detail):
                    continue
            except EventTooLarge as error:  # with what was added
                why = str(error)
            self._apply(self._outgoing.fail(request_id, f"the direct connection was lost, and {why}"))
        self._release_round_trips(way)

    # Inside.

    def _release_round_trips(self, way: DirectRoute | None) -> None:
        """What is still open of a connection that is gone, when all calls have been seen to, is `settled`."""
        for request_id in [one for one in self._results if self._routes.get(one) is way]:
            self._apply([caller.CallResolved(request_id, None)])

    def _start(
        self,
        request_id: str,
        operation: str,
        input: Any,
        timeout: float | None,
        *,
        parent: RunningHandler | None,
        everyone: bool = False,
        stream: bool = False,
        window: int = 256,
        route: DirectRoute | None = None,
    ) -> None:
        now = self._clock.monotonic()
        detail = self._outgoing.start(
            request_id,
            operation,
            input,
            now,
            timeout,
            parent=None if parent is None else parent.hub_request_id,
            all=everyone,
            stream=stream,
            window=window,
            exact_deadline=route is not None and route.report is not None,
        )
        self.started_count += 1
        sent = False
        try:
            if route is not None and route.send_request(detail):
                self._routes[request_id] = route
                route.in_flight[request_id] = (detail, now)
                self.direct_count += 1
                sent = True
            else:
                sent = self._send("call.requested", detail)
        finally:
            if not sent:
                self._outgoing.abort(request_id, "not sent")
        if not sent:
            if isinstance(failure := self._link.failure(), Closed):
                raise failure
            if failure is not None:
                why = f"there is no connection to the hub: {failure}"
                raise HubAway(f"{operation} was not asked, {why}", retryable=failure.retryable)
            raise ExecutionFailed(f"{operation} was not asked: the queue to the hub is full", retryable=True)
        if parent is not None and (route is not None or parent.hub_request_id is None):
            parent.children[request_id] = self._abort_child
        if self._outgoing.last_deadline < self._alarm.due:
            self._alarm.set(self._outgoing.next_deadline())
        self._burst += 1
        if self._burst == MAX_BURST:
            self._burst = 0
            push()

    def _abort(self, request_id: str) -> None:
        self._apply(self._outgoing.abort(request_id, "the caller stopped waiting"))

    def _abort_child(self, request_id: str) -> None:
        self._abort(request_id)
        self._fail(request_id, call_error("ABORTED", "the parent call was aborted"))

    def _end_direct_call(self, request_id: str, answer: asyncio.Future[Any] | None = None) -> None:
        """A call that did not go to the hub has ended, unless it has gone there since."""
        if (way := self._routes.pop(request_id, None)) is None:
            return
        detail, since = way.in_flight.pop(request_id)
        if way.report is not None and answer is not None:
            code = getattr(answer.exception(), "code", "OK") if answer.done() and not answer.cancelled() else "ABORTED"
            way.report(request_id, detail["operationId"], code, self._clock.monotonic() - since)

    def _apply(self, effects: Iterable[caller.Effect]) -> None:
        for effect in effects:
            if type(effect) is caller.CallResolved:  # no `match`: a class pattern costs as much as four functions
                if (future := self._results.get(effect.request_id)) is not None and not future.done():
                    future.set_result(effect.output)
            elif type(effect) is caller.StreamItem and (stream := self._streams.get(effect.request_id)) is not None:
                stream.items.append(effect)
                stream.wake()
            elif type(effect) is caller.StreamFinished and (stream := self._streams.get(effect.request_id)) is not None:
                stream.done = effect
                stream.wake()
            elif type(effect) is caller.CallFailed:
                self._fail(effect.request_id, call_error(effect.code, effect.message, effect.details))
            elif type(effect) is caller.Send:
                way = self._routes.get(effect.detail["requestId"])
                (self._control if way is None else way.control)(effect.type, effect.detail)

    def _fail(self, request_id: str, error: CallError) -> None:
        future = self._results.get(request_id)
        if future is not None and not future.done():
            future.set_exception(error)
        elif (stream := self._streams.get(request_id)) is not None:
            stream.error = error
            stream.wake()

    def _tick(self) -> None:
        now = self._clock.monotonic()
        self._apply(self._outgoing.tick(now))
        self._alarm.set(self._outgoing.next_deadline())


def _to_answer(operation: str, item: caller.StreamItem, result: Any) -> Answer:
    node_id, name = item.sender or ("", None)
    if item.error is not None:
        return Answer(node_id, name, error=call_error(*item.error))
    try:
        return Answer(node_id, name, _convert_output(operation, item.output, result))
    except ValidationFailed as error:
        return Answer(node_id, name, item.output, error)


def _convert_output(operation: str, output: Any, result: Any) -> Any:
    """An answer as the type that its caller wants."""
    try:
        return output if result is None else convert_to(result, output)
    except ValueError as error:
        raise ValidationFailed(f"{operation} has answered, but {error}") from None
