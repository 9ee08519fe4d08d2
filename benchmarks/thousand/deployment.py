"""A hub, a publisher and many subscribers on the shared clock, and the steps that are measured on them."""

from __future__ import annotations

import asyncio
import math
import random
import sys
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from benchmarks.delivery import percentile
from benchmarks.fleet import LINGER_SECONDS, TOPIC, Case, Figure, collect, count_errors, environment, hub_config
from benchmarks.thousand.file_worker import TICK_TOPIC
from benchmarks.thousand.lines import Line
from benchmarks.thousand.lockstep import POLL_SECONDS, Lockstep, address
from broker.lab.deployment import BROKER, HUB_PORT, SPOKE_WORKER
from broker.lab.fleet import Fleet, FleetError, FleetSubscriberReport
from broker.lab.wan import FIRST_SPOKE, HUB, PUBLISHER

__all__ = ["LockstepDeployment"]

HUB_SLOT, PUBLISHER_SLOT, TICKER_SLOT, FIRST_FLEET_SLOT = range(4)
TICKER = 4
PUBLISHER_LINE = Line(0, 0, 10)
PATTERN = "fleet.*"
WAIT_SECONDS = 0.5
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

    def __init__(
        self, network: Lockstep, cleanup: AsyncExitStack, case: Case, hub: Line, lines: Sequence[Line]
    ) -> None:
        self._network, self._cleanup, self._system = network, cleanup, case.system
        self._worker = WORKERS.get(case.row, SPOKE_WORKER)
        self._hosts: list[int] = []
        self._fleets: dict[Fleet, list[int]] = {}
        self._ticket = network.namespace.directory / "ticket"
        self._back_at: dict[int, float] = {}
        """The end of the latest outage of each subscriber that has had one."""
        network.connect(HUB, hub)
        for publisher in (PUBLISHER, TICKER):
            network.connect(publisher, PUBLISHER_LINE)
        for line in lines:
            self._hosts += network.connect(FIRST_SPOKE + len(self._hosts), line)

    async def connect(self) -> None:
        """Start all processes, and return when the hub knows every subscription."""
        await self._start_hub()
        self._publisher = await self._start_fleet(PUBLISHER_SLOT, 1, self._worker)
        processes = math.ceil(len(self._hosts) / PROCESS_SUBSCRIBERS)
        for index in range(processes):
            hosts = self._hosts[index::processes]
            self._fleets[await self._start_fleet(FIRST_FLEET_SLOT + index, len(hosts), self._worker)] = hosts
        await self._publisher.connect([PUBLISHER])
        pattern = TOPIC if self._worker == WORKERS["file"] else PATTERN
        interval = processes / CONNECTS_PER_SECOND
        await asyncio.gather(
            *(
                fleet.connect(hosts, pattern, address=address, interval=interval, timeout=DEADLINE_SECONDS)
                for fleet, hosts in self._fleets.items()
            )
        )

    async def broadcast(
        self, events: int, size: int, topics: Sequence[int] = (0,), deadline: float | None = None
    ) -> Figure:
        """Publish a burst on the numbered ``topics`` in turn, and verify what each subscriber that is online gets."""
        network, payload = self._network, events * size * len(self._hosts)
        # Streams need 0.45 s for each MB at 20 Mbit/s, and so several minutes for a large fleet.
        by_stream = 2.5 * payload / network.hosts[HUB].up if self._system == "stream" else 0
        deadline = deadline or max(DEADLINE_SECONDS, DEADLINE_SECONDS_PER_MB * events * size / 1e6) + by_stream
        counts, meters = _totals(await collect(self._fleets)), self._meters()
        uploaded = {host: network.hosts[host].sent for host in self._hosts}
        names = (f"{TOPIC}{number or ''}" for number in topics)
        burst = await self._publisher.publish(*names, count=events, size=size, flush=False)
        while network.now < burst.started_at + deadline:
            online = self._online_since(burst.started_at).items()
            if all(await asyncio.gather(*(one.wait(events, timeout=WAIT_SECONDS, hosts=at) for one, at in online))):
                break
        used = self._used_since(meters)
        await network.sleep(LINGER_SECONDS)
        reports = await collect(self._online_since(burst.started_at))
        changes = _changes(counts, _totals(await self._reports()))
        for report in reports:  # an outage may have delayed events of an earlier burst
            report.deliveries[:] = [one for one in report.deliveries if one.number >= burst.numbers[0]]
        ends = [one.deliveries[-1].received_at if len(one.deliveries) >= events else math.inf for one in reports]
        shares = {"seconds": 100, "p50": 50, "p90": 90}
        times = {name: percentile(ends, share) - burst.started_at for name, share in shares.items()}
        ticks = [report.counts["slowest_tick_ms"] for report in reports if report.counts.get("slowest_tick_ms")]
        return {
            **{name: round(seconds, 3) if math.isfinite(seconds) else None for name, seconds in times.items()},
            **({"slowest_tick": max(ticks) / 1_000} if ticks else {}),
            **used,
            "most_uploaded": max(network.hosts[host].sent - before for host, before in uploaded.items()),
            "copies_down": round(used["subscriber_bytes"] / payload, 2),
            **changes,
            "disconnects": _totals(await collect(self._online_since(-math.inf), reset=False))["disconnects"],
            **count_errors(reports, burst.numbers),
        }

    async def idle(self, seconds: float) -> Figure:
        """Wait, and return the megabytes a day that the median and the busiest subscriber send and receive."""
        hosts = [self._network.hosts[host] for host in self._hosts]
        before = [host.sent + host.received for host in hosts]
        await self._network.sleep(seconds)
        moved = [(one.sent + one.received - old) * 0.0864 / seconds for one, old in zip(hosts, before, strict=True)]
        return {"idle_p50": round(percentile(moved, 50), 1), "idle_most": round(max(moved), 1)}

    def _online_since(self, start: float) -> dict[Fleet, list[int]]:
        """Return the subscribers that have had no outage since shortly before a time."""
        away = {host for host, back_at in self._back_at.items() if back_at > start - SETTLE_SECONDS}
        return {fleet: [host for host in hosts if host not in away] for fleet, hosts in self._fleets.items()}

    async def interrupt(self, outages: Iterator[tuple[float, float, int]]) -> None:
        """Take the network away from subscribers at the given seconds from now, until cancelled."""
        network, began = self._network, self._network.now
        for start, end, index in outages:
            while network.now < began + start:
                for host, back_at in self._back_at.items():
                    network.hosts[host].offline = network.now < back_at
                await asyncio.sleep(POLL_SECONDS)
            self._back_at[self._hosts[index]] = began + end

    async def black_out(self, seconds: float, events_per_second: int = 0) -> None:
        """Take the network away from all subscribers for a time, in which small events may be published."""
        network = self._network
        end = network.now + seconds
        for host in self._hosts:
            network.hosts[host].offline = True
        if count := round(seconds * events_per_second):
            await self._publisher.publish(TOPIC, count=count, rate=events_per_second, flush=False)
        await network.sleep(end - network.now)
        for host in self._hosts:
            network.hosts[host].offline = False
        for fleet, hosts in self._fleets.items():
            if not await fleet.wait(count, timeout=DEADLINE_SECONDS, hosts=hosts):
                raise FleetError("the events of an outage did not reach every subscriber")
        await collect(self._fleets)

    async def tick(self) -> None:
        """Publish a small event each second from another spoke, until cancelled. The receivers of a file time it."""
        ticker = await self._start_fleet(TICKER_SLOT, 1, SPOKE_WORKER)
        await ticker.connect([TICKER])
        while True:
            await ticker.publish(TICK_TOPIC, flush=False)
            await self._network.sleep(1)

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

    async def _start_fleet(self, slot: int, spokes: int, worker: Sequence[str]) -> Fleet:
        ticket, env = self._ticket.read_text().strip(), environment(self._system) | self._network.enrol(slot, spokes)
        fleet = await Fleet.start(self._network.namespace, worker, lambda: (ticket, {}), env)
        self._cleanup.push_async_callback(fleet.kill)
        self._network.watched[fleet.process] = "fleet"
        return fleet

    async def _reports(self) -> list[FleetSubscriberReport]:
        return await collect(self._fleets, reset=False)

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
