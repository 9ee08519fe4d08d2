"""The entry point of a benchmark's worker process. It reads its job from stdin; only processes.py starts it.

The job's ``system`` selects a module, and its ``role`` names the function of that module to run.
"""

from __future__ import annotations

import asyncio
import importlib
import io
import traceback
from collections.abc import Callable
from typing import Any

import orjson

from benchmarks.interpreter import tune_garbage_collector
from benchmarks.processes import WorkerIO
from broker import run

SYSTEMS: dict[str, tuple[str, Callable[..., None]]] = {
    "many": ("many.roles", run),
    "old": ("old.clients", run),
    "scrape": ("scrape", run),
    "soak": ("soak.roles", asyncio.run),
}
"""The module of each system, and the function that runs its event loop."""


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
    SYSTEMS[job["system"]][1](_main(job))


if __name__ == "__main__":
    main()
