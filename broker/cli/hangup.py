"""Turns SIGHUP into a request to reload, for ``broker hub`` and ``broker relay``.

The command line imports this module first, so that the signal cannot end a server that is still starting.
"""

from __future__ import annotations

import atexit
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType

__all__ = ["catch_hangups", "reloading"]

_pending = False
"""Whether a SIGHUP has arrived that no reload has followed yet."""
_wake: Callable[[], object] | None = None


def catch_hangups() -> None:
    """Keep SIGHUP from ending this process. The signal is remembered until `reloading` acts on it."""
    if sys.platform != "win32" and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGHUP, partial(_on_hangup, [fd for fd in (1, 2) if os.isatty(fd)]))
        atexit.register(signal.signal, signal.SIGHUP, signal.SIG_IGN)  # Python restores the default while it exits


@contextmanager
def reloading(reload: Callable[[], object]) -> Iterator[None]:
    """Call ``reload`` in the running event loop after each SIGHUP, including one that came before the block."""
    import asyncio

    global _wake

    def reload_if_pending() -> None:
        global _pending
        if _pending and _wake is not None:
            _pending = False
            reload()

    _wake = partial(asyncio.get_running_loop().call_soon_threadsafe, reload_if_pending)
    try:
        reload_if_pending()
        yield
    finally:
        _wake = None


def _on_hangup(terminals: list[int], _number: int, _frame: FrameType | None) -> None:
    global _pending
    for fd in terminals:
        if not os.isatty(fd):  # the terminal was closed, and every write to it would fail
            null = os.open(os.devnull, os.O_WRONLY)
            os.dup2(null, fd)
            os.close(null)
    _pending = True
    if _wake is not None:
        _wake()
