"""A hub, a publisher and many subscribers on the shared clock, and the steps that are measured on them."""

from __future__ import annotations

import asyncio
import math
import random
import sys
from collections import Counter
from collections.abc import Collection
from contextlib import AsyncExitStack
from pathlib import Path

from benchmarks.fleet import LINGER_SECONDS, TOPIC, Case, Figure, collect, count_errors, environment, hub_config
from benchmarks.fleet_rows import BURST
from benchmarks.thousand.lockstep import POLL_SECONDS, Lockstep, address
from broker.lab.deployment import BROKER, HUB_PORT, SPOKE_WORKER
from broker.lab.fleet import Fleet, FleetError, FleetSubscriberReport
from broker.lab.wan import BYTES_PER_MBIT, FIRST_SPOKE, HUB, PUBLISHER

__all__ = ["LockstepDeployment"]

HUB_SLOT, PUBLISHER_SLOT, FIRST_FLEET_SLOT = range(3)
PROCESS_SUBSCRIBERS = 250
CONNECTS_PER_SECOND = 110
DEADLINE_SECONDS = 60
DEADLINE_SECONDS_PER_MB = 10
RECONNECT_POLL_SECONDS = 0.5
SETTLE_SECONDS = 15
"""The time after the last reconnect in which a lost link still counts against the restart."""
WORKERS = {row: (sys.executable, "-P", str(Path(__file__).with_name(f"{row}_worker.py"))) for row in ("json", "file")}
"""The commands of the fleets that do not publish random text, by row."""
UNCOMPRESSED = (sys.executable, "-m", "benchmarks.uncompressed_hub")


class LockstepDeployment:
    """The processes of one run. All its times are on the shared clock."""

    def __init__(self, network: Lockstep, cleanup: AsyncExitStack, case: Case) -> None:
        self._network, self._cleanup, self._system = network, cleanup, case.system
        self._worker = WORKERS.get(case.row, SPOKE_WORKER)
        self._hosts = list(range(FIRST_SPOKE, FIRST_SPOKE + case.subscribers))
        self._fleets: dict[Fleet, list[int]] = {}
        self._ticket = network.namespace.directory / "ticket"
        for number in (HUB, PUBLISHER):
            network.hosts[number].delay = 10_000_000
        network.hosts[HUB].up = round(BURST.hub_mbit * BYTES_PER_MBIT)
        for number in self._hosts:
            host = network.hosts[number]
            host.delay = 10_000_000 + 2_000_000 * (7 * number % 16)  # as in broker/lab/wan.py
            host.up, host.down = round(BURST.up_mbit * BYTES_PER_MBIT), round(BURST.down_mbit * BYTES_PER_MBIT)

    async def connect(self) -> None:
        """Start all processes, and return when the hub knows every subscription."""
        await self._start_hub()
        self._publisher = await self._start_fleet(PUBLISHER_SLOT, 1)
        processes = math.ceil(len(self._hosts) / PROCESS_SUBSCRIBERS)
        for index in range(processes):
            hosts = self._hosts[index::processes]
            self._fleets[await self._start_fleet(FIRST_FLEET_SLOT + index, len(hosts))] = hosts
        await self._publisher.connect([PUBLISHER])
        interval = processes / CONNECTS_PER_SECOND
        await asyncio.gather(
            *(
                fleet.connect(hosts, TOPIC, address=address, interval=interval, timeout=DEADLINE_SECONDS)
                for fleet, hosts in self._fleets.items()
            )
        )

    async def broadcast(self, events: int, size: int) -> Figure:
        """Publish a burst, and verify what every subscriber that has not vanished receives."""
        payload = events * size * len(self._hosts)
        deadline = max(DEADLINE_SECONDS, DEADLINE_SECONDS_PER_MB * events * size / 1e6)
        # Streams need 0.45 s for each MB, and so several minutes for a large fleet.
        deadline += payload / 1e6 if self._system == "stream" else 0
        counts, meters = _totals(await self._reports()), self._meters()
        burst = await self._publisher.publish(TOPIC, count=events, size=size, flush=False)
        await asyncio.gather(
            *(fleet.wait(events, timeout=deadline, hosts=hosts) for fleet, hosts in self._fleets.items())
        )
        used = self._used_since(meters)
        await self._network.sleep(LINGER_SECONDS)
        reports = await self._reports(reset=True)
        errors = count_errors(reports, burst.numbers)
        last = max((one.received_at for report in reports for one in report.deliveries), default=math.inf)
        return {
            "seconds": None if errors["missing"] else round(last - burst.started_at, 3),
            **used,
            "copies_down": round(used["subscriber_bytes"] / payload, 2),
            **_changes(counts, _totals(reports)),
            **errors,
        }

    async def restart(self) -> Figure:
        """Stop the hub with SIGTERM, start it again, and wait until all subscribers have reconnected."""
        network, before = self._network, await self._reports()
        meters, began = self._meters(), network.now
        del network.watched[self._hub]
        self._hub.terminate()
        while self._hub.poll() is None:
            await self._pause(began, "stop")
        await self._start_hub()
        back = False
        while not back and network.now < began + DEADLINE_SECONDS:
            await network.sleep(RECONNECT_POLL_SECONDS)
            pairs = zip(before, await self._reports(), strict=True)
            back = all(new.connected and new.counts["connects"] > old.counts["connects"] for old, new in pairs)
        result = {"seconds": round(network.now - began, 3) if back else None, **self._used_since(meters)}
        await network.sleep(SETTLE_SECONDS)
        return result | _changes(_totals(before), _totals(await self._reports()))

    def vanish(self, share: float, seed: int) -> None:
        """Take the network away from a random share of the subscribers."""
        for host in random.Random(seed).sample(self._hosts, round(share * len(self._hosts))):
            self._network.hosts[host].offline = 1
            for hosts in (self._hosts, *self._fleets.values()):
                if host in hosts:
                    hosts.remove(host)

    async def _start_hub(self) -> None:
        network, began = self._network, self._network.now
        self._ticket.unlink(missing_ok=True)
        self._ticket.with_name("hub.toml").write_text(hub_config(self._system))
        flags = f"--open --config hub.toml --data data --ticket-file ticket --http off --bind {address(HUB)}:{HUB_PORT}"
        env = environment(self._system) | network.enrol(HUB_SLOT, 1)
        broker = UNCOMPRESSED if self._system == "uncompressed" else BROKER
        self._hub = network.namespace.start([*broker, "hub", *flags.split()], log="hub", env=env)
        network.watched[self._hub] = "hub"
        while not self._ticket.exists():
            await self._pause(began, "start")

    async def _pause(self, began: float, action: str) -> None:
        if self._network.now > began + DEADLINE_SECONDS:
            raise FleetError(f"the hub did not {action} within {DEADLINE_SECONDS} s")
        await asyncio.sleep(POLL_SECONDS)

    async def _start_fleet(self, slot: int, spokes: int) -> Fleet:
        ticket, env = self._ticket.read_text().strip(), environment(self._system) | self._network.enrol(slot, spokes)
        fleet = await Fleet.start(self._network.namespace, self._worker, lambda: (ticket, {}), env)
        self._cleanup.push_async_callback(fleet.kill)
        self._network.watched[fleet.process] = "fleet"
        return fleet

    async def _reports(self, *, reset: bool = False) -> list[FleetSubscriberReport]:
        return await collect(self._fleets, reset=reset)

    def _meters(self) -> dict[str, float]:
        network = self._network
        return {
            "hub_bytes": network.hosts[HUB].sent,
            "hub_cpu": network.cpu_seconds(HUB_SLOT),
            "subscriber_bytes": sum(network.hosts[host].received for host in self._hosts),
            "overruns": network.overruns(),
        }

    def _used_since(self, before: dict[str, float]) -> dict[str, float]:
        return {name: round(value - before[name], 2) for name, value in self._meters().items()}


def _totals(reports: Collection[FleetSubscriberReport]) -> Counter[str]:
    totals = Counter(disconnects=sum(report.counts["connects"] - report.connected for report in reports))
    for report in reports:
        totals.update(report.gossip_counts)
    return totals


def _changes(before: Counter[str], after: Counter[str]) -> Figure:
    """Return the state of the subscribers' connections. Disconnects count from the start of the run."""
    # A spoke that leaves a swarm does not count its neighbours as down, so the losses are derived.
    gained = after["neighbours_up"] - before["neighbours_up"]
    return {
        "disconnects": after["disconnects"],
        "neighbours": after["neighbours"],
        "neighbours_lost": before["neighbours"] + gained - after["neighbours"],
    }
