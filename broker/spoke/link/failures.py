"""Turns a failed dial or a hub's close code into the error that a spoke reports."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from broker.errors import ConnectError, Refused, Unreachable
from broker.protocol.dial_failure import may_pass, names_a_cause, unanswered, with_advice
from broker.protocol.wire import CloseCode
from broker.runtime.ffi import explain

__all__ = [
    "MAX_IMPATIENT_WAIT",
    "POLL_INTERVAL",
    "DialProgress",
    "FailureLog",
    "dial_error",
    "is_refusal",
    "refusal_error",
]

ADMISSION_CODES = (CloseCode.NOT_ADMITTED, CloseCode.BANNED, CloseCode.KICKED)
PROTOCOL_ERROR_CODES = range(CloseCode.EMPTY_FRAME, CloseCode.BAD_MESSAGE + 1)
QUESTION: Final = "is it running, and is the ticket its current one?"
MAX_IMPATIENT_WAIT: Final = 10.0
"""The longest wait for a connection, in seconds, that a relay's refusal ends early. A program that waits longer is
taken to wait for an operator too."""
POLL_INTERVAL: Final = 0.25
"""Seconds between two looks at a dial in progress during such a wait."""
MAX_LOGGED_FAILURES: Final = 8
"""Maximum number of different failures that are logged during one outage."""


class DialProgress:
    """The findings so far of a spoke's dial that has neither succeeded nor failed yet.

    Args:
        dials: For each hub that the spoke knows, the result of `ext.Diagnostics.dial_progress`.
        lookups: Descriptions of the host names that are not resolved.
    """

    def __init__(self, dials: list[tuple[str, bool] | None], lookups: Iterable[str]) -> None:
        self._message = "; ".join([*lookups, *(dial[0] for dial in dials if dial is not None)])
        self.is_hopeless = dials == [(self._message, True)] and not may_pass(self._message)
        """Whether the only hub's relays have given a final verdict, and nothing else may lead to it."""

    def error(self, timeout: float | None = None) -> Unreachable:
        """Build the error for a caller that stops waiting, after ``timeout`` seconds if that is the reason."""
        within = "" if timeout is None else f" within {round(timeout, 1) or round(timeout, 2):g} s"
        return Unreachable(with_advice(unanswered(self._message, within), QUESTION))

    def cause(self) -> str | None:
        """Return one line on why the dial is failing, or None if it may only be slow."""
        return str(self.error()) if names_a_cause(self._message) else None


class FailureLog:
    """Decides which failed dials of one outage are logged: the first of each type, and each new cause."""

    def __init__(self, known: Iterable[type[ConnectError]] = ()) -> None:
        self._seen: set[tuple[type, str]] = {(kind, "") for kind in known}

    def is_new(self, failure: Exception | None) -> bool:
        """Record a failure, and return whether to log it."""
        text = str(failure)
        # Times, and the results of addresses, change from one dial to the next.
        key = type(failure), re.sub(r"nobody answered[^;]*|\d+", "", text) if names_a_cause(text) else ""
        if key in self._seen or len(self._seen) >= MAX_LOGGED_FAILURES:
            return False
        self._seen.add(key)
        return True


def dial_error(kind: str, code: int | None, message: str, node_id: str, *, has_invite: bool = False) -> ConnectError:
    """Build the error for a failed dial of a hub. ``node_id`` is the spoke's own."""
    message = explain(message)
    if kind == "refused":
        return refusal_error(code, message, node_id, has_invite=has_invite)
    return Unreachable(with_advice(unanswered(message), QUESTION))


def is_refusal(code: int | None, *, registered: bool) -> bool:
    """Return whether a connection's close code means that the hub refuses this spoke, so that reconnecting would fail
    in the same way.

    A protocol error counts only until the hub has sent its registration (``registered``). Before that, its only
    possible cause is this spoke's own ``hub.register``.
    """
    return code in ADMISSION_CODES or (code in PROTOCOL_ERROR_CODES and not registered)


def refusal_error(code: int | None, reason: str, node_id: str, *, has_invite: bool = False) -> Refused:
    """Build the Refused error for a hub's close code and reason, with advice if the spoke was not admitted."""
    text = f"the hub refused this spoke: {reason}"
    if "web.origins" in reason:
        text += "; add the scheme, host and port of this URL to web.origins, such as http://HOST:PORT for ws://"
    elif code in ADMISSION_CODES:
        # The transport words its reason for any kind of endpoint, and includes the NodeId.
        text = text.replace(f"NodeId {node_id} is not on this node's", "it is not on the hub's")
        text += f" (code {code}); its NodeId is {node_id}: ask whoever runs the hub to admit it"
        # A hub with no unspent invite refuses before it sees this one. Otherwise its reason is about the invite.
        if has_invite and code == CloseCode.NOT_ADMITTED and "invite" not in reason:
            text += ". The ticket's invite may be spent or expired; if an earlier run has used it, give that run's key"
    return Refused(text, close_code=code or 0, reason=reason)
