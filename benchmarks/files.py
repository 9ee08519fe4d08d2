"""The peak memory of the hub, ``broker send`` and ``broker receive`` for a small and a large file, over loopback."""

from __future__ import annotations

import asyncio
import filecmp
import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median

from benchmarks.delivery import describe_errors
from benchmarks.fleet_report import Figure
from benchmarks.processes import KILL_WITH_PARENT, READY_TIMEOUT, Process
from benchmarks.table import Table, format_ratio
from broker.lab.deployment import BROKER, POLL_SECONDS

__all__ = ["measure", "tables"]

SIZES = (50_000_000, 500_000_000)
BLOCK_BYTES = 1 << 20
TOPIC = "files.measured"
DEADLINE_SECONDS = 1_200
ROLES = {
    "hub": "broker hub",
    "send": "broker send",
    "waiting": "broker receive, waiting",
    "late": "broker receive, late",
}
PRINT_PEAK = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], stdout=subprocess.DEVNULL, check=True)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)
"""
"""Runs a command, and prints its peak in KiB. Linux starts a child's peak at its parent's, which must be small."""


async def measure(rounds: int, scale: float, parent: Path, emit: Callable[[Figure], None]) -> None:
    """Transfer a file of each size once per round, each through a new hub, and report the medians."""
    runs: dict[int, list[Figure]] = {round(size * scale): [] for size in SIZES}
    for _ in range(rounds):
        for size, turns in runs.items():
            with tempfile.TemporaryDirectory(dir=parent) as directory:
                async with asyncio.timeout(DEADLINE_SECONDS):
                    turns.append(await _run(size, Path(directory), parent / "log"))
    for size, turns in runs.items():
        result: Figure = {"figure": "files", "system": "ours", "size": size}
        for role in ROLES:
            peaks = [round(turn[role], 1) for turn in turns]
            result |= {f"{role}_mib": median(peaks), f"{role}_mib_turns": peaks}
        result["missing"] = sum(turn["missing"] for turn in turns)
        emit(result | {"load": [round(one, 2) for one in os.getloadavg()]})


async def _run(size: int, directory: Path, log: Path) -> Figure:
    async def start(*command: str) -> Process:
        process = await Process.start(*command, log=log, cwd=directory, stdout=asyncio.subprocess.PIPE)
        cleanup.push_async_callback(process.kill)
        return process

    async def start_measured(command: str, path: str) -> Process:
        return await start(BROKER[0], "-c", PRINT_PEAK, *KILL_WITH_PARENT, *BROKER, command, "@ticket", TOPIC, path)

    with (directory / "original").open("wb") as file:
        file.writelines(os.urandom(min(BLOCK_BYTES, size - at)) for at in range(0, size, BLOCK_BYTES))
    async with AsyncExitStack() as cleanup:
        async with asyncio.timeout(READY_TIMEOUT):
            hub = await start(*BROKER, "hub", "--open", "--data", "data", "--ticket-file", "ticket", "--http", "off")
            while not (directory / "ticket").exists():  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
            waiting = await start_measured("receive", "waiting")
            while TOPIC not in await _output(await start(*BROKER, "ls", "@ticket", "topics", "--json")):
                pass
        peaks = {"send": await _output(await start_measured("send", "original")), "waiting": await _output(waiting)}
        peaks["late"] = await _output(await start_measured("receive", "late"))
        peaks["hub"] = _peak_so_far(hub)
    same = [filecmp.cmp(directory / "original", directory / name, shallow=False) for name in ("waiting", "late")]
    return {role: int(kib) / 1024 for role, kib in peaks.items()} | {"missing": same.count(False)}


def _peak_so_far(process: Process) -> str:
    """Return the peak of a running process in KiB."""
    return Path(f"/proc/{process.pid}/status").read_text().partition("VmHWM:")[2].split()[0]


async def _output(command: Process) -> str:
    output, _ = await command.process.communicate()
    if status := command.process.returncode:
        raise RuntimeError(f"a command ended with status {status}; see the log of the run")
    return output.decode()


def tables(figures: Sequence[Figure]) -> Iterator[Table]:
    """Yield the table of the benchmark, if it has run."""
    if results := [one for one in figures if one["figure"] == "files"]:
        small, large = results[0], results[-1]
        columns = ("Command", *(f"MiB for {one['size'] / 1e6:g} MB" for one in (small, large)), "Ratio", "Delivery")
        rows, delivery = [], describe_errors(small) or describe_errors(large) or "ok"
        for role, name in ROLES.items():
            low, high = small[f"{role}_mib"], large[f"{role}_mib"]
            rows.append((name, f"{low:.1f}", f"{high:.1f}", format_ratio(high, low), delivery))
        yield Table("Peak memory of a file's transfer", columns, rows)
