"""The exceptions of this package. They form one tree::

    BrokerError
    ├── UsageError            the caller's input is invalid: exit status 2
    │   ├── ConfigError         an invalid config file or option
    │   ├── TicketError         a ticket that cannot be parsed
    │   ├── KeyFileError        a key file that is missing, unreadable or readable by others
    │   ├── TopicError          an invalid or reserved topic, or a refused consumer group
    │   ├── NotJson             a value that JSON cannot represent; also a ValueError
    │   └── DeclarationError    an invalid spoke name, operation or handler; also a ValueError
    ├── ConnectError          there is no connection: exit status 3
    │   ├── Unreachable         the peer did not answer at the ticket's addresses
    │   ├── Refused             the peer rejected the connection
    │   ├── BindError           a local address cannot be bound
    │   └── ConnectionLost      an established connection ended; retryable
    ├── FrameError            the peer violated the wire protocol
    ├── CallError             a call failed: exit status 1
    │   ├── OperationNotFound, AccessDenied, ValidationFailed, CallTimeout, CallAborted,
    │   ├── ExecutionFailed, UnknownFailure
    │   └── HubAway             no connection to the hub; both an ExecutionFailed and a ConnectError
    ├── EventTooLarge         an event exceeds the size limit of its delivery mode
    ├── OutboxError           an outbox cannot be used
    │   └── OutboxFull, OutboxDamaged
    ├── SlowConsumer          a subscription with the policy ``disconnect`` fell behind
    ├── Retry                 raised by a consumer group's handler to have its event redelivered
    │   └── Postpone            the same, without using up an attempt; or by an installer, to be run again later
    ├── Reject                raised by a consumer group's handler to make its event a dead letter
    ├── EndpointFailed        the network endpoint of a running hub or relay has failed
    ├── StoreError            a hub's store cannot be used
    └── Closed                an object was used after it was closed

The Rust extension raises these classes too. Misuse of the API raises Python's own exceptions, such as TypeError.
All of them can be pickled and copied, with their attributes.
"""

from __future__ import annotations

from datetime import timedelta
from functools import cached_property
from typing import Any, ClassVar

__all__ = [
    "AccessDenied",
    "BindError",
    "BrokerError",
    "CallAborted",
    "CallError",
    "CallTimeout",
    "Closed",
    "ConfigError",
    "ConnectError",
    "ConnectionLost",
    "DeclarationError",
    "EndpointFailed",
    "EventTooLarge",
    "ExecutionFailed",
    "FileError",
    "FrameError",
    "HubAway",
    "KeyFileError",
    "NotJson",
    "OperationNotFound",
    "OutboxDamaged",
    "OutboxError",
    "OutboxFull",
    "Postpone",
    "Refused",
    "Reject",
    "Retry",
    "SlowConsumer",
    "StoreError",
    "TicketError",
    "TopicError",
    "UnknownFailure",
    "Unreachable",
    "UsageError",
    "ValidationFailed",
    "call_error",
]


class BrokerError(Exception):
    """The base class of this package's exceptions. The message says what failed and what to do, in one to three lines.

    Attributes:
        code: The error code, as on the wire (docs/reference/protocol.md).
        retryable: Whether the same request can succeed later without a change by the caller.
        exit_status: The exit status of a ``broker`` command that ends with this error.
    """

    code: str = "UNKNOWN_ERROR"
    retryable: bool = False
    exit_status: ClassVar[int] = 1

    def __reduce__(self) -> tuple[Any, ...]:
        # The default calls the class with ``args``, which fails if the constructor takes anything else.
        return _restore, (type(self), self.args), self.__dict__


def _restore(cls: type[BrokerError], args: tuple[Any, ...]) -> BrokerError:
    """Create a pickled or copied exception without calling its constructor."""
    error = cls.__new__(cls, *args)
    error.args = args
    return error


class UsageError(BrokerError):
    """The caller's input is invalid, so retrying without a change cannot help."""

    code = "USAGE"
    exit_status = 2


class ConfigError(UsageError):
    """A config file or option is invalid.

    Attributes:
        key: The dotted config key, or None.
        line: The line in the file, counted from 1, or None.
        file: The config file's path, or None.
    """

    def __init__(self, message: str, *, key: str | None = None, line: int | None = None, file: str | None = None):
        where = ":".join(str(part) for part in (file, line) if part is not None)
        super().__init__(": ".join(part for part in (where, key, message) if part))
        self.key = key
        self.line = line
        self.file = file


class TicketError(UsageError):
    """A ticket cannot be parsed: it is truncated, from a later version, or not a ticket."""


class KeyFileError(UsageError):
    """A key file is missing, unreadable, malformed, or readable by other users."""


class TopicError(UsageError):
    """A topic or pattern is invalid, or a consumer group cannot be joined.

    ``code`` is ``BAD_TOPIC``, ``BAD_PATTERN``, ``RESERVED_TOPIC`` or ``NO_HEADERS`` (the hub has only the base
    protocol). For a consumer group it can also be ``BAD_NAME``, ``NOT_KEPT`` (the topics are not durable, or the hub
    cannot run groups), ``NAME_TAKEN`` (the group exists with other settings), ``NAME_FORGOTTEN`` (the group was
    deleted) or ``LIMIT``.
    """

    def __init__(self, message: str, *, code: str = "BAD_TOPIC"):
        super().__init__(message)
        self.code = code


class NotJson(UsageError, ValueError):
    """An event, input or output contains a value that JSON cannot represent exactly. The message gives the value's
    path."""


class DeclarationError(UsageError, ValueError):
    """A spoke's name or one of its operations is declared in a way that no hub accepts, or the hub of
    `broker.testing.in_memory` has refused a handler."""


class ConnectError(BrokerError):
    """There is no connection to the peer."""

    code = "CONNECT"
    retryable = True
    exit_status = 3


class Unreachable(ConnectError):
    """The peer did not answer: it is not running, has moved, or the network drops the packets."""

    code = "UNREACHABLE"


class Refused(ConnectError):
    """The peer rejected the connection, with ``close_code`` and ``reason`` (listed in docs/reference/protocol.md)."""

    code = "REFUSED"
    retryable = False

    def __init__(self, message: str, *, close_code: int = 0, reason: str = ""):
        super().__init__(message)
        self.close_code = close_code
        self.reason = reason


class BindError(ConnectError):
    """A local address could not be bound. The message names it."""

    code = "BIND"
    retryable = False


class ConnectionLost(ConnectError):
    """An established connection ended. ``close_code`` is None if it timed out or broke without being closed."""

    code = "CONNECTION_LOST"

    def __init__(self, message: str, *, close_code: int | None = None, reason: str = ""):
        super().__init__(message)
        self.close_code = close_code
        self.reason = reason


class FrameError(BrokerError):
    """A peer violated the wire protocol. Its connection is closed with ``close_code``, and the message as
    the reason."""

    code = "PROTOCOL"

    def __init__(self, message: str, *, close_code: int):
        super().__init__(message)
        self.close_code = close_code


class CallError(BrokerError):
    """A remote call failed. An operation's handler can raise a subclass to send that error to the caller.

    Args:
        message: The error message.
        details: Further information, as any JSON value.
        retryable: Whether the same call can succeed later; None uses the class's default. True reaches the caller as
            ``details["retryable"]``, and so only if ``details`` is a dict or None.
    """

    message: str = ""
    details: Any = None

    def __init__(self, message: str, *, details: Any = None, retryable: bool | None = None):
        super().__init__(message)
        if retryable is not None:
            self.retryable = retryable
        if retryable and (details is None or isinstance(details, dict)):
            details = {**(details or {}), "retryable": True}
        self.message = message
        self.details = details

    @cached_property
    def original_code(self) -> str:
        """The error code that the handler raised. It equals ``code``, except that an application's own code arrives as
        an `UnknownFailure`, whose ``code`` is ``UNKNOWN_ERROR``."""
        code = self.code
        details = self.details
        # Each service that passes the error on wraps its details once more.
        while code == UnknownFailure.code and isinstance(details, dict) and details.keys() >= {"code", "details"}:
            code = str(details["code"])
            details = details["details"]
        return code


class OperationNotFound(CallError):
    """No connected spoke offers the operation."""

    code = "OPERATION_NOT_FOUND"


class AccessDenied(CallError):
    """The hub's access rules do not allow this NodeId to call, offer, publish or subscribe as it asked."""

    code = "ACCESS_DENIED"


class ValidationFailed(CallError):
    """A call's input does not match the operation's schema, with the fields in ``details``; or its output does not
    match the caller's ``result`` type."""

    code = "VALIDATION_ERROR"


class CallTimeout(CallError):
    """No response or acknowledgement arrived before the deadline."""

    code = "TIMEOUT"
    retryable = True


class CallAborted(CallError):
    """The call was cancelled by its caller, or with its parent call."""

    code = "ABORTED"


class ExecutionFailed(CallError):
    """A call failed because the operation's handler raised an exception, or because the spoke that served it
    disconnected (which is ``retryable``)."""

    code = "EXECUTION_ERROR"


class HubAway(ExecutionFailed, ConnectError):
    """A call failed because the spoke has no connection to the hub. The call was not sent, or its response was lost, in
    which case the operation may have run. Not ``retryable`` if the hub has refused this spoke."""


class UnknownFailure(CallError):
    """A call failed with an error code that this version does not know, such as an application's own.

    ``original_code`` is that code, and ``details`` is ``{"code": ..., "details": ...}`` with what the handler sent.
    """

    code = "UNKNOWN_ERROR"


class EventTooLarge(BrokerError):
    """An event exceeds the size limit of its delivery mode and was not sent. ``size`` and ``limit`` are in bytes."""

    code = "EVENT_TOO_LARGE"

    def __init__(self, message: str, *, size: int, limit: int):
        super().__init__(message)
        self.size = size
        self.limit = limit


class FileError(BrokerError):
    """A file could not be sent or received. The receiver's path still has the file that it had before."""

    code = "FILE"


class OutboxError(BrokerError):
    """An outbox cannot be opened, written or sent. The message names its file, which keeps its events."""

    code = "OUTBOX"


class OutboxFull(OutboxError):
    """An outbox has reached its limit, or its disk is full. The event was not added, and no other was dropped."""

    retryable = True


class OutboxDamaged(OutboxError):
    """An outbox's file, or an event in it, is damaged. The file is kept."""


class SlowConsumer(BrokerError):
    """A subscription with policy ``disconnect`` fell behind and was ended. ``pending`` counts its unread events."""

    code = "SLOW_CONSUMER"

    def __init__(self, message: str, *, pending: int):
        super().__init__(message)
        self.pending = pending


class Retry(BrokerError):
    """Raise this in a consumer group's handler to fail the attempt and have the event redelivered. It is not logged.

    Args:
        why: The failure reason that the hub stores, and puts into a dead letter.
        after: Seconds until the next attempt, capped at a week. None uses the group's backoff.
    Raises:
        ValueError: ``after`` is negative.
        TypeError: ``after`` is not a number.
    """

    code = "RETRY"
    retryable = True

    def __init__(self, why: str = "the handler asked for a retry", *, after: float | None = None):
        if isinstance(after, timedelta):
            raise TypeError(f"after must be a number of seconds; pass {after!r}.total_seconds()")
        if after is not None and not after >= 0:
            raise ValueError(f"after must be 0 or more seconds; got {after!r}")
        super().__init__(why)
        self.after = None if after is None else float(after)


class Postpone(Retry):
    """Raise this in a consumer group's handler to have the event redelivered later, without using up an attempt.

    Later events with the same ordering key wait for it. It is not logged.

    Raise it in a file's installer to be called again later, if that file is then still the topic's newest.

    Args:
        after: Seconds until the event is delivered again or the installer is called again, capped at a week.
        why: The reason, which a file's receipts show to administrators.
    Raises:
        ValueError: ``after`` is negative.
        TypeError: ``after`` is not a number.
    """

    code = "POSTPONE"

    def __init__(self, after: float, why: str | None = None):
        if after is None:
            raise TypeError("after must be a number of seconds; got None")
        super().__init__(why or "the handler postponed the event", after=after)
        self.why = why


class Reject(BrokerError):
    """Raise this in a consumer group's handler to make the event a dead letter now, without further attempts.

    Args:
        reason: The reason that the hub logs, and puts into the dead letter.
    """

    code = "REJECT"

    def __init__(self, reason: str = "the handler rejected the event"):
        super().__init__(reason)


class EndpointFailed(BrokerError):
    """The network endpoint of a running hub or relay has failed, as after a panic. Start a new hub or relay."""


class StoreError(BrokerError):
    """A hub's store cannot be used at present. A running hub keeps retrying."""


class Closed(BrokerError):
    """A spoke, subscription or other object was used after it was closed."""

    code = "CLOSED"


_BY_CODE: dict[str, type[CallError]] = {
    cls.code: cls
    for cls in (OperationNotFound, AccessDenied, ValidationFailed, CallTimeout, CallAborted, ExecutionFailed)
}


def call_error(code: str, message: str, details: Any = None) -> CallError:
    """Build the exception for a failed call from the fields on the wire.

    Args:
        code: The error code.
        message: The error message.
        details: Further information, as any JSON value.
    Returns:
        An instance of the code's `CallError` subclass, or an :class:`UnknownFailure` that keeps an unknown code.
    """
    retryable = True if isinstance(details, dict) and details.get("retryable") is True else None
    if (cls := _BY_CODE.get(code)) is not None:
        return cls(message, details=details, retryable=retryable)
    return UnknownFailure(message, details={"code": code, "details": details}, retryable=retryable)
