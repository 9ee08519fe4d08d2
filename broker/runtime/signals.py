"""What SIGINT and SIGTERM do while a program of ours runs: whoever asked last is told. Not here: what is done then
(loop.py, cli/running.py).

The handlers are Python's own and not a loop's: they come through where a program computes or blocks and its loop has no
turn.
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

__all__ = ["Interrupted", "Stopped", "ended_by", "hear", "told", "unhear"]

ECHO: Final = 0.1
"""Seconds within which the same signal again is the same word: `timeout` and other wrappers tell the program, and then
its group."""
UNHEARD: Final[dict[signal.Signals, Any]] = {
    signal.SIGINT: signal.default_int_handler,
    signal.SIGTERM: signal.SIG_DFL,
}

Listener = Callable[[signal.Signals], object]

_listeners: list[Listener] = []
_last = (0, 0.0)


class Stopped(SystemExit):
    """A signal has ended the program. Its status is the one that shells have for that."""

    def __init__(self, number: signal.Signals) -> None:
        SystemExit.__init__(self, 128 + number)


class Interrupted(KeyboardInterrupt, Stopped):
    """Control-C, for whoever catches KeyboardInterrupt. If nobody does, the program ends without a traceback."""

    __init__ = Stopped.__init__


def ended_by(number: signal.Signals) -> BaseException:
    """What to raise."""
    if number != signal.SIGINT:
        return Stopped(number)
    typed = hasattr(sys, "ps1")  # the program's next line is still to come
    return KeyboardInterrupt() if typed else Interrupted(number)


def hear(*, anyway: bool = False) -> list[signal.Signals]:
    """From now on listeners are told of those signals that nobody else has seen to: the program, or who started it.
    ``anyway``: of both. Returns which."""
    if threading.current_thread() is not threading.main_thread():
        return []
    free = [number for number, default in UNHEARD.items() if anyway or signal.getsignal(number) == default]
    for number in free:
        signal.signal(number, _heard)
    return free


def unhear(numbers: list[signal.Signals]) -> None:
    for number in numbers:
        if signal.getsignal(number) == _heard:
            signal.signal(number, UNHEARD[number])


@contextmanager
def told(listener: Listener) -> Iterator[None]:
    """Inside, this one is told. It is called wherever the main thread is just then, and may raise there."""
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)


def _heard(number: int, _frame: FrameType | None) -> None:
    global _last
    (before, at), _last = _last, (number, time.monotonic())
    if number == before and _last[1] - at < ECHO:
        return
    if not _listeners:  # not yet, or all is over
        raise ended_by(signal.Signals(number))
    _listeners[-1](signal.Signals(number))


os.register_at_fork(after_in_child=lambda: unhear(list(UNHEARD)))  # whoever ends a child by SIGTERM means it
