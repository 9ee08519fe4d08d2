"""Delivers SIGINT and SIGTERM to the most recently registered listener.

The handlers are installed with `signal.signal`, not on an event loop, so they also run while the program computes or
blocks.
"""

from __future__ import annotations

import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType, TracebackType
from typing import Any, Final

from broker.runtime import system
from broker.runtime.cpython import main_task_of

__all__ = [
    "DEFAULT_HANDLERS",
    "Interrupted",
    "Stopped",
    "are_handled_by_program",
    "count_delivered",
    "deliver",
    "exit_exception",
    "install_handlers",
    "is_stopping",
    "listening",
    "on_signal",
    "restore_handlers",
    "stop_on_hangup",
]

REPEAT_WINDOW: Final = 0.1
"""Seconds within which a repeated signal counts as one. `timeout` and other wrappers signal the program and then its
process group."""
DEFAULT_HANDLERS: Final[dict[signal.Signals, Any]] = {
    signal.SIGINT: signal.default_int_handler,
    signal.SIGTERM: signal.SIG_DFL,
}

Listener = Callable[[signal.Signals], object]

_listeners: list[Listener] = []
_signalled: list[Listener] = []
"""The listeners that have got a signal, and whose blocks have yet to end."""
_last = (0, 0.0)
_delivered = 0


class Stopped(SystemExit):
    """Raised when a signal ends the program. The exit status is 128 plus the signal number, as in shells."""

    def __init__(self, number: signal.Signals) -> None:
        SystemExit.__init__(self, 128 + number)


class Interrupted(KeyboardInterrupt, Stopped):
    """Raised for Ctrl-C. It can be caught as KeyboardInterrupt; if uncaught, the program ends without a traceback."""

    def __init__(self, number: signal.Signals) -> None:
        Stopped.__init__(self, number)


class _ExitWhenInterrupted:
    """An exception hook that exits quietly for `Interrupted`. Newer Pythons print a traceback for every
    KeyboardInterrupt, even one that is also a SystemExit."""

    def __init__(self) -> None:
        self._previous = sys.excepthook

    def __call__(self, kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
        if isinstance(error, Interrupted):
            sys.exit(error.code)
        self._previous(kind, error, traceback)


def exit_exception(number: signal.Signals) -> BaseException:
    """Return the exception that ends the program for this signal."""
    if number != signal.SIGINT:
        return Stopped(number)
    if hasattr(sys, "ps1"):  # an interactive interpreter must not exit
        return KeyboardInterrupt()
    if not isinstance(sys.excepthook, _ExitWhenInterrupted):
        sys.excepthook = _ExitWhenInterrupted()
    return Interrupted(number)


def install_handlers(*, force: bool = False) -> list[signal.Signals]:
    """Install handlers for SIGINT and SIGTERM, and return the signals to pass to `restore_handlers`.

    A signal that the program or its parent has already set a handler for, or ignores, is left alone unless ``force`` is
    set.
    """
    if threading.current_thread() is not threading.main_thread():
        return []  # only the main thread may set handlers
    free = [number for number, default in DEFAULT_HANDLERS.items() if force or signal.getsignal(number) == default]
    for number in free:
        signal.signal(number, on_signal)
    return free


def stop_on_hangup() -> None:
    """Deliver SIGHUP like SIGTERM, unless the program handles it or ignores it, as under ``nohup``."""
    if signal.getsignal(system.HANG_UP_SIGNAL) == signal.SIG_DFL:
        signal.signal(system.HANG_UP_SIGNAL, on_signal)


def restore_handlers(numbers: list[signal.Signals]) -> None:
    """Restore the default handlers of these signals, unless the program has replaced ours."""
    for number in numbers:
        if signal.getsignal(number) == on_signal:
            signal.signal(number, DEFAULT_HANDLERS.get(number, signal.SIG_DFL))


@contextmanager
def listening(listener: Listener) -> Iterator[None]:
    """Call ``listener`` for each SIGINT or SIGTERM that arrives during the ``with`` block.

    The listener interrupts the main thread at any point, and may raise an exception there. In another thread this
    has no effect, because signals are meant for the main thread.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)
        _signalled[:] = [one for one in _signalled if one is not listener]


def is_stopping() -> bool:
    """Return whether the program is cleaning up after a signal."""
    return bool(_signalled)


def count_delivered() -> int:
    """Return how many signals have passed through this module."""
    return _delivered


def are_handled_by_program() -> bool:
    """Return whether the program has its own handler for SIGINT or SIGTERM, so that a signal would go unseen here."""
    handlers = map(signal.getsignal, DEFAULT_HANDLERS)
    known = (on_signal, signal.default_int_handler)
    return any(callable(one) and one not in known and main_task_of(one) is None for one in handlers)


def on_signal(number: int, _frame: FrameType | None) -> None:
    """Handle a signal: deliver it, unless it only repeats the previous one."""
    global _last
    now = time.monotonic()  # another signal can interrupt at any call, so the next line must have none
    before, at = _last
    _last = (number, now)
    if number != before or now - at >= REPEAT_WINDOW:
        deliver(signal.Signals(number))


def deliver(number: signal.Signals) -> None:
    """Pass a signal to the most recent listener. If there is none, raise the exception that ends the program."""
    global _delivered
    _delivered += 1
    if not _listeners:  # during start-up or shutdown
        raise exit_exception(number)
    _signalled.append(_listeners[-1])
    _listeners[-1](number)


# A signal must end a forked child.
system.register_at_fork(after_in_child=lambda: restore_handlers([*DEFAULT_HANDLERS, system.HANG_UP_SIGNAL]))
