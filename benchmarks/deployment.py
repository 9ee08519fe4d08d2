"""The lab's deployment with what only benchmarks and tests need: a relay, other servers, commands and metrics."""

from __future__ import annotations

import asyncio
import http.client
import socket
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Final

from broker.lab.authority import Authority
from broker.lab.deployment import BROKER, METRICS, Deployment
from broker.lab.fleet import FleetError
from broker.lab.wan import RELAY, address

__all__ = ["DeploymentRig"]

RELAY_PORT: Final = 3340


class DeploymentRig(Deployment):
    """A deployment that can also run a relay, other servers and commands, and read the hub's metrics."""

    relay: subprocess.Popen[bytes]
    _relay_flags: tuple[str, ...] = ()

    async def start_relay(self) -> None:
        """Start ``broker relay`` with TLS on the emulated network's relay host. Hubs and spokes that start afterwards
        use it."""
        authority = Authority(self.directory / "relay")
        issued = authority.issue("relay", [address(RELAY)])
        flags = ["--open", "--bind", f"{address(RELAY)}:{RELAY_PORT}", "--name", address(RELAY)]
        flags += ["--tls-cert", str(issued.cert), "--tls-key", str(issued.key)]
        self.relay = await self.start_server([*BROKER, "relay", *flags], RELAY, RELAY_PORT, log="relay")
        self._relay_flags = "--relay", f"https://{address(RELAY)}:{RELAY_PORT}", "--relay-ca", str(authority.file)
        self._spoke_options = {"relay_ca": str(authority.file)}

    async def start_hub(self, *flags: str, config: str = "", env: Mapping[str, str] | None = None) -> None:
        await super().start_hub(*self._relay_flags, *flags, config=config, env=env)

    def kill_hub(self) -> None:
        """End the hub with SIGKILL."""
        self.hub.kill()
        self.hub.wait()

    async def start_server(self, command: Sequence[str], host: int, port: int, *, log: str) -> subprocess.Popen[bytes]:
        """Start a server program on the emulated network, and wait until it accepts TCP connections on this host and
        port."""

        def listening() -> bool:
            with self.wan.open_socket(host, socket.SOCK_STREAM) as probe:
                probe.settimeout(1)
                return probe.connect_ex((address(host), port)) == 0

        process = self.wan.namespace.start(command, log=log)
        await self._wait_until_ready(process, log, listening)
        return process

    async def run_broker(
        self, *arguments: str, timeout: float = 30.0, env: Mapping[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run a ``broker`` CLI command on the emulated network, and return its exit status and output.

        It runs on the host UNBOUND. The argument ``@ticket`` names the hub.

        Raises:
            subprocess.TimeoutExpired: The command ran for more than ``timeout`` seconds and was killed.
        """
        with tempfile.TemporaryFile("w+") as stdout, tempfile.TemporaryFile("w+") as stderr:
            command = [*BROKER, *arguments]
            process = self.wan.namespace.start(command, log="commands", env=env, stdout=stdout, stderr=stderr)
            try:
                status = await asyncio.to_thread(process.wait, timeout)
            finally:
                process.kill()
            stdout.seek(0)
            stderr.seek(0)
            return subprocess.CompletedProcess(command, status, stdout.read(), stderr.read())

    async def metrics(self, prefix: str = "") -> dict[str, float]:
        """Scrape the hub's Prometheus metrics. Returns the samples whose name starts with ``prefix``, keyed as
        ``name{label="value"}``."""
        lines = (await asyncio.to_thread(self._scrape)).splitlines()
        samples = (line.rpartition(" ") for line in lines if line.startswith(prefix) and not line.startswith("#"))
        return {series: float(value) for series, _, value in samples if series}

    def _scrape(self) -> str:
        with closing(http.client.HTTPConnection(*METRICS)) as connection:
            connection.sock = self.wan.namespace.call(lambda: socket.create_connection(METRICS, timeout=10))
            connection.request("GET", "/metrics")
            response = connection.getresponse()
            text = response.read().decode()
        if response.status != http.client.OK:
            raise FleetError(f"the hub answered a scrape with status {response.status}: {text}")
        return text
