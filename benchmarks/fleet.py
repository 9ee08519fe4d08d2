"""Broadcast to a fleet over an emulated wide-area network: the time until every subscriber has every event, and the
bytes that the hub sent. methods.md describes the method; fleet_report.py prints the results."""

from __future__ import annotations

import asyncio
import contextlib
import getpass
import math
import os
import random
import shutil
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import psutil

from benchmarks.delivery import ERRORS, percentile
from benchmarks.deployment import DeploymentRig
from benchmarks.fleet_rows import (
    BASIC_ROWS,
    FLEET_ROWS,
    NETWORK_ROWS,
    REALISTIC_ROWS,
    ROWS,
    SLOW_UP_MBIT,
    Scenario,
    warm_up_bytes,
)
from benchmarks.fleet_tcp import congestion_control_at, set_congestion_control
from benchmarks.processes import AGAINST_VARIABLE, CpuMeter
from benchmarks.servers import PROGRAMS, local_redis
from benchmarks.thousand.lines import HUB_DELAY_MS, mixed_lines
from benchmarks.wan_lines import connect_lines
from broker.errors import UsageError
from broker.lab.deployment import BROKER, HUB_PORT, POLL_SECONDS, START_SECONDS
from broker.lab.fleet import Fleet, FleetError, FleetSubscriberReport
from broker.lab.namespace import Namespace
from broker.lab.sites import add_routers
from broker.lab.wan import HUB, PUBLISHER, Firewall, Wan, address, check_requirements, spoke_hosts

__all__ = [
    "SYSTEMS",
    "Case",
    "Plan",
    "check",
    "check_names",
    "collect",
    "count_errors",
    "environment",
    "finite",
    "hub_config",
    "measure",
    "median_of",
    "meter_cpu",
    "summarise",
    "take_turns",
]

TOPIC = "fleet.news"
SECOND_HUB = 4
IDLE_SECONDS = 8.0
"""The pause before a burst that follows other events."""
COLD_IDLE_SECONDS = 1.0
"""The pause between the last subscription and a burst without a warm-up."""
LINGER_SECONDS = 1.0
"""The wait after each burst, so that late duplicates are counted."""
MIN_DEADLINE_SECONDS = 100
PROCESS_SUBSCRIBERS = 100
"""The most subscribers per process. With more, the process's one core would limit the result instead of the network."""
PEER_PORT = 4222
PEER_CONFIGS = {
    # With its default write deadline of 10 s, NATS would disconnect subscribers that wait for the uplink.
    "nats": 'listen: "{address}:{port}"\nwrite_deadline: "{deadline}s"\n',
    # By default, Mosquitto would drop messages once 1,000 wait for a subscriber.
    "mosquitto": (
        "user {user}\nmax_queued_messages 0\nset_tcp_nodelay true\nlistener {port} {address}\nallow_anonymous true\n"
    ),
}
PEERS = {"nats": "nats", "nats-cubic": "nats", "mosquitto": "mosquitto"}
"""The server of each system that is another product."""
CONGESTION_CONTROLS = {"nats-cubic": "cubic"}
"""The systems whose TCP does not have the machine's default."""
SYSTEMS = ("ours", "stream", "nats")
GOSSIPING = ("ours", "before")
MOSTLY_WAITING = ("stream", *PEERS, "libtorrent")
MEDIANS = ("seconds", "p99", "slowest", "hub_bytes", "copies_down", "copies_up")

Figure = dict[str, Any]
Fleets = Mapping[Fleet, Sequence[int]]
"""The processes of the subscribers, each with the hosts at which events are expected."""


class Case(NamedTuple):
    row: str
    subscribers: int
    system: str

    def __str__(self) -> str:
        return f"{self.row}, {self.subscribers} subscribers, {self.system}"


@dataclass(frozen=True)
class Plan:
    """The cases and the number of rounds of a fleet benchmark. ``figure`` labels the results."""

    figure: str
    rows: Sequence[str]
    subscribers: Sequence[int]
    """If empty, each row has its own number."""
    systems: Sequence[str]
    rounds: int
    scale: float = 1.0
    parallel: int = 1
    """The most runs of MOSTLY_WAITING that may overlap. Gossip needs all cores and always runs alone."""


def check(plan: Plan) -> None:
    """Raise ValueError for an invalid plan, and UsageError if this machine cannot run it."""
    check_names(
        plan,
        REALISTIC_ROWS if plan.figure == "brokers" else FLEET_ROWS,
        (*SYSTEMS, "nats-cubic", "mosquitto", "before"),
    )
    if not (cases := _cases(plan)):
        raise ValueError(f"{plan.systems[0]} runs only in the rows {', '.join(BASIC_ROWS)}")
    for count in plan.subscribers:
        if not spoke_hosts(count):
            raise ValueError("a fleet needs at least 1 subscriber")
    check_requirements()
    if any(ROWS[row].site_size or row in REALISTIC_ROWS for row in plan.rows) and not shutil.which("nft"):
        raise UsageError("the rows with NAT routers need `nft` (Debian package nftables)")
    for system in {case.system for case in cases} & PEERS.keys():
        if not shutil.which(program := PROGRAMS[PEERS[system]]):
            raise UsageError(f"the comparison needs {program}; install it, or leave {system} out with --fleet-systems")


def check_names(plan: Plan, rows: Collection[str], systems: Collection[str]) -> None:
    """Raise ValueError if a plan has other rows or systems than these."""
    for kind, chosen, known in (("row", plan.rows, rows), ("system", plan.systems, systems)):
        if unknown := [name for name in chosen if name not in known]:
            raise ValueError(f"unknown {plan.figure} {kind} {unknown[0]!r}; choose from {', '.join(known)}")


def environment(system: str) -> dict[str, str]:
    """Return the variables with which a system's processes import its ``broker`` package."""
    return {"PYTHONPATH": os.environ[AGAINST_VARIABLE]} if system == "before" else {}


def hub_config(system: str) -> str:
    return f'[topics]\ncarrier = "{system}"\n' if system in ("stream", "gossip") else ""


def start_redis(namespace: Namespace) -> str:
    """Start the Redis of a cluster, which the hubs reach without their lines. Return their config for it."""
    command, url = local_redis(namespace.directory)
    namespace.start(command, log="redis")
    return f'[store]\nengine = "{url}"\n'


def _cases(plan: Plan) -> list[Case]:
    return [
        Case(row, count, system)
        for row in plan.rows
        for count in plan.subscribers or [ROWS[row].subscribers]
        for system in plan.systems
        if system not in PEERS or row not in NETWORK_ROWS
    ]


async def measure(plan: Plan, directory: Path, emit: Callable[[Figure], None], log: Callable[[str], None]) -> None:
    """Run every case once per round, each time on a new network with a new hub, and report the medians."""
    cases = _cases(plan)
    runs: dict[Case, list[list[Figure]]] = {case: [] for case in cases}

    async def run(case: Case, seed: int) -> None:
        bursts = await _run(case, ROWS[case.row].scaled(plan.scale), directory, seed)
        runs[case].append(bursts)
        log(f"round {seed + 1}, {case}: {bursts}")

    try:
        await take_turns(plan, cases, run)
    finally:  # an interrupted benchmark still reports the runs that it has finished
        for case in cases:
            for index, name in enumerate(("first", "second")):
                if turns := [bursts[index] for bursts in runs[case] if index < len(bursts)]:
                    emit(summarise(plan, case, name, turns))


async def take_turns(plan: Plan, cases: Collection[Case], run: Callable[[Case, int], Awaitable[None]]) -> None:
    """Call ``run`` with each case and the seed of each round."""
    slots = asyncio.Semaphore(plan.parallel)

    async def run_in_slot(case: Case, seed: int) -> None:
        async with slots:
            await run(case, seed)

    for seed in range(plan.rounds):
        for case in cases:
            if case.system not in MOSTLY_WAITING:
                await run(case, seed)
        async with asyncio.TaskGroup() as group:
            for case in cases:
                if case.system in MOSTLY_WAITING:
                    group.create_task(run_in_slot(case, seed))


async def _run(case: Case, row: Scenario, parent: Path, seed: int) -> list[Figure]:
    hosts = spoke_hosts(case.subscribers)
    # More than twice the time that one copy for each subscriber needs.
    deadline = math.ceil(max(MIN_DEADLINE_SECONDS, row.events * row.size * len(hosts) / 1e6))
    with tempfile.TemporaryDirectory(dir=parent) as directory:
        async with DeploymentRig(Path(directory), seed=seed) as lab:
            if case.row in REALISTIC_ROWS:
                lines, addresses = _configure_realistic(lab.wan, row, hosts, seed)
            else:
                lines, addresses = _configure(lab.wan, row, hosts)
            count = max(row.hubs, math.ceil(len(hosts) / PROCESS_SUBSCRIBERS))
            publisher, *processes = await _start_system(lab, case.system, row.hubs, 1 + count, deadline)
            fleets = {fleet: hosts[index::count] for index, fleet in enumerate(processes)}
            await publisher.connect([PUBLISHER])
            for fleet, share in fleets.items():
                await fleet.connect(share, TOPIC if row.topics == 1 else f"{TOPIC}.>", address=addresses.__getitem__)
            await _prepare(publisher, fleets, row, deadline)
            tcp = {"congestion_control": congestion_control_at(lab.wan, PEER_PORT)} if case.system in PEERS else {}
            bursts = [await _burst(lab.wan, publisher, fleets, lines, row, deadline, seed) | tcp]
            if case.system in GOSSIPING and case.row in BASIC_ROWS and not bursts[0]["missing"]:
                await asyncio.sleep(IDLE_SECONDS)
                bursts.append(await _burst(lab.wan, publisher, fleets, lines, row, deadline, seed))
            return bursts


def _configure(wan: Wan, row: Scenario, hosts: list[int]) -> tuple[list[int], dict[int, str]]:
    """Set up a row's network, and return the subscribers' lines and the address of each subscriber."""
    lines = hosts[: math.ceil(len(hosts) / (row.site_size or 1))]
    wan.configure([HUB, SECOND_HUB], up_mbit=row.hub_mbit)
    wan.configure(lines, up_mbit=row.up_mbit, down_mbit=row.down_mbit)
    wan.configure(lines[: round(row.firewalled * len(lines))], firewall=Firewall.SERVERS_ONLY)
    if row.slow:
        wan.configure(lines[:: round(1 / row.slow)], up_mbit=SLOW_UP_MBIT)
    if row.site_size:
        return lines, add_routers(wan, {host: lines[index % len(lines)] for index, host in enumerate(hosts)})
    return lines, {host: address(host) for host in hosts}


def _configure_realistic(wan: Wan, row: Scenario, hosts: list[int], seed: int) -> tuple[list[int], dict[int, str]]:
    wan.configure(HUB, up_mbit=row.hub_mbit, delay=HUB_DELAY_MS / 1_000)
    network = connect_lines(wan, mixed_lines(len(hosts), seed))
    return list(network.lines), network.addresses


async def collect(fleets: Fleets, *, reset: bool = True) -> list[FleetSubscriberReport]:
    """Return the reports of the subscribers at which events are expected."""
    parts = await asyncio.gather(*(fleet.report(reset=reset) for fleet in fleets))
    return [part[host] for part, hosts in zip(parts, fleets.values(), strict=True) for host in hosts]


async def _start_system(lab: DeploymentRig, system: str, hubs: int, processes: int, deadline: int) -> list[Fleet]:
    """Start the system's servers, and return ``processes`` processes for its clients, which use the hubs in turn."""
    if system not in PEERS:
        env = environment(system)
        config = hub_config(system) + (start_redis(lab.wan.namespace) if hubs == 2 else "")
        await lab.start_hub("--data", "data", config=config, env=env)
        tickets = [lab.ticket, await _join_hub(lab, env)] if hubs == 2 else [lab.ticket]
        return [await lab.start_fleet(env=env, server=tickets[index % hubs]) for index in range(processes)]
    if system in CONGESTION_CONTROLS:
        set_congestion_control(lab.wan, CONGESTION_CONTROLS[system])
    peer = PEERS[system]
    values = {"address": address(HUB), "port": PEER_PORT, "deadline": deadline, "user": getpass.getuser()}
    (lab.directory / "server.conf").write_text(PEER_CONFIGS[peer].format_map(values))
    await lab.start_server([PROGRAMS[peer], "-c", "server.conf"], HUB, PEER_PORT, log=peer)
    command, server = (sys.executable, "-m", f"benchmarks.fleet_{peer}"), f"{peer}://{address(HUB)}:{PEER_PORT}"
    return [await lab.start_fleet(command=command, server=server) for _ in range(processes)]


async def _join_hub(lab: DeploymentRig, env: Mapping[str, str]) -> str:
    """Start a second hub that joins the first, and return its ticket."""
    invite = await lab.run_broker("invite", "@ticket", "--key", "data/admin.key", "--scopes", "realm", env=env)
    if invite.returncode:
        raise FleetError(f"the first hub gave no invite: {invite.stderr}")
    (lab.directory / "invite").write_text(invite.stdout)
    flags = "--open --config hub.toml --join @invite --data second --ticket-file second.ticket --http off"
    command = [*BROKER, "hub", *flags.split(), "--bind", f"{address(SECOND_HUB)}:{HUB_PORT}"]
    hub = lab.wan.namespace.start(command, log="second", env=env)
    ticket, until = lab.directory / "second.ticket", time.monotonic() + START_SECONDS
    while not ticket.exists():
        if hub.poll() is not None or time.monotonic() > until:
            raise FleetError(f"the second hub did not start:\n{lab.read_log('second')}")
        await asyncio.sleep(POLL_SECONDS)
    return ticket.read_text().strip()


async def _prepare(publisher: Fleet, fleets: Fleets, row: Scenario, deadline: int) -> None:
    """Publish a row's warm-up, if it has one, and pause. A paced row warms up with its own load instead of a pause."""
    if not row.warm_up:
        return await asyncio.sleep(COLD_IDLE_SECONDS)
    count, size = (round(row.rate * IDLE_SECONDS), row.size) if row.rate else (1, warm_up_bytes(row.subscribers))
    await publisher.publish(TOPIC, count=count, size=size, rate=row.rate)
    if not all([await fleet.wait(count, timeout=deadline) for fleet in fleets]):
        raise FleetError(f"the warm-up did not reach every subscriber in {row}")
    await collect(fleets)
    await asyncio.sleep(0 if row.rate else IDLE_SECONDS)


async def _burst(
    wan: Wan, publisher: Fleet, fleets: Fleets, lines: Sequence[int], row: Scenario, deadline: int, seed: int
) -> Figure:
    kills = math.ceil(row.events / row.rate / row.kill_interval) - 1 if row.kill_interval else 0
    victims = random.Random(seed).sample(lines, min(kills, len(lines) - 1))
    fleets = {fleet: [host for host in hosts if host not in victims] for fleet, hosts in fleets.items()}
    topics = [TOPIC] if row.topics == 1 else [f"{TOPIC}.t{number}" for number in range(row.topics)]

    async def kill() -> None:
        for count in range(1, len(victims) + 1):
            await asyncio.sleep(row.kill_interval)
            wan.partition(*victims[:count])

    async def flush() -> None:
        with contextlib.suppress(FleetError):  # events that are never acknowledged show up as missing
            await publisher.flush(deadline)

    meter, overruns, busy = wan.meter(), wan.overruns(), meter_cpu(fleets)
    publishing = publisher.publish(*topics, count=row.events, size=row.size, rate=row.rate, flush=False)
    burst, _ = await asyncio.gather(publishing, kill())
    flushing = asyncio.create_task(flush())
    timeout = burst.started_at + deadline - time.monotonic()
    waits = (fleet.wait(row.events, timeout=timeout, hosts=hosts) for fleet, hosts in fleets.items())
    complete = all(await asyncio.gather(*waits))
    flushing.cancel()
    hub_bytes, cpu = meter(HUB).sent_bytes + meter(SECOND_HUB).sent_bytes, busy()
    traffic = [meter(line) for line in lines if line not in victims]
    if complete:
        await asyncio.sleep(LINGER_SECONDS)
    reports = await collect(fleets)
    errors = count_errors(reports, burst.numbers)
    last = max((one.received_at for report in reports for one in report.deliveries), default=math.inf)
    delays = [delay for report in reports for delay in report.latencies]
    times = {"seconds": last - burst.started_at, "p99": percentile(delays, 99), "slowest": max(delays, default=0)}
    payload = row.events * row.size * len(traffic)
    ends = [one.deliveries[-1].received_at if len(one.deliveries) >= row.events else math.inf for one in reports]
    return {
        **{name: None if errors["missing"] else round(value, 3) for name, value in times.items()},
        "hub_bytes": hub_bytes,
        "copies_down": round(sum(line.received_bytes for line in traffic) / payload, 2),
        "copies_up": round(sum(line.sent_bytes for line in traffic) / payload, 2),
        **errors,
        "on_gossip": sum("gossip" in report.carriers.values() for report in reports),
        **cpu,
        "overruns": wan.overruns() - overruns,
        "finished": [finite(end - burst.started_at) for end in sorted(ends)],
    }


def meter_cpu(fleets: Fleets) -> Callable[[], Figure]:
    """Return a function that gives the share of all processors in use, and the busiest fleet's CPU seconds."""
    before, meters = psutil.cpu_times(), [CpuMeter(fleet.process.pid) for fleet in fleets]

    def busy() -> Figure:
        after = psutil.cpu_times()
        return {
            "cpu_busy": round(1 - (after.idle - before.idle) / max(sum(after) - sum(before), 0.01), 2),
            "fleet_cpu": round(max((meter.lap()["all"] for meter in meters), default=0), 2),
        }

    return busy


def count_errors(reports: Sequence[FleetSubscriberReport], numbers: Sequence[int]) -> dict[str, int]:
    """Count the deviations from exactly once and in order. A fault is an event that is out of order or unexpected."""
    expected = set(numbers)
    return {
        "missing": sum(len(expected.difference(report.numbers)) for report in reports),
        "doubled": sum(report.duplicates for report in reports),
        "faults": sum(report.out_of_order + len(set(report.numbers) - expected) for report in reports),
    }


def median_of(turns: Sequence[Figure], name: str) -> Any:
    """Return the median of a figure. None stands for a run that did not finish, which is slower than all others."""
    return _median([turn[name] for turn in turns])


def _median(values: Sequence[float | None]) -> float | None:
    return finite(median(math.inf if value is None else value for value in values))


def finite(value: float) -> float | None:
    """Round a figure. Infinity, the time of what did not finish, becomes None."""
    return round(value, 3) if math.isfinite(value) else None


def _summarise_devices(turns: Sequence[Figure]) -> Figure:
    """Return the median times of the first, second and each further device to finish, and their CPU time."""
    by_rank = list(zip(*(turn["finished"] for turn in turns), strict=True))
    middle = by_rank[len(by_rank) // 2]
    times = {"p50": _median(middle), "p50_turns": list(middle), "finished": [_median(rank) for rank in by_rank]}
    return {**times, "fleet_cpu": median_of(turns, "fleet_cpu")}


def summarise(plan: Plan, case: Case, burst: str, turns: Sequence[Figure]) -> Figure:
    """Reduce the rounds of one case to a result line."""
    row = ROWS[case.row].scaled(plan.scale)
    medians = {name: median_of(turns, name) for name in MEDIANS}
    return {
        "figure": plan.figure,
        **case._asdict(),
        "burst": burst,
        "events": row.events,
        "size": row.size,
        **({"congestion_control": turns[0]["congestion_control"]} if "congestion_control" in turns[0] else {}),
        **medians,
        **(_summarise_devices(turns) if case.row in REALISTIC_ROWS else {}),
        "hub_copies": round(medians["hub_bytes"] / (row.events * row.size), 1),
        **{name: sum(turn[name] for turn in turns) for name in (*ERRORS, "overruns")},
        "parallel": 1 if case.system in GOSSIPING else plan.parallel,
        **{f"{name}_turns": [turn[name] for turn in turns] for name in (*MEDIANS, "on_gossip", "cpu_busy")},
        "load": [round(one, 2) for one in os.getloadavg()],
    }
