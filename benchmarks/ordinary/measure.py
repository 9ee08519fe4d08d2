"""Runs rows for several systems, round by round, and reduces the rounds to medians."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.delivery import ERRORS
from benchmarks.ordinary.rows import PEERS, Row
from benchmarks.processes import AGAINST_VARIABLE, Worker
from broker.runtime.loop import GC_THRESHOLD

__all__ = ["LOOPS", "SYSTEMS", "Plan", "measure", "summarise"]

SYSTEMS = ("ours", *PEERS, "before")
LOOPS = ("asyncio", "uvloop")
TURN_TIMEOUT = 60.0
"""Seconds for a turn at scale 1 or below."""
PACKAGE = Path(__file__).resolve().parents[1]

Figure = dict[str, Any]


@dataclass(frozen=True)
class Plan:
    rows: Mapping[str, Row]
    systems: Sequence[str]
    rounds: int
    scale: float = 1.0
    loop: str = "asyncio"


async def measure(plan: Plan, files: dict[str, str], directory: Path, emit: Callable[[Figure], None]) -> None:
    """Emit a result for each row and system as soon as the row is done. The systems take turns within each round."""
    timeout = TURN_TIMEOUT * max(plan.scale, 1)
    async with AsyncExitStack() as stack:
        runners = {system: await _start_runner(system, files, directory, stack) for system in plan.systems}
        for name, row in plan.rows.items():
            messages = max(1, round(row.messages * plan.scale))
            settings = {"loop": plan.loop, "gc_threshold": GC_THRESHOLD if row.tunes_gc else None}
            request = {"scenario": row.scenario, "messages": messages, "arguments": row.arguments, "settings": settings}
            request |= {"files": files, "directory": str(directory), "timeout": timeout}
            turns: dict[str, list[Figure]] = {one: [] for one in plan.systems if one in row.peers or one not in PEERS}
            for _ in range(plan.rounds):
                for system, results in turns.items():
                    began = time.monotonic()
                    result = await runners[system].request(request | {"system": system}, 2 * timeout)
                    results.append(result | {"wall_seconds": time.monotonic() - began})
            for system, results in turns.items():
                context = {"row": name, "description": row.description, "result": row.result, "messages": messages}
                emit({"figure": "ordinary", "system": system, **context, **settings, **summarise(results)})


async def _start_runner(system: str, files: dict[str, str], directory: Path, stack: AsyncExitStack) -> Worker:
    root = PACKAGE.parent
    if system == "before":  # `python -m` imports from the working directory: this harness, and the other package
        (root := directory / "before").mkdir()
        (root / "benchmarks").symlink_to(PACKAGE)
        (root / "broker").symlink_to(Path(os.environ[AGAINST_VARIABLE], "broker"))
    # Without SSL_CERT_FILE, redis-py would parse the system's certificates for each connection.
    environment = os.environ | {"SSL_CERT_FILE": files["ca"]}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    command, pipe = (sys.executable, "-m", "benchmarks.ordinary.runner"), asyncio.subprocess.PIPE
    runner = await Worker.start(*command, log=directory / "log", stdin=pipe, stdout=pipe, cwd=root, env=environment)
    stack.push_async_callback(runner.stop)
    return runner


def summarise(turns: Sequence[Figure]) -> Figure:
    """Return the medians of the turns that were measured, each turn's values, and the errors of all turns."""
    measured = [turn for turn in turns if "per_second" in turn]
    summary: Figure = {name: sum(turn[name] for turn in measured) for name in ERRORS}
    summary["failures"] = sorted({failure for turn in turns for failure in turn["failures"]})
    if measured:
        for name in ("per_second", "p50_ms", "p99_ms", "wall_seconds"):
            summary[f"{name}_turns"] = values = [round(turn[name], 3) for turn in measured]
            summary[name] = median(values)
        for name, digits in (("cpu_us", 2), ("switches", 4)):
            roles = measured[0][name]
            summary[name] = {role: round(median(turn[name][role] for turn in measured), digits) for role in roles}
    return summary | {"load": [round(one, 2) for one in os.getloadavg()]}
