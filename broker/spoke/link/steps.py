"""Restarts a wait's timeout at each step of connecting, so that a slow link is not taken for a missing hub."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from broker.protocol.connect_timeout import StepTimeout

__all__ = ["extended_by_steps"]

POLL_INTERVAL: Final = 0.1
"""Seconds between checks for a further step."""


@contextmanager
def extended_by_steps(limit: asyncio.Timeout, seconds: float | None, steps_done: Callable[[], int]) -> Iterator[None]:
    """Set ``limit`` to ``seconds`` again whenever ``steps_done`` is higher than ever, if those are a `StepTimeout`."""
    if not isinstance(seconds, StepTimeout):
        yield
        return
    loop, most = asyncio.get_running_loop(), 0
    timer: asyncio.TimerHandle

    def poll() -> None:
        nonlocal most, timer
        timer = loop.call_later(POLL_INTERVAL, poll)
        if (done := steps_done()) > most and not limit.expired():
            most = done
            limit.reschedule(loop.time() + seconds)

    timer = loop.call_later(POLL_INTERVAL, poll)
    try:
        yield
    finally:
        timer.cancel()
