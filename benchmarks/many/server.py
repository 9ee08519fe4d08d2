"""Starts the server of a round, with a store at its retention limit. The hub is set up as in docs/uses/fleet.md."""

from __future__ import annotations

import asyncio
import getpass
import ssl
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import nats
import orjson
from nats.js import JetStreamContext

from benchmarks.many.clients import CONFIG, SALES, TIMEOUT
from benchmarks.old.history import History, reading
from benchmarks.old.volume import Volume
from benchmarks.processes import READY_TIMEOUT, Process
from benchmarks.servers import free_port, nats_command
from broker import connect, keys
from broker.hub.store.sqlite import FILE, SqliteStore

__all__ = ["Server"]

HUB = """
data = "{data}/hub"
ticket_file = "{data}/ticket"
http = "127.0.0.1:{port}"
web = {{cert = "{cert}", key = "{key}", connections_per_address = 20000}}
access.scopes.kiosk = {{subscribe = ["fleet.config"], publish = ["sales.{{name}}"]}}
topics.retention = {{"sales.*" = {{events = {depth}}}}}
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
    """The server for one of `CLIENTS`, with its files in ``data``. ``job`` tells clients how to reach it.

    It starts with ``history``, and keeps that many readings of each device. Mosquitto can keep only the last.
    """

    process: Process

    def __init__(self, variant: str, history: History, data: Path, files: dict[str, str], log: Path) -> None:
        self._variant, self._data, self._log, self._port = variant, data, log, free_port()
        self._history = history
        self._database = data / "hub" / FILE
        self.volume = None if variant in PEERS else Volume(self._database, data)
        """Counts the hub's disk operations, without delaying them."""
        self.job: dict[str, Any] = {"variant": variant, "port": self._port, "ca": files["ca"]}
        config = data / "config.toml"
        values = {"data": data, "port": self._port, "user": getpass.getuser(), "depth": history.depth}
        config.write_text(PEERS.get(variant, HUB).format(**values, **files))
        self._command = {
            "mosquitto": ["mosquitto", "-c", str(config)],
            "jetstream": [*nats_command(self._port, files, data), "-c", str(config)],
        }.get(variant, [sys.executable, "-m", "broker", "hub", "--config", str(config)])

    async def start_old(self) -> None:
        """Store the history, and start the process on it."""
        if self._variant == "jetstream":
            await self.start()
            await self._fill_jetstream()
            await self.stop()  # so that the filling does not count as its memory
        elif self._variant not in PEERS:
            self._database.parent.mkdir(0o700)
            self._history.write_sqlite(self._database)
        await self.start()

    async def _fill_jetstream(self) -> None:
        async with self._jetstream() as streams:
            await streams.add_stream(name="config", subjects=[CONFIG])
            await streams.add_stream(name="sales", subjects=[SALES], max_msgs_per_subject=self._history.depth)
            for turn in range(self._history.depth):
                payload = orjson.dumps(reading(turn))
                acks = [await streams.publish_async(topic, payload) for topic in self._history.topics]
                await asyncio.wait_for(asyncio.gather(*acks), TIMEOUT)

    @asynccontextmanager
    async def _jetstream(self) -> AsyncIterator[JetStreamContext]:
        tls = ssl.create_default_context(cafile=self.job["ca"])
        async with await nats.connect(f"tls://127.0.0.1:{self._port}", tls=tls) as client:
            yield client.jetstream(timeout=TIMEOUT)

    async def count_deleted(self) -> int | None:
        """Return the number of readings that retention has deleted, or None if the server has no retention."""
        if self._variant == "mosquitto":
            return None
        if self._variant == "jetstream":
            async with self._jetstream() as streams:
                state = (await streams.stream_info("sales")).state
            return state.last_seq - state.messages
        with closing(SqliteStore(self._database, read_only=True)) as store:
            topics = store.load().topics
        return sum(topics[name].first for name in self._history.topics)

    def configure(self, line: str) -> None:
        """Add a line to the config, for the next start."""
        with (self._data / "config.toml").open("a") as config:
            print(line, file=config)

    async def start(self) -> None:
        """Start the process, and wait until it accepts connections."""
        (ticket := self._data / "ticket").unlink(missing_ok=True)
        environment = self.volume.environment if self.volume else None
        self.process = await Process.start(
            *self._command, log=self._log, env=environment, stdout=asyncio.subprocess.DEVNULL
        )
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

    async def stop(self) -> None:
        self.process.process.terminate()
        await asyncio.wait_for(self.process.process.wait(), TIMEOUT)

    async def kill(self) -> None:
        if hasattr(self, "process"):
            await self.process.kill()
