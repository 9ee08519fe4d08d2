"""The state machine of a spoke's outgoing calls: builds requests, and turns responses and timeouts into results and
errors.

Its inputs are the program's actions (``start``, ``on_consumed``, ``abort``), the peer's messages (``on_message``) and
time (``tick``).

Invariants:

1. Every started call ends exactly once: with CallResolved, StreamFinished or CallFailed, or by its own ``abort``.
2. A message about an unknown call, such as a late response, is ignored and counted in ``stray``.
3. The hub's TIMEOUT is authoritative. The local deadline is DEADLINE_GRACE later, in case the hub has gone silent.
4. At most ``window + WINDOW_SLACK`` items of a stream wait for the program; a peer that sends more ends the stream.

Futures, queues and request ids are left to spoke/calls/client.py.
"""

from __future__ import annotations

import math
from collections.abc import Container
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple, TypeAlias

from broker.errors import ExecutionFailed
from broker.protocol.codec import MAX_REQUEST_ID, new_tuple, request_id_of
from broker.protocol.registration import MAX_NAME
from broker.protocol.timeouts import Deadlines

__all__ = [
    "CALL_TARGET",
    "CallFailed",
    "CallResolved",
    "Effect",
    "ErrorInfo",
    "OutgoingCalls",
    "Responder",
    "Send",
    "StreamFinished",
    "StreamItem",
    "StrictTimeout",
    "check_target",
]

CALL_TARGET = "call.target"
"""The capability of a hub that gives a call only to the spoke that its ``target`` names."""
MAX_CALLS = 1_024
"""Maximum number of calls that one spoke has in flight, equal to a hub's default limit per caller."""
MAX_ROLL_CALL_ANSWERS = 65_536
"""Maximum number of responses to one scatter-gather call, which is more than the spokes that a hub can hold."""
DEFAULT_TIMEOUT = 30.0
MAX_TIMEOUT = 3_600.0
"""Maximum timeout of a call in seconds. A longer one is reduced to this, by the hub too."""
DEFAULT_WINDOW = 256
MAX_WINDOW = 65_536
"""Maximum flow control window of a streaming call: the most items that may be in flight to one slow caller.

Callers, hubs and callees all reduce a larger window to this.
"""
WINDOW_SLACK = 512
"""Number of items by which a provider may exceed a streaming call's flow control window before the caller ends the
call.

Our hub does so at 256; this covers hubs that do not.
"""
DEADLINE_GRACE = 2.0
"""Seconds past a call's deadline for which the caller waits for the hub's own TIMEOUT error.

The hub's deadline starts when the request arrives, so on a slow link a timely response, or the list of the spokes that
a scatter-gather call has missed, is still in transit at the caller's deadline.
"""
STRICT_GRACE = 0.1
"""The grace of a `StrictTimeout`. It lets the hub's deadline pass before the caller's abort arrives, whatever the
link's latency, so that the hub counts the call as timed out."""
NUMBER_TYPES = (float, int)


class StrictTimeout(float):
    """Seconds after which a caller waits only `STRICT_GRACE` more, because the call holds a thread."""


class CallResolved(NamedTuple):
    """A notice from `OutgoingCalls` that a call with a single response has succeeded with ``output``."""

    request_id: str
    output: Any


class Responder(NamedTuple):
    """The identity of a spoke that received a scatter-gather call."""

    node_id: str
    name: str | None


class ErrorInfo(NamedTuple):
    """The code, message and details of a failed call, as ``broker.errors.call_error`` takes them."""

    code: str
    message: str
    details: Any


class StreamItem(NamedTuple):
    """A notice from `OutgoingCalls` that one item of a streaming call, or one response to a scatter-gather call, has
    arrived.

    For a scatter-gather call, ``sender`` is the responding spoke and ``error`` is set if it failed.
    """

    request_id: str
    output: Any
    sender: Responder | None = None
    error: ErrorInfo | None = None


class StreamFinished(NamedTuple):
    """A notice from `OutgoingCalls` that a streaming or scatter-gather call has ended. ``missing`` lists the spokes
    that did not respond to the latter."""

    request_id: str
    missing: list[Responder]


class CallFailed(NamedTuple):
    """A notice from `OutgoingCalls` that a call of any kind has ended with this error."""

    request_id: str
    code: str
    message: str
    details: Any


class Send(NamedTuple):
    """An instruction from an RPC state machine to send this ``call.*`` message to the peer."""

    type: str
    detail: dict[str, Any]


Effect: TypeAlias = CallResolved | StreamItem | StreamFinished | CallFailed | Send


@dataclass(slots=True, eq=False)
class _OutgoingCall:
    request_id: str
    operation: str
    multi_response: bool
    is_roll_call: bool
    exact_deadline: bool
    timeout: float | None
    window: int
    granted: int
    """The number of items that the provider of a streaming call may still send (its credit)."""
    max_credit: int
    """The upper limit of ``granted``."""
    unconsumed: int = 0
    """The number of received items of a streaming call that the program has not consumed yet."""
    live: bool = True

    def credit_limit(self) -> int:
        """Return the most items that the provider of a streaming call may now be allowed to send.

        Items that the program has not consumed yet count against the flow control window.
        """
        return max(min(self.max_credit, self.window - self.unconsumed), 0)


class OutgoingCalls:
    """The calls that one spoke has in flight, with their deadlines and stream credit."""

    def __init__(self) -> None:
        self.stray = 0
        self.last_deadline = math.inf
        """The local deadline of the most recently started call that has a timeout."""
        self._calls: dict[str, _OutgoingCall] = {}
        self._deadlines: Deadlines[_OutgoingCall] = Deadlines()

    def __len__(self) -> int:
        return len(self._calls)

    def __contains__(self, request_id: object) -> bool:
        return request_id in self._calls

    def start(
        self,
        request_id: str,
        operation: str,
        input: Any,
        now: float,
        timeout: float | None = None,
        *,
        parent: str | None = None,
        all: bool = False,
        stream: bool = False,
        window: int = DEFAULT_WINDOW,
        exact_deadline: bool = False,
    ) -> dict[str, Any]:
        """Register a call and return the detail of the ``call.requested`` to send.

        Without ``timeout``, a call gets the default and a stream has none. ``parent`` is the id of the incoming call on
        whose behalf this one is made. ``all`` makes it a scatter-gather call. ``exact_deadline`` omits the grace
        period, for calls whose deadline no hub enforces.

        Raise TypeError or ValueError for invalid arguments, and a retryable ExecutionFailed if too many calls are in
        flight; nothing is registered then.
        """
        if not isinstance(operation, str):
            raise TypeError(f"the operation id must be a string such as 'stock.get', not {operation!r:.60}")
        if not isinstance(timeout, NUMBER_TYPES) and timeout is not None:
            raise TypeError(f"timeout must be a number, not {timeout!r:.60}")
        if not isinstance(window, NUMBER_TYPES):
            raise TypeError(f"window must be a number, not {window!r:.60}")
        if request_id in self._calls or not 0 < len(request_id) <= MAX_REQUEST_ID:
            raise ValueError(f"request id {request_id!r} must be unused and have 1 to {MAX_REQUEST_ID} characters")
        if window < 1 or (all and stream):
            raise ValueError("window must be at least 1, and a roll-call cannot be a stream")
        if len(self._calls) >= MAX_CALLS:
            raise ExecutionFailed(f"{MAX_CALLS} calls are in flight, which is the limit", retryable=True)
        if timeout is None and not stream:
            timeout = DEFAULT_TIMEOUT
        detail: dict[str, Any] = {"requestId": request_id, "operationId": operation, "input": input}
        if all:
            detail["all"] = True
        else:
            detail["stream"] = stream
        if stream:
            window = detail["credit"] = min(window, MAX_WINDOW)
        if parent is not None:
            detail["parentRequestId"] = parent
        call = _OutgoingCall(request_id, operation, stream or all, all, exact_deadline, timeout, window, window, window)
        if timeout is not None:
            milliseconds = detail["timeoutMs"] = _milliseconds(timeout)
            grace = 0.0 if exact_deadline else STRICT_GRACE if type(timeout) is StrictTimeout else DEADLINE_GRACE
            self.last_deadline = now + milliseconds / 1000 + grace
            self._deadlines.add(self.last_deadline, call, len(self._calls))
        self._calls[request_id] = call
        return detail

    def on_message(self, type: str, detail: Any, now: float) -> list[Effect]:
        """Handle a ``call.responded``, ``.completed``, ``.error`` or ``.aborted``. Raise FrameError if it has no valid
        request id."""
        call = self._calls.get(request_id_of(detail, type))
        if call is None:
            self.stray += 1
            return []
        match type:
            case "call.responded" if not call.multi_response:
                self._end(call)
                return [new_tuple(CallResolved, (call.request_id, detail.get("output")))]
            case "call.responded":
                return self._on_item(call, detail)
            case "call.completed":
                return self._on_completed(call, detail)
            case "call.error":
                return [self._fail(call, *_parse_error(detail))]
            case "call.aborted":
                reason = detail.get("reason")
                return [self._fail(call, "ABORTED", reason if isinstance(reason, str) else "aborted", None)]
            case _:
                self.stray += 1
                return []

    def resolve(self, request_id: str) -> bool:
        """End a call whose single response has arrived. Return False, and change nothing, for any other request."""
        call = self._calls.get(request_id)
        if call is None or call.multi_response:
            return False
        self._end(call)
        return True

    def on_consumed(self, request_id: str, n: int = 1) -> list[Effect]:
        """Record that the program has consumed ``n`` items of a streaming call.

        Return a ``call.credit`` message, which allows more, once half the window is free.
        """
        call = self._calls.get(request_id)
        if call is None or not call.multi_response or call.is_roll_call:
            return []
        n = min(n, call.unconsumed)
        call.unconsumed -= n
        due = call.credit_limit() - call.granted
        if not n or due * 2 < call.max_credit:
            return []
        call.granted += due
        return [Send("call.credit", {"requestId": request_id, "n": due})]

    def abort(self, request_id: str, reason: str = "the caller gave up") -> list[Effect]:
        """Cancel a call and return the ``call.aborted`` to send, or nothing if the call has ended."""
        call = self._calls.get(request_id)
        if call is None:
            return []
        self._end(call)
        return [Send("call.aborted", {"requestId": request_id, "reason": reason})]

    def reroute_stream(self, request_id: str, max_credit: int) -> int:
        """Reset flow control for a streaming call that resumes through the hub after its direct connection was lost.

        Return the number of items that the provider may send at first. At most ``max_credit`` may be in flight, and
        items that still wait for the program count against the window.
        """
        call = self._calls[request_id]
        call.max_credit = min(max(max_credit, 1), call.window)
        call.granted = call.credit_limit()
        return call.granted

    def tick(self, now: float) -> list[Effect]:
        """Fail and abort the calls whose local deadline has passed."""
        effects: list[Effect] = []
        for call in self._deadlines.pop_due(now):
            problem = f"no response within {_milliseconds(call.timeout) / 1000:g} s"
            if not call.exact_deadline:
                problem += "; the hub is not answering, or the link is slow"
            details = None if call.exact_deadline else {"retryable": True}
            effects.append(self._fail(call, "TIMEOUT", f"{call.operation}: {problem}", details))
            effects.append(Send("call.aborted", {"requestId": call.request_id, "reason": "deadline"}))
        return effects

    def next_deadline(self) -> float | None:
        return self._deadlines.next_due()

    def on_connection_lost(
        self, reason: str = "the connection was lost", *, keep: Container[str] = ()
    ) -> list[CallFailed]:
        """Fail all calls with a retryable error, except those in ``keep``, which use another connection."""
        return [
            failed
            for request_id in list(self._calls)
            if request_id not in keep
            for failed in self.fail(request_id, reason)
        ]

    def fail(self, request_id: str, reason: str) -> list[CallFailed]:
        """Fail one call with a retryable error. Return nothing if it has already ended."""
        if (call := self._calls.get(request_id)) is None:
            return []
        return [self._fail(call, "EXECUTION_ERROR", f"{call.operation}: {reason}", {"retryable": True})]

    def _on_item(self, call: _OutgoingCall, detail: dict[str, Any]) -> list[Effect]:
        output = detail.get("output")
        call.unconsumed += 1
        call.granted = max(call.granted - 1, 0)
        if call.unconsumed > (MAX_ROLL_CALL_ANSWERS if call.is_roll_call else call.window + WINDOW_SLACK):
            message = f"{call.operation}: the peer sent more items than the window allows"
            abort = Send("call.aborted", {"requestId": call.request_id, "reason": message})
            return [self._fail(call, "EXECUTION_ERROR", message, None), abort]
        if not call.is_roll_call:
            return [StreamItem(call.request_id, output)]
        sender = _parse_responder(detail.get("from"))
        error = detail.get("error")
        if sender is None:
            self.stray += 1
            return []
        return [StreamItem(call.request_id, output, sender, _parse_error(error) if isinstance(error, dict) else None)]

    def _on_completed(self, call: _OutgoingCall, detail: dict[str, Any]) -> list[Effect]:
        if not call.multi_response:
            return [self._fail(call, "EXECUTION_ERROR", f"{call.operation} ended without an answer", None)]
        self._end(call)
        missing = detail.get("missing")
        rows = [_parse_responder(row) for row in missing] if isinstance(missing, list) else []
        return [StreamFinished(call.request_id, [row for row in rows if row is not None])]

    def _fail(self, call: _OutgoingCall, code: str, message: str, details: Any) -> CallFailed:
        self._end(call)
        return CallFailed(call.request_id, code, message, details)

    def _end(self, call: _OutgoingCall) -> None:
        call.live = False
        del self._calls[call.request_id]


def check_target(operation: str, target: object) -> str:
    """Return the name or NodeId of the spoke that is to run ``operation``, or raise TypeError or ValueError."""
    if not isinstance(target, str):
        raise TypeError(f"the spoke to call must be a string, its name or NodeId, not {target!r:.60}")
    if not 0 < len(target) <= MAX_NAME:
        raise ValueError(f"the spoke to call must be a name or NodeId of 1 to {MAX_NAME} characters: {target!r:.60}")
    if str(operation).startswith("hub."):
        raise ValueError(f"{operation:.60} is always answered by the caller's hub, so it cannot go to {target!r}")
    return target


@lru_cache(maxsize=64)  # a program uses few distinct timeouts
def _milliseconds(timeout: float) -> int:
    if math.isnan(timeout):
        raise ValueError("timeout must not be NaN")
    return max(1, round(min(timeout, MAX_TIMEOUT) * 1000))


def _parse_error(detail: dict[str, Any]) -> ErrorInfo:
    code = detail.get("code")
    message = detail.get("message")
    return ErrorInfo(
        code if isinstance(code, str) and code else "UNKNOWN_ERROR",
        message if isinstance(message, str) else "the call failed without a message",
        detail.get("details"),
    )


def _parse_responder(row: Any) -> Responder | None:
    if isinstance(row, dict) and isinstance(node_id := row.get("id"), str):
        name = row.get("name")
        return Responder(node_id, name if isinstance(name, str) else None)
    return None
