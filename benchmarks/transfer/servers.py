"""Drives the systems of the large rows. Each has a server in its own process, so that its CPU time is known."""

from __future__ import annotations

import asyncio
import itertools
import sys
import time
from collections.abc import Collection, Mapping, Sequence

from benchmarks.deployment import DeploymentRig
from benchmarks.fleet import Figure
from benchmarks.transfer import send_command
from benchmarks.transfer.rows import LargeRow
from benchmarks.transfer.spoke_worker import TOPIC, path_of
from benchmarks.transfer.systems import FIRST_PORT, POLL_SECONDS, TORRENT_WORKER, Spokes, System
from benchmarks.wan_lines import Network
from broker.lab.deployment import START_SECONDS
from broker.lab.fleet import Fleet, FleetError
from broker.lab.wan import HUB, PUBLISHER, address

__all__ = ["HubServer", "RsyncServer", "Server", "TorrentServer"]

RETAINED_COPIES = 6
RSYNC_PORT = 873
RSYNC_URL = f"rsync://{address(HUB)}/files/{path_of(HUB).name}"
DIAL_POLL_SECONDS = 0.005
UPLOAD_SECONDS = 300
SEND_COMMAND = (sys.executable, "-P", send_command.__file__)


class Server(System):
    """Serves the file to one group of receivers after another. ``send`` starts the server and gives it the file."""

    pid: int | None = None
    """The server's process, if it has only one."""
    uploaded_bytes: int | None = None
    """What a sender uploaded to the server, if the system has senders."""

    async def add_receivers(self, hosts: Sequence[int]) -> None:
        """Start receivers that do not ask for the file yet."""

    async def request(self, hosts: Sequence[int]) -> float:
        """Have these receivers ask for the file, and return the time from which their download counts."""
        began = time.monotonic()
        await self.follow(hosts)
        return began

    async def start_following(self, hosts: Sequence[int]) -> None:
        """Have these receivers wait for the next file, if the system has followers."""

    async def release(self, hosts: Sequence[int]) -> float:
        """Upload the publisher's file for these receivers, and return the time at which that began."""
        raise NotImplementedError

    async def _upload(self, command: Sequence[str], env: Mapping[str, str]) -> float:
        """Run the publisher's command to its end, and return the time at which it began."""
        meter = self._lab.wan.meter()
        began = time.monotonic()
        process = self._lab.wan.namespace.start(command, log="upload", env=env)
        if status := await asyncio.to_thread(process.wait, UPLOAD_SECONDS):
            raise FleetError(f"the upload ended with status {status}:\n{self._lab.read_log('upload')}")
        self.uploaded_bytes = meter(PUBLISHER).sent_bytes
        return began

    async def remove_receivers(self) -> Figure:
        """End the receivers, and return what they have counted."""
        await asyncio.gather(*(fleet.kill() for fleet in self.fleets))
        self.fleets.clear()
        return {}


class HubServer(Spokes, Server):
    def __init__(self, lab: DeploymentRig, network: Network, row: LargeRow, env: Mapping[str, str]) -> None:
        super().__init__(lab, network)
        self._row = row
        self._env = env

    async def send(self, host: int = HUB) -> None:
        retained = RETAINED_COPIES * (self._lab.directory / path_of(host)).stat().st_size
        config = f'[topics.retention]\n"{TOPIC}" = {{bytes = {retained}}}\n'
        await self._lab.start_hub("--data", "data", config=config, env=self._env)
        self.pid = self._lab.hub.pid
        await self.start_sender(self._env)
        if self._row.is_update and not self._row.is_followed:
            await super().send(min(self._network.addresses))
        meter = self._lab.wan.meter()
        await super().send(host)
        self.uploaded_bytes = meter(PUBLISHER).sent_bytes

    async def add_receivers(self, hosts: Sequence[int]) -> None:
        await self.start_receivers(hosts, self._env)

    async def start_following(self, hosts: Sequence[int]) -> None:
        await self.follow(hosts)
        async with asyncio.timeout(START_SECONDS):
            await self._sender._call("wait_for_receipts", count=len(hosts))

    async def release(self, hosts: Sequence[int]) -> float:
        command = [*SEND_COMMAND, address(PUBLISHER), self._lab.ticket, TOPIC, str(path_of(PUBLISHER))]
        return await self._upload(command, self._env)

    async def remove_receivers(self) -> Figure:
        counts = [one for fleet in self.fleets for one in (await fleet._call_by_host("leave")).values()]
        await super().remove_receivers()
        return {"events": sum(one["events"] for one in counts), "pieces": sum(one["pieces"] for one in counts)}


class TorrentServer(Server):
    """Links each receiver to the seed and to all others of its group."""

    def __init__(self, lab: DeploymentRig, network: Network, row: LargeRow) -> None:
        super().__init__(lab, network)
        self._row = row

    async def send(self) -> None:
        self.pid = (await self._open([HUB])).process.pid

    async def add_receivers(self, hosts: Sequence[int]) -> None:
        self.fleets[await self._open(hosts)] = []

    async def follow(self, hosts: Sequence[int]) -> None:
        (fleet,) = self.fleets
        pairs = itertools.combinations([HUB, *hosts], 2)
        await fleet._call("dial", links=[(host, address(other), FIRST_PORT + other) for other, host in pairs])

    async def request(self, hosts: Sequence[int]) -> float:
        """Start the time at the first packet, because libtorrent dials only once a second."""
        traffic = self._lab.wan.meter()
        await self.follow(hosts)
        async with asyncio.timeout(START_SECONDS):
            while not any(traffic(host).sent_packets for host in hosts):  # noqa: ASYNC110
                await asyncio.sleep(DIAL_POLL_SECONDS)
        return time.monotonic()

    async def _open(self, hosts: Sequence[int]) -> Fleet:
        fleet = await self._lab.start_fleet(command=TORRENT_WORKER)
        peers = [(host, address(host), FIRST_PORT + host) for host in hosts]
        async with asyncio.timeout(START_SECONDS):
            await fleet._call(
                "open_torrents",
                peers=peers,
                requests=self._row.requests,
                piece_bytes=self._row.piece_bytes,
                is_fast=True,
            )
        return fleet


class RsyncServer(Server):
    async def send(self) -> None:
        folder = self._lab.directory / path_of(HUB).parent
        config = f"reverse lookup = no\n[files]\npath = {folder}\nuid = 0\nread only = no\n"
        (self._lab.directory / "rsyncd.conf").write_text(config)
        command = ["rsync", "--daemon", "--no-detach", "--config=rsyncd.conf", "--log-file=rsync.log"]
        await self._lab.start_server([*command, f"--address={address(HUB)}"], HUB, RSYNC_PORT, log="rsync")

    async def follow(self, hosts: Sequence[int]) -> None:
        start = self._lab.wan.namespace.start
        self._clients = {host: start(_rsync(host, RSYNC_URL, str(path_of(host))), log="rsync") for host in hosts}

    async def release(self, hosts: Sequence[int]) -> float:
        began = await self._upload(_rsync(PUBLISHER, str(path_of(PUBLISHER)), RSYNC_URL), {})
        await self.follow(hosts)
        return began

    async def wait(self, hosts: Collection[int], until: float) -> dict[int, float]:
        times: dict[int, float] = {}
        while len(times) < len(hosts) and time.monotonic() < until:
            await asyncio.sleep(POLL_SECONDS)
            for host in hosts:
                if status := self._clients[host].poll():
                    raise FleetError(f"rsync exited with status {status}:\n{self._lab.read_log('rsync')}")
                if status == 0:
                    times.setdefault(host, time.monotonic())
        return times


def _rsync(host: int, source: str, target: str) -> list[str]:
    return ["rsync", "-z", "--ignore-times", source, target, f"--address={address(host)}"]
