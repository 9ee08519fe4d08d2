"""The calling side of RPC in a spoke: futures and async streams on top of protocol/calls/caller.py.

When the program stops waiting for a call, the call is aborted, and so are the calls that it caused. A call goes through
the hub or over a direct connection to its provider (a `DirectRoute`, chosen in spoke/direct). If that connection ends,
its calls and streams are resumed once, through the hub.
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
from broker.protocol.wire import PROBE_REQUEST
from broker.runtime.clock import Alarm
from broker.runtime.loop import batch_writes, push
from broker.runtime.owner_loop import OwnerLoop
from broker.runtime.user_types import convert_to
from broker.spoke.calls.server import RunningHandler
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.link.link import Link
from broker.spoke.plain_hub import unsupported

__all__ = ["Answer", "CallClient", "CallReporter", "DirectRoute", "Missing", "RollCall"]

MAX_RESUMED_STREAM_BYTES: Final = 4_194_304
"""Maximum bytes in flight for all streaming calls that move to the hub after one direct connection is lost.

This is half of the hub's send queue for one connection. The hub ends a stream if that queue fills up, whereas a direct
connection only pauses it.
"""

MAX_BURST: Final = 32
"""The number of consecutive RPC calls after which their queued requests are sent without waiting for the end of the
event loop iteration. Otherwise all concurrent calls travel as one batch, and only one of caller, hub and provider works
at a time."""

CallReporter = Callable[[str, str, str, float], None]
"""A callback that receives the request id, operation, result code and duration in seconds of a finished call."""


class DirectRoute(Protocol):
    """A direct connection to a provider, on which calls bypass the hub. `DirectLink` implements it."""

    in_flight: dict[str, tuple[dict[str, Any], float]]
    """The unfinished calls on this direct connection, by request id: the ``call.requested`` payload and the time it was
    sent."""
    largest_frame: int
    """The size in bytes of the largest frame received on this direct connection."""
    report: CallReporter | None
    """The callback that records each finished call for the hub; None unless this direct connection was set up
    automatically. On such a connection the caller counts calls and enforces deadlines in place of the hub."""

    def send_request(self, detail: dict[str, Any]) -> bool:
        """Send an RPC request on this direct connection, or return False if the call must go through the hub. Raises as
        `Link.send` does."""

    def control(self, type: str, detail: Any) -> None:
        """Send a control message, such as a call's abort or flow-control credit, on this direct connection, queueing it
        if the connection is full."""


@dataclass(frozen=True, slots=True)
class Answer:
    """One spoke's response to a scatter-gather call (`Spoke.roll_call`).

    ``node_id`` and ``name`` identify the spoke. ``output`` is its result, and ``error`` is set if the call failed there
    or the output did not match the requested ``result`` type.
    """

    node_id: str
    name: str | None
    output: Any = None
    error: CallError | None = None


@dataclass(frozen=True, slots=True)
class Missing:
    """A spoke that received a scatter-gather call (`Spoke.roll_call`) but disconnected or did not respond in time."""

    node_id: str
    name: str | None


@dataclass(slots=True)
class RollCall:
    """The result of a scatter-gather call (`Spoke.roll_call`): the ``answers`` in order of arrival, and the ``missing``
    spokes."""

    answers: list[Answer] = field(default_factory=list)
    missing: list[Missing] = field(default_factory=list)


class _StreamBuffer:
    """The received items of one streaming call that the program has not read yet. The call's flow-control window bounds
    their number."""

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
    """The spoke component that makes calls, streams and scatter-gather calls, and delivers their responses."""

    def __init__(self, link: Link, owner: OwnerLoop) -> None:
        self._owner = owner
        self._link = link
        self._send = link.send
        self._control = link.control
        self._clock = link.clock
        self.controls = {
            type: partial(self.on_response, type) for type in ("call.responded", "call.completed", "call.error")
        }
        self._loop: asyncio.AbstractEventLoop
        """The event loop, cached on each connect because looking it up costs a system call up to Python 3.11. No call
        can start earlier."""
        self._outgoing = caller.OutgoingCalls()
        self._results: dict[str, asyncio.Future[Any]] = {}
        self._streams: dict[str, _StreamBuffer] = {}
        self._routes: dict[str, DirectRoute] = {}
        """The direct connection of each call that bypasses the hub, by request id."""
        self._ids = map(f"{link.rng.randbytes(4).hex()}-{{}}".format, count(1))
        self.before_call: Callable[[str], None] | None = None
        """A function that receives the operation of each call, before its request is sent."""
        self.started_count = 0
        """The number of calls, streams and scatter-gather calls started so far."""
        self._burst = 0
        """The number of calls started in a row, without a response arriving or the queued requests being sent. At
        `MAX_BURST` the requests are sent immediately."""
        self._alarm = Alarm(link.clock, self._tick)
        """The timer that fails outgoing calls which have had no response in time. It fires after a call's timeout by
        design, so that the hub's TIMEOUT error normally arrives first."""
        self.direct_count = self.resumed_count = 0
        """The number of calls sent on direct connections, bypassing the hub. ``resumed_count`` counts those that were
        then resumed through the hub."""

    def on_hub_connected(self, hub: ConnectedHub) -> None:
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
        headers: dict[str, str] | None = None,
        to: str | None = None,
    ) -> Any:
        """Call an operation, over the direct connection ``route`` if given, and return its output, converted to the
        type ``result`` unless that is None. A call with ``to`` must have no ``route``."""
        request_id = next(self._ids)
        self._start(operation, input, timeout, request_id, parent=parent, route=route, headers=headers, to=to)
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
            del future  # or an error, its traceback and this frame form a reference cycle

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
        headers: dict[str, str] | None = None,
        to: str | None = None,
    ) -> AsyncGenerator[Any, None]:
        """Call a streaming operation and yield its outputs.

        The stream may be read on another event loop than the spoke's. That case is detected here, because the reader's
        loop is unknown until the first read.
        """
        if self._owner.is_foreign():
            same = self.stream(
                operation,
                input,
                timeout=timeout,
                window=window,
                parent=parent,
                find_route=find_route,
                result=result,
                headers=headers,
                to=to,
            )
            async with aclosing(self._owner.iterate(same)) as outputs:
                async for output in outputs:
                    yield output
            return
        route = find_route() if to is None else None
        start = partial(self._start, operation, input, timeout, stream=True, window=window, headers=headers, to=to)
        async with aclosing(self._items(start, parent, route)) as items:
            async for item in items:
                if isinstance(item, caller.StreamItem):
                    yield _convert_output(operation, item.output, result)

    async def roll_call(
        self,
        operation: str,
        input: Any,
        *,
        timeout: float,
        parent: RunningHandler | None,
        result: Any = None,
        headers: dict[str, str] | None = None,
    ) -> RollCall:
        roll = RollCall()
        start = partial(self._start, operation, input, timeout, scatter=True, window=1, headers=headers)
        async with aclosing(self._items(start, parent, None)) as items:
            async for item in items:
                if isinstance(item, caller.StreamItem):
                    roll.answers.append(_to_answer(operation, item, result))
                else:
                    roll.missing = [Missing(peer.node_id, peer.name) for peer in item.missing]
        return roll

    async def _items(
        self, start: Callable[..., None], parent: RunningHandler | None, route: DirectRoute | None
    ) -> AsyncGenerator[caller.StreamItem | caller.StreamFinished, None]:
        """Yield the items of a call, and then its end. ``start`` is `_start` with the request's arguments bound."""
        request_id = next(self._ids)
        stream = self._streams[request_id] = _StreamBuffer()
        try:
            start(request_id, parent=parent, route=route)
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
            del stream  # as in `call`

    async def round_trip(self, route: DirectRoute | None = None) -> None:
        """Send a probe request to the hub, or over the direct connection ``route``, and wait for its reply or for the
        end of that connection.

        Messages keep their order, so afterwards each side has everything that the other sent before. The probe does not
        count towards the limit of calls in flight, which the program may have reached.
        """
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

    def probe(self, padding: str) -> asyncio.Future[Any] | None:
        """Send the hub a probe request and return a future for its reply, or None if it cannot be sent now. The hub
        ignores ``padding``."""
        request_id = next(self._ids)
        request = {"requestId": request_id, "stream": False, "padding": padding, **PROBE_REQUEST}
        if not self._send("call.requested", request):
            return None
        answer = self._results[request_id] = self._loop.create_future()
        answer.add_done_callback(lambda _: self._results.pop(request_id))
        return answer

    # Events of the hub connection.

    def on_response(self, type: str, detail: Any) -> None:
        """Pass a response message (``call.responded``, ``call.completed`` or ``call.error``) to the outgoing call that
        waits for it."""
        self._burst = 0
        if effects := self._outgoing.on_message(type, detail, self._clock.monotonic()):
            self._apply(effects)
        else:
            self._apply([caller.CallResolved(detail["requestId"], None)])  # not a call: it may be the reply to a probe

    def on_hub_disconnected(self) -> None:
        """Fail with HubAway every call whose response was to come through the hub."""
        failure = self._link.failure()
        reason, retryable = (
            (str(failure).splitlines()[0], failure.retryable) if failure else ("the connection was lost", True)
        )
        for lost in self._outgoing.on_connection_lost(reason, keep={*self._routes, *self._link.moved_calls}):
            self._fail(lost.request_id, HubAway(lost.message, retryable=retryable))
        self._release_round_trips(None)
        self._alarm.cancel()  # the deadline of a finished call would keep a closed spoke in memory
        self._alarm.set(self._outgoing.next_deadline())

    def open_requests(self) -> list[str]:
        """Return the request ids of the calls and probes that need the connection to the hub.

        They include single calls on direct connections, since their provider may cancel them when the caller leaves the
        hub.
        """
        return [*self._results, *(one for one in self._streams if one in self._outgoing and one not in self._routes)]

    def fail_moved(self, request_ids: Iterable[str], reason: str) -> None:
        """Fail with HubAway the calls that were to finish at a hub that the spoke has left."""
        for request_id in request_ids:
            if request_id not in self._routes:
                for lost in self._outgoing.fail(request_id, reason):
                    self._fail(request_id, HubAway(lost.message, retryable=True))
                self._apply([caller.CallResolved(request_id, None)])  # it may be a probe

    # Events of direct connections.

    def on_direct_response(self, route: DirectRoute, type: str, detail: Any) -> None:
        """Handle an RPC response that arrived on a direct connection, ignoring it unless its call was sent on that
        connection."""
        if self._routes.get(request_id := request_id_of(detail, type)) is not route:
            return
        if type == "call.responded" and self._outgoing.resolve(request_id):  # the usual case, without effect objects
            self._burst = 0
            if (future := self._results.get(request_id)) is not None and not future.done():
                future.set_result(detail.get("output"))
        else:
            self.on_response(type, detail)

    def on_route_lost(self, route: DirectRoute, again: dict[str, Any] | None) -> None:
        """Resume the calls of a lost direct connection through the hub, each with its remaining timeout.

        ``again`` identifies the connection and the responses received, so that the provider can tell what is missing.
        It is None if the hub does not support resuming and might pick another provider; the calls then fail.
        """
        now = self._clock.monotonic()
        in_flight = route.in_flight
        route.in_flight = {}
        max_credit = MAX_RESUMED_STREAM_BYTES // (
            max(route.largest_frame, 1) * max(len(in_flight.keys() & self._streams.keys()), 1)
        )
        for request_id, (detail, since) in in_flight.items():
            del self._routes[request_id]
            if request_id not in self._outgoing:
                continue
            stream = request_id in self._streams
            left = detail.get("timeoutMs", inf) - (now - since) * 1000
            if again is None or left < 1:
                self._apply(self._outgoing.fail(request_id, "the direct connection to the spoke that answers was lost"))
                continue
            self.resumed_count += 1
            detail = {**detail, "again": {**again, "requestId": request_id}}
            if left < inf:
                detail["timeoutMs"] = int(left)
            if stream:
                detail["credit"] = self._outgoing.reroute_stream(request_id, max_credit)
            reason = "there is no hub through which to resume the call"
            try:
                if self._send("call.requested", detail):
                    continue
            except EventTooLarge as error:  # the resume fields made the request too large
                reason = str(error)
            self._apply(self._outgoing.fail(request_id, f"the direct connection was lost, and {reason}"))
        self._release_round_trips(route)

    # Starting and ending calls.

    def _release_round_trips(self, route: DirectRoute | None) -> None:
        """Wake the tasks that wait for the reply to a probe request (`round_trip`) on a connection that was lost.

        ``route`` is a direct connection, or None for the hub. Call this after that connection's calls have been failed
        or resumed.
        """
        for request_id in [one for one in self._results if self._routes.get(one) is route]:
            if route is not None or request_id not in self._link.moved_calls:
                self._apply([caller.CallResolved(request_id, None)])

    def _start(
        self,
        operation: str,
        input: Any,
        timeout: float | None,
        request_id: str,
        *,
        parent: RunningHandler | None,
        scatter: bool = False,
        stream: bool = False,
        window: int = 256,
        route: DirectRoute | None = None,
        headers: dict[str, str] | None = None,
        to: str | None = None,
    ) -> None:
        if self.before_call is not None:
            self.before_call(operation)
        # This holds on direct connections too, because any call may have to be resumed through the hub.
        if headers and self._link.hub_is_plain:
            raise ExecutionFailed(f"{operation} was not sent: {unsupported('headers')}")
        # Checked for the connection that gets the request: a plain hub would give it to any provider.
        if to is not None and self._link.up and self._link.hub_is_plain:
            raise ExecutionFailed(f"{operation} was not sent to {to!r}: {unsupported('calls to one spoke')}")
        now = self._clock.monotonic()
        detail = self._outgoing.start(
            request_id,
            operation,
            input,
            now,
            timeout,
            parent=None if parent is None else parent.hub_request_id,
            all=scatter,
            stream=stream,
            window=window,
            exact_deadline=route is not None and route.report is not None,
        )
        if headers:
            detail["headers"] = headers
        if to is not None:
            detail["target"] = to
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
                reason = f"there is no connection to the hub: {failure}"
                raise HubAway(f"{operation} was not sent, {reason}", retryable=failure.retryable)
            raise ExecutionFailed(
                f"{operation} was not sent: the queue to the hub is full, or the connection is closing", retryable=True
            )
        if parent is not None and (
            route is not None or parent.hub_request_id is None or parent.hub_request_id in self._link.moved_calls
        ):
            parent.children[request_id] = self._abort_child
        if self._outgoing.last_deadline < self._alarm.due:
            self._alarm.set(self._outgoing.next_deadline())
        self._burst += 1
        if self._burst == 2:
            batch_writes(self._loop)
        elif self._burst == MAX_BURST:
            self._burst = 0
            push()

    def _abort(self, request_id: str) -> None:
        self._apply(self._outgoing.abort(request_id, "the caller stopped waiting"))

    def _abort_child(self, request_id: str) -> None:
        self._abort(request_id)
        self._fail(request_id, call_error("ABORTED", "the parent call was aborted"))

    def _end_direct_call(self, request_id: str, answer: asyncio.Future[Any] | None = None) -> None:
        """Remove a finished call from its direct connection, and record it for the hub if that connection was set up
        automatically. Do nothing if the call has moved to the hub."""
        if (route := self._routes.pop(request_id, None)) is None:
            return
        detail, since = route.in_flight.pop(request_id)
        if route.report is not None and answer is not None:
            code = getattr(answer.exception(), "code", "OK") if answer.done() and not answer.cancelled() else "ABORTED"
            route.report(request_id, detail["operationId"], code, self._clock.monotonic() - since)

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
                route = self._routes.get(effect.detail["requestId"])
                (self._control if route is None else route.control)(effect.type, effect.detail)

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
    """Convert a call's output to the type ``result``, unless that is None. Raise ValidationFailed if it
    does not match."""
    try:
        return output if result is None else convert_to(result, output)
    except ValueError as error:
        raise ValidationFailed(f"{operation} returned an output, but {error}") from None
