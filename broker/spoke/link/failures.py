"""Turns a failed dial or a hub's close code into the error that a spoke reports."""

from __future__ import annotations

from broker.errors import ConnectError, Refused, Unreachable
from broker.protocol.wire import CloseCode
from broker.runtime.ffi import explain

__all__ = ["dial_error", "is_refusal", "refusal_error"]

ADMISSION_CODES = (CloseCode.NOT_ADMITTED, CloseCode.BANNED, CloseCode.KICKED)
PROTOCOL_ERROR_CODES = range(CloseCode.EMPTY_FRAME, CloseCode.BAD_MESSAGE + 1)


def dial_error(kind: str, code: int | None, message: str, node_id: str) -> ConnectError:
    """Build the error for a failed dial of a hub. ``node_id`` is the spoke's own."""
    message = explain(message)
    if kind == "refused":
        return refusal_error(code, message, node_id)
    return Unreachable(f"the hub did not answer: {message}; is it running, and is the ticket its current one?")


def is_refusal(code: int | None, *, registered: bool) -> bool:
    """Return whether a connection's close code means that the hub refuses this spoke, so that reconnecting would fail
    in the same way.

    A protocol error counts only until the hub has sent its registration (``registered``). Before that, its only
    possible cause is this spoke's own ``hub.register``.
    """
    return code in ADMISSION_CODES or (code in PROTOCOL_ERROR_CODES and not registered)


def refusal_error(code: int | None, reason: str, node_id: str) -> Refused:
    """Build the Refused error for a hub's close code and reason, with advice if the spoke was not admitted."""
    text = f"the hub refused this spoke: {reason}"
    if code in ADMISSION_CODES:
        # The transport words its reason for any kind of endpoint, and includes the NodeId.
        text = text.replace(f"NodeId {node_id} is not on this node's", "it is not on the hub's")
        text += f" (code {code}); its NodeId is {node_id}: ask whoever runs the hub to admit it"
    return Refused(text, close_code=code or 0, reason=reason)
