"""The operations that the hub itself offers; parts add theirs.

In the call table the hub is a peer like any other, so these are called, listed and balanced like a spoke's. Not here:
what they list (listings.py), administration (administration.py) and introductions (introductions.py).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from broker.errors import CallError
from broker.hub.calls.messages import CallRouter
from broker.hub.component import Scheduler
from broker.protocol.calls.table import HUB
from broker.protocol.registration import Kind, Operation, Registration
from broker.runtime.clock import Clock

__all__ = ["Handler", "HubOperations", "HubStream"]

log = logging.getLogger("broker.hub")

Handler = Callable[[Any, str], Any]
"""From the input and the caller's NodeId to the output. A CallError it raises is the answer. An answer that is not
there at once is a ``concurrent.futures.Future``, which is given its result or its error on the hub's loop.
An operation of the kind ``subscription`` returns a :class:`Stream`."""


class HubStream:
    """Items for one caller, given while it is ``open`` and has ``credit``. ``changed`` is told when the caller has
    changed either."""

    respond: Callable[[Callable[[], Any]], None]

    def __init__(self, on_change: Callable[[], None]) -> None:
        self.on_change, self.is_open, self.credit = on_change, True, 0

    def send(self, output: Any) -> None:
        self.credit -= 1
        self.respond(lambda: output)

    def fail(self, error: CallError) -> None:
        def failing() -> None:
            raise error

        self.respond(failing)


class HubOperations:
    """The hub as a peer of its own call table."""

    def __init__(self, node_id: str, calls: CallRouter, agenda: Scheduler, clock: Clock) -> None:
        self._node_id, self._calls, self._agenda, self._clock = node_id, calls, agenda, clock
        self._handlers: dict[str, Handler] = {}
        self._operations: list[Operation] = []
        self.streams: dict[str, HubStream] = {}
        """Those that are open, by requestId."""

    def add(
        self,
        id: str,
        description: str,
        handler: Handler,
        *,
        kind: Kind = "query",
        input_schema: dict[str, Any] | None = None,
    ) -> None:
        """One operation more."""
        self._handlers[id] = handler
        self._operations.append(Operation(id=id, kind=kind, description=description, input_schema=input_schema))
        registration = Registration(operations=tuple(self._operations), name="hub")
        self._calls.table.register(HUB, self._node_id, "hub", registration)

    def on_message(self, type: str, detail: dict[str, Any]) -> None:
        """A message of the call table's."""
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
            tell, wire = table.on_error, {"code": error.code, "message": error.message, "details": error.details}
        except Exception:
            log.exception("%s failed", call["operationId"])
            tell, wire = table.on_error, {"code": "EXECUTION_ERROR", "message": "the hub failed; see its log"}
        else:
            if isinstance(output, Future):
                output.add_done_callback(lambda done: self._answer(call, done.result))
                return
            if isinstance(output, HubStream):
                output.credit, output.respond = call["credit"], partial(self._answer, call)
                self.streams[call["requestId"]] = output
                return
            tell, wire = table.on_responded, {"output": output}
        if "code" in wire:
            self._close_stream(call)
        self._calls.perform(tell(HUB, {"requestId": call["requestId"], **wire}, self._clock.monotonic()))
        self._agenda.schedule_flush(self._calls)
