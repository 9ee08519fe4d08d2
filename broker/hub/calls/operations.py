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

from broker.runtime.clock import Clock
from broker.errors import CallError
from broker.hub.calls.messages import CallMessages
from broker.hub.part import Agenda
from broker.protocol.calls.table import HUB
from broker.protocol.registration import Kind, Operation, Registration

__all__ = ["Handler", "HubOperations", "Stream"]

log = logging.getLogger("broker.hub")

Handler = Callable[[Any, str], Any]
"""From the input and the caller's NodeId to the output. A CallError it raises is the answer. An answer that is not
there at once is a ``concurrent.futures.Future``, which is given its result or its error on the hub's loop.
An operation of the kind ``subscription`` returns a :class:`Stream`."""


class Stream:
    """Items for one caller, given while it is ``open`` and has ``credit``. ``changed`` is told when the caller has
    changed either."""

    say: Callable[[Callable[[], Any]], None]

    def __init__(self, changed: Callable[[], None]) -> None:
        self.changed, self.open, self.credit = changed, True, 0

    def give(self, output: Any) -> None:
        self.credit -= 1
        self.say(lambda: output)

    def fail(self, error: CallError) -> None:
        def failing() -> None:
            raise error

        self.say(failing)


class HubOperations:
    """The hub as a peer of its own call table."""

    def __init__(self, node_id: str, calls: CallMessages, agenda: Agenda, clock: Clock) -> None:
        self._node_id, self._calls, self._agenda, self._clock = node_id, calls, agenda, clock
        self._handlers: dict[str, Handler] = {}
        self._operations: list[Operation] = []
        self.streams: dict[str, Stream] = {}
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

    def take(self, type: str, detail: dict[str, Any]) -> None:
        """A message of the call table's."""
        if type == "call.requested":
            handler = self._handlers[detail["operationId"]]
            self._answer(detail, lambda: handler(detail.get("input"), detail["identity"]["id"]))
        elif type == "call.aborted":
            self._end(detail)
        elif type == "call.credit" and (stream := self.streams.get(detail["requestId"])) is not None:
            stream.credit += detail["n"]
            stream.changed()

    def _end(self, call: dict[str, Any]) -> None:
        if (stream := self.streams.pop(call["requestId"], None)) is not None:
            stream.open = False
            stream.changed()

    def _answer(self, call: dict[str, Any], result: Callable[[], Any]) -> None:
        table = self._calls.table
        try:
            output = result()
        except CallError as error:
            tell, wire = table.error, {"code": error.code, "message": error.message, "details": error.details}
        except Exception:
            log.exception("%s failed", call["operationId"])
            tell, wire = table.error, {"code": "EXECUTION_ERROR", "message": "the hub failed; see its log"}
        else:
            if isinstance(output, Future):
                output.add_done_callback(lambda done: self._answer(call, done.result))
                return
            if isinstance(output, Stream):
                output.credit, output.say = call["credit"], partial(self._answer, call)
                self.streams[call["requestId"]] = output
                return
            tell, wire = table.responded, {"output": output}
        if "code" in wire:
            self._end(call)
        self._calls.perform(tell(HUB, {"requestId": call["requestId"], **wire}, self._clock.monotonic()))
        self._agenda.touch(self._calls)
