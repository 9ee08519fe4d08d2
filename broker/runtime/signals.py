"""Delivers SIGINT and SIGTERM to the most recently registered listener.

The handlers are installed with `signal.signal`, not on an event loop, so they also run while the program computes or
blocks.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, Final

__all__ = ["Interrupted", "Stopped", "exit_exception", "install_handlers", "listening", "restore_handlers"]

REPEAT_WINDOW: Final = 0.1
"""Seconds within which a repeated signal counts as one. `timeout` and other wrappers signal the program and then its
process group."""
DEFAULT_HANDLERS: Final[dict[signal.Signals, Any]] = {
    signal.SIGINT: signal.default_int_handler,
    signal.SIGTERM: signal.SIG_DFL,
}

Listener = Callable[[signal.Signals], object]

_listeners: list[Listener] = []
_last = (0, 0.0)


class Stopped(SystemExit):
    """Raised when a signal ends the program. The exit status is 128 plus the signal number, as in shells."""

    def __init__(self, number: signal.Signals) -> None:
        SystemExit.__init__(self, 128 + number)


class Interrupted(KeyboardInterrupt, Stopped):
    """Raised for Ctrl-C. It can be caught as KeyboardInterrupt; if uncaught, the program ends without a traceback."""

    __init__ = Stopped.__init__


def exit_exception(number: signal.Signals) -> BaseException:
    """Return the exception that ends the program for this signal."""
    if number != signal.SIGINT:
        return Stopped(number)
    interactive = hasattr(sys, "ps1")  # an interactive interpreter must not exit
    return KeyboardInterrupt() if interactive else Interrupted(number)


def install_handlers(*, force: bool = False) -> list[signal.Signals]:
    """Install handlers for SIGINT and SIGTERM, and return the signals that are now handled.

    A signal that the program or its parent has already set a handler for, or ignores, is left alone unless ``force`` is
    set.
    """
    if threading.current_thread() is not threading.main_thread():
        return []
    free = [number for number, default in DEFAULT_HANDLERS.items() if force or signal.getsignal(number) == default]
    for number in free:
        signal.signal(number, _on_signal)
    return free


def restore_handlers(numbers: list[signal.Signals]) -> None:
    """Restore the default handlers of these signals, unless the program has replaced ours."""
    for number in numbers:
        if signal.getsignal(number) == _on_signal:
            signal.signal(number, DEFAULT_HANDLERS[number])


@contextmanager
def listening(listener: Listener) -> Iterator[None]:
    """Call ``listener`` for each SIGINT or SIGTERM that arrives during the ``with`` block.

    The listener interrupts the main thread at any point, and may raise an exception there.
    """
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)


def _on_signal(number: int, _frame: FrameType | None) -> None:
    global _last
    (before, at), _last = _last, (number, time.monotonic())
    if number == before and _last[1] - at < REPEAT_WINDOW:
        return
    if not _listeners:  # during start-up or shutdown
        raise exit_exception(signal.Signals(number))
    _listeners[-1](signal.Signals(number))


os.register_at_fork(after_in_child=lambda: restore_handlers(list(DEFAULT_HANDLERS)))  # SIGTERM must end a forked child
