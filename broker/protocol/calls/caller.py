"""A spoke's outgoing calls: what it asked, and what each message of the hub means for those who wait.

Three things drive it: the program (:meth:`~Caller.start`, :meth:`~Caller.consumed`, :meth:`~Caller.give_up`), messages
of the peer (:meth:`~Caller.on`) and time (:meth:`~Caller.tick`).

Rules:

1. Every call that was started ends exactly once for its program: Resolved, Finished or Failed, or by its own give_up.
2. A message about a call that is not there is ignored and counted in ``stray``: a late answer, or a guess.
3. The hub's TIMEOUT is the one that counts; the local deadline is later by GRACE, for a hub that has gone silent.
4. Items wait in the program's queue, never more than window + SLACK of them: a peer that sends more ends the stream.

Not here: futures and queues (the shell maps effects to them), the choice of request ids, retrying.
"""

from __future__ import annotations

import math
from collections.abc import Container
from functools import lru_cache
from typing import Any, NamedTuple, TypeAlias

from broker.errors import ExecutionFailed
from broker.protocol.codec import MAX_REQUEST_ID, new_tuple, request_id_of
from broker.protocol.deadlines import Deadlines

__all__ = [
    "CallFailed",
    "CallResolved",
    "Effect",
    "ErrorInfo",
    "OutgoingCalls",
    "Responder",
    "Send",
    "StreamFinished",
    "StreamItem",
]

MAX_CALLS = 1_024
"""Calls of one spoke in flight: what a hub takes of one caller."""
MAX_ROLL_CALL_ANSWERS = 65_536
"""Answers to one roll-call: more spokes than a hub holds."""
DEFAULT_TIMEOUT = 30.0
MAX_TIMEOUT = 3_600.0
"""A longer one is taken as an hour, by the hub too."""
DEFAULT_WINDOW = 256
MAX_WINDOW = 65_536
"""Credit that a stream may hold: what it may have on its way to one slow reader. A larger window is taken as this, by
hubs and answering spokes too."""
WINDOW_SLACK = 512
"""Items beyond the window before a stream is ended: the hub ends it at 256, so this is for one that does not."""
DEADLINE_GRACE = 2.0
"""Seconds after the deadline in which the hub's own TIMEOUT should have come."""
NUMBER_TYPES = (float, int)


class CallResolved(NamedTuple):
    """A call has its answer."""

    request_id: str
    output: Any


class Responder(NamedTuple):
    """Who answered a roll-call, or did not."""

    node_id: str
    name: str | None


class ErrorInfo(NamedTuple):
    """The arguments of ``broker.errors.call_error``."""

    code: str
    message: str
    details: Any


class StreamItem(NamedTuple):
    """One response of a stream, or what one spoke answered to a roll-call: then ``sender`` says who, and ``error``
    is there when it failed."""

    request_id: str
    output: Any
    sender: Responder | None = None
    error: ErrorInfo | None = None


class StreamFinished(NamedTuple):
    """A stream or roll-call is over. ``missing``: who did not answer the roll-call."""

    request_id: str
    missing: list[Responder]


class CallFailed(NamedTuple):
    """A call, stream or roll-call ended with an error: the arguments of ``broker.errors.call_error``."""

    request_id: str
    code: str
    message: str
    details: Any


class Send(NamedTuple):
    """A message for the peer."""

    type: str
    detail: dict[str, Any]


Effect: TypeAlias = CallResolved | StreamItem | StreamFinished | CallFailed | Send


class _OutgoingCall:
    __slots__ = (
        "exact_deadline",
        "granted",
        "is_roll_call",
        "live",
        "max_credit",
        "multi_response",
        "operation",
        "request_id",
        "unconsumed",
        "window",
    )

    def __init__(
        self,
        request_id: str,
        operation: str,
        window: int,
        multi_response: bool,
        is_roll_call: bool,
        exact_deadline: bool,
    ):
        self.request_id, self.operation = request_id, operation
        self.window, self.multi_response, self.is_roll_call = window, multi_response, is_roll_call
        self.live, self.exact_deadline = True, exact_deadline
        self.unconsumed = 0
        """Items that came and were not consumed."""
        self.granted = self.max_credit = window
        """Credit for items that have not come, and how much of it there may be."""

    def credit_limit(self) -> int:
        """For how many items there may be credit now."""
        return max(min(self.max_credit, self.window - self.unconsumed), 0)


class OutgoingCalls:
    """All outgoing calls of one spoke."""

    def __init__(self, *, max_calls: int = MAX_CALLS, grace: float = DEADLINE_GRACE):
        self.stray = 0
        self.last_deadline = math.inf
        """Of the newest call that has one."""
        self._max_calls = max_calls
        self._grace = grace
        self._calls: dict[str, _OutgoingCall] = {}
        self._deadlines: Deadlines[_OutgoingCall] = Deadlines()

    def __len__(self) -> int:
        return len(self._calls)

    def __contains__(self, request_id: object) -> bool:
        return request_id in self._calls

    @property
    def full(self) -> bool:
        """Whether :meth:`start` would refuse: wait for one to end."""
        return len(self._calls) >= self._max_calls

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
        """The detail of the call.requested to send. Without ``timeout`` a call has the default, and a stream none.

        ``parent`` is the id of the incoming call on whose behalf this one is made. ValueError for misuse, which changes
        nothing; ExecutionFailed, retryable, when full. ``sharp``: no hub watches its deadline, so there is no grace.
        """
        if not isinstance(operation, str):
            raise TypeError(f"which operation? Its id is a text, as in 'stock.get', and not {operation!r:.60}")
        if not isinstance(timeout, NUMBER_TYPES) and timeout is not None:
            raise TypeError(f"timeout is a number, and not {timeout!r:.60}")
        if not isinstance(window, NUMBER_TYPES):
            raise TypeError(f"window is a number, and not {window!r:.60}")
        if request_id in self._calls or not 0 < len(request_id) <= MAX_REQUEST_ID:
            raise ValueError(f"request id {request_id!r} is in use, or not of 1 to {MAX_REQUEST_ID} characters")
        if window < 1 or (all and stream):
            raise ValueError("a window is at least 1, and a roll-call is not a stream")
        if len(self._calls) >= self._max_calls:
            raise ExecutionFailed(f"{self._max_calls} calls are in flight, which is the limit", retryable=True)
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
        call = _OutgoingCall(request_id, operation, window, stream or all, all, exact_deadline)
        if timeout is not None:
            milliseconds = detail["timeoutMs"] = _milliseconds(timeout)
            self.last_deadline = now + milliseconds / 1000 + (0.0 if exact_deadline else self._grace)
            self._deadlines.add(self.last_deadline, call, len(self._calls))
        self._calls[request_id] = call
        return detail

    def on_message(self, type: str, detail: Any, now: float) -> list[Effect]:
        """A call.responded, .completed, .error or .aborted of the peer. FrameError 24 when it cannot name a call."""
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

    def on_consumed(self, request_id: str, n: int = 1) -> list[Effect]:
        """The program took ``n`` items of a stream: the credit to send, when half of the window is due."""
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
        """The program does not want it any more: the abort to send. Nothing when it has ended."""
        call = self._calls.get(request_id)
        if call is None:
            return []
        self._end(call)
        return [Send("call.aborted", {"requestId": request_id, "reason": reason})]

    def reroute_stream(self, request_id: str, max_credit: int) -> int:
        """A stream goes another way from here on, which takes ``most`` items at a time: the credit that it has there,
        beside the items that wait here."""
        call = self._calls[request_id]
        call.max_credit = min(max(max_credit, 1), call.window)
        call.granted = call.credit_limit()
        return call.granted

    def tick(self, now: float) -> list[Effect]:
        """Fails what the hub has left without a word since its deadline."""
        effects: list[Effect] = []
        for call in self._deadlines.pop_due(now):
            why = (
                "no answer in time" if call.exact_deadline else "no answer, and no word from the hub about the deadline"
            )
            details = None if call.exact_deadline else {"retryable": True}
            effects.append(self._fail(call, "TIMEOUT", f"{call.operation}: {why}", details))
            effects.append(Send("call.aborted", {"requestId": call.request_id, "reason": "deadline"}))
        return effects

    def next_deadline(self) -> float | None:
        return self._deadlines.next_due()

    def on_connection_lost(
        self, reason: str = "the connection was lost", *, keep: Container[str] = ()
    ) -> list[CallFailed]:
        """The connection ended: everything fails, retryable, but what was asked another way (``spared``)."""
        return [
            failed
            for request_id in list(self._calls)
            if request_id not in keep
            for failed in self.fail(request_id, reason)
        ]

    def fail(self, request_id: str, reason: str) -> list[CallFailed]:
        """One call fails, retryable. Nothing when it has ended."""
        if (call := self._calls.get(request_id)) is None:
            return []
        return [self._fail(call, "EXECUTION_ERROR", f"{call.operation}: {reason}", {"retryable": True})]

    def _on_item(self, call: _OutgoingCall, detail: dict[str, Any]) -> list[Effect]:
        output = detail.get("output")
        call.unconsumed += 1
        call.granted = max(call.granted - 1, 0)
        if call.unconsumed > (MAX_ROLL_CALL_ANSWERS if call.is_roll_call else call.window + WINDOW_SLACK):
            message = f"{call.operation}: more items than its window lets wait"
            abort = Send("call.aborted", {"requestId": call.request_id, "reason": message})
            return [self._fail(call, "EXECUTION_ERROR", message, None), abort]
        if not call.is_roll_call:
            return [StreamItem(call.request_id, output)]
        sender, error = _parse_responder(detail.get("from")), detail.get("error")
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


@lru_cache(maxsize=64)  # a program has few
def _milliseconds(timeout: float) -> int:
    if math.isnan(timeout):
        raise ValueError("a timeout is not NaN")
    return max(1, round(min(timeout, MAX_TIMEOUT) * 1000))


def _parse_error(detail: dict[str, Any]) -> ErrorInfo:
    code, message = detail.get("code"), detail.get("message")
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
