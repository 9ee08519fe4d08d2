"""Collects the exceptions of handlers, so that they can fail a test."""

from __future__ import annotations

import asyncio
import threading
import traceback
from typing import Final

from broker.errors import Reject, Retry

__all__ = ["Failures"]

MAX_FAILURES: Final = 10
"""The most exceptions that are held until a test is told of them. Further ones are only counted."""


class Failures:
    """The exceptions of handlers that the test has not been told of yet. Unless ``enabled``, there are none."""

    def __init__(self, *, enabled: bool) -> None:
        self._enabled = enabled
        self._lock = threading.Lock()
        self._held: list[tuple[str, BaseException]] = []
        self._count = 0

    def add(self, spoke: str, error: BaseException) -> None:
        """Record that a handler of the spoke with this name has raised ``error``. Any thread may call this."""
        if self._enabled and not isinstance(error, Retry | Reject):
            with self._lock:
                self._count += 1
                if len(self._held) < MAX_FAILURES:
                    self._held.append((spoke, error))

    def raise_first(self) -> None:
        """Raise the first exception, if any, with notes about the others, and forget them all."""
        held, summary = self._take()
        if not held:
            return
        spoke, error = held[0]
        if isinstance(error, asyncio.CancelledError):  # as it is, it would look as if the test had been cancelled
            cause, error = error, RuntimeError("something that a handler waited for was cancelled")
            error.__cause__ = cause
        for note in (f"raised by a handler of the spoke {spoke}", *summary):
            error.add_note(note)
        raise error

    def explain(self, failure: BaseException) -> None:
        """Add the exceptions to the notes of a test's own ``failure``, which they have probably caused, and forget
        them."""
        held, summary = self._take()
        if held:
            spoke, error = held[0]
            trace = "".join(traceback.format_exception(error)).rstrip()
            for note in (f"a handler of the spoke {spoke} had raised:\n{trace}", *summary):
                failure.add_note(note)

    def _take(self) -> tuple[list[tuple[str, BaseException]], list[str]]:
        """Forget the exceptions, and return them with one line about each but the first."""
        with self._lock:
            held, unlisted = self._held, self._count - len(self._held)
            self._held, self._count = [], 0
        lines = [f"later, in {spoke}: {traceback.format_exception_only(error)[0].strip()}" for spoke, error in held[1:]]
        return held, [*lines, f"and {unlisted} more"] if unlisted else lines
