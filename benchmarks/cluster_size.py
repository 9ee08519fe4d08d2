"""Measures what a fleet costs Redis and each hub of a cluster, for docs/operate/sizing.md.

Of three hubs, the first is the group coordinator, the second has all devices, and the third has nothing to do. So the
work that more hubs divide shows apart from the work that they do not.
Run it with ``python -m benchmarks.cluster_size``; it needs redis-server and openssl.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import itertools
import resource
import secrets
import sys
import tempfile
import time
import uuid
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median

import orjson
from redis.asyncio import Redis

from benchmarks.build import warn_of_development_build
from benchmarks.old.history import device_name, device_secret, reading
from benchmarks.processes import READY_TIMEOUT, CpuMeter, Process
from benchmarks.servers import certificates, free_port
from broker import Event, Spoke, SpokeOptions, connect, keys, run
from broker.runtime.tasks import in_background

HUBS = ("coordinator", "hub with the devices", "spare hub")
DEPTH = 6
"""The readings that retention keeps of each device."""
HISTORY = 720
"""The readings of one device from which their size is measured. A few would fit into what Redis has preallocated."""
FILL_RATE = 167
SETTLE_SECONDS = 3
"""Time for the hubs to store what a step has changed."""
CONFIG = """
data = "{data}"
http = "127.0.0.1:{port}"
web = {{cert = "{cert}", key = "{key}", connections_per_address = 20000}}
store.engine = "{url}"
cluster.secret = "{secret}"
access.scopes.kiosk = {{subscribe = ["fleet.config"], publish = ["sales.{{name}}", "saved.{{name}}"]}}
topics.retention = {{"sales.*" = {{events = {depth}}}}}
"""


class Cluster:
    """Redis and the `HUBS`, with their files in ``directory``. They end with ``stack``."""

    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        self.directory = directory
        self.files = certificates(directory)
        self.servers: dict[str, Process] = {}
        self.urls: list[str] = []
        self._stack = stack
        self._socket = directory / "redis.sock"

    async def start(self) -> None:
        command = ["redis-server", "--port", "0", "--unixsocket", str(self._socket), "--dir", str(self.directory)]
        await self._launch("Redis", *command, "--save", "", "--appendonly", "yes", "--appendfsync", "always")
        shared = {"url": f"unix://{self._socket}", "secret": secrets.token_hex(32), "depth": DEPTH, **self.files}
        for name in HUBS:  # in turn, so that the first becomes the coordinator
            port = free_port()
            config = self.directory / f"{name}.toml"
            config.write_text(CONFIG.format(data=self.directory / name, port=port, **shared))
            await self._launch(name, sys.executable, "-m", "broker", "hub", "--json", "--config", str(config))
            self.urls.append(f"wss://127.0.0.1:{port}/ws")

    async def _launch(self, name: str, *command: str) -> None:
        """Start a server, and wait for its first line."""
        log = self.directory / "log"
        server = self.servers[name] = await Process.start(*command, log=log, stdout=asyncio.subprocess.PIPE)
        self._stack.push_async_callback(server.kill)
        assert server.process.stdout is not None
        if not await asyncio.wait_for(server.process.stdout.readline(), READY_TIMEOUT):
            raise SystemExit(f"{name} did not start:\n{log.read_text()}")

    async def memory(self) -> dict[str, int]:
        """Return the bytes of Redis's keys, and the resident bytes of each hub."""
        await asyncio.sleep(SETTLE_SECONDS)
        async with Redis(unix_socket_path=str(self._socket)) as client:
            names = await client.keys()
            stored = sum([await client.memory_usage(name, samples=0) or 0 for name in names])
        return {"Redis": stored} | {name: self.servers[name].rss for name in HUBS}


class Fleet:
    """Devices that send readings, and a consumer group at the coordinator that reads them."""

    def __init__(self, cluster: Cluster, stack: AsyncExitStack) -> None:
        self._cluster = cluster
        self._stack = stack
        self._handled: list[int] = []
        self._sent = 0
        self.reading_bytes = 0

    async def start(self, size: int) -> None:
        enter = self._stack.enter_async_context
        admin_key = keys.load(self._cluster.directory / HUBS[0] / "admin.key")
        backend = await self._connect(self._cluster.urls[0], "backend", admin_key)
        await backend.publish("fleet.config", {"version": 1}, confirm=True)
        self._sales = await enter(backend.subscribe("sales.*", group="ledger", since="start", concurrency=64))
        await enter(in_background(self._sales.handle(self._handle)))
        invite = await backend.call("hub.invite", {"uses": size, "scopes": ["kiosk"]})
        url = f"{self._cluster.urls[1]}#invite={invite['secret']}"
        devices = []
        for name in map(device_name, range(size)):
            device = await self._connect(url, name, device_secret(name))
            await anext(await enter(device.subscribe("fleet.config", since="last")))
            devices.append(device)
        self._turns = itertools.cycle(devices)

    async def _connect(self, url: str, name: str, secret: bytes) -> Spoke:
        options = SpokeOptions(hub_ca=self._cluster.files["ca"])
        connection = connect(url, name=name, secret=secret, options=options, timeout=READY_TIMEOUT)
        return await self._stack.enter_async_context(connection)

    async def _handle(self, event: Event) -> None:
        self._handled.append(event.detail["id"])
        self.reading_bytes = len(orjson.dumps({"type": event.topic, "detail": event.detail, "meta": event.meta}))

    async def send(self, count: int, rate: int) -> None:
        """Send confirmed readings from the devices in turn, and check that the group has handled each once."""
        began = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            for number in range(count):
                if (wait := began + number / rate - time.monotonic()) > 0:
                    await asyncio.sleep(wait)
                tasks.create_task(self._publish(next(self._turns), "sales", self._sent))
                self._sent += 1
        verdict = await self._sales.settle(READY_TIMEOUT)
        if sorted(self._handled) != list(range(self._sent)):
            raise SystemExit(f"the group has handled {len(self._handled)} of {self._sent} readings: {verdict}")

    async def send_history(self) -> None:
        """Send `HISTORY` readings that retention keeps. They go singly, or they would share rows."""
        device = next(self._turns)
        for number in range(HISTORY):
            await self._publish(device, "saved", number)

    async def _publish(self, device: Spoke, prefix: str, number: int) -> None:
        topic = f"{prefix}.{device.name}"
        await device.publish(topic, reading(number), id=uuid.uuid4().hex, confirm=True, timeout=READY_TIMEOUT)


async def measure_memory(cluster: Cluster, fleet: Fleet, devices: int) -> None:
    """Enrol the fleet, and print the memory that a device and a reading take."""
    empty = await cluster.memory()
    await fleet.start(devices)
    await fleet.send(devices, FILL_RATE)
    enrolled = await cluster.memory()
    await fleet.send_history()
    filled = await cluster.memory()
    print_row("MiB without devices", [size / 2**20 for size in empty.values()])
    print_row("kB for a device with one reading", [(enrolled[name] - empty[name]) / devices / 1e3 for name in empty])
    reading_size = (filled["Redis"] - enrolled["Redis"]) / HISTORY
    print_row(f"kB for a reading of {fleet.reading_bytes} bytes", [reading_size / 1e3])


async def measure_cpu(cluster: Cluster, fleet: Fleet, rate: int, seconds: int) -> list[float]:
    """Return each server's percentage of a core, and then the readings a second that were reached."""
    meters = [CpuMeter(server.pid) for server in cluster.servers.values()]
    began = time.monotonic()
    await (fleet.send(rate * seconds, rate) if rate else asyncio.sleep(seconds))
    elapsed = time.monotonic() - began
    return [*(100 * meter.lap()["all"] / elapsed for meter in meters), rate * seconds / elapsed]


def print_row(label: str, values: list[float]) -> None:
    print(f"{label:56}", *(f"{value:21.2f}" for value in values), flush=True)


async def main(options: argparse.Namespace) -> None:
    async with AsyncExitStack() as stack:
        cluster = Cluster(Path(stack.enter_context(tempfile.TemporaryDirectory())), stack)
        await cluster.start()
        fleet = Fleet(cluster, stack)
        print(" " * 56, *(f"{name:>21}" for name in cluster.servers))
        await measure_memory(cluster, fleet, options.devices)
        await fleet.send(options.devices * (DEPTH - 1), FILL_RATE)  # so that each further reading deletes one
        gc.freeze()  # a collection would stop all devices at once, and turn their readings into a burst
        for rate in options.rates:
            rounds = [await measure_cpu(cluster, fleet, rate, options.seconds) for _ in range(options.rounds)]
            *shares, reached = map(median, zip(*rounds, strict=True))
            print_row(f"% of a core at {rate} readings a second (reached {reached:.0f})", shares)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=1_000)
    parser.add_argument("--rates", type=int, nargs="+", default=[0, 17, 167, 833], help="readings a second")
    parser.add_argument("--seconds", type=int, default=6, help="the length of a round")
    parser.add_argument("--rounds", type=int, default=3, help="the rounds for each rate, whose median is printed")
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    warn_of_development_build()
    run(main(parser.parse_args()))
