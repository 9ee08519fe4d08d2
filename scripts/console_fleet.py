"""Runs a hub and named devices on the emulated network, for the console's pictures and tests. It needs root.

Devices on the same host share its address and its line, so the hub takes them for a site. As a program, this module
runs the devices that its arguments name, each as ``NAME=HOST``.
"""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from pathlib import Path

from benchmarks.deployment import DeploymentRig
from broker import SpokeOptions, connect
from broker.lab.deployment import METRICS
from broker.lab.wan import address

TOPIC = "fleet.config"
TIMEOUT = 120


@asynccontextmanager
async def emulated_hub(directory: Path) -> AsyncIterator[tuple[DeploymentRig, str]]:
    """Start a hub, and yield its deployment and a URL on this machine's loopback that leads to its console."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(65_536):
                writer.write(data)
                await writer.drain()

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        inside = await asyncio.open_connection(sock=lab.wan.namespace.call(lambda: socket.create_connection(METRICS)))
        await asyncio.gather(copy(reader, inside[1]), copy(inside[0], writer))

    async with DeploymentRig(directory) as lab:
        with closing(await asyncio.start_server(forward, "127.0.0.1", 0)) as server:
            url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            await lab.start_hub(config=f'web.origins = ["{url}"]\ntopics.carrier = "gossip"')
            await broadcast(lab)  # a topic has no swarm before its first event
            yield lab, url


async def broadcast(lab: DeploymentRig) -> None:
    """Publish one event to `TOPIC`."""
    (await lab.run_broker("pub", "@ticket", TOPIC, '{"log_level": "debug"}', timeout=TIMEOUT)).check_returncode()


def start_devices(lab: DeploymentRig, hosts: Mapping[str, int]) -> subprocess.Popen[bytes]:
    """Start one process with a subscriber of `TOPIC` for each name, on the given host."""
    devices = [f"{name}={host}" for name, host in hosts.items()]
    return lab.wan.namespace.start([sys.executable, "-m", "scripts.console_fleet", *devices], log="devices")


async def wait_for_swarm(lab: DeploymentRig, members: int) -> None:
    """Wait until gossip serves this many subscribers."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            found = await lab.metrics("broker_topic_subscribers")
            if sum(value for series, value in found.items() if 'carrier="gossip"' in series) == members:
                return
            await asyncio.sleep(0.5)


async def _run_devices(devices: list[str]) -> None:
    async with AsyncExitStack() as stack:
        for name, host in (device.split("=") for device in devices):
            options = SpokeOptions(bind=f"{address(int(host))}:0")
            spoke = await stack.enter_async_context(connect("@ticket", name=name, options=options, timeout=TIMEOUT))
            await stack.enter_async_context(spoke.subscribe(TOPIC))
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_run_devices(sys.argv[1:]))
