"""Runs the examples in examples/web as real processes: a hub, workers, uvicorn and gunicorn."""

from __future__ import annotations

import asyncio
import re
import sqlite3
import sys
from contextlib import ExitStack, closing, suppress
from itertools import count
from pathlib import Path

import aiohttp
import psutil

from tests.cli.processes import ROOT, TIMEOUT, Running

WEB = ROOT / "examples" / "web"
HUB_CONFIG = "[groups]\ngrace = 1\nsession_timeout = 3\ndelay = 0.1\n"
"""Short times, so that the jobs of a killed worker are soon redelivered."""
PRELOADED = "from django_shop import application, bus\nbus.publish('shop.started', None)\n"
"""A WSGI module that connects the example's client in gunicorn's master process, before the fork."""


async def until(check, what=""):
    """Poll a function or coroutine function until its result is true, and return that."""
    try:
        async with asyncio.timeout(TIMEOUT):
            while not (result := await check() if asyncio.iscoroutinefunction(check) else check()):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
    except TimeoutError:
        raise AssertionError(f"waited in vain for {what or check}") from None
    return result


class Process(Running):
    """A process whose output goes to files. Its children are killed with it."""

    def __init__(self, folder: Path, name: str, *args: object, **env: str) -> None:
        self.name, self.output = name, folder / f"{name}.out"
        command = sys.executable, "-u"
        super().__init__(*args, errors=folder / f"{name}.err", output=self.output, command=command, cwd=folder, **env)
        self.url = ""

    def __exit__(self, *error) -> None:
        self.kill()
        super().__exit__(*error)

    def kill(self) -> None:
        if self.process.poll() is not None:
            return
        children = psutil.Process(self.process.pid).children(recursive=True)
        self.process.kill()
        for child in children:
            with suppress(psutil.NoSuchProcess):
                child.kill()

    async def logged(self, pattern: str, times: int = 1) -> str:
        """Wait until the log has ``times`` matches of a pattern, and return the last."""

        def matches():
            found = re.findall(pattern, self.errors)
            assert len(found) >= times or self.process.poll() is None, self.errors
            return found[times - 1 :]

        return (await until(matches, f"{pattern!r} in {self.name}.err"))[-1]

    async def stop(self, signal) -> int:
        """Send a signal and return the exit status, without blocking the event loop."""
        self.process.send_signal(signal)
        await until(lambda: self.process.poll() is not None, f"the end of {self.name}")
        return self.process.returncode

    def orders(self, state: str) -> list[str]:
        """Return the ids that a worker has printed as "started" or "done"."""
        return re.findall(rf"^{state} (.+)\n", self.output.read_text(), re.MULTILINE)


class Deployment:
    """Starts processes in one folder. They end with ``stack``."""

    def __init__(self, folder: Path, stack: ExitStack, http: aiohttp.ClientSession) -> None:
        self.folder, self.http = folder, http
        self.processes: list[Process] = []
        self._stack, self._numbers = stack, count(1)
        (folder / "hub.toml").write_text(HUB_CONFIG)
        (folder / "preloaded.py").write_text(PRELOADED)

    def _start(self, kind: str, *args: object, **env: str) -> Process:
        name = f"{kind}-{next(self._numbers)}"
        if kind in ("uvicorn", "gunicorn"):
            (self.folder / name).mkdir()
            env["PROMETHEUS_MULTIPROC_DIR"] = name
        self.processes.append(self._stack.enter_context(Process(self.folder, name, *args, **env)))
        return self.processes[-1]

    async def hub(self) -> Process:
        options = "--open --http off --json --data data --ticket-file hub.ticket --config hub.toml"
        hub = self._start("hub", "-m", "broker", "hub", *options.split())
        await until(lambda: "ticket" in hub.output.read_text(), "the hub's start")
        return hub

    async def worker(self) -> Process:
        worker = self._start("worker", WEB / "worker.py", "127.0.0.1:0", BROKER_TICKET="@hub.ticket")
        worker.url = await worker.logged(r"http://127\.0\.0\.1:\d+")
        await self.ready(worker)
        return worker

    async def uvicorn(self) -> Process:
        options = "fastapi_shop:api --workers 2 --timeout-graceful-shutdown 10 --port 0 --no-access-log"
        server = self._start(
            "uvicorn", "-m", "uvicorn", *options.split(), "--app-dir", WEB, BROKER_TICKET="@hub.ticket"
        )
        server.url = await server.logged(r"http://127\.0\.0\.1:\d+")
        await server.logged("Application startup complete", times=2)
        return server

    async def gunicorn(self) -> Process:
        options = "preloaded:application --workers 2 --threads 4 --preload --bind 127.0.0.1:0 --no-control-socket"
        server = self._start(
            "gunicorn", "-m", "gunicorn", *options.split(), "--pythonpath", WEB, BROKER_TICKET="@hub.ticket"
        )
        server.url = await server.logged(r"http://127\.0\.0\.1:\d+")
        await server.logged("Booting worker", times=2)
        return server

    async def get(self, process: Process, path: str) -> tuple[int, str]:
        async with self.http.get(process.url + path) as response:
            return response.status, await response.text()

    async def order(self, server: Process, id: str, quantity: int = 1) -> int:
        """Post an order, and return the HTTP status."""
        async with self.http.post(
            f"{server.url}/orders", json={"id": id, "sku": "a", "quantity": quantity}
        ) as response:
            return response.status

    async def ready(self, process: Process, status: int = 200) -> None:
        """Wait until /readyz answers with a status."""

        async def answers():
            return (await self.get(process, "/readyz"))[0] == status

        await until(answers, f"{status} from /readyz of {process.name}")

    def fulfilled(self) -> set[str]:
        """Return the ids of the orders in the workers' database."""
        with closing(sqlite3.connect(self.folder / "orders.db")) as database:
            return {id for (id,) in database.execute("SELECT id FROM orders")}
