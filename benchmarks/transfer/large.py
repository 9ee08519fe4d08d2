"""Runs the large rows of ``transfer``, and verifies each receiver's file and how it travelled."""

from __future__ import annotations

import asyncio
import filecmp
import math
import os
import random
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import mean

import psutil

from benchmarks import fleet
from benchmarks.deployment import DeploymentRig
from benchmarks.fleet import Case, Figure, Plan
from benchmarks.processes import peak_kib
from benchmarks.thousand.lines import Line
from benchmarks.thousand.measure import reduce_turns
from benchmarks.transfer import images
from benchmarks.transfer.rows import LARGE_BYTES, LARGE_ROWS, LargeRow
from benchmarks.transfer.servers import HubServer, RsyncServer, Server, TorrentServer
from benchmarks.transfer.spoke_worker import path_of
from benchmarks.wan_lines import Network, connect_lines
from broker.lab.deployment import START_SECONDS
from broker.lab.wan import HUB, PUBLISHER, Wan, check_requirements

__all__ = ["check", "measure"]

SYSTEMS = ("ours", "libtorrent", "before")
DELAY_MS = 10
"""The delay between each host and the core, which is a quarter of every round trip."""
SETTLE_SECONDS = 1.0
"""The pause between the start of the receivers and their request."""
DEADLINE_SECONDS = 300
MB = 1_000_000


def check(plan: Plan) -> None:
    """Raise ValueError if a plan's large rows are invalid, and UsageError if this machine cannot run them."""
    for name in LARGE_ROWS.keys() & set(plan.rows):
        if set(plan.systems) - set(SYSTEMS):
            raise ValueError(f"the row {name} runs only the systems {', '.join(SYSTEMS)}")
        if LARGE_ROWS[name].is_image:
            if plan.scale > 1:
                raise ValueError(f"the row {name} needs a --scale of at most 1, not {plan.scale:g}")
            check_requirements({"mkfs.ext4": "e2fsprogs", "rsync": "rsync"})


async def measure(plan: Plan, directory: Path, emit: Callable[[Figure], None], log: Callable[[str], None]) -> None:
    """Run every large case once per round, alone and on a new network, and report the medians."""
    runs: dict[Case, list[Figure]] = {
        Case(name, count, system): []
        for name in plan.rows
        if (row := LARGE_ROWS.get(name))
        for count in plan.subscribers or [row.receivers]
        for system in _systems_of(row, plan.systems)
    }

    async def run(case: Case, seed: int) -> None:
        with tempfile.TemporaryDirectory(dir=directory) as own:
            async with DeploymentRig(Path(own), seed=seed, offload=True) as lab:
                runs[case].append(await _run(lab, case, plan.scale, random.Random(seed)))
        log(f"round {seed + 1}, {case}: {runs[case][-1]}")

    try:
        await fleet.take_turns(replace(plan, parallel=1), runs, run)
    finally:  # an interrupted benchmark still reports the runs that it has finished
        for case, turns in runs.items():
            if turns:
                emit(_summarise(case, turns))


def _systems_of(row: LargeRow, chosen: Sequence[str]) -> list[str]:
    able = [one for one in chosen if not (row.is_followed and one == "libtorrent")]
    return [*able, "rsync"] if row.is_image else able


async def _run(lab: DeploymentRig, case: Case, scale: float, rng: random.Random) -> Figure:
    row = LARGE_ROWS[case.row]
    network = _connect(lab.wan, row.mbit, case.subscribers + row.has_further)
    hosts = list(network.addresses)
    original = _write_files(lab.directory, hosts, row, scale, rng)
    server = _make_server(lab, network, case)
    await server.send()
    result = await _download(lab, server, hosts[: case.subscribers], row, original)
    if row.has_further:
        further = await _download(lab, server, hosts[case.subscribers :], row, original)
        result["missing"] += further.pop("missing")
        result |= {f"further_{name}": value for name, value in further.items()}
    if server.uploaded_bytes is not None:
        result["sender_mb"] = server.uploaded_bytes / MB
    return {"size": original.stat().st_size, **result, "overruns": lab.wan.overruns()}


def _connect(wan: Wan, mbit: float, receivers: int) -> Network:
    network = connect_lines(wan, [Line(mbit, mbit, DELAY_MS)] * receivers)
    wan.configure([HUB, PUBLISHER], up_mbit=mbit, down_mbit=mbit, delay=DELAY_MS / 1_000)
    wan.configure([HUB, PUBLISHER, *network.lines], jitter=0)
    return network


def _write_files(directory: Path, hosts: Sequence[int], row: LargeRow, scale: float, rng: random.Random) -> Path:
    """Write the files that the hosts have at the start, and return the one to send."""
    for host in (HUB, PUBLISHER, *hosts):
        (directory / path_of(host)).parent.mkdir()
    origin = PUBLISHER if row.is_followed else HUB
    original = directory / path_of(origin)
    if row.is_image:
        holders = {origin, HUB, *hosts} if row.is_update else {origin}
        for host in holders:
            image = images.image_of(images.NEW if host == origin else images.OLD)
            with image.open("rb") as source:
                (directory / path_of(host)).write_bytes(source.read(round(scale * image.stat().st_size)))
    else:
        size = round(scale * LARGE_BYTES)
        with original.open("wb") as file:
            file.writelines(rng.randbytes(min(MB, size - start)) for start in range(0, size, MB))
    return original


def _make_server(lab: DeploymentRig, network: Network, case: Case) -> Server:
    if case.system == "rsync":
        return RsyncServer(lab, network)
    if case.system == "libtorrent":
        return TorrentServer(lab, network, LARGE_ROWS[case.row])
    return HubServer(lab, network, LARGE_ROWS[case.row], fleet.environment(case.system))


async def _download(lab: DeploymentRig, server: Server, hosts: Sequence[int], row: LargeRow, original: Path) -> Figure:
    """Measure how new receivers get the file, and then end them."""
    size = (await asyncio.to_thread(original.stat)).st_size
    await server.add_receivers(hosts)
    if row.is_followed:
        await server.start_following(hosts)
    await asyncio.sleep(SETTLE_SECONDS)
    traffic = lab.wan.meter()
    usage = _meter_processes(lab.wan, server, len(hosts))
    began = await (server.release(hosts) if row.is_followed else server.request(hosts))
    installed = await server.wait(hosts, began + DEADLINE_SECONDS * max(1, size / LARGE_BYTES))
    result = usage() | {
        "down_mb": mean(traffic(host).received_bytes for host in hosts) / MB,
        "up_mb": mean(traffic(host).sent_bytes for host in hosts) / MB,
        "hub_copies": traffic(HUB).sent_bytes / size,
    }
    async with asyncio.timeout(START_SECONDS):
        result |= await server.remove_receivers()
    right = [
        at for host, at in installed.items() if filecmp.cmp(original, lab.directory / path_of(host), shallow=False)
    ]
    result["missing"] = len(hosts) - len(right)
    result["seconds"] = math.inf if result["missing"] else max(right) - began
    return {name: fleet.finite(value) for name, value in result.items()}


def _meter_processes(wan: Wan, server: Server, receivers: int) -> Callable[[], Figure]:
    """Return a function that gives the CPU seconds and shares since this call, and a lone receiver's peak memory."""
    workers = [one.process.pid for one in server.fleets]
    before = {pid: _cpu_seconds(pid) for pid in (wan.router.pid, server.pid, *workers) if pid}
    machine = fleet.meter_cpu({})
    began = time.monotonic()

    def usage() -> Figure:
        elapsed = time.monotonic() - began
        spent = {pid: _cpu_seconds(pid) - seconds for pid, seconds in before.items()}
        result = {"cpu_busy": machine()["cpu_busy"], "router_busy": spent[wan.router.pid] / elapsed}
        if server.pid:
            result["hub_cpu"] = spent[server.pid]
            result["hub_busy"] = spent[server.pid] / elapsed
        if workers:
            result["receiver_cpu"] = sum(spent[pid] for pid in workers) / receivers
            result["receiver_busy"] = max(spent[pid] for pid in workers) / elapsed
        if len(workers) == receivers:
            result["peak_mb"] = max(map(peak_kib, workers)) * 1024 / MB
        return result

    return usage


def _cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process. Unlike CpuMeter, this includes threads that have ended."""
    times = psutil.Process(pid).cpu_times()
    return float(times.user + times.system)


def _summarise(case: Case, turns: Sequence[Figure]) -> Figure:
    ways = [
        way
        for way, count in (("exchange", "pieces"), ("events", "events"))
        if any(turn.get(count) or turn.get(f"further_{count}") for turn in turns)
    ]
    has_fallen_back = case.system == "ours" and ways != ["exchange"]
    return {
        "figure": "transfer",
        **case._asdict(),
        **reduce_turns(turns),
        "travelled_by": " and ".join(ways),
        "failures": ["the file did not travel by exchange alone"] if has_fallen_back else [],
        "load": [round(one, 2) for one in os.getloadavg()],
    }
