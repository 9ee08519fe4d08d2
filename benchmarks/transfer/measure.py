"""Runs the rows of ``transfer``, and verifies each receiver's file."""

from __future__ import annotations

import asyncio
import importlib.util
import math
import os
import random
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from benchmarks import fleet
from benchmarks.delivery import percentile
from benchmarks.deployment import DeploymentRig
from benchmarks.fleet import Case, Figure, Plan
from benchmarks.processes import CpuMeter
from benchmarks.thousand import measure as thousand
from benchmarks.thousand.lines import MOBILE
from benchmarks.transfer import large
from benchmarks.transfer.rows import FILE_BYTES, LARGE_ROWS, ROWS, edit
from benchmarks.transfer.spoke_worker import path_of
from benchmarks.transfer.systems import TICK_TOPIC, Spokes, System, Torrents
from benchmarks.wan_lines import Network, connect_lines
from broker.errors import UsageError
from broker.lab.fleet import Fleet, FleetError
from broker.lab.wan import HUB, Firewall, Wan, check_requirements, spoke_hosts

__all__ = ["ALL_ROWS", "SYSTEMS", "check", "measure"]

HUNDRED = "hundred"
"""The row ``file`` of ``thousand``, whose emulated clock cannot run libtorrent."""
ALL_ROWS = (*ROWS, HUNDRED)
"""The rows that run by default. LARGE_ROWS run only on request."""
SYSTEMS = ("ours", "libtorrent", "before")
TICKER = 4
TICK_SECONDS = 0.5
PROBE_EVERY = 5
SETTLE_SECONDS = 2.0
"""The pause between the start of the receivers and the send."""
DEADLINE_SECONDS = 150


def check(plan: Plan) -> None:
    """Raise ValueError for an invalid plan, and UsageError if this machine cannot run it."""
    fleet.check_names(plan, (*ALL_ROWS, *LARGE_ROWS), SYSTEMS)
    if set(plan.rows) == {HUNDRED} and not set(plan.systems) & set(thousand.SYSTEMS):
        raise ValueError(f"the row {HUNDRED} runs only the systems ours and before")
    if any(len(spoke_hosts(count)) < 2 for count in plan.subscribers):
        raise ValueError("transfer needs at least 2 receivers")
    large.check(plan)
    check_requirements({"nft": "nftables"})
    if "libtorrent" in plan.systems and importlib.util.find_spec("libtorrent") is None:
        raise UsageError("the comparison needs libtorrent: .venv/bin/python -m pip install --group torrent")


async def measure(plan: Plan, directory: Path, emit: Callable[[Figure], None], log: Callable[[str], None]) -> None:
    """Run every case once per round, each time on a new network with a new hub, and report the medians."""
    size = round(FILE_BYTES * plan.scale)
    runs: dict[Case, list[Figure]] = {
        Case(row, count, system): []
        for row in plan.rows
        if row in ROWS
        for count in plan.subscribers or [ROWS[row].receivers]
        for system in plan.systems
    }

    async def run(case: Case, seed: int) -> None:
        with tempfile.TemporaryDirectory(dir=directory) as own:
            async with DeploymentRig(Path(own), seed=seed) as lab:
                runs[case].append(await _run(lab, case, size, random.Random(seed)))
        log(f"round {seed + 1}, {case}: {runs[case][-1]}")

    try:
        await fleet.take_turns(plan, runs, run)
    finally:  # an interrupted benchmark still reports the runs that it has finished
        for case, turns in runs.items():
            if turns:
                emit(_summarise(case, size, turns))
    await large.measure(plan, directory, emit, log)
    if HUNDRED in plan.rows:
        systems = [system for system in plan.systems if system in thousand.SYSTEMS]
        await thousand.measure(replace(plan, rows=["file"], systems=systems), directory, emit, log)


async def _run(lab: DeploymentRig, case: Case, size: int, rng: random.Random) -> Figure:
    row, hosts, env = ROWS[case.row], spoke_hosts(case.subscribers), fleet.environment(case.system)
    network = connect_lines(lab.wan, row.lines(len(hosts)))
    lab.wan.configure(HUB, up_mbit=row.hub_mbit)
    data = _write_files(lab.directory, hosts, size, row.is_update, rng)
    await lab.start_hub("--data", "data", env=env)
    ticker = await lab.start_fleet(env=env)
    system, _ = await asyncio.gather(_start_system(lab, network, case, rng), ticker.connect([TICKER]))
    late = hosts[len(hosts) - round(row.late * len(hosts)) :]
    early = [host for host in hosts if host not in late]
    timed = late or early
    deadline = DEADLINE_SECONDS * max(1, size / FILE_BYTES)
    await system.follow(early)
    await asyncio.sleep(SETTLE_SECONDS)
    if late:
        await system.send()
        if len(await system.wait(early, time.monotonic() + deadline)) < len(early):
            raise FleetError(f"the file did not reach every early receiver in {case}")

    copies, busy = _meter_copies(lab.wan, network, timed, len(data)), fleet.meter_cpu(system.fleets)
    hub_cpu, began = CpuMeter(lab.hub.pid), time.monotonic()
    async with asyncio.TaskGroup() as group:
        group.create_task(system.follow(late) if late else system.send())
        waiting = group.create_task(system.wait(hosts, began + deadline))
        ticking = group.create_task(_time_small_events(ticker, system, waiting.done))
        installed = await waiting
        used = copies() | busy() | {"hub_cpu": round(hub_cpu.lap()["all"], 2)}
    result = ticking.result() | used | {"overruns": lab.wan.overruns()}
    right = {host: at for host, at in installed.items() if (lab.directory / path_of(host)).read_bytes() == data}
    result["missing"] += len(hosts) - len(right)
    times = [right.get(host, math.inf) - began for host in timed]
    return {"seconds": fleet.finite(max(times)), "p50": fleet.finite(percentile(times, 50)), **result}


def _write_files(directory: Path, hosts: Sequence[int], size: int, is_update: bool, rng: random.Random) -> bytes:
    """Write the files that the hosts have at the start, and return the one to send."""
    previous = rng.randbytes(size)
    for host in (HUB, *hosts):
        (directory / path_of(host)).parent.mkdir()
        if is_update:
            (directory / path_of(host)).write_bytes(previous)
    data = edit(previous, rng) if is_update else previous
    (directory / path_of(HUB)).write_bytes(data)
    return data


async def _start_system(lab: DeploymentRig, network: Network, case: Case, rng: random.Random) -> System:
    row, hosts = ROWS[case.row], list(network.addresses)
    mobile = [host for host, line in network.lines.items() if line.queue == MOBILE.queue]
    firewalled, probes = mobile[: row.firewalled], hosts[::PROBE_EVERY]
    lab.wan.configure(firewalled, firewall=Firewall.SERVERS_ONLY)
    if case.system == "libtorrent":
        torrents = Torrents(lab, network, probes)
        await torrents.start(row.tuning, firewalled, rng)
        return torrents
    spokes = Spokes(lab, network, probes)
    env = fleet.environment(case.system)
    await asyncio.gather(spokes.start_sender(env), spokes.start_receivers(hosts, env))
    if row.is_update:
        await spokes.send(hosts[0])
    return spokes


def _meter_copies(wan: Wan, network: Network, timed: Sequence[int], size: int) -> Callable[[], Figure]:
    """Return a function that gives the traffic since this call, in copies of the file."""
    meter, lines = wan.meter(), {network.line_of[host] for host in timed}
    return lambda: {
        "hub_copies": round(meter(HUB).sent_bytes / size, 2),
        "most_copies_up": round(max(meter(line).sent_bytes for line in network.lines) / size, 2),
        "copies_down": round(sum(meter(line).received_bytes for line in lines) / len(lines) / size, 2),
    }


async def _time_small_events(ticker: Fleet, system: System, is_over: Callable[[], bool]) -> Figure:
    """Publish small events during a transfer, and return their delay and errors once the last has arrived."""
    numbers: list[int] = []
    while not is_over():
        numbers += (await ticker.publish(TICK_TOPIC, flush=False)).numbers
        await asyncio.sleep(TICK_SECONDS)
    await asyncio.gather(*(one.wait(len(numbers), timeout=DEADLINE_SECONDS) for one in system.fleets))
    reports = await fleet.collect(system.fleets)
    delays = [delay for report in reports for delay in report.latencies]
    return {"event_p95": round(percentile(delays, 95), 3), **fleet.count_errors(reports, numbers)}


def _summarise(case: Case, size: int, turns: Sequence[Figure]) -> Figure:
    load = [round(one, 2) for one in os.getloadavg()]
    return {"figure": "transfer", **case._asdict(), "size": size, **thousand.reduce_turns(turns), "load": load}
