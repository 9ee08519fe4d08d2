"""Configures and starts the server of a round. The hub is set up as in docs/uses/fleet.md."""

from __future__ import annotations

import asyncio
import getpass
import sys
from pathlib import Path
from typing import Any

from benchmarks.processes import READY_TIMEOUT, Process
from benchmarks.servers import free_port, nats_command
from broker import connect, keys

__all__ = ["Server"]

HUB = """
data = "{data}/hub"
ticket_file = "{data}/ticket"
http = "127.0.0.1:{port}"
web = {{cert = "{cert}", key = "{key}", connections_per_address = 20000}}
access.scopes.kiosk = {{subscribe = ["fleet.config"], publish = ["sales.{{name}}"]}}
"""
PEERS = {
    "mosquitto": """
user {user}
persistence true
persistence_location {data}/
connection_messages false
set_tcp_nodelay true
listener {port} 127.0.0.1
certfile {cert}
keyfile {key}
allow_anonymous true
""",
    "jetstream": """
ping_interval: "10s"
ping_max: 2
""",
}


class Server:
    """The server for one of `CLIENTS`, with its files in ``data``. ``job`` tells clients how to reach it."""

    process: Process

    def __init__(self, variant: str, data: Path, files: dict[str, str], log: Path) -> None:
        self._variant, self._data, self._log, self._port = variant, data, log, free_port()
        self.job: dict[str, Any] = {"variant": variant, "port": self._port, "ca": files["ca"]}
        config = data / "config.toml"
        config.write_text(PEERS.get(variant, HUB).format(data=data, port=self._port, user=getpass.getuser(), **files))
        self._command = {
            "mosquitto": ["mosquitto", "-c", str(config)],
            "jetstream": [*nats_command(self._port, files, data), "-c", str(config)],
        }.get(variant, [sys.executable, "-m", "broker", "hub", "--config", str(config)])

    async def start(self) -> None:
        """Start the process, and wait until it accepts connections."""
        (ticket := self._data / "ticket").unlink(missing_ok=True)
        self.process = await Process.start(*self._command, log=self._log, stdout=asyncio.subprocess.DEVNULL)
        async with asyncio.timeout(READY_TIMEOUT):
            while not (await self._is_listening() if self._variant in PEERS else ticket.exists()):
                if self.process.process.returncode is not None:
                    raise RuntimeError("the server did not start")
                await asyncio.sleep(0.1)

    async def _is_listening(self) -> bool:
        try:
            (await asyncio.open_connection("127.0.0.1", self._port))[1].close()
        except OSError:
            return False
        return True

    async def invite(self, devices: int) -> dict[str, Any]:
        """Complete ``job`` for the backend, and return the job for the devices. The peers admit anybody."""
        if self._variant in PEERS:
            return self.job
        self.job |= {"address": (self._data / "ticket").read_text().strip(), "key": str(self._data / "hub/admin.key")}
        async with connect(self.job["address"], secret=keys.load(self.job["key"]), timeout=READY_TIMEOUT) as admin:
            invite = await admin.call("hub.invite", {"uses": devices, "scopes": ["kiosk"]})
        url = f"wss://127.0.0.1:{self._port}/ws#invite={invite['secret']}"
        return self.job | {"address": invite["ticket"] if self._variant == "iroh" else url}

    async def kill(self) -> None:
        await self.process.kill()
