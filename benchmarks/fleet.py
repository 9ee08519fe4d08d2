"""Broadcast to a fleet over an emulated wide-area network: the time until every subscriber has every event, and the
bytes that the hub sent. README.md describes the method; fleet_report.py prints the results."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import psutil

from benchmarks.delivery import ERRORS
from broker.errors import UsageError
from broker.lab.deployment import Deployment
from broker.lab.fleet import Fleet, FleetError, FleetSubscriberReport
from broker.lab.wan import HUB, PUBLISHER, Firewall, address, check_requirements, spoke_hosts

__all__ = ["ROWS", "SYSTEMS", "Case", "Plan", "check", "count_errors", "measure", "summarise"]

TOPIC = "fleet.news"
HUB_UP_MBIT, SUBSCRIBER_UP_MBIT, SUBSCRIBER_DOWN_MBIT = 20, 20, 100
IDLE_SECONDS = 8.0
"""The pause before each burst."""
LINGER_SECONDS = 1.0
"""The wait after each burst, so that late duplicates are counted."""
MIN_DEADLINE_SECONDS = 100
PROCESS_SUBSCRIBERS = 100
"""The most subscribers per process. With more, the process's one core would limit the result instead of the network."""
NATS_PORT = 4222
SYSTEMS = ("ours", "stream", "nats")

Figure = dict[str, Any]


class Scenario(NamedTuple):
    events: int
    size: int
    firewalled: float
    """The share of subscribers that only the hub can reach."""

    def scaled(self, scale: float) -> Scenario:
        if self.events == 1:  # it cannot grow: both brokers limit an event to 1 MiB
            return self._replace(size=round(self.size * min(scale, 1)))
        return self._replace(events=max(2, round(self.events * scale)))


ROWS = {
    "burst": Scenario(250, 4_000, 0.0),
    "large": Scenario(1, 900_000, 0.0),
    "mixed": Scenario(250, 4_000, 0.2),
    "walled": Scenario(250, 4_000, 1.0),
}


class Case(NamedTuple):
    row: str
    subscribers: int
    system: str


@dataclass(frozen=True)
class Plan:
    """The cases and the number of rounds of a fleet benchmark. ``figure`` labels the results."""

    figure: str
    rows: Sequence[str]
    subscribers: Sequence[int]
    systems: Sequence[str]
    rounds: int
    scale: float = 1.0
    parallel: int = 1
    """The most runs of ``stream`` and ``nats`` that may overlap. ``ours`` needs all cores and always runs alone."""


def check(plan: Plan) -> None:
    """Raise ValueError for an invalid plan, and UsageError if this machine cannot run it."""
    for kind, chosen, known in (("row", plan.rows, ROWS), ("system", plan.systems, SYSTEMS)):
        if unknown := [name for name in chosen if name not in known]:
            raise ValueError(f"unknown fleet {kind} {unknown[0]!r}; choose from {', '.join(known)}")
    for count in plan.subscribers:
        if not spoke_hosts(count):
            raise ValueError("a fleet needs at least 1 subscriber")
    check_requirements()
    if "nats" in plan.systems and not shutil.which("nats-server"):
        raise UsageError("the comparison needs nats-server; install it, or leave nats out with --fleet-systems")


async def measure(plan: Plan, directory: Path, emit: Callable[[Figure], None], log: Callable[[str], None]) -> None:
    """Run every case once per round, each time on a new network with a new hub, and report the medians."""
    cases = [Case(row, count, system) for row in plan.rows for count in plan.subscribers for system in plan.systems]
    runs: dict[Case, list[list[Figure]]] = {case: [] for case in cases}
    slots = asyncio.Semaphore(plan.parallel)

    async def run(case: Case, seed: int) -> None:
        async with slots:
            bursts = await _run(case, ROWS[case.row].scaled(plan.scale), directory, seed)
        runs[case].append(bursts)
        log(f"round {seed + 1}, {case.row}, {case.subscribers} subscribers, {case.system}: {bursts}")

    try:
        for seed in range(plan.rounds):
            for case in cases:
                if case.system == "ours":
                    await run(case, seed)
            async with asyncio.TaskGroup() as group:
                for case in cases:
                    if case.system != "ours":
                        group.create_task(run(case, seed))
    finally:  # an interrupted benchmark still reports the runs that it has finished
        for case in cases:
            for index, name in enumerate(("first", "second")):
                if turns := [bursts[index] for bursts in runs[case] if index < len(bursts)]:
                    emit(summarise(plan, case, name, turns))


async def _run(case: Case, row: Scenario, parent: Path, seed: int) -> list[Figure]:
    hosts = spoke_hosts(case.subscribers)
    # More than twice the time that one copy for each subscriber needs.
    deadline = math.ceil(max(MIN_DEADLINE_SECONDS, row.events * row.size * len(hosts) / 1e6))
    with tempfile.TemporaryDirectory(dir=parent) as directory:
        async with Deployment(Path(directory), seed=seed) as lab:
            lab.wan.configure(HUB, up_mbit=HUB_UP_MBIT)
            lab.wan.configure(hosts, up_mbit=SUBSCRIBER_UP_MBIT, down_mbit=SUBSCRIBER_DOWN_MBIT)
            lab.wan.configure(hosts[: round(row.firewalled * len(hosts))], firewall=Firewall.SERVERS_ONLY)
            processes = math.ceil(len(hosts) / PROCESS_SUBSCRIBERS)
            publisher, *fleets = await _start_system(lab, case.system, 1 + processes, deadline)
            await publisher.connect([PUBLISHER])
            for index, fleet in enumerate(fleets):
                await fleet.connect(hosts[index::processes], TOPIC)
            await publisher.publish(TOPIC)
            if not all([await fleet.wait(1) for fleet in fleets]):
                raise FleetError(f"the warm-up event did not reach every subscriber in {case}")
            await _reports(fleets)
            bursts = [await _burst(lab, publisher, fleets, row, deadline)]
            if case.system == "ours" and not bursts[0]["missing"]:
                bursts.append(await _burst(lab, publisher, fleets, row, deadline))
            return bursts


async def _reports(fleets: Sequence[Fleet]) -> list[FleetSubscriberReport]:
    return [report for fleet in fleets for report in (await fleet.report()).values()]


async def _start_system(lab: Deployment, system: str, processes: int, deadline: int) -> list[Fleet]:
    """Start the system's server, and return ``processes`` processes for its clients."""
    if system != "nats":
        await lab.start_hub("--data", "data", config='[topics]\ncarrier = "stream"\n' if system == "stream" else "")
        return [await lab.start_fleet() for _ in range(processes)]
    listen = f"{address(HUB)}:{NATS_PORT}"
    # With its default write deadline of 10 s, the server would disconnect subscribers that wait for the uplink.
    (lab.directory / "nats.conf").write_text(f'listen: "{listen}"\nwrite_deadline: "{deadline}s"\n')
    await lab.start_server(["nats-server", "--config", "nats.conf"], HUB, NATS_PORT, log="nats")
    command, server = (sys.executable, "-m", "benchmarks.fleet_nats"), f"nats://{listen}"
    return [await lab.start_fleet(command=command, server=server) for _ in range(processes)]


async def _burst(lab: Deployment, publisher: Fleet, fleets: Sequence[Fleet], row: Scenario, deadline: int) -> Figure:
    await asyncio.sleep(IDLE_SECONDS)
    meter, overruns, cpu_before = lab.wan.meter(), lab.wan.overruns(), psutil.cpu_times()
    burst = await publisher.publish(TOPIC, count=row.events, size=row.size, flush=False)

    async def flush() -> None:
        with contextlib.suppress(FleetError):  # events that are never acknowledged show up as missing
            await publisher.flush(deadline)

    flushing = asyncio.create_task(flush())
    until = burst.started_at + deadline
    complete = all([await fleet.wait(row.events, timeout=until - time.monotonic()) for fleet in fleets])
    flushing.cancel()
    hub_bytes, cpu_after = meter(HUB).sent_bytes, psutil.cpu_times()
    if complete:
        await asyncio.sleep(LINGER_SECONDS)
    reports = await _reports(fleets)
    errors = count_errors(reports, burst.numbers)
    last = max((one.received_at for report in reports for one in report.deliveries), default=math.inf)
    return {
        "seconds": None if errors["missing"] else round(last - burst.started_at, 3),
        "hub_bytes": hub_bytes,
        **errors,
        "on_gossip": sum(report.carriers.get(TOPIC) == "gossip" for report in reports),
        "cpu_busy": round(1 - (cpu_after.idle - cpu_before.idle) / max(sum(cpu_after) - sum(cpu_before), 0.01), 2),
        "overruns": lab.wan.overruns() - overruns,
    }


def count_errors(reports: Sequence[FleetSubscriberReport], numbers: Sequence[int]) -> dict[str, int]:
    """Count the deviations from exactly once and in order. A fault is an event that is out of order or unexpected."""
    expected = set(numbers)
    return {
        "missing": sum(len(expected.difference(report.numbers)) for report in reports),
        "doubled": sum(report.duplicates for report in reports),
        "faults": sum(report.out_of_order + len(set(report.numbers) - expected) for report in reports),
    }


def summarise(plan: Plan, case: Case, burst: str, turns: Sequence[Figure]) -> Figure:
    """Reduce the rounds of one case to a result line."""
    row = ROWS[case.row].scaled(plan.scale)
    # A run that did not finish counts as slower than all others.
    seconds = median(math.inf if turn["seconds"] is None else turn["seconds"] for turn in turns)
    hub_bytes = round(median(turn["hub_bytes"] for turn in turns))
    return {
        "figure": plan.figure,
        **case._asdict(),
        "burst": burst,
        "events": row.events,
        "size": row.size,
        "seconds": round(seconds, 3) if math.isfinite(seconds) else None,
        "hub_bytes": hub_bytes,
        "hub_copies": round(hub_bytes / (row.events * row.size), 1),
        **{name: sum(turn[name] for turn in turns) for name in (*ERRORS, "overruns")},
        "parallel": 1 if case.system == "ours" else plan.parallel,
        **{
            f"{name}_turns": [turn[name] for turn in turns]
            for name in ("seconds", "hub_bytes", "on_gossip", "cpu_busy")
        },
        "load": [round(one, 2) for one in os.getloadavg()],
    }
