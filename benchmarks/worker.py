"""The entry point of a benchmark's worker process. It reads its job from stdin; only processes.py starts it.

The job's ``system`` selects a module, and its ``role`` names the function of that module to run. With ``--against``,
jobs and requests also go to the workers of an older checkout, so the role names and keys of ours.py must not change.
"""

from __future__ import annotations

import asyncio
import importlib
import io
import traceback
from typing import Any

import orjson
import uvloop

from benchmarks.interpreter import tune_garbage_collector
from benchmarks.processes import WorkerIO

SYSTEMS = {
    "driven": ("ours", "driven"),
    "threaded": ("ours", "uvloop"),
    "threaded-asyncio": ("ours", "asyncio"),
    "before": ("ours", "driven"),
    "bare": ("bare", "driven"),
    "many": ("many.roles", "driven"),
    "soak": ("soak.roles", "asyncio"),
    "gossip": ("gossip_peer", "driven"),
    "websocket": ("websocket_peer", "driven"),
    "websocket-peer": ("websocket_peer", "uvloop"),
    "kept": ("durable", "driven"),
    "nats": ("nats_peer", "uvloop"),
    "nats-asyncio": ("nats_peer", "asyncio"),
}
"""The module and the event loop of each system. ``before`` is ``driven`` in another checkout (``--against``). The
ordinary rows do not use these workers: their clients all get the loop of ``--loop``."""


async def _main(job: dict[str, Any]) -> None:
    lines = await WorkerIO.open()
    try:
        role = getattr(importlib.import_module(f"benchmarks.{SYSTEMS[job['system']][0]}"), job["role"])
        await role(job, lines)
    except Exception as error:
        traceback.print_exc()
        lines.send({"failed": f"{job['system']} {job['role']}: {type(error).__name__}: {error}"})


def main() -> None:
    """Run the job on its event loop. The extension shares the thread of our loop, and has its own with other loops."""
    job = orjson.loads(io.FileIO(0, closefd=False).readline())  # unbuffered: the event loop reads the later lines
    tune_garbage_collector()
    loop = SYSTEMS[job["system"]][1]
    if loop == "driven":
        from broker import run

        run(_main(job))
    elif loop == "uvloop":
        uvloop.run(_main(job))
    else:
        asyncio.run(_main(job))


if __name__ == "__main__":
    main()
