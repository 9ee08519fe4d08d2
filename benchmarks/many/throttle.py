"""Gives a server a share of one core, so that a small fleet loads it as a large one would load a whole core."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from benchmarks.processes import CpuMeter, Process
from broker.runtime.tasks import cancel_and_wait

__all__ = ["throttled"]

STEP_SECONDS = 0.005


@asynccontextmanager
async def throttled(server: Process, share: float) -> AsyncIterator[None]:
    """Pause a process whenever it is ahead of its share, as a container's CPU limit does."""

    async def limit() -> None:
        meter, may_run_at = CpuMeter(server.pid), time.monotonic()
        while True:
            await asyncio.sleep(STEP_SECONDS)
            now = time.monotonic()
            may_run_at = max(may_run_at, now - STEP_SECONDS / share) + meter.lap()["all"] / share
            if may_run_at > now:
                server.process.send_signal(signal.SIGSTOP)
                await asyncio.sleep(may_run_at - now)
                server.process.send_signal(signal.SIGCONT)

    limiting = asyncio.create_task(limit())
    try:
        yield
    finally:
        await cancel_and_wait(limiting)
        server.process.send_signal(signal.SIGCONT)
