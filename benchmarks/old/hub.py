"""Starts a hub on a copy of an old store, and watches its retention."""

from __future__ import annotations

import asyncio
import http.client
import os
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import NamedTuple

from benchmarks.old.history import DEEP_EVERY, DEEP_TOPIC, History
from benchmarks.old.volume import Volume
from benchmarks.processes import READY_TIMEOUT, Process
from benchmarks.servers import free_port
from broker.hub.store import WriteBatch
from broker.hub.store.sqlite import FILE, SqliteStore

__all__ = ["ENGINES", "LIMITS", "NOT_STORED", "NO_LIMIT", "OldHub", "OldStore"]

ENGINES = ("sqlite", "redis")
LIMITS = ("age", "bytes")
NO_LIMIT = "none"
NOT_STORED = "not stored"
"""In place of a limit: the readings have the retention rule ``false``."""
DISTANT_AGE = 365 * 86_400
DISTANT_BYTES = 1 << 40
POLL_SECONDS = 0.1
CONFIG = """
data = "{directory}/data"
ticket_file = "{directory}/ticket"
http = "127.0.0.1:{port}"
store = {{engine = "{engine}", bytes = {bytes}}}
topics.retention = {{"sales.*" = {rule}}}
"""
RULE = "{{age = {age}}}"


async def _wait_for_file(path: Path, process: Process) -> None:
    async with asyncio.timeout(READY_TIMEOUT):
        while not path.exists():  # noqa: ASYNC240
            if process.process.returncode is not None:
                raise RuntimeError(f"a server exited with status {process.process.returncode} at its start")
            await asyncio.sleep(POLL_SECONDS)


@asynccontextmanager
async def _running_redis(data: Path, log: Path) -> AsyncIterator[tuple[Process, str]]:
    """Run a Redis that syncs every write and never rewrites its file, and yield it with its URL."""
    socket = data.with_suffix(".sock")
    command = ["redis-server", "--port", "0", "--unixsocket", str(socket), "--dir", str(data), "--save", ""]
    command += ["--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-percentage", "0"]
    process = await Process.start(*command, log=log, stdout=asyncio.subprocess.DEVNULL)
    try:
        await _wait_for_file(socket, process)
        yield process, f"unix://{socket}"
    finally:
        await process.kill()


class OldStore:
    """The files of one of `ENGINES` that hold a history. Each hub gets a copy."""

    def __init__(self, engine: str, history: History, directory: Path) -> None:
        self.engine = engine
        self.history = history
        self.directory = directory
        self.log = directory / "log"
        self._original = Path(tempfile.mkdtemp(prefix=engine, dir=directory))

    async def build(self) -> None:
        if self.engine == "sqlite":
            self.history.write_sqlite(self._original / FILE, has_deep_topic=True)
        else:
            async with _running_redis(self._original, self.log) as (_, url):
                self.history.write_redis(url)

    def copy(self, target: Path, *, has_deep_topic: bool) -> None:
        shutil.copytree(self._original, target)
        if self.engine == "sqlite" and not has_deep_topic:
            with closing(SqliteStore(target / FILE)) as store:
                store.write(WriteBatch(deleted={DEEP_TOPIC}))
        for path in filter(Path.is_file, target.rglob("*")):
            with path.open("rb") as file:
                os.fsync(file.fileno())  # or Linux would write the copy during the measurement


class Progress(NamedTuple):
    """The readings that retention has ``deleted``, those still stored beyond the limit, and the store's commits."""

    deleted: int
    overdue: int
    commits: int


class OldHub:
    """A hub whose store has just reached ``limit``. It runs the package in ``checkout``, and ends with ``stack``.

    Attributes:
        servers: The process of the ``hub``, and that of ``redis`` if it has one.
    """

    def __init__(self, store: OldStore, limit: str, checkout: Path, stack: AsyncExitStack) -> None:
        self._store = store
        self._checkout = checkout
        self._stack = stack
        self._port = free_port()
        self._aging_rate = store.history.rate
        self._aging_since = 0.0
        self.limit = limit
        self.url = f"ws://127.0.0.1:{self._port}/ws"
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=store.directory)))
        self.database = self.directory / "data" / FILE
        self.volume = Volume(self.database, self.directory)
        self.servers: dict[str, Process] = {}

    async def start(self, *, has_deep_topic: bool) -> None:
        """Start the servers. A limit by bytes must not have the deep topic, from which it would take everything."""
        store = self._store
        engine = store.engine
        data = self.database.parent if engine == "sqlite" else self.directory / "redis"
        store.copy(data, has_deep_topic=has_deep_topic)
        if engine == "redis":
            self.servers["redis"], engine = await self._stack.enter_async_context(_running_redis(data, store.log))
        if has_deep_topic:
            self._aging_rate *= 1 + 1 / DEEP_EVERY
        self._aging_since = time.time()
        age = self._aging_since - store.history.began if self.limit == "age" else DISTANT_AGE
        size = store.history.size if self.limit == "bytes" else DISTANT_BYTES
        rule = "false" if self.limit == NOT_STORED else RULE.format(age=age)
        text = CONFIG.format(directory=self.directory, port=self._port, engine=engine, bytes=size, rule=rule)
        config = self.directory / "hub.toml"
        config.write_text(text)
        self.servers["hub"] = await self._launch("hub", "--open", "--config", str(config))
        await _wait_for_file(self.directory / "ticket", self.servers["hub"])

    async def run_store_command(self, *options: str) -> None:
        """Run ``broker store`` on the hub's volume."""
        command = await self._launch("store", str(self.database.parent), *options)
        if status := await command.process.wait():
            raise RuntimeError(f"broker store {options[0]} exited with status {status}")

    async def _launch(self, *arguments: str) -> Process:
        process = await Process.start(
            *(sys.executable, "-m", "broker", *arguments),
            log=self._store.log,
            cwd=self._checkout,
            env=self.volume.environment,
            stdout=asyncio.subprocess.DEVNULL,
        )
        self._stack.push_async_callback(process.kill)
        return process

    @property
    def wal_bytes(self) -> int:
        return Path(f"{self.database}-wal").stat().st_size

    async def progress(self) -> Progress:
        """Read the progress of retention from the hub's metrics."""
        history = self._store.history
        samples = await asyncio.to_thread(self._scrape)
        deleted = sum(value for name, value in samples.items() if name.startswith("broker_store_removed_total"))
        deleted /= history.batch.events
        overdue = 0.0
        if self.limit == "age":
            overdue = (time.time() - self._aging_since) * self._aging_rate - deleted
        elif self.limit == "bytes":
            overdue = (samples["broker_store_bytes"] / history.size - 1) * history.readings
        return Progress(round(deleted), max(0, round(overdue)), round(samples["broker_store_commit_seconds_count"]))

    def _scrape(self) -> dict[str, float]:
        with closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=READY_TIMEOUT)) as connection:
            connection.request("GET", "/metrics")
            lines = connection.getresponse().read().decode().splitlines()
        samples = (line.rpartition(" ") for line in lines if line.startswith("broker_store_"))
        return {name: float(value) for name, _, value in samples}
