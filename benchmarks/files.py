"""The peak memory of the hub, ``broker send`` and ``broker receive`` for a small and a large file.

They run on the emulated network, because a few receivers on the hub's own network would not exchange pieces.
"""

from __future__ import annotations

import asyncio
import filecmp
import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import median

from benchmarks.delivery import describe_errors
from benchmarks.deployment import DeploymentRig
from benchmarks.fleet_report import Figure
from benchmarks.processes import KILL_WITH_PARENT, peak_kib
from benchmarks.table import Table, format_ratio
from broker.lab.deployment import BROKER
from broker.lab.fleet import FleetError
from broker.lab.wan import HUB, address, run_ip

__all__ = ["measure", "tables"]

SIZES = (100_000_000, 300_000_000)
"""Both fill the topic's ring, up to which the hub's memory grows."""
BLOCK_BYTES = 1 << 20
TOPIC = "files.measured"
DEADLINE_SECONDS = 1_200
POLL_SECONDS = 0.5
QUERIES = 'broker_calls_total{code="OK",operation="hub.files"}'
WAITING = ("first", "second")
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
                async with asyncio.timeout(DEADLINE_SECONDS), DeploymentRig(Path(directory)) as lab:
                    turns.append(await _run(size, lab))
    for size, turns in runs.items():
        result: Figure = {"figure": "files", "system": "ours", "size": size}
        for role in ROLES:
            peaks = [round(turn[role], 1) for turn in turns]
            result |= {f"{role}_mib": median(peaks), f"{role}_mib_turns": peaks}
        result |= {name: sum(turn[name] for turn in turns) for name in ("missing", "pieces")}
        emit(result | {"load": [round(one, 2) for one in os.getloadavg()]})


async def _run(size: int, lab: DeploymentRig) -> Figure:
    async def peak_of(command: str, path: str) -> int:
        arguments = [BROKER[0], "-c", PRINT_PEAK, *KILL_WITH_PARENT, *BROKER, command, "@ticket", TOPIC, path]
        if status := await asyncio.to_thread(lab.wan.namespace.start(arguments, log=path).wait):
            raise FleetError(f"broker {command} ended with status {status}:\n{lab.read_log(path)}")
        return int(lab.read_log(path).split()[-1])

    with (original := lab.directory / "original").open("wb") as file:
        file.writelines(os.urandom(min(BLOCK_BYTES, size - at)) for at in range(0, size, BLOCK_BYTES))
    # A command listens on every address, and its connection would move to the hub's own.
    lab.wan.namespace.call(lambda: run_ip([f"rule add priority 1 from {address(HUB)} to {address(HUB)} blackhole"]))
    await lab.start_hub("--data", "data")
    async with asyncio.TaskGroup() as group:
        waiting = [group.create_task(peak_of("receive", path)) for path in WAITING]
        while sum((await lab.metrics(QUERIES)).values()) < len(WAITING):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        peaks = {"send": await peak_of("send", original.name)}
    peaks |= {"waiting": max(task.result() for task in waiting), "late": await peak_of("receive", "late")}
    peaks["hub"] = peak_kib(lab.hub.pid)
    same = [filecmp.cmp(original, lab.directory / path, shallow=False) for path in (*WAITING, "late")]
    pieces = round(sum((await lab.metrics("broker_file_pieces_total")).values()))
    return {role: kib / 1024 for role, kib in peaks.items()} | {"missing": same.count(False), "pieces": pieces}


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
