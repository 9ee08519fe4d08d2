"""The two sides of a simulated spoke's calls, built on the real `OutgoingCalls` and `IncomingCalls` state machines.

`SimCaller` mirrors broker/spoke/calls/client.py, plus an application that reads streams. `SimCallee` mirrors
broker/spoke/calls/server.py, with handlers whose behaviour is given in the call's input. Outputs that exceed the frame
limit are not simulated.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from broker.errors import ExecutionFailed
from broker.protocol.calls import answering, caller
from tests.sim.call_checker import CallChecker, CallRecord
from tests.sim.world import Alarm, Failure, Process

__all__ = ["OPERATIONS", "SimCallee", "SimCaller"]

OPERATIONS = {"echo": "query", "count": "subscription", "relay": "query"}
"""Operations that a spoke may offer, with their kinds. ``relay`` calls ``echo`` on behalf of its caller."""


@dataclass(eq=False)
class Stream:
    items: deque[caller.StreamItem] = field(default_factory=deque)
    window: int = 0
    ended: caller.StreamFinished | None = None
    reading: bool = False


class SimCaller:
    """Makes the calls of one simulated spoke and reports their outcomes to the call checker."""

    def __init__(
        self,
        process: Process,
        node_id: str,
        call_checker: CallChecker,
        send: Callable[[str, Any], bool],
        control: Callable[[str, Any], None],
    ) -> None:
        self._process, self._node_id, self._call_checker = process, node_id, call_checker
        self._send, self._control = send, control
        self._caller = caller.OutgoingCalls()
        self._streams: dict[str, Stream] = {}
        self._count = 0
        self._then: dict[str, Callable[[Any], None]] = {}
        self._pause: dict[str, float] = {}
        self._alarm = Alarm(process, self._tick)

    def start(
        self,
        operation: str,
        input: dict[str, Any],
        *,
        kind: str = "call",
        timeout: float | None = None,
        window: int = 8,
        pause: float = 0.0,
        parent: str | None = None,
        then: Callable[[Any], None] | None = None,
    ) -> str:
        """Start a call and return its id.

        ``pause`` is the time in seconds that the application takes for each stream item. ``then`` is called with the
        output when the call ends, or with None if there is no output.
        """
        self._count += 1
        process = self._process
        id = f"{process.name}-{self._count}"
        limit = caller.DEFAULT_TIMEOUT if timeout is None and kind != "stream" else timeout
        deadline = None if limit is None else process.world.now + (limit + caller.DEADLINE_GRACE) * 1.01 + 0.01
        items = input.get("items", 0)
        self._call_checker.on_start(CallRecord(id, process.name, self._node_id, kind, operation, items, deadline))
        input = {**input, "call": id}
        roll, stream = kind == "roll", kind == "stream"
        if kind != "call":
            self._streams[id] = Stream(window=window if stream else caller.MAX_ROLL_CALL_ANSWERS)
        self._pause[id] = pause
        if then is not None:
            self._then[id] = then
        sent = False
        try:
            now = process.now
            detail = self._caller.start(
                id, operation, input, now, timeout, parent=parent, all=roll, stream=stream, window=window
            )
            sent = self._send("call.requested", detail)
        except ExecutionFailed:
            pass
        if not sent:
            self._caller.abort(id, "not sent")
            self._end(id, "not sent")
        self._alarm.by(self._caller.next_deadline())
        return id

    def give_up(self, id: str) -> None:
        if id in self._caller:
            self._apply(self._caller.abort(id))
            self._end(id, "given up")

    def receive(self, type: str, detail: Any) -> None:
        self._apply(self._caller.on_message(type, detail, self._process.now))

    def on_connection_lost(self) -> None:
        self._apply(self._caller.on_connection_lost())

    def _apply(self, effects: Iterable[caller.Effect]) -> None:
        for effect in effects:
            match effect:
                case caller.CallResolved(id, output):
                    self._end(id, "answered", output)
                case caller.StreamItem(id):
                    self._streams[id].items.append(effect)
                    self._read(id)
                case caller.StreamFinished(id):
                    self._streams[id].ended = effect
                    self._read(id)
                case caller.CallFailed(id, code):
                    self._end(id, code)
                case caller.Send(type, detail):
                    self._control(type, detail)

    def _read(self, id: str) -> None:
        stream = self._streams.get(id)
        if stream is not None and not stream.reading:
            stream.reading = True
            self._process.later(self._pause[id], lambda: self._step(id))

    def _step(self, id: str) -> None:
        """Let the application consume one stream item, or see the end of the stream."""
        stream = self._streams.get(id)
        if stream is None:
            return
        stream.reading = False
        if stream.items:
            item = stream.items.popleft()
            if item.error is None:
                self._call_checker.on_item(id, item.output)
            self._apply(self._caller.on_consumed(id))
            self._read(id)
        elif stream.ended is not None:
            self._end(id, "finished")

    def _end(self, id: str, outcome: str, output: Any = None) -> None:
        self._streams.pop(id, None)
        self._pause.pop(id, None)
        self._call_checker.on_end(id, outcome, output)
        if (then := self._then.pop(id, None)) is not None:
            then(output)

    def _tick(self) -> None:
        self._apply(self._caller.tick(self._process.now))
        self._alarm.by(self._caller.next_deadline())

    @property
    def busy(self) -> str | None:
        return f"{len(self._caller)} calls" if len(self._caller) or self._streams else None

    def check(self) -> None:
        for id, stream in self._streams.items():
            if len(stream.items) > (window := stream.window):
                raise Failure(f"call {id}: {len(stream.items)} items are unread, but the window is {window}")


class SimCallee:
    """Serves calls at one simulated spoke. The input of a call makes its handler work, fail or hang."""

    def __init__(
        self,
        process: Process,
        call_checker: CallChecker,
        calls: SimCaller,
        send: Callable[[str, Any], bool],
        control: Callable[[str, Any], None],
    ) -> None:
        self._process, self._call_checker, self._calls = process, call_checker, calls
        self._send, self._control = send, control
        self._answering = answering.IncomingCalls()
        self._items: dict[str, int] = {}
        """Number of the next item of each running stream."""
        self._inputs: dict[str, Any] = {}
        self._children: dict[str, str] = {}
        self.ended: dict[str, int] = {}

    def receive(self, type: str, detail: Any) -> None:
        self._apply(self._answering.on_message(type, detail, self._process.now))

    def on_connection_lost(self) -> None:
        self._apply(self._answering.on_connection_lost())

    def _apply(self, effects: Iterable[answering.Effect]) -> None:
        for effect in effects:
            match effect:
                case answering.StartCall():
                    self._start(effect)
                case answering.CancelCall(id):
                    self._remove(id)
                    if (child := self._children.pop(id, None)) is not None:
                        self._calls.give_up(child)
                case answering.CreditAdded(id):
                    self._next(id)
                case answering.Send(type, detail):
                    self._control(type, detail)

    def _send_last(self, id: str, effects: list[answering.Effect]) -> None:
        """Send the final message of a call. ``effects`` is empty if the call was cancelled."""
        if effects:
            self._remove(id)
            self._apply(effects)

    def _remove(self, id: str) -> None:
        if self._inputs.pop(id, None) is None:
            raise Failure(f"{self._process.name}: the incoming call {id} ended twice")
        self._items.pop(id, None)

    def _start(self, start: answering.StartCall) -> None:
        id, input = start.request_id, start.input
        if id in self._inputs:
            raise Failure(f"{self._process.name}: the call {id} was started twice")
        self._call_checker.on_handler_run(input["call"], self._process.name, start.identity)
        self._inputs[id] = input
        if start.timeout is not None:
            self._process.later(start.timeout, lambda: self._fail(id, "TIMEOUT"))
        work = lambda: self._work(id, start.operation)  # noqa: E731
        self._process.later(input["work"], work)

    def _work(self, id: str, operation: str) -> None:
        input = self._inputs.get(id)
        if input is None or input.get("hang"):
            return
        if input.get("fail"):
            self._fail(id, "EXECUTION_ERROR")
        elif operation == "count":
            self._items[id] = 0
            self._next(id)
        elif operation == "relay":
            child_input = {"work": input["work"]}
            done: Callable[[Any], None] = lambda output: self._relayed(id, output)  # noqa: E731
            self._children[id] = ""
            child = self._calls.start("echo", child_input, timeout=input.get("timeout"), parent=id, then=done)
            if id in self._children:
                self._children[id] = child
        else:
            self._respond(id)

    def _relayed(self, id: str, output: Any) -> None:
        if self._children.pop(id, None) is not None and id in self._inputs:
            if output is None:
                self._fail(id, "EXECUTION_ERROR")
            else:
                self._respond(id)

    def _respond(self, id: str) -> None:
        output = {"call": self._inputs[id]["call"], "by": self._process.name}
        self._send_last(id, self._answering.respond(id, output))

    def _fail(self, id: str, code: str) -> None:
        self._send_last(id, self._answering.fail(id, code, "it was to fail"))

    def _next(self, id: str) -> None:
        """Send the items of a stream until it ends or runs out of credit."""
        while id in self._items:
            at, input = self._items[id], self._inputs[id]
            if at >= input["items"]:
                self._send_last(id, self._answering.finish(id))
                return
            effects = self._answering.send_item(id, {"call": input["call"], "item": at})
            if effects is None:
                return
            self._items[id] = at + 1
            self._apply(effects)

    @property
    def busy(self) -> str | None:
        return f"{len(self._answering)} calls being answered" if len(self._answering) else None

    def check(self) -> None:
        if len(self._answering) > answering.MAX_RUNNING or set(self._inputs) != set(self._answering._credit):
            raise Failure(
                f"{self._process.name} runs {list(self._inputs)}, but IncomingCalls has {len(self._answering)}"
            )
