"""A hub and fleets of spokes on an emulated wide-area network, for experiments, system tests and benchmarks.

::

    async with Deployment(directory) as lab:
        lab.wan.configure(HUB, up_mbit=20)
        await lab.start_hub()
        publisher, fleet = await lab.start_fleet(), await lab.start_fleet()
        await publisher.connect([PUBLISHER])
        await fleet.connect(spoke_hosts(20), "news")
        burst = await publisher.publish("news", count=100, size=4000)
        assert await fleet.wait(100)
        assert all(report.numbers == burst.numbers for report in (await fleet.report()).values())

The network is in wan.py, and the control of spokes in fleet.py.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Final, Self

from broker.lab import fleet_worker
from broker.lab.fleet import LOG_TAIL_CHARS, Fleet, FleetError
from broker.lab.wan import HUB, Wan, address

__all__ = ["Deployment"]

BROKER: Final = (sys.executable, "-m", "broker")
SPOKE_WORKER: Final = (sys.executable, "-P", fleet_worker.__file__)
"""The command that starts a fleet: one process that runs many spokes on the emulated network.

It runs the file by path, so that the environment decides which ``broker`` it imports. -P keeps the file's folder out
of sys.path.
"""
HUB_PORT: Final = 4433
METRICS: Final = ("127.0.0.1", 9464)
"""The address at which the hub on the emulated network serves its metrics over HTTP. It is on the namespace's loopback,
so that scrapes are neither delayed nor counted as traffic."""
START_SECONDS: Final = 60.0
POLL_SECONDS: Final = 0.05


class Deployment:
    """An async context manager that creates an emulated wide-area network on which to start a hub and spokes, and at
    the end kills every process on it.

    Args:
        directory: The working directory of all processes. It receives ``ticket``, ``hub.log`` and ``fleet.log``.
        seed: Seeds the network's loss and jitter.
        offload: Whether the network has segmentation offload, as `Wan` describes.
    """

    hub: subprocess.Popen[bytes]
    """The process of the hub that was started last."""

    def __init__(self, directory: Path, *, seed: int = 0, offload: bool = False) -> None:
        self.wan = Wan(directory, seed=seed, offload=offload)
        self.directory = self.wan.directory
        self.ticket = ""
        self._spoke_options: dict[str, Any] = {}
        self._cleanup = AsyncExitStack()

    async def __aenter__(self) -> Self:
        self._cleanup.enter_context(self.wan)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._cleanup.aclose()

    async def start_hub(self, *flags: str, config: str = "", env: Mapping[str, str] | None = None) -> None:
        """Start a hub that admits every spoke on the emulated network, and wait for its ticket. May be called again
        after that hub has ended.

        Args:
            flags: Further arguments of ``broker hub``, such as ``"--data", "data"``.
            config: The text of its configuration file.
            env: Additional environment variables.
        """
        ticket_file = self.directory / "ticket"
        ticket_file.unlink(missing_ok=True)
        (self.directory / "hub.toml").write_text(config)
        command = [*BROKER, "hub", "--open", "--config", "hub.toml", "--ticket-file", "ticket"]
        command += ["--bind", f"{address(HUB)}:{HUB_PORT}", "--http", f"{METRICS[0]}:{METRICS[1]}"]
        self.hub = self.wan.namespace.start([*command, *flags], log="hub", env=env)
        await self._wait_until_ready(self.hub, "hub", ticket_file.exists)
        self.ticket = ticket_file.read_text().strip()

    async def start_fleet(
        self, *, env: Mapping[str, str] | None = None, command: Sequence[str] = SPOKE_WORKER, server: str = ""
    ) -> Fleet:
        """Start a fleet: a process that can run many spokes on the emulated network. It has none until `Fleet.connect`.

        Args:
            env: Additional environment variables. With ``PYTHONPATH`` set to a directory that holds the ``broker``
                package of another checkout, including its extension, the spokes run that package.
            command: Another program that serves a ``fleet_worker.FleetWorker``, for another broker's clients.
            server: What the clients connect to; by default the ticket of the hub that was started last.
        """

        fleet = await Fleet.start(
            self.wan.namespace, command, lambda: (server or self.ticket, self._spoke_options), env
        )
        self._cleanup.push_async_callback(fleet.kill)
        return fleet

    def read_log(self, name: str = "hub") -> str:
        """Return the log output so far of the process ``name``, such as ``hub`` or ``fleet``."""
        return self.wan.namespace.read_log(name)

    async def _wait_until_ready(self, process: subprocess.Popen[bytes], log: str, ready: Callable[[], bool]) -> None:
        deadline = time.monotonic() + START_SECONDS
        while not await asyncio.to_thread(ready):
            if process.poll() is not None or time.monotonic() > deadline:
                raise FleetError(f"{log} did not start; its log ends with:\n{self.read_log(log)[-LOG_TAIL_CHARS:]}")
            await asyncio.sleep(POLL_SECONDS)
