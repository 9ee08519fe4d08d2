"""The registry of the operations that the hub itself provides; other components add theirs to it.

The hub is an ordinary peer of its call table, so these operations are called and listed like those of a spoke.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from broker.errors import AccessDenied, CallError
from broker.hub.calls.messages import CallRouter
from broker.hub.component import Scheduler
from broker.protocol.calls.table import HUB
from broker.protocol.registration import Kind, Operation, Registration
from broker.runtime.clock import Clock

__all__ = ["Handler", "HubOperations", "HubStream"]

log = logging.getLogger("broker.hub")

Handler = Callable[[Any, str], Any]
"""The function behind a hub operation: it takes the input and the caller's NodeId, and returns the output.

A CallError that it raises is sent to the caller. To reply later, it returns a ``concurrent.futures.Future`` that is
completed on the hub's event loop. An operation of the kind ``subscription`` returns a :class:`HubStream`.
"""


class HubStream:
    """The object through which one of the hub's own RPC operations streams responses to its caller.

    The handler may send while ``is_open`` is true and ``credit`` (how many more responses the caller allows) is
    positive. ``on_change`` is called when the caller adds credit or the stream ends.
    """

    def __init__(self, on_change: Callable[[], None]) -> None:
        self.on_change = on_change
        self.is_open = True
        self.credit = 0

    def start(self, credit: int, respond: Callable[[Callable[[], Any]], None]) -> None:
        """Connect the stream to the call whose handler has returned it."""
        self.credit = credit
        self._respond = respond

    def send(self, output: Any) -> None:
        self.credit -= 1
        self._respond(lambda: output)

    def fail(self, error: CallError) -> None:
        def failing() -> None:
            raise error

        self._respond(failing)


class HubOperations:
    """Registers and runs the RPC operations that the hub itself provides (``hub.*``). The call table sees them as those
    of the peer ``HUB``."""

    def __init__(self, node_id: str, calls: CallRouter, scheduler: Scheduler, clock: Clock) -> None:
        self._node_id = node_id
        self._calls = calls
        self._scheduler = scheduler
        self._clock = clock
        self._handlers: dict[str, Handler] = {}
        self._operations: list[Operation] = []
        self.streams: dict[str, HubStream] = {}
        """The open streams of hub operations, by request id."""

    def add(
        self,
        id: str,
        description: str,
        handler: Handler,
        *,
        kind: Kind = "query",
        input_schema: dict[str, Any] | None = None,
    ) -> None:
        """Register ``handler`` as the hub operation ``id``."""
        self._handlers[id] = handler
        self._operations.append(Operation(id=id, kind=kind, description=description, input_schema=input_schema))
        registration = Registration(operations=tuple(self._operations), name="hub")
        self._calls.table.register(HUB, self._node_id, "hub", registration)

    def on_message(self, type: str, detail: dict[str, Any]) -> None:
        """Handle a ``call.requested``, ``call.aborted`` or ``call.credit`` that the call table sends to the
        hub itself."""
        if type == "call.requested":
            handler = self._handlers[detail["operationId"]]
            self._answer(detail, lambda: handler(detail.get("input"), detail["identity"]["id"]))
        elif type == "call.aborted":
            self._close_stream(detail)
        elif type == "call.credit" and (stream := self.streams.get(detail["requestId"])) is not None:
            stream.credit += detail["n"]
            stream.on_change()

    def _close_stream(self, call: dict[str, Any]) -> None:
        if (stream := self.streams.pop(call["requestId"], None)) is not None:
            stream.is_open = False
            stream.on_change()

    def _answer(self, call: dict[str, Any], result: Callable[[], Any]) -> None:
        table = self._calls.table
        try:
            output = result()
        except CallError as error:
            if isinstance(error, AccessDenied):
                self._calls.record_denial(call["identity"]["id"], call["operationId"])
            report = table.on_error
            wire = {"code": error.code, "message": error.message, "details": error.details}
        except Exception:
            log.exception("%s failed", call["operationId"])
            report = table.on_error
            wire = {"code": "EXECUTION_ERROR", "message": "the hub failed; see its log"}
        else:
            if isinstance(output, Future):
                output.add_done_callback(lambda done: self._answer(call, done.result))
                return
            if isinstance(output, HubStream):
                output.start(call["credit"], partial(self._answer, call))
                self.streams[call["requestId"]] = output
                return
            report = table.on_responded
            wire = {"output": output}
        if "code" in wire:
            self._close_stream(call)
        self._calls.perform(report(HUB, {"requestId": call["requestId"], **wire}, self._clock.monotonic()))
        self._scheduler.schedule_flush(self._calls)
