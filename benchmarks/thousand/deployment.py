"""A hub, a publisher and many subscribers on the shared clock, and the steps that are measured on them."""

from __future__ import annotations

import asyncio
import itertools
import math
import random
import sys
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import fmean
from subprocess import Popen
from typing import NamedTuple

from benchmarks.delivery import percentile
from benchmarks.fleet import (
    LINGER_SECONDS,
    TOPIC,
    Case,
    Figure,
    collect,
    count_errors,
    environment,
    hub_config,
    start_redis,
)
from benchmarks.thousand.calls import Call, CallingFleet, Outage, choose_tills, slow_lines, summarise_calls
from benchmarks.thousand.file_worker import TICK_TOPIC
from benchmarks.thousand.lines import Line
from benchmarks.thousand.lockstep import POLL_SECONDS, Lockstep, address
from broker.lab.deployment import BROKER, HUB_PORT, SPOKE_WORKER
from broker.lab.fleet import Burst, Fleet, FleetError, FleetSubscriberReport
from broker.lab.wan import BYTES_PER_MBIT, FIRST_SPOKE, HUB, PUBLISHER, RELAY

__all__ = ["DEADLINE_SECONDS", "PUBLISHER_LINE", "LockstepDeployment"]

HUB_SLOT, PUBLISHER_SLOT, TICKER_SLOT, RELAY_SLOT, BACK_END_SLOT, SECOND_HUB_SLOT, FIRST_FLEET_SLOT = range(7)
TICKER = 4
BACK_END = 5
POOL = 6
"""The host whose line carries the TCP connections of the subscribers that have no process for their own line."""
SECOND_HUB = 7
PUBLISHER_LINE = Line(0, 0, 10)
RELAY_LINE = Line(0, 0, 2)
POOL_LINE = Line(0, 0, 20)
RELAY_PORT = 3340
RELAY_SECONDS = 1.5
"""The time in which a new hub connects to its relay."""
JOIN_SECONDS = 2
"""The time in which a second hub connects to the first."""
LINE_PROCESSES = 6
"""With a relay, so many of the slowest lines get a process each, so that they carry their own TCP connections."""
PATTERN = "fleet.*"
WAIT_SECONDS = 0.5
PROCESS_SUBSCRIBERS = 250
CONNECTS_PER_SECOND = 110
DEADLINE_SECONDS = 60
DEADLINE_SECONDS_PER_MB = 10
DEADLINE_FACTOR = 2.5
"""How many times longer than a line needs for its copies a burst may take."""
FAST_UPLINK = 24
"""The Mbit/s from which a device may get more than three children."""
TRICKLE_BYTES = 100
MB_A_DAY = 86_400 / 1e6
"""The megabytes a day of one byte a second."""
RECONNECT_POLL_SECONDS = 0.5
SETTLE_SECONDS = 15
"""The time after the last reconnect in which a lost link still counts against the restart."""
WORKERS = {row: (sys.executable, "-P", str(Path(__file__).with_name(f"{row}_worker.py"))) for row in ("json", "file")}
"""The commands of the fleets that do not publish random text, by row."""
CALLING_WORKER = (sys.executable, "-m", "benchmarks.thousand.call_worker")


class _Process(NamedTuple):
    """A process of subscribers."""

    hosts: list[int]
    tcp_host: int
    """The host whose address its TCP connections have."""
    hub: int


class LockstepDeployment:
    """The processes of one run. All its times are on the shared clock."""

    def __init__(
        self,
        network: Lockstep,
        cleanup: AsyncExitStack,
        case: Case,
        hub: Line,
        lines: Sequence[Line],
        *,
        has_relay: bool = False,
        has_calls: bool = False,
        has_second_hub: bool = False,
    ) -> None:
        self._network, self._cleanup, self._system = network, cleanup, case.system
        self._has_relay = has_relay
        self._worker: Sequence[str] = WORKERS.get(case.row, SPOKE_WORKER)
        self._pattern = TOPIC if case.row == "file" else PATTERN
        self._hosts: list[int] = []
        self._lines: dict[range, Line] = {}
        """The subscribers' lines, by their hosts."""
        self._fleets: dict[Fleet, list[int]] = {}
        self._tcp_hosts: dict[int, list[int]] = {}
        """The subscribers whose TCP connections have the address of each host."""
        self._tills: list[int] = []
        self._calling: list[CallingFleet] = []
        self._outages: list[Outage] = []
        self._tickets = {HUB: network.namespace.directory / "ticket"}
        """The ticket file of each hub, by its host."""
        self._config = hub_config(case.system)
        if has_second_hub:
            self._config += start_redis(network.namespace)
            self._tickets[SECOND_HUB] = network.namespace.directory / "second.ticket"
        self._back_at: dict[int, float] = {}
        """The end of the latest outage of each subscriber that has had one."""
        for host in self._tickets:
            network.connect(host, hub)
        network.connect(RELAY, RELAY_LINE)
        network.connect(POOL, POOL_LINE)
        for server in (PUBLISHER, TICKER, BACK_END):
            network.connect(server, PUBLISHER_LINE)
        for line in lines:
            self._hosts += self._add_line(line)
        if has_calls:
            self._tills = choose_tills(self._lines)
            self._worker = (*CALLING_WORKER, case.row)
            # A process finds this package in its working directory, even if its ``broker`` is another checkout's.
            (network.namespace.directory / "benchmarks").symlink_to(Path(__file__).resolve().parents[1])

    async def connect(self) -> None:
        """Start all processes, and return when the hub knows every subscription."""
        if self._has_relay:
            await self._start_relay()
        await self._start_hub()
        if SECOND_HUB in self._tickets:
            await self._join_second_hub()
        self._publisher = await self._start_fleet(PUBLISHER_SLOT, 1, self._worker, PUBLISHER)
        for slot, (hosts, tcp_host, hub) in enumerate(self._plan_processes(), FIRST_FLEET_SLOT):
            fleet = await self._start_fleet(slot, len(hosts), self._worker, tcp_host, hub)
            self._fleets[fleet] = hosts
            self._tcp_hosts.setdefault(tcp_host, []).extend(hosts)
            if set(hosts).intersection(self._tills):
                self._calling.append(fleet)
        await self._publisher.connect([PUBLISHER])
        interval = len(self._fleets) / CONNECTS_PER_SECOND
        await asyncio.gather(*(self._subscribe(fleet, hosts, interval) for fleet, hosts in self._fleets.items()))

    async def reports(self) -> list[FleetSubscriberReport]:
        """Return what each subscriber has received since the last burst or feed was verified."""
        return await collect(self._fleets, reset=False)

    async def carriers(self) -> dict[int, str]:
        """Return how each subscriber receives the first topic, by host."""
        parts = await asyncio.gather(*(fleet.carriers(TOPIC) for fleet in self._fleets))
        return {host: carrier for part in parts for host, carrier in part.items()}

    async def admit(self, lines: Sequence[Line], seconds: float) -> None:
        """Connect further subscribers, spread over a time. They are not measured."""
        hosts = [host for line in lines for host in self._add_line(line)]
        await self._subscribe([*self._fleets][-1], hosts, seconds / len(hosts))

    async def start_calls(self) -> None:
        """Start a back end, and let the tills call it from now on."""
        back_end = await self._start_fleet(BACK_END_SLOT, 1, self._worker, BACK_END)
        await back_end.connect([BACK_END])
        await back_end.answer_calls()
        for fleet in self._calling:
            await fleet.start_calls([host for host in self._fleets[fleet] if host in self._tills])

    async def stop_calls(self) -> None:
        """Start no further calls, and wait for those in progress."""
        await asyncio.gather(*(fleet.stop_calls() for fleet in self._calling))

    async def calls(self) -> Figure:
        """Return the figures of all calls so far."""
        calls: list[Call] = []
        for part in await asyncio.gather(*(fleet.calls() for fleet in self._calling)):
            calls += part
        return summarise_calls(calls, self._outages)

    async def broadcast(
        self,
        events: int,
        size: int,
        topics: Sequence[int] = (0,),
        deadline: float | None = None,
        slow_call: float = 0,
    ) -> Figure:
        """Publish a burst on the numbered ``topics`` in turn, and verify what each subscriber that is online gets.

        With ``deadline``, give up after so many seconds, but not before a call has taken ``slow_call`` seconds.
        """
        network, payload = self._network, events * size * len(self._hosts)
        counts, meters = _totals(await collect(self._fleets)), self._meters()
        sent_before = self._traffic("sent")
        burst = await self._publisher.publish(*_names(topics), count=events, size=size, flush=False)
        give_up_at = burst.started_at + max(deadline or 0, self._deadline(events * size))
        while network.now < give_up_at and not await self._has_arrived(burst):
            is_late = deadline is not None and network.now >= burst.started_at + deadline
            if is_late and (await self.calls())["slowest_call"] >= slow_call:
                break
        used = self._used_since(meters)
        await network.sleep(LINGER_SECONDS)
        reports = await self._collect(burst)
        changes = _changes(counts, _totals(await self.reports()))
        ends = [one.deliveries[-1].received_at if len(one.deliveries) >= events else math.inf for one in reports]
        shares = {"seconds": 100, "p50": 50, "p90": 90}
        times = {name: percentile(ends, share) - burst.started_at for name, share in shares.items()}
        ticks = [report.counts["slowest_tick_ms"] for report in reports if report.counts.get("slowest_tick_ms")]
        uploaded = self._traffic_since(sent_before, "sent")
        slow = [host for hosts, line in self._lines.items() if 0 < line.up < FAST_UPLINK for host in hosts]
        return {
            **{name: round(seconds, 3) if math.isfinite(seconds) else None for name, seconds in times.items()},
            **({"slowest_tick": max(ticks) / 1_000} if ticks else {}),
            **used,
            "most_uploaded": round(max(uploaded.values())),
            "most_uploaded_slow": round(max((uploaded.get(host, 0) for host in slow), default=0)),
            "copies_down": round(used["subscriber_bytes"] / payload, 2),
            **changes,
            "neighbours_before": counts["neighbours"],
            "disconnects": _totals(await collect(self._online_since(-math.inf), reset=False))["disconnects"],
            **count_errors(reports, burst.numbers),
        }

    async def idle(self, seconds: float) -> Figure:
        """Wait, and return the megabytes a day that the median and the busiest subscriber send and receive."""
        moved = [rate * MB_A_DAY for rate in (await self._rates(seconds, "sent", "received")).values()]
        return {"idle_p50": round(percentile(moved, 50), 1), "idle_most": round(max(moved), 1)}

    async def trickle(self, interval: float, seconds: float, topics: Sequence[int]) -> Figure:
        """Publish small events on each topic, and return the megabytes a day of the average device without calls."""
        rate = len(topics) / interval
        count = math.ceil(seconds * rate)
        publishing = self._publisher.publish(*_names(topics), count=count, size=TRICKLE_BYTES, rate=rate, flush=False)
        burst, rates = await asyncio.gather(publishing, self._rates(seconds, "sent", "received"))
        average = fmean(rate for host, rate in rates.items() if host not in self._tills)
        errors = count_errors(await self._await_all(burst), burst.numbers)
        return {"trickle_mb_a_day": round(average * MB_A_DAY, 1), **errors}

    async def feed(self, rate: float, size: int, unmeasured: float, seconds: float) -> Figure:
        """Publish steadily, and return the busiest subscriber's upload in the ``seconds`` after ``unmeasured`` ones."""

        async def measure() -> dict[int, float]:
            await self._network.sleep(unmeasured)
            return await self._rates(seconds, "sent")

        count = math.ceil((unmeasured + seconds) * rate)
        publishing = self._publisher.publish(TOPIC, count=count, size=size, rate=rate, flush=False)
        burst, uploads = await asyncio.gather(publishing, measure())
        reports = await self._await_all(burst)
        return {
            "feed_upload_kbit": round(max(uploads.values()) * 8 / 1_000, 1),
            "feed_p99": round(percentile((delay for report in reports for delay in report.latencies), 99), 3),
            **count_errors(reports, burst.numbers),
        }

    def _deadline(self, size: int) -> float:
        """Return the seconds that a burst of ``size`` bytes may take."""
        # A shop's line may have to carry one copy for each of its devices.
        on_line = max(size * line.devices / (line.down * BYTES_PER_MBIT) for line in self._lines.values())
        # Streams need 0.45 s for each MB at 20 Mbit/s, and so several minutes for a large fleet.
        at_hub = size * len(self._hosts) / self._network.hosts[HUB].up if self._system == "stream" else 0
        usual = max(DEADLINE_SECONDS, DEADLINE_SECONDS_PER_MB * size / 1e6)
        return float(max(usual, DEADLINE_FACTOR * on_line) + DEADLINE_FACTOR * at_hub)

    async def _has_arrived(self, burst: Burst) -> bool:
        """Wait briefly, and return whether every subscriber that is online has all events."""
        online = self._online_since(burst.started_at).items()
        waits = (fleet.wait(len(burst.numbers), timeout=WAIT_SECONDS, hosts=hosts) for fleet, hosts in online)
        return all(await asyncio.gather(*waits))

    async def _await_all(self, burst: Burst) -> list[FleetSubscriberReport]:
        """Wait for the last events of a trickle or a feed, and return the reports."""
        give_up_at = self._network.now + DEADLINE_SECONDS
        while self._network.now < give_up_at and not await self._has_arrived(burst):
            pass
        return await self._collect(burst)

    async def _collect(self, burst: Burst) -> list[FleetSubscriberReport]:
        reports = await collect(self._online_since(burst.started_at))
        for report in reports:  # an outage may have delayed events of an earlier burst
            report.deliveries[:] = [one for one in report.deliveries if one.number >= burst.numbers[0]]
        return reports

    async def _rates(self, seconds: float, *directions: str) -> dict[int, float]:
        """Wait, and return the bytes a second of each subscriber."""
        began, before = self._network.now, self._traffic(*directions)
        await self._network.sleep(seconds)
        elapsed = self._network.now - began
        return {host: moved / elapsed for host, moved in self._traffic_since(before, *directions).items()}

    def _traffic(self, *directions: str) -> dict[int, float]:
        """Return the bytes that each subscriber has ``sent`` or ``received``, with its share of its process's TCP."""
        meters = self._network.hosts
        traffic = {}
        for tcp_host, hosts in self._tcp_hosts.items():
            share = sum(getattr(meters[tcp_host], f"tcp_{direction}") for direction in directions) / len(hosts)
            for host in hosts:
                traffic[host] = share + sum(getattr(meters[host], direction) for direction in directions)
        return {host: traffic[host] for host in self._hosts}

    def _traffic_since(self, before: dict[int, float], *directions: str) -> dict[int, float]:
        return {host: total - before[host] for host, total in self._traffic(*directions).items()}

    def _online_since(self, start: float) -> dict[Fleet, list[int]]:
        """Return the subscribers that have had no outage since shortly before a time."""
        away = {host for host, back_at in self._back_at.items() if back_at > start - SETTLE_SECONDS}
        return {fleet: [host for host in hosts if host not in away] for fleet, hosts in self._fleets.items()}

    async def interrupt(self, outages: Iterable[tuple[float, float, int]]) -> None:
        """Take the network away from subscribers at the given seconds from now."""
        network, began = self._network, self._network.now
        async with asyncio.TaskGroup() as group:
            for start, end, index in outages:
                await network.sleep(began + start - network.now)
                group.create_task(self._take_offline(self._hosts[index], began + end))

    async def _take_offline(self, host: int, until: float) -> None:
        network = self._network
        self._outages.append(Outage(host, network.now, until))
        self._back_at[host] = max(until, self._back_at.get(host, 0))
        network.hosts[host].offline = True
        await network.sleep(until - network.now)
        network.hosts[host].offline = self._back_at[host] > until  # another outage may overlap this one

    async def black_out(self, seconds: float, events_per_second: int = 0) -> None:
        """Take the network away from all subscribers for a time, in which small events may be published."""
        network = self._network
        end = network.now + seconds
        for host in self._hosts:
            network.hosts[host].offline = True
            self._outages.append(Outage(host, network.now, end))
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
        ticker = await self._start_fleet(TICKER_SLOT, 1, SPOKE_WORKER, TICKER)
        await ticker.connect([TICKER])
        while True:
            await ticker.publish(TICK_TOPIC, flush=False)
            await self._network.sleep(1)

    async def restart(self) -> Figure:
        """Stop the hub with SIGTERM, start it again, and wait until all subscribers have reconnected."""
        network, before = self._network, await self.reports()
        meters, began = self._meters(), network.now
        del network.watched[self._hub]
        self._hub.terminate()
        while self._hub.poll() is None:
            await self._pause(began, "the hub did not stop")
        await self._start_hub()
        back = False
        while not back and network.now < began + DEADLINE_SECONDS:
            await network.sleep(RECONNECT_POLL_SECONDS)
            pairs = zip(before, await self.reports(), strict=True)
            back = all(new.connected and new.counts["connects"] > old.counts["connects"] for old, new in pairs)
        result = {"seconds": round(network.now - began, 3) if back else None, **self._used_since(meters)}
        await network.sleep(SETTLE_SECONDS)
        return result | _changes(_totals(before), _totals(await self.reports()))

    def vanish(self, share: float, seed: int) -> None:
        """Take the network away from a random share of the subscribers."""
        for host in random.Random(seed).sample(self._hosts, round(share * len(self._hosts))):
            self._network.hosts[host].offline = 1
            for hosts in (self._hosts, *self._fleets.values()):
                if host in hosts:
                    hosts.remove(host)

    def _add_line(self, line: Line) -> range:
        first = max((hosts.stop for hosts in self._lines), default=FIRST_SPOKE)
        hosts = self._network.connect(first, line)
        self._lines[hosts] = line
        return hosts

    def _divide_subscribers(self) -> list[tuple[int, list[int]]]:
        """Return, for each process of subscribers, the host whose address its TCP connections have, and its hosts."""
        apart = slow_lines(self._lines)[:LINE_PROCESSES] if self._has_relay else []
        others = [host for hosts in self._lines if hosts not in apart for host in hosts]
        processes = math.ceil(len(others) / PROCESS_SUBSCRIBERS)
        pooled = [(POOL, others[index::processes]) for index in range(processes)]
        return [*((hosts[0], [*hosts]) for hosts in apart), *pooled]

    def _plan_processes(self) -> list[_Process]:
        """Divide the subscribers further, because a process has one hub. A site stays at one hub."""
        hub_of = {host: hub for hosts, hub in zip(self._lines, itertools.cycle(self._tickets)) for host in hosts}
        processes = []
        for tcp_host, hosts in self._divide_subscribers():
            shares: dict[int, list[int]] = {}
            for host in hosts:
                shares.setdefault(hub_of[host], []).append(host)
            processes += [_Process(share, tcp_host, hub) for hub, share in shares.items()]
        return processes

    async def _subscribe(self, fleet: Fleet, hosts: Sequence[int], interval: float) -> None:
        await fleet.connect(hosts, self._pattern, address=address, interval=interval, timeout=DEADLINE_SECONDS)

    async def _start_relay(self) -> None:
        network, began = self._network, self._network.now
        network.prepare_tcp()
        flags = f"--open --data relay --bind {address(RELAY)}:{RELAY_PORT} --name {address(RELAY)} --http off"
        self._start_server("relay", RELAY_SLOT, RELAY, [*BROKER, "relay", *flags.split()])
        while not (network.namespace.directory / "relay/relay.ticket").exists():
            await self._pause(began, "the relay did not start")

    async def _start_hub(self) -> None:
        self._hub = await self._launch_hub("hub", HUB_SLOT, HUB, "--data data")

    async def _join_second_hub(self) -> None:
        namespace, began = self._network.namespace, self._network.now
        command = [*BROKER, "invite", "@ticket", "--key", "data/admin.key", "--scopes", "realm"]
        with (namespace.directory / "invite").open("wb") as invite:
            inviting = namespace.start(command, log="invite", env=environment(self._system), stdout=invite)
        while inviting.poll() is None:
            await self._pause(began, "the first hub gave no invite")
        if inviting.returncode:
            raise FleetError(f"the first hub gave no invite: {namespace.read_log('invite')}")
        await self._launch_hub("second", SECOND_HUB_SLOT, SECOND_HUB, "--data second --join @invite")
        await self._network.sleep(JOIN_SECONDS)

    async def _launch_hub(self, name: str, slot: int, host: int, flags: str) -> Popen[bytes]:
        network, began = self._network, self._network.now
        ticket = self._tickets[host]
        ticket.unlink(missing_ok=True)
        ticket.with_name("hub.toml").write_text(self._config)
        flags += f" --open --config hub.toml --ticket-file {ticket.name} --http off --bind {address(host)}:{HUB_PORT}"
        if self._has_relay:
            flags += " --relay @relay/relay.ticket"
        process = self._start_server(name, slot, host, [*BROKER, "hub", *flags.split()])
        while not ticket.exists():
            await self._pause(began, "the hub did not start")
        if self._has_relay:
            await network.sleep(RELAY_SECONDS)
        return process

    def _start_server(self, name: str, slot: int, host: int, command: Sequence[str]) -> Popen[bytes]:
        env = environment(self._system) | self._network.enrol(slot, 1, host)
        process = self._network.namespace.start(command, log=name, env=env)
        self._network.watched[process] = name
        return process

    async def _pause(self, began: float, failure: str) -> None:
        if self._network.now > began + DEADLINE_SECONDS:
            raise FleetError(f"{failure} within {DEADLINE_SECONDS} s")
        await asyncio.sleep(POLL_SECONDS)

    async def _start_fleet(
        self, slot: int, spokes: int, worker: Sequence[str], tcp_host: int, hub: int = HUB
    ) -> CallingFleet:
        ticket = self._tickets[hub].read_text().strip()
        env = environment(self._system) | self._network.enrol(slot, spokes, tcp_host)
        fleet = await CallingFleet.start(self._network.namespace, worker, lambda: (ticket, {}), env)
        self._cleanup.push_async_callback(fleet.kill)
        self._network.watched[fleet.process] = "fleet"
        return fleet

    def _meters(self) -> dict[str, float]:
        network = self._network
        sent = {hub: network.hosts[hub].sent + network.hosts[hub].tcp_sent for hub in self._tickets}
        return {
            "hub_bytes": sum(sent.values()),
            **({"second_hub_bytes": sent[SECOND_HUB]} if SECOND_HUB in sent else {}),
            "hub_cpu": network.cpu_seconds(HUB_SLOT),
            "subscriber_bytes": round(sum(self._traffic("received").values())),
            **({"relay_bytes": network.hosts[RELAY].tcp_sent} if self._has_relay else {}),
            "overruns": network.overruns(),
        }

    def _used_since(self, before: dict[str, float]) -> dict[str, float]:
        return {name: round(value - before[name], 2) for name, value in self._meters().items()}


def _names(topics: Iterable[int]) -> list[str]:
    return [f"{TOPIC}{number or ''}" for number in topics]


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
