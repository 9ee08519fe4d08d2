"""Decides what a caller is told, and what is logged, when an operation's handler raises an exception."""

from __future__ import annotations

import asyncio
import logging
from traceback import walk_tb
from typing import Any, Final, NamedTuple

from broker.errors import CallError, ExecutionFailed
from broker.spoke.handlers.pipeline import Pipeline

__all__ = ["Failure", "report_failure"]

log = logging.getLogger("broker.spoke")

CALLING_MODULES: Final = ("broker.spoke.api.", "broker.spoke.blocking.", "broker.spoke.calls.client")
"""The starts of the names of the modules in which a program's own calls and publishes raise their errors."""


class Failure(NamedTuple):
    """The fields of the error response to a call."""

    code: str
    message: str
    details: Any = None


def report_failure(error: BaseException, operation: str, pipeline: Pipeline) -> Failure:
    """Return the response to a call whose handler raised ``error``, and log the error unless it is the handler's own
    answer."""
    hidden = f"{operation} failed; the log of the spoke that offers it has the reason"
    if not isinstance(error, CallError):
        pipeline.report(error, "the handler of %s failed", operation)
        if isinstance(error, asyncio.CancelledError):
            return Failure(ExecutionFailed.code, "something that it waited for was cancelled")
        message = hidden if pipeline.hides_errors else f"{type(error).__name__}: {_safe_str(error)}"
        return Failure(ExecutionFailed.code, message)
    code = _safe_str(error.code)
    if _is_from_nested_request(error):
        log.warning(
            "the handler of %s did not catch the failure of its own request, so its caller gets %s",
            operation, code, exc_info=error,
        )  # fmt: skip
        if pipeline.hides_errors:
            return Failure(code, hidden, _details_without_text(error))
    return Failure(code, _safe_str(error.message), error.details)


def _is_from_nested_request(error: CallError) -> bool:
    """Return whether an error came out of a call or publish that the handler made, and not from a ``raise`` of its own.

    The traceback tells, for errors from a peer and for local ones such as HubAway alike.
    """
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in walk_tb(error.__traceback__))
    return any(module.startswith(CALLING_MODULES) for module in modules)


def _details_without_text(error: CallError) -> dict[str, Any] | None:
    """Return only those details from which the caller reads ``original_code`` and ``retryable``."""
    details = {} if error.original_code == error.code else {"code": error.original_code, "details": None}
    if isinstance(error.details, dict) and error.details.get("retryable") is True:
        return {**details, "retryable": True}
    return details or None


def _safe_str(value: object) -> str:
    """Return ``str(value)`` as text that can be sent. File names can hold surrogates, and any ``__str__`` can raise."""
    try:
        return str(value).encode(errors="backslashreplace").decode()
    except Exception:
        return "(its text cannot be read)"
