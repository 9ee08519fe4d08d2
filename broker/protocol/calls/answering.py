"""The state machine of a spoke's incoming calls: which are running, how much credit they have, and when they stop.

Its inputs are the peer's messages (``on_message``), the handlers' results (``respond``, ``send_item``, ``finish``,
``fail``) and the end of the connection (``on_connection_lost``).

Invariants:

1. Every StartCall ends exactly once: with one final message, or with one CancelCall, after which results are dropped.
2. A stream sends no more items than it has credit for: ``send_item`` returns None, and the handler waits for
   CreditAdded.
3. A request id that is running is not started again, and messages about calls that are not running are ignored. Both
   are counted in ``stray``.

The functions at the end parse the fields of a ``call.requested``; the hub uses them too. Running handlers and timing
their deadlines is left to spoke/calls/server.py.
"""

from __future__ import annotations

from typing import Any, NamedTuple, TypeAlias

from broker.protocol.calls.caller import MAX_TIMEOUT, MAX_WINDOW, Send
from broker.protocol.codec import new_tuple, request_id_of
from broker.protocol.headers import check_headers

__all__ = [
    "ERROR_CODES",
    "CallRefused",
    "CancelCall",
    "CreditAdded",
    "Effect",
    "IncomingCalls",
    "Send",
    "StartCall",
    "error_detail",
    "parse_credit",
    "parse_headers",
    "parse_request",
    "parse_timeout",
]

MAX_RUNNING = 1_024
"""Maximum number of calls running in one spoke, equal to a hub's default limit per provider. Further calls get a
retryable "busy" error."""
DEFAULT_WINDOW = 256

ERROR_CODES: frozenset[str] = frozenset(
    {
        "OPERATION_NOT_FOUND",
        "ACCESS_DENIED",
        "VALIDATION_ERROR",
        "TIMEOUT",
        "ABORTED",
        "EXECUTION_ERROR",
        "UNKNOWN_ERROR",
    }
)
"""The ``call.error`` codes that this version knows. Other codes are passed on unchanged."""


class StartCall(NamedTuple):
    """An instruction from `IncomingCalls` to run an operation's handler for a call that has arrived.

    ``timeout`` is in seconds from now, or None for no limit. ``stream`` is False if the caller wants a single response
    even from a streaming operation, and None if the operation's kind decides, as it always does for calls through a
    hub.
    """

    request_id: str
    operation: str
    input: Any
    identity: dict[str, Any] | None
    timeout: float | None
    window: int
    stream: bool | None
    resume: dict[str, Any] | None = None
    """Identifies the original call, if the caller is resuming it through the hub after their direct connection was lost
    (see docs/reference/protocol.md)."""
    headers: dict[str, str] | None = None
    """The caller's headers; None if it sent none."""


class CancelCall(NamedTuple):
    """An instruction from `IncomingCalls` to cancel the handler of a call, because its caller no longer waits for the
    result."""

    request_id: str
    reason: str


class CreditAdded(NamedTuple):
    """A notice from `IncomingCalls` that flow control allows a streaming call to send ``n`` more items."""

    request_id: str
    n: int


Effect: TypeAlias = StartCall | CancelCall | CreditAdded | Send


class IncomingCalls:
    """Tracks the running RPC calls that arrived on one connection, and how many stream items each may still send (its
    credit)."""

    def __init__(self) -> None:
        self.stray = 0
        self.peer_gives_credit = True
        """Whether the peer supports flow control for streaming calls (``call.credit``). If not, only the connection's
        send queue limits a stream."""
        self._credit: dict[str, int] = {}

    def __len__(self) -> int:
        return len(self._credit)

    def __contains__(self, request_id: object) -> bool:
        return request_id in self._credit

    def credit(self, request_id: str) -> int:
        """Return the number of items that flow control allows a streaming call to send now, or 0 if the
        call has ended."""
        return self._credit.get(request_id, 0)

    def on_requested(self, detail: Any) -> StartCall | Send | None:
        """Handle a ``call.requested``. Return the call to start, the error to send, or None for a duplicate
        request id."""
        request_id = request_id_of(detail, "call.requested")
        if request_id in self._credit:
            self.stray += 1
            return None
        try:
            operation, _, stream, again = parse_request(detail)
            timeout = parse_timeout(detail, None, MAX_TIMEOUT)
            credit = parse_credit(detail) if "credit" in detail else None
            headers = parse_headers(detail) if "headers" in detail else None
            if len(self._credit) >= MAX_RUNNING:
                message = f"busy: {MAX_RUNNING} calls are running, which is the limit"
                raise CallRefused("EXECUTION_ERROR", message, {"retryable": True})
        except CallRefused as refusal:
            return Send("call.error", error_detail(request_id, refusal.code, refusal.message, refusal.details))
        window = self._credit[request_id] = DEFAULT_WINDOW if credit is None else min(credit, MAX_WINDOW)
        identity = detail.get("identity")
        known = identity if type(identity) is dict else None
        input = detail.get("input")
        return new_tuple(StartCall, (request_id, operation, input, known, timeout, window, stream, again, headers))

    def on_message(self, type: str, detail: Any, now: float) -> list[Effect]:
        """Handle a ``call.requested``, ``call.aborted`` or ``call.credit``. Raise FrameError if it has no valid request
        id."""
        if type == "call.requested":
            effect = self.on_requested(detail)
            return [] if effect is None else [effect]
        request_id = request_id_of(detail, type)
        if request_id not in self._credit:
            self.stray += 1
            return []
        match type:
            case "call.aborted":
                del self._credit[request_id]
                reason = detail.get("reason")
                return [CancelCall(request_id, reason if isinstance(reason, str) else "aborted")]
            case "call.credit":
                return self._add_credit(request_id, detail.get("n"))
            case _:
                self.stray += 1
                return []

    def respond(self, request_id: str, output: Any) -> list[Effect]:
        """End a query or mutation with its output. Return the message to send, or nothing if the call was cancelled."""
        return self._send_final(request_id, "call.responded", {"requestId": request_id, "output": output})

    def end(self, request_id: str) -> bool:
        """End a call whose final message is built elsewhere. Return False if it was cancelled and nothing
        may be sent."""
        return self._credit.pop(request_id, None) is not None

    def send_item(self, request_id: str, output: Any) -> list[Effect] | None:
        """Return the message that sends one item of a streaming call, and spend one flow control credit on it.

        Return None if there is no credit, in which case the handler waits for CreditAdded, and an empty list if the
        call was cancelled.
        """
        credit = self._credit.get(request_id)
        if credit is None:
            return []
        if credit < 1 and self.peer_gives_credit:
            return None
        self._credit[request_id] = max(credit - 1, 0)
        return [Send("call.responded", {"requestId": request_id, "output": output})]

    def finish(self, request_id: str) -> list[Effect]:
        """End a streaming call normally. Return the message to send, or nothing if the call was cancelled."""
        return self._send_final(request_id, "call.completed", {"requestId": request_id})

    def fail(self, request_id: str, code: str, message: str, details: Any = None) -> list[Effect]:
        """End a call with an error. Return the message to send, or nothing if the call was cancelled."""
        return self._send_final(request_id, "call.error", error_detail(request_id, code, message, details))

    def pause_streams(self) -> None:
        """Pause all streaming calls after the connection has ended, by setting their flow control credit to zero.

        Each continues when its caller resumes it and gives new credit.
        """
        self._credit = dict.fromkeys(self._credit, 0)

    def on_connection_lost(self, reason: str = "the connection was lost") -> list[Effect]:
        """End all calls because the connection is gone, and return a CancelCall for each."""
        ids = list(self._credit)
        self._credit.clear()
        return [CancelCall(request_id, reason) for request_id in ids]

    def _send_final(self, request_id: str, type: str, detail: dict[str, Any]) -> list[Effect]:
        return [] if self._credit.pop(request_id, None) is None else [Send(type, detail)]

    def _add_credit(self, request_id: str, more: Any) -> list[Effect]:
        if type(more) is not int or more < 1:
            self.stray += 1
            return []
        had = self._credit[request_id]
        self._credit[request_id] = min(had + more, MAX_WINDOW)
        added = self._credit[request_id] - had
        return [CreditAdded(request_id, added)] if added else []


class CallRefused(Exception):
    """Raised to reject an RPC request. The caller gets a ``call.error``, and the connection stays open."""

    def __init__(self, code: str, message: str, details: dict[str, Any] | None = None):
        super().__init__(message)
        self.code = code
        self.message = message
        self.details = details


def parse_request(detail: dict[str, Any]) -> tuple[str, bool, bool | None, dict[str, Any] | None]:
    """Return the fields ``operationId``, ``all``, ``stream`` and ``again`` of a ``call.requested``, or raise
    CallRefused."""
    operation = detail.get("operationId")
    is_roll_call = detail.get("all")
    stream = detail.get("stream")
    if type(operation) is not str:
        raise CallRefused("VALIDATION_ERROR", "operationId must be a string")
    if is_roll_call is not None and type(is_roll_call) is not bool:
        raise CallRefused("VALIDATION_ERROR", "all must be a boolean")
    if stream is not None and type(stream) is not bool:
        raise CallRefused("VALIDATION_ERROR", "stream must be a boolean")
    return operation, is_roll_call is True, stream, _parse_resume(detail) if "again" in detail else None


def parse_timeout(detail: dict[str, Any], now_ms: float | None, max_timeout: float) -> float | None:
    """Return a call's timeout in seconds, capped at ``max_timeout``, or None if it has none.

    The absolute ``deadline`` is used only if ``timeoutMs`` is absent and ``now_ms`` is given. Raise CallRefused if the
    value is not a number or has passed.
    """
    until = detail.get("timeoutMs")
    start = 0.0
    if until is None and now_ms is not None:
        until = detail.get("deadline")
        start = now_ms
    if until is None:
        return None
    if type(until) is not int and type(until) is not float:
        raise CallRefused("VALIDATION_ERROR", "timeoutMs or deadline must be a number of milliseconds")
    if not until > start:
        raise CallRefused("TIMEOUT", "the deadline had passed when the call arrived")
    # Compare before subtracting, because some integers are too large for a float.
    return max_timeout if until >= start + max_timeout * 1000 else (until - start) / 1000


def parse_credit(detail: dict[str, Any]) -> int | None:
    """Return how many items a streaming call's request allows to be sent at first (its ``credit``), or None if the
    caller does not use credit.

    Raise CallRefused if invalid.
    """
    credit = detail.get("credit")
    if credit is None or (type(credit) is int and credit >= 0):
        return credit
    raise CallRefused("VALIDATION_ERROR", "credit must be an integer of at least 0")


def parse_headers(detail: dict[str, Any]) -> dict[str, str] | None:
    """Return the ``headers`` of a ``call.requested``, or None if it has none. Raise CallRefused if they are invalid."""
    if (headers := detail.get("headers")) is None:
        return None
    try:
        return check_headers(headers) or None
    except (TypeError, ValueError) as error:
        raise CallRefused("VALIDATION_ERROR", str(error)) from None


def _parse_resume(detail: dict[str, Any]) -> dict[str, Any] | None:
    """Validate and return a request's ``again`` field, which marks it as resuming a call from a lost direct connection.

    It holds the callee's ``id``, the ``connection`` id, the ``requestId`` there, and the number of responses received
    on it (``heard``).
    """
    if (again := detail.get("again")) is None:
        return None
    match again:
        case {"id": str(id), "connection": str(connection), "requestId": str(request_id), "heard": int(heard)} if (
            heard >= 0
        ):
            return {"id": id, "connection": connection, "requestId": request_id, "heard": heard}
    raise CallRefused("VALIDATION_ERROR", "again must be an object with id, connection, requestId and heard")


def error_detail(request_id: str, code: str, message: str, details: Any = None) -> dict[str, Any]:
    """Build the payload of a ``call.error`` message."""
    error = {"requestId": request_id, "code": code, "message": message}
    return error if details is None else {**error, "details": details}
