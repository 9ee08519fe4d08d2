"""Runs an experiment (``broker lab run``): one publisher broadcasts to a fleet over the emulated wide-area network.

Each carrier gets a new network, hub and fleet (deployment.py). experiment_plan.py describes what to run, and
experiment_result.py computes the figures.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, TypeVar

import psutil

from broker.errors import BrokerError, UsageError
from broker.lab.deployment import Deployment
from broker.lab.experiment_plan import Plan
from broker.lab.experiment_result import NodeRecord, Result, count_deliveries
from broker.lab.fleet import Fleet, FleetError
from broker.lab.namespace import enter_user_namespace
from broker.lab.quantity import BYTES
from broker.lab.sites import add_routers
from broker.lab.wan import HUB, PUBLISHER, Firewall, address, check_requirements, spoke_hosts
from broker.runtime.memory import memory_limit
from broker.runtime.tasks import in_background

__all__ = ["ExperimentError", "OnProgress", "prepare", "run_carrier"]

T = TypeVar("T")
OnProgress = Callable[[str, int], None]
"""Receives the name of the current phase and the number of deliveries so far."""

TOPIC: Final = "experiment.events"
NODES_PER_PROCESS: Final = 25
"""The number of nodes from which they are spread over several processes, if there are cores for them."""
CONNECT_SECONDS: Final = 60.0
WARM_UP_SECONDS: Final = 3.0
WARM_UP_DELAYS: Final = 20
"""A swarm has WARM_UP_SECONDS and this many one-way delays to form before the measurement."""
SETTLE_SECONDS: Final = 3.0
OVERHEAD_SECONDS: Final = 300.0
"""The time beyond the planned after which a run is given up, because one of its processes hangs."""
POLL_SECONDS: Final = 0.1

SAMPLE_SECONDS: Final = 0.3
SATURATED: Final = 0.8
"""The share of an interval from which a process that is running, or waiting for a core, counts as short of CPU time."""
STARVED: Final = 0.25
"""The share of an interval spent waiting for a core from which a process counts as short of CPU time. Waiting delays
events even if the process needs little time."""


class ExperimentError(BrokerError):
    """An experiment has no result, because its hub or fleet failed to start, ended or hung."""

    exit_status = 3


def prepare(plan: Plan) -> None:
    """Get the privileges for the emulated network, and check that this machine can run the plan. Call this before the
    process starts a thread.

    Raises:
        UsageError: A program, a privilege or memory is missing.
    """
    enter_user_namespace()
    check_requirements({"nft": "nftables"} if plan.sites else {})
    needed = plan.memory_bytes(2 + _count_node_processes(plan))  # with the hub and the publisher
    available = min(psutil.virtual_memory().available, memory_limit() or math.inf)
    if needed > available:
        raise UsageError(
            f"this run needs at least {BYTES.format(needed)} of memory, and {BYTES.format(available)} is available; "
            "lower --nodes, --rate or --duration"
        )


async def run_carrier(plan: Plan, carrier: str, on_progress: OnProgress) -> Result:
    """Measure one carrier. No process or file remains afterwards, even after cancellation.

    Raises:
        UsageError: The emulated network cannot be created.
        ExperimentError: A process failed.
    """
    on_progress("starting", 0)
    limit = plan.duration + plan.wait + OVERHEAD_SECONDS
    try:
        with tempfile.TemporaryDirectory(prefix="broker-experiment-") as directory:
            async with Deployment(Path(directory)) as lab, asyncio.timeout(limit):
                run = _Run(plan, carrier, lab, on_progress)
                await run.start()
                return await run.measure()
    except TimeoutError:
        raise ExperimentError(f"the {carrier} run did not end within {limit:g} s; a process hangs") from None
    except (FleetError, OSError) as error:
        first, *log = str(error).strip().splitlines()
        raise ExperimentError("\n".join([f"the {carrier} run failed: {first}", *log[-2:]])) from error


def _count_node_processes(plan: Plan) -> int:
    if sys.platform == "linux":
        return min(math.ceil(plan.nodes / NODES_PER_PROCESS), len(os.sched_getaffinity(0)))
    else:
        raise UsageError("an experiment needs Linux")


class _Run:
    """One carrier's hub, publisher and nodes on their network."""

    _publisher: Fleet
    _fleets: list[Fleet]

    def __init__(self, plan: Plan, carrier: str, lab: Deployment, on_progress: OnProgress) -> None:
        self._plan = plan
        self._carrier = carrier
        self._lab = lab
        self._on_progress = on_progress
        self._nodes = spoke_hosts(plan.nodes)
        lines = self._nodes[: plan.sites or None]
        self._hosts = [HUB, PUBLISHER, *lines]
        self._site_of = {node: lines[index % len(lines)] for index, node in enumerate(self._nodes) if plan.sites}

    async def start(self) -> None:
        """Connect everything and send one event, with the planned delay and NAT but no loss or rate limit yet."""
        plan = self._plan
        lab = self._lab
        # A packet is delayed at both its ends.
        lab.wan.configure(self._hosts, delay=plan.delay / 2, jitter=0)
        address_of: Callable[[int], str] = address
        if plan.sites:
            address_of = add_routers(lab.wan, self._site_of).__getitem__
        else:
            # Nodes connect in order, so those behind NAT are spread evenly, and are neither the first nor the last.
            behind = plan.nodes_behind_nat
            hidden = [self._nodes[n * plan.nodes // behind] for n in range(behind)]
            lab.wan.configure(hidden, firewall=Firewall.STATEFUL)
        processes = _count_node_processes(plan)
        self._publisher, *self._fleets = [await lab.start_fleet() for _ in range(1 + processes)]
        # Without a data directory the topic is not durable, so this machine's disk is no part of the result.
        await lab.start_hub(config=f'[topics]\ncarrier = "{self._carrier}"\n')

        self._on_progress("connecting", 0)
        await self._publisher.connect([PUBLISHER], timeout=CONNECT_SECONDS)
        for index, fleet in enumerate(self._fleets):
            await fleet.connect(self._nodes[index::processes], TOPIC, address=address_of, timeout=CONNECT_SECONDS)

        self._on_progress("warming up", 0)
        await self._publisher.publish(TOPIC)
        if not all([await fleet.wait(1, timeout=CONNECT_SECONDS) for fleet in self._fleets]):
            raise FleetError(f"the warm-up event did not reach every node within {CONNECT_SECONDS:g} s")
        await asyncio.sleep(WARM_UP_SECONDS + WARM_UP_DELAYS * plan.delay)
        await self._ask(Fleet.report)  # resets the ledgers

    async def measure(self) -> Result:
        """Limit the links, publish the load, and wait until it is delivered or the time is up."""
        plan = self._plan
        wan = self._lab.wan
        # A packet can be lost at both its ends.
        wan.configure(self._hosts, loss=1 - math.sqrt(1 - plan.loss), up_mbit=(plan.node_uplink or 0) / 1e6)
        wan.configure(HUB, up_mbit=(plan.hub_uplink or 0) / 1e6)
        sites = Counter(self._site_of.values())
        wan.configure(sites, up_mbit=(plan.site_uplink or 0) / 1e6, down_mbit=(plan.site_downlink or 0) / 1e6)
        meter = wan.meter()
        overruns = wan.overruns()
        cpu = CpuWatch({kind: [one.pid for one in processes] for kind, processes in self._processes().items()})
        started_at = time.monotonic()
        deadline = started_at + plan.duration + plan.wait
        async with in_background(self._publish()) as publishing:
            await self._follow(publishing, cpu, started_at + plan.duration, deadline)
            seconds = time.monotonic() - started_at
            traffic = {host: meter(host) for host in self._hosts}
            overruns = wan.overruns() - overruns
            carriers = await self._ask(lambda fleet: fleet.carriers(TOPIC))
            acknowledged = publishing.done() and publishing.result()
            records = await self._collect()
        numbers = range(1, 1 + plan.events)  # the warm-up event was number 0
        return Result(
            carrier=self._carrier,
            delivery=count_deliveries(records, numbers, deadline=deadline, acknowledged=acknowledged),
            seconds=round(seconds, 2),
            hub_bytes=traffic[HUB].sent_bytes,
            publisher_bytes=traffic[PUBLISHER].sent_bytes,
            busiest_node_bytes=None if sites else max(traffic[node].sent_bytes for node in self._nodes),
            sites=[
                {"nodes": nodes, "down_bytes": traffic[line].received_bytes, "up_bytes": traffic[line].sent_bytes}
                for line, nodes in sites.items()
            ],
            on_gossip=sum(carrier == "gossip" for carrier in carriers.values()),
            packets_dropped={
                "loss": sum(one.lost for one in traffic.values()),
                "nat": sum(one.blocked for one in traffic.values()),
                "queue": sum(one.queue_drops for one in traffic.values()),
            },
            cpu_limited=cpu.limited_seconds,
            overruns=overruns,
        )

    async def _publish(self) -> bool:
        """Publish the load on schedule, and return whether the hub acknowledged all of it."""
        plan = self._plan
        await self._publisher.publish(TOPIC, count=plan.events, size=plan.size, rate=plan.rate, flush=False)
        with contextlib.suppress(FleetError):  # unacknowledged events show up in the ledgers
            await self._publisher.flush(plan.duration + plan.wait)
            return True
        return False

    async def _follow(self, publishing: asyncio.Task[bool], cpu: CpuWatch, all_due: float, deadline: float) -> None:
        """Report progress until each node has every event or was told that it is lost, or until the deadline."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            self._check_processes()
            if publishing.done():
                publishing.result()
            cpu.sample()
            progress = (await self._ask(Fleet.progress)).values()
            now = time.monotonic()
            self._on_progress("publishing" if now < all_due else "waiting", sum(received for received, _ in progress))
            if now >= deadline or all(received + lost >= self._plan.events for received, lost in progress):
                return

    async def _collect(self) -> list[NodeRecord]:
        """Return the nodes' verdicts and ledgers. Asking the hub for a verdict is traffic, so it comes last."""
        self._lab.wan.configure(self._hosts, loss=0)  # the measurement is over, and loss would leave verdicts pending
        verdicts = await self._ask(lambda fleet: fleet.settle(SETTLE_SECONDS + 4 * self._plan.delay))
        progress = await self._ask(Fleet.progress)
        reports = await self._ask(Fleet.report)
        return [NodeRecord(reports[node], verdicts[node], progress[node][1]) for node in self._nodes]

    async def _ask(self, question: Callable[[Fleet], Awaitable[dict[int, T]]]) -> dict[int, T]:
        """Ask every process that runs nodes, and return all the answers by host number."""
        answers = await asyncio.gather(*map(question, self._fleets))
        return {host: value for answer in answers for host, value in answer.items()}

    def _processes(self) -> dict[str, list[subprocess.Popen[bytes]]]:
        return {
            "hub": [self._lab.hub],
            "publisher": [self._publisher.process],
            "nodes": [fleet.process for fleet in self._fleets],
            "network": [self._lab.wan.router],
        }

    def _check_processes(self) -> None:
        for kind, processes in self._processes().items():
            for process in processes:
                if (status := process.poll()) is not None:
                    how = (
                        "was killed, perhaps for lack of memory"
                        if status == -signal.SIGKILL
                        else f"ended with status {status}"
                    )
                    raise FleetError(f"the {kind} process {how}")


class CpuWatch:
    """Measures for how long each kind of process was short of CPU time. ``processes`` has the process ids of each kind.

    The machine then limits the result. Only the main thread counts, because the hub, the spokes and the router each
    do their work on one.
    """

    def __init__(self, processes: Mapping[str, Sequence[int]]) -> None:
        self.limited_seconds: dict[str, float] = {}
        self._processes = processes
        self._sampled_at, self._times = time.monotonic(), self._read()

    def sample(self) -> None:
        """Account for the time since the last sample, unless that is too short to judge. Call this often."""
        now = time.monotonic()
        if (elapsed := now - self._sampled_at) < SAMPLE_SECONDS:
            return
        times = self._read()
        for kind, pids in self._processes.items():
            if any(_is_short(self._times[pid], times[pid], elapsed) for pid in pids):
                self.limited_seconds[kind] = round(self.limited_seconds.get(kind, 0) + elapsed, 2)
        self._sampled_at = now
        self._times = times

    def _read(self) -> dict[int, tuple[float, float]]:
        return {pid: _read_times(pid) for pids in self._processes.values() for pid in pids}


def _is_short(before: tuple[float, float], after: tuple[float, float], elapsed: float) -> bool:
    running = after[0] - before[0]
    waiting = after[1] - before[1]
    return running + waiting >= SATURATED * elapsed or waiting >= STARVED * elapsed


def _read_times(pid: int) -> tuple[float, float]:
    """Return the seconds for which a process has run, and has waited for a core. Some kernels lack the second."""
    with contextlib.suppress(OSError):
        running, waiting, _ = Path(f"/proc/{pid}/schedstat").read_text().split()
        return int(running) / 1e9, int(waiting) / 1e9
    with contextlib.suppress(psutil.Error):
        return sum(psutil.Process(pid).cpu_times()[:2]), 0.0
    return 0.0, 0.0
