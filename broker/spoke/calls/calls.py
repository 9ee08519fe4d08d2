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

from broker.runtime.clock import Alarm
from broker.errors import (
    CallError,
    Closed,
    EventTooLarge,
    ExecutionFailed,
    HubAway,
    ValidationFailed,
    call_error,
)
from broker.runtime.loop import push
from broker.runtime.owner_loop import OwnerLoop
from broker.protocol.calls import caller
from broker.protocol.codec import request_id_of
from broker.protocol.values import fit
from broker.spoke.calls.answers import Running
from broker.spoke.link.link import Link
from broker.spoke.part import Part, Welcome

__all__ = ["Answer", "Calls", "Missing", "Report", "RollCall", "Way"]

MOVED_BYTES: Final = 4_194_304
"""Of items on their way at a time, of all streams that go on by way of the hub: half of what a hub queues for one
connection. A direct connection makes a stream wait when it is full, a hub ends it."""

BURST: Final = 32
"""Calls that are sent without waiting for the loop's turn to end. Else all that a program has in flight travel as one
batch, and of caller, hub and answering spoke only one works at a time."""

QUESTION: Final = {"operationId": "hub.topics", "input": {"limit": 1}}
"""For who wants to know whether the hub answers. Any answer will do, a refusal too: a hub that knows only the
specification does not have it."""

Report = Callable[[str, str, str, float], None]
"""Is told requestId, operation, code and seconds of a call that has ended."""


class Way(Protocol):
    """A connection with the spoke that is asked, beside the hub's (direct/connection.py)."""

    asked: dict[str, tuple[dict[str, Any], float]]
    """Calls that went this way and have not ended: the call.requested, and when."""
    streams_again: bool
    """Whether a stream can be asked for again by way of the hub."""
    largest: int
    """Bytes of the largest message that has come this way."""
    report: Report | None
    """Of a shortcut, where this side does what the hub would: it counts calls, and keeps their deadlines."""

    def ask(self, detail: dict[str, Any]) -> bool:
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


class _Stream:
    """Items of one call on their way to the program. Bounded by the call's window."""

    __slots__ = ("done", "error", "items", "waiter")

    def __init__(self) -> None:
        self.items: deque[caller.Item] = deque()
        self.done: caller.Finished | None = None
        self.error: CallError | None = None
        self.waiter: asyncio.Future[None] | None = None

    def wake(self) -> None:
        if self.waiter is not None and not self.waiter.done():
            self.waiter.set_result(None)


class Calls(Part):
    """All calls in flight of one spoke."""

    def __init__(self, link: Link, owner: OwnerLoop) -> None:
        self._owner = owner
        self._link, self._send, self._control, self._clock = link, link.send, link.control, link.clock
        self.controls = {
            type: partial(self.receive, type) for type in ("call.responded", "call.completed", "call.error")
        }
        self._loop: asyncio.AbstractEventLoop
        """Set by each first word of a hub: nothing is under way before. To ask for it is a system call up to 3.11."""
        self._caller = caller.Caller()
        self._results: dict[str, asyncio.Future[Any]] = {}
        self._streams: dict[str, _Stream] = {}
        self._ways: dict[str, Way] = {}
        """Of calls that did not go to the hub."""
        self._ids = map(f"{link.chance.randbytes(4).hex()}-{{}}".format, count(1))
        self.asked = 0
        """Calls, streams and roll-calls so far."""
        self._burst = 0
        """Calls since the last answer or push."""
        self._alarm = Alarm(link.clock, self._tick)
        """For local deadlines. They are late by design: the hub's TIMEOUT normally comes first."""
        self.rolls = True
        """Whether the hub knows roll-calls."""
        self.direct = self.again = 0
        """Calls that went another way than the hub's, and those of them that had to be asked again."""

    def hub_up(self, hub: Welcome) -> None:
        self.rolls = "call.all" in hub.said.capabilities
        self._loop = asyncio.get_running_loop()

    async def call(
        self,
        operation: str,
        input: Any,
        *,
        timeout: float,
        parent: Running | None,
        way: Way | None = None,
        result: Any = None,
    ) -> Any:
        """``result``: the type that its answer is read as."""
        request_id = next(self._ids)
        self._start(request_id, operation, input, timeout, parent=parent, way=way)
        future: asyncio.Future[Any] = asyncio.Future(loop=self._loop)
        self._results[request_id] = future
        try:
            return await future if result is None else _read(operation, await future, result)
        finally:
            self._results.pop(request_id, None)
            if future.cancelled() or not future.done():
                self._give_up(request_id)
            if parent is not None:
                parent.children.pop(request_id, None)
            if way is not None:
                self._leave(request_id, future)

    async def stream(
        self,
        operation: str,
        input: Any,
        *,
        timeout: float | None,
        window: int,
        parent: Running | None,
        find_way: Callable[[], Way | None],
        result: Any = None,
    ) -> AsyncGenerator[Any, None]:
        """Yield the outputs of a stream. Only its first read shows on which event loop it is used."""
        if self._owner.is_foreign():
            same = self.stream(
                operation, input, timeout=timeout, window=window, parent=parent, find_way=find_way, result=result
            )
            async with aclosing(self._owner.iterate(same)) as outputs:
                async for output in outputs:
                    yield output
            return
        way = find_way()
        async with aclosing(self._items(operation, input, timeout, window, parent, everyone=False, way=way)) as items:
            async for item in items:
                if isinstance(item, caller.Item):
                    yield _read(operation, item.output, result)

    async def roll_call(
        self, operation: str, input: Any, *, timeout: float, parent: Running | None, result: Any = None
    ) -> RollCall:
        roll = RollCall()
        async with aclosing(self._items(operation, input, timeout, 1, parent, everyone=True)) as items:
            async for item in items:
                if isinstance(item, caller.Item):
                    roll.answers.append(_answer(operation, item, result))
                else:
                    roll.missing = [Missing(peer.node_id, peer.name) for peer in item.missing]
        return roll

    async def _items(
        self,
        operation: str,
        input: Any,
        timeout: float | None,
        window: int,
        parent: Running | None,
        *,
        everyone: bool,
        way: Way | None = None,
    ) -> AsyncGenerator[caller.Item | caller.Finished, None]:
        request_id = next(self._ids)
        stream = self._streams[request_id] = _Stream()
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
                way=way,
            )
            while True:
                while stream.items:
                    yield stream.items.popleft()
                    self._apply(self._caller.consumed(request_id))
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
                self._give_up(request_id)
            if parent is not None:
                parent.children.pop(request_id, None)
            if way is not None:
                self._leave(request_id)

    async def settled(self, way: Way | None = None) -> None:
        """Returns when the hub has all that was sent to it before, and all that it sent until then is here: messages
        keep their order. Or when it is gone. The same of another ``way``. The question is none of the program's calls,
        which may be as many as there may be."""
        request_id = next(self._ids)
        answer = self._results[request_id] = self._loop.create_future()
        if way is not None:
            self._ways[request_id] = way
        try:
            control = self._control if way is None else way.control
            control("call.requested", {"requestId": request_id, "stream": False, **QUESTION})
            await answer
        finally:
            del self._results[request_id]
            self._ways.pop(request_id, None)

    def probe(self) -> asyncio.Future[Any] | None:
        """The same question to the hub, which does not wait for room: None if there is none."""
        request_id = next(self._ids)
        if not self._send("call.requested", {"requestId": request_id, "stream": False, **QUESTION}):
            return None
        answer = self._results[request_id] = self._loop.create_future()
        answer.add_done_callback(lambda _: self._results.pop(request_id))
        return answer

    # What the link tells it.

    def receive(self, type: str, detail: Any) -> None:
        """call.responded, call.completed or call.error."""
        self._burst = 0
        if effects := self._caller.on(type, detail, self._clock.monotonic()):
            self._apply(effects)
        else:
            self._apply([caller.Resolved(detail["requestId"], None)])  # if anybody waits for it, that is `settled`

    def hub_down(self) -> None:
        """The connection to the hub is gone, and with it every answer that was to come by it."""
        failure = self._link.failure()
        why, again = (str(failure).splitlines()[0], failure.retryable) if failure else ("the connection was lost", True)
        for lost in self._caller.lost(why, spared=self._ways):
            self._fail(lost.request_id, HubAway(lost.message, retryable=again))
        self._settle(None)

    # What a direct connection tells it.

    def receive_from(self, way: Way, type: str, detail: Any) -> None:
        """The same over a direct connection, which speaks of what was asked there alone."""
        if self._ways.get(request_id_of(detail, type)) is way:
            self.receive(type, detail)

    def way_lost(self, way: Way, again: dict[str, Any] | None) -> None:
        """It has ended. What was asked there is asked again by way of the hub, with ``again`` and the requestId, for
        the time that is left; the spoke that was asked knows what it has done of it, and which items have come here.
        ``again`` is None when the hub does not know the word: it would ask anybody."""
        now = self._clock.monotonic()
        asked, way.asked = way.asked, {}
        most = MOVED_BYTES // (max(way.largest, 1) * max(len(asked.keys() & self._streams.keys()), 1))
        for request_id, (detail, since) in asked.items():
            del self._ways[request_id]
            if request_id not in self._caller:
                continue
            stream, left = request_id in self._streams, detail.get("timeoutMs", inf) - (now - since) * 1000
            if again is None or left < 1 or (stream and not way.streams_again):
                self._apply(self._caller.fail(request_id, "the direct connection to the spoke that answers was lost"))
                continue
            self.again += 1
            detail = {**detail, "again": {**again, "requestId": request_id}}
            if left < inf:
                detail["timeoutMs"] = int(left)
            if stream:
                detail["credit"] = self._caller.moved(request_id, most)
            why = "there is no hub to ask again by way of"
            try:
                if self._send("call.requested", detail):
                    continue
            except EventTooLarge as error:  # with what was added
                why = str(error)
            self._apply(self._caller.fail(request_id, f"the direct connection was lost, and {why}"))
        self._settle(way)

    # Inside.

    def _settle(self, way: Way | None) -> None:
        """What is still open of a connection that is gone, when all calls have been seen to, is `settled`."""
        for request_id in [one for one in self._results if self._ways.get(one) is way]:
            self._apply([caller.Resolved(request_id, None)])

    def _start(
        self,
        request_id: str,
        operation: str,
        input: Any,
        timeout: float | None,
        *,
        parent: Running | None,
        everyone: bool = False,
        stream: bool = False,
        window: int = 256,
        way: Way | None = None,
    ) -> None:
        now = self._clock.monotonic()
        detail = self._caller.start(
            request_id,
            operation,
            input,
            now,
            timeout,
            parent=None if parent is None else parent.at_hub,
            all=everyone,
            stream=stream,
            window=window,
            sharp=way is not None and way.report is not None,
        )
        self.asked += 1
        sent = False
        try:
            if way is not None and way.ask(detail):
                self._ways[request_id] = way
                way.asked[request_id] = (detail, now)
                self.direct += 1
                sent = True
            else:
                sent = self._send("call.requested", detail)
        finally:
            if not sent:
                self._caller.give_up(request_id, "not sent")
        if not sent:
            if isinstance(failure := self._link.failure(), Closed):
                raise failure
            if failure is not None:
                why = f"there is no connection to the hub: {failure}"
                raise HubAway(f"{operation} was not asked, {why}", retryable=failure.retryable)
            raise ExecutionFailed(f"{operation} was not asked: the queue to the hub is full", retryable=True)
        if parent is not None and (way is not None or parent.at_hub is None):
            parent.children[request_id] = self._orphaned
        if self._caller.last_deadline < self._alarm.due:
            self._alarm.set(self._caller.next_deadline())
        self._burst += 1
        if self._burst == BURST:
            self._burst = 0
            push()

    def _give_up(self, request_id: str) -> None:
        self._apply(self._caller.give_up(request_id, "the caller stopped waiting"))

    def _orphaned(self, request_id: str) -> None:
        self._give_up(request_id)
        self._fail(request_id, call_error("ABORTED", "the parent call was aborted"))

    def _leave(self, request_id: str, answer: asyncio.Future[Any] | None = None) -> None:
        """A call that did not go to the hub has ended, unless it has gone there since."""
        if (way := self._ways.pop(request_id, None)) is None:
            return
        detail, since = way.asked.pop(request_id)
        if way.report is not None and answer is not None:
            code = getattr(answer.exception(), "code", "OK") if answer.done() and not answer.cancelled() else "ABORTED"
            way.report(request_id, detail["operationId"], code, self._clock.monotonic() - since)

    def _apply(self, effects: Iterable[caller.Effect]) -> None:
        for effect in effects:
            if type(effect) is caller.Resolved:  # no `match`: a class pattern costs as much as four functions
                if (future := self._results.get(effect.request_id)) is not None and not future.done():
                    future.set_result(effect.output)
            elif type(effect) is caller.Item and (stream := self._streams.get(effect.request_id)) is not None:
                stream.items.append(effect)
                stream.wake()
            elif type(effect) is caller.Finished and (stream := self._streams.get(effect.request_id)) is not None:
                stream.done = effect
                stream.wake()
            elif type(effect) is caller.Failed:
                self._fail(effect.request_id, call_error(effect.code, effect.message, effect.details))
            elif type(effect) is caller.Send:
                way = self._ways.get(effect.detail["requestId"])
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
        self._apply(self._caller.tick(now))
        self._alarm.set(self._caller.next_deadline())


def _answer(operation: str, item: caller.Item, result: Any) -> Answer:
    node_id, name = item.sender or ("", None)
    if item.error is not None:
        return Answer(node_id, name, error=call_error(*item.error))
    try:
        return Answer(node_id, name, _read(operation, item.output, result))
    except ValidationFailed as error:
        return Answer(node_id, name, item.output, error)


def _read(operation: str, output: Any, result: Any) -> Any:
    """An answer as the type that its caller wants."""
    try:
        return output if result is None else fit(result, output)
    except ValueError as error:
        raise ValidationFailed(f"{operation} has answered, but {error}") from None
