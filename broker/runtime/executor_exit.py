"""Lets a signal end a program that is only waiting for the threads of asyncio's default executor.

asyncio joins those threads when the event loop ends, and Python joins them again when it exits. An exception that a
signal raises interrupts neither for good, so the process is ended directly.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from signal import Signals
from typing import Any, Final, NoReturn

from broker.runtime.signals import deliver, listening

__all__ = ["shut_down_executor"]

log = logging.getLogger("broker")

NOTICE_DELAY: Final = 1.0
"""Seconds for which the end of a program waits for executor threads before it says so, and lets a signal end it."""
POLL_INTERVAL: Final = 0.1
"""Seconds between checks for such a signal."""


async def shut_down_executor(shutdown: Callable[..., Awaitable[None]], *args: Any) -> None:
    """Await an event loop's ``shutdown_default_executor``. If that takes long, log it and exit at the next signal."""
    signals: list[Signals] = []
    joining = asyncio.ensure_future(shutdown(*args))
    with listening(signals.append):
        await asyncio.wait([joining], timeout=NOTICE_DELAY)
        if not joining.done():
            log.warning("waiting for functions that still run in asyncio.to_thread or run_in_executor before exiting")
        while not joining.done():
            if signals:
                _exit_now(signals[0])
            await asyncio.wait([joining], timeout=POLL_INTERVAL)
    joining.result()
    if signals:
        deliver(signals[0])


def _exit_now(number: Signals) -> NoReturn:
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # it may be closed or missing
            stream.flush()
    os._exit(128 + number)
