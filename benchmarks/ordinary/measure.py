"""Runs rows for several systems, round by round, and reduces the rounds to medians."""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.delivery import ERRORS
from benchmarks.ordinary.rows import ORDINARY, Row
from benchmarks.ordinary.systems import SYSTEMS
from benchmarks.processes import AGAINST_VARIABLE, Worker
from benchmarks.selection import systems_of
from broker.runtime.loop import GC_THRESHOLD

__all__ = ["LOOPS", "Plan", "measure", "summarise"]

LOOPS = ("asyncio", "uvloop")
TURN_TIMEOUT, TUNED_TURN_TIMEOUT = 60.0, 180.0
"""Seconds for a turn at scale 1 or below."""
LOSSY_LOOPBACK = """
ip link set lo up mtu 1500 gso_max_segs 1
nft 'table inet loss { chain arriving { type filter hook input priority 0; numgen random mod 100 < 1 drop; }; }'
exec "$@"
"""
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
    async with AsyncExitStack() as stack:
        runners: dict[tuple[str, bool], Worker] = {}
        for name, row in plan.rows.items():
            messages = max(1, round(row.messages * plan.scale))
            timeout = (TURN_TIMEOUT if row.table == ORDINARY else TUNED_TURN_TIMEOUT) * max(plan.scale, 1)
            request = {"scenario": row.scenario, "messages": messages, "arguments": row.arguments}
            request |= {"files": files, "directory": str(directory), "timeout": timeout}
            turns: dict[str, list[Figure]] = {system: [] for system in systems_of(row, plan.systems)}
            for _ in range(plan.rounds):
                for system, results in turns.items():
                    if (key := (system, row.lossy)) not in runners:
                        runners[key] = await _start_runner(*key, files, directory, stack)
                    began, own = time.monotonic(), {"system": system, "settings": _settings(row, system, plan.loop)}
                    result = await runners[key].request(request | own, 2 * timeout)
                    results.append(result | {"wall_seconds": time.monotonic() - began})
            for system, results in turns.items():
                figure = {"figure": row.table, "system": system, "row": name, "description": row.description}
                context = {"result": row.result, "details": row.details, "messages": messages, **row.arguments}
                emit(figure | context | _settings(row, system, plan.loop) | summarise(results))


def _settings(row: Row, system: str, loop: str) -> Figure:
    settings: Figure = {"loop": loop, "gc_threshold": GC_THRESHOLD if row.tunes_gc else None}
    if row.table != ORDINARY:
        settings |= {"loop": SYSTEMS[system].loop, "embeds_hub": True}
    return settings | {"carrier": SYSTEMS[system].carrier or row.carrier}


async def _start_runner(
    system: str, lossy: bool, files: dict[str, str], directory: Path, stack: AsyncExitStack
) -> Worker:
    root = PACKAGE.parent
    if system == "before":  # `python -m` imports from the working directory: this harness, and the other package
        root = Path(tempfile.mkdtemp(dir=directory))
        (root / "benchmarks").symlink_to(PACKAGE)
        (root / "broker").symlink_to(Path(os.environ[AGAINST_VARIABLE], "broker"))
    # Without SSL_CERT_FILE, redis-py would parse the system's certificates for each connection.
    environment = os.environ | {"SSL_CERT_FILE": files["ca"]}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    prefix = ("unshare", "--net", "sh", "-ec", LOSSY_LOOPBACK, "sh") if lossy else ()
    command, pipe = (*prefix, sys.executable, "-m", "benchmarks.ordinary.runner"), asyncio.subprocess.PIPE
    runner = await Worker.start(*command, log=directory / "log", stdin=pipe, stdout=pipe, cwd=root, env=environment)
    stack.push_async_callback(runner.stop)
    return runner


def summarise(turns: Sequence[Figure]) -> Figure:
    """Return the medians of the turns that were measured, each turn's values, and the errors of all turns."""
    summary: Figure = {name: sum(turn.get(name, 0) for turn in turns) for name in ERRORS}
    summary["failures"] = sorted({failure for turn in turns for failure in turn["failures"]})
    for name in dict.fromkeys(name for turn in turns for name in turn if name not in summary):
        values = [turn[name] for turn in turns if name in turn]
        if isinstance(values[0], dict):
            summary[name] = {role: round(median(one[role] for one in values), 4) for role in values[0]}
        else:
            summary[f"{name}_turns"] = [round(one, 3) for one in values]
            summary[name] = round(median(values), 3)
    return summary | {"load": [round(one, 2) for one in os.getloadavg()]}
