"""What the client processes of the log and file storms share. Each runs as ``python -m MODULE FILE ARGUMENTS``.

A client prints a line when it is ready, and another when it has carried out a command from standard input.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Coroutine
from pathlib import Path
from typing import Any

import orjson

from broker import SpokeOptions
from tests.faults.storm.plan import IDLE_TIMEOUT

__all__ = ["OPTIONS", "TIMEOUT", "commands", "run_client"]

OPTIONS = SpokeOptions(idle_timeout=IDLE_TIMEOUT, backoff_most=0.5, gossip=False)
TIMEOUT = 75.0
"""Seconds allowed for connecting, and for flushing or settling after a round of faults."""


async def commands() -> AsyncIterator[str]:
    """Report that the process is ready, and yield each command. Asking for the next one reports it as done."""
    while True:
        print("ready", flush=True)  # noqa: T201 - read by the parent process
        if not (line := await asyncio.to_thread(sys.stdin.readline)):
            return
        yield line.strip()


def run_client(main: Callable[[Path, dict[str, Any]], Coroutine[Any, Any, None]]) -> None:
    """Run ``main`` with the record file and the arguments of the command line."""
    asyncio.run(main(Path(sys.argv[1]), orjson.loads(sys.argv[2])))
