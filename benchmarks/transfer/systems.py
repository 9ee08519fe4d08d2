"""Drives the receivers of a file: our spokes, or libtorrent's sessions."""

from __future__ import annotations

import asyncio
import random
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence

from benchmarks.deployment import DeploymentRig
from benchmarks.transfer import spoke_worker
from benchmarks.transfer.rows import Tuning
from benchmarks.transfer.spoke_worker import path_of
from benchmarks.wan_lines import Network, forward_ports
from broker.lab.deployment import START_SECONDS
from broker.lab.fleet import Fleet
from broker.lab.wan import HUB, PUBLISHER, address

__all__ = ["FIRST_PORT", "POLL_SECONDS", "TICK_TOPIC", "TORRENT_WORKER", "Spokes", "System", "Torrents"]

TICK_TOPIC = "ticks"
SPOKE_WORKER = (sys.executable, "-P", spoke_worker.__file__)
TORRENT_WORKER = (sys.executable, "-m", "benchmarks.transfer.torrent_worker")
PROCESSES = 2
"""The processes of our receivers. One would be limited to one core, which libtorrent's threads are not."""
FIRST_PORT = 20_000
POLL_SECONDS = 0.1


class System(ABC):
    """Brings the file at the hub's path to the paths of the receivers. ``probes`` also subscribe to TICK_TOPIC."""

    def __init__(self, lab: DeploymentRig, network: Network, probes: Collection[int] = ()) -> None:
        self._lab, self._network, self._probes = lab, network, probes
        self.fleets: dict[Fleet, list[int]] = {}
        """The processes of the receivers, each with its probes."""

    @abstractmethod
    async def follow(self, hosts: Sequence[int]) -> None:
        """Have these receivers ask for the file."""

    @abstractmethod
    async def send(self) -> None:
        """Make the file available."""

    async def wait(self, hosts: Collection[int], until: float) -> dict[int, float]:
        """Return when each of these receivers installed a file, as soon as all have or at the time ``until``."""
        while True:
            parts = [await fleet._call_by_host("installed") for fleet in self.fleets]
            times = {host: at for part in parts for host, at in part.items() if host in hosts}
            if len(times) == len(hosts) or time.monotonic() > until:
                return times
            await asyncio.sleep(POLL_SECONDS)

    async def _start_fleet(self, command: Sequence[str], hosts: Collection[int], env: Mapping[str, str]) -> Fleet:
        fleet, address_of = await self._lab.start_fleet(command=command, env=env), self._network.addresses.__getitem__
        probes = self.fleets[fleet] = [host for host in hosts if host in self._probes]
        await fleet.connect(probes, TICK_TOPIC, address=address_of)
        await fleet.connect([host for host in hosts if host not in probes], address=address_of)
        return fleet


class Spokes(System):
    async def start_sender(self, env: Mapping[str, str]) -> None:
        self._sender = await self._lab.start_fleet(command=SPOKE_WORKER, env=env)
        await self._sender.connect([PUBLISHER])

    async def start_receivers(self, hosts: Collection[int], env: Mapping[str, str]) -> None:
        shares = (list(hosts)[first::PROCESSES] for first in range(min(PROCESSES, len(hosts))))
        await asyncio.gather(*(self._start_fleet(SPOKE_WORKER, share, env) for share in shares))

    async def follow(self, hosts: Sequence[int]) -> None:
        await asyncio.gather(*(fleet._call("follow", hosts=hosts) for fleet in self.fleets))

    async def send(self, host: int = HUB) -> None:
        """Send the file that ``host`` has."""
        await self._sender._call("send_file", path=str(path_of(host)))


class Torrents(System):
    """Links the sessions as a tracker would that knows the sites, the firewalls and the fastest uplinks."""

    async def start(self, tuning: Tuning, firewalled: Collection[int], rng: random.Random) -> None:
        self._tuning, self._firewalled, self._rng = tuning, firewalled, rng
        self._gateways: list[int] = []
        self._undialled: list[tuple[int, str, int]] = []
        self._is_sent = False
        self._fleet = await self._start_fleet(TORRENT_WORKER, self._probes, {})
        forward_ports(self._lab.wan, self._network, {host: FIRST_PORT + host for host in self._network.lines})
        peers = [(host, ip, FIRST_PORT + host) for host, ip in (self._network.addresses | {HUB: address(HUB)}).items()]
        async with asyncio.timeout(START_SECONDS):
            await self._fleet._call("open_torrents", peers=peers, requests=tuning.requests)

    async def follow(self, hosts: Sequence[int]) -> None:
        lines, line_of, addresses = self._network
        gateways = [host for host in hosts if host in lines and host not in self._firewalled]
        fastest = sorted(gateways, key=lambda host: lines[host].up, reverse=True)[: self._tuning.origin_peers]
        public = [(host, HUB) for host in hosts if host in fastest or host in self._firewalled] + self._pair(gateways)
        local = [(host, line_of[host]) for host in hosts if host not in lines]
        self._undialled += [(host, address(other), FIRST_PORT + other) for host, other in public]
        self._undialled += [(host, addresses[other], FIRST_PORT + other) for host, other in local]
        if self._is_sent:
            await self.send()

    async def send(self) -> None:
        links, self._undialled, self._is_sent = self._undialled, [], True
        await self._fleet._call("dial", links=links)

    def _pair(self, new: list[int]) -> list[tuple[int, int]]:
        """Give each new gateway its neighbours, at random among those that have the fewest new links."""
        self._gateways += new
        linked = {host: {host} for host in self._gateways}
        for host in self._rng.sample(new, len(new)):
            while len(linked[host]) <= self._tuning.neighbours and (strangers := linked.keys() - linked[host]):
                other = min(strangers, key=lambda one: (len(linked[one]), self._rng.random()))
                linked[host].add(other)
                linked[other].add(host)
        return [(host, other) for host in linked for other in linked[host] if other < host]
