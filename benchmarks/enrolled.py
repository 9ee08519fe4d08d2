"""``python -m benchmarks.enrolled``: what a hub pays for a large fleet of which only some devices are connected.

It prints a row for each step. It fails if receipts lack a device, or if a hub that joins causes an alert.
"""

from __future__ import annotations

import asyncio
import http.client
import logging
import secrets
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import urlencode

import orjson
import typer

from benchmarks.build import warn_of_development_build
from benchmarks.old.history import BOOTS, History, device_name, device_secret
from benchmarks.processes import CpuMeter, Process, peak_kib
from benchmarks.servers import free_port, local_redis
from broker import Spoke, connect, keys, run
from broker._gossip_ext import node_id
from broker.hub.reports.roster import ROSTER_FILE, Roster, Subscriber
from broker.hub.store.sqlite import FILE
from broker.protocol.access.admissions import AdmissionState, Device, InvitedNode
from broker.protocol.reports.departures import Visit

RULES = Path(__file__).parents[1] / "grafana" / "prometheus"
TIMEOUT = 600.0
"""Seconds for any one step."""
AGE = 6.9 * 86_400
"""The age of the stored readings, which retention is about to delete."""
READINGS_PER_COMMIT = 500
BROADCASTS = ("fleet.config", "fleet.prices")
INVITES = 100
POLLS = 20
CONNECTING_AT_ONCE = 25
SCRAPE_SECONDS = 15
CONFIG = """
name = "{name}"
data = "{directory}/data"
ticket_file = "{directory}/ticket"
http = "127.0.0.1:{port}"
web.connections_per_address = 20000
access.scopes.kiosk = {{subscribe = ["fleet.*", "config.{{name}}"], publish = ["sales.{{name}}"]}}
"""


def _patterns(name: str) -> tuple[str, ...]:
    return *BROADCASTS, f"config.{name}"


def write_fleet(data: Path, devices: int) -> None:
    """Write the files of a hub whose devices have enrolled, subscribed, and shut down an hour ago."""
    names = {node_id(device_secret(name)): name for name in map(device_name, range(devices))}
    state = AdmissionState(
        admitted=dict.fromkeys(names, InvitedNode(1, ("kiosk",))),
        devices={one: Device(1, name, (one[:16],)) for one, name in names.items()},
    )
    left_at = time.time() - 3_600
    visit = Visit(heard=left_at, began=left_at - AGE)
    subscribers = tuple(Subscriber(one, name, _patterns(name), left_at, visit) for one, name in names.items())
    data.mkdir(0o700, parents=True, exist_ok=True)
    (data / "admissions.json").write_bytes(orjson.dumps(state.to_file()))
    (data / ROSTER_FILE).write_bytes(orjson.dumps(Roster(subscribers, final=True)))


def _is_counted(summary: dict[str, Any], connected: int) -> bool:
    return not summary.get("unanswered") and bool(summary["counts"].get("received", 0) >= connected)


async def _get(port: int, path: str) -> str:
    def get() -> str:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)) as connection:
            connection.request("GET", path)
            return connection.getresponse().read().decode()

    return await asyncio.to_thread(get)


async def _until(condition: Callable[[], bool], server: Process) -> None:
    async with asyncio.timeout(TIMEOUT):
        while not condition():
            if server.process.returncode is not None:
                raise RuntimeError(f"a server exited with status {server.process.returncode}")
            await asyncio.sleep(0.1)


class _Hub:
    """A hub's process, which can be started again on the same directory and port."""

    def __init__(self, directory: Path, settings: str, stack: AsyncExitStack) -> None:
        self._stack = stack
        self.directory = directory
        self.log = directory / "log"
        self.port = free_port()
        self.url = f"ws://127.0.0.1:{self.port}/ws"
        self.is_running = False
        directory.mkdir()
        config = CONFIG.format(name=directory.name, directory=directory, port=self.port)
        (directory / "hub.toml").write_text(config + settings)

    async def start(self) -> None:
        ticket = self.directory / "ticket"
        ticket.unlink(missing_ok=True)
        command = sys.executable, "-m", "broker", "hub", "--config", str(self.directory / "hub.toml")
        self.server = await Process.start(*command, log=self.log, stdout=asyncio.subprocess.DEVNULL)
        self._stack.push_async_callback(self.server.kill)
        self._cpu = CpuMeter(self.server.pid)
        self._lag = 0.0
        await _until(ticket.exists, self.server)
        self.is_running = True

    async def stop(self) -> None:
        self.is_running = False
        self.server.process.terminate()
        await asyncio.wait_for(self.server.process.wait(), TIMEOUT)

    async def admin(self) -> Spoke:
        return await connect(self.url, secret=keys.load(self.directory / "data" / "admin.key"), timeout=TIMEOUT)

    async def lap(self) -> str:
        """Return the CPU time and the event loop's lag since the last call, and the peak memory."""
        cpu = self._cpu.lap()["all"]
        metrics = await _get(self.port, "/metrics")
        before = self._lag
        self._lag = float(metrics.partition("\nbroker_loop_lag_seconds_sum ")[2].split()[0])
        self._cpu.lap()
        return f"{cpu:.2f} CPU s, lag {self._lag - before:.1f} s, {peak_kib(self.server.pid) >> 10} MiB"


class _Trial:
    """One engine's servers, clients and steps. ``faults`` collects what has gone wrong."""

    def __init__(self, directory: Path, devices: int, stack: AsyncExitStack) -> None:
        self._directory = directory
        self._devices = devices
        self._stack = stack
        self._prometheus_port = free_port()
        self.hubs: list[_Hub] = []
        self.faults: list[str] = []

    async def prepare(self, engine: str) -> None:
        history = History(self._devices, BOOTS, READINGS_PER_COMMIT)
        history.began = time.time() - AGE
        data = self._directory / "first" / "data"
        if engine == "redis":
            url = await self._start_redis()
            settings = f'store.engine = "{url}"\ncluster.secret = "{secrets.token_hex(32)}"\n'
            self.hubs = [_Hub(self._directory / name, settings, self._stack) for name in ("first", "second")]
            write_fleet(data, self._devices)
            history.write_redis(url)
        else:
            self.hubs = [_Hub(data.parent, "", self._stack)]
            write_fleet(data, self._devices)
            history.write_sqlite(data / FILE)

    async def measure(self, connected: int, watch: float) -> None:
        first, last = self.hubs[0], self.hubs[-1]
        async with self._step("First start"):
            await first.start()
        async with await first.admin() as admin:
            async with self._step("A consumer group begins"), admin.subscribe("sales.*", group="ledger") as sales:
                await sales.settle(TIMEOUT)
            async with self._step(f"{INVITES} invites"):
                invites = [await admin.call("hub.invite", {"scopes": ["kiosk"]}) for _ in range(INVITES)]
            async with self._step(f"{INVITES} enrolments"):
                for number, invite in enumerate(invites):
                    await (await connect(invite["ticket"], name=f"new-{number}", timeout=TIMEOUT)).close()
        async with self._step(f"{connected:,} devices connect"):
            turns = asyncio.Semaphore(CONNECTING_AT_ONCE)
            await asyncio.gather(*(self._connect(device_name(number), turns) for number in range(connected)))
        if last is not first:
            await self._join(last, watch)
        await self._broadcast(last, BROADCASTS[0], connected)
        async with self._step("The first hub restarts"):
            await first.stop()
            await first.start()
        await self._broadcast(first, BROADCASTS[1], connected)

    @asynccontextmanager
    async def _step(self, name: str) -> AsyncIterator[None]:
        for hub in self.hubs:
            if hub.is_running:
                await hub.lap()
        began = time.monotonic()
        yield
        seconds = time.monotonic() - began
        print(
            name, f"{seconds:.1f} s", *[await hub.lap() for hub in self.hubs if hub.is_running], sep=" | ", flush=True
        )

    async def _launch(self, *command: str) -> Process:
        server = await Process.start(*command, log=self._directory / command[0], stdout=asyncio.subprocess.DEVNULL)
        self._stack.push_async_callback(server.kill)
        return server

    async def _start_redis(self) -> str:
        command, url = local_redis(self._directory)
        await _until((self._directory / "redis.sock").exists, await self._launch(*command))
        return url

    async def _connect(self, name: str, turns: asyncio.Semaphore) -> None:
        async with turns:
            device = await connect(self.hubs[0].url, name=name, secret=device_secret(name), timeout=TIMEOUT)
            self._stack.push_async_callback(device.close)
            for pattern in _patterns(name):
                await self._stack.enter_async_context(device.subscribe(pattern))

    async def _broadcast(self, hub: _Hub, topic: str, connected: int) -> None:
        """Publish an event, and check that its receipts list every device."""
        async with await hub.admin() as admin, asyncio.timeout(TIMEOUT):
            event = await admin.publish(topic, 1, confirm=True, timeout=TIMEOUT)
            poll = {"topic": topic, "epoch": event.epoch, "seq": event.seq, "summary": True}
            async with self._step("A broadcast, until it is counted"):
                while not _is_counted(await admin.call("hub.receipts", poll), connected):  # noqa: ASYNC110
                    await asyncio.sleep(1)
            async with self._step(f"{POLLS} polls"):
                for _ in range(POLLS):
                    await admin.call("hub.receipts", poll)
            async with self._step("All receipts"):
                receipts = await admin.receipts(topic, event, timeout=0)
        result = (
            f"{len(receipts.subscribers):,} listed, {len(receipts.received):,} received, partial: {receipts.partial}"
        )
        print(result)
        if receipts.partial or {one.name for one in receipts.subscribers} != set(
            map(device_name, range(self._devices))
        ):
            self.faults.append(result)

    async def _join(self, hub: _Hub, watch: float) -> None:
        """Start a hub while Prometheus evaluates the shipped rules. The hub becomes a target when it is ready."""
        prometheus = await self._start_prometheus()
        await self._scrape_running_hubs()
        async with self._step("A second hub joins"):
            await hub.start()
        await self._scrape_running_hubs()
        await asyncio.sleep(watch)
        # A pending alert counts too, because the run may be shorter than its delay.
        alerts = await self._query('max_over_time(ALERTS{alertstate="firing"}[1h]) or ALERTS')
        print("Alerts:", ", ".join(one["alertname"] for one in alerts) or "none")
        self.faults += [f"{one['alertname']} is {one['alertstate']}" for one in alerts]
        await prometheus.kill()

    async def _start_prometheus(self) -> Process:
        config = {
            "global": {"scrape_interval": f"{SCRAPE_SECONDS}s", "evaluation_interval": f"{SCRAPE_SECONDS}s"},
            "rule_files": [str(RULES / "rules.yml"), str(RULES / "alerts.yml")],
            "scrape_configs": [{"job_name": "hub", "file_sd_configs": [{"files": ["targets.json"]}]}],
        }
        (self._directory / "prometheus.yml").write_bytes(orjson.dumps(config))
        prometheus = await self._launch(
            "prometheus",
            f"--config.file={self._directory}/prometheus.yml",
            f"--storage.tsdb.path={self._directory}/series",
            f"--web.listen-address=127.0.0.1:{self._prometheus_port}",
        )
        await _until(lambda: "ready to receive" in (self._directory / "prometheus").read_text(), prometheus)
        return prometheus

    async def _scrape_running_hubs(self) -> None:
        targets = [f"127.0.0.1:{hub.port}" for hub in self.hubs if hub.is_running]
        (self._directory / "targets.json").write_bytes(orjson.dumps([{"targets": targets}]))
        async with asyncio.timeout(TIMEOUT):
            while len(await self._query("up == 1")) < len(targets):  # noqa: ASYNC110
                await asyncio.sleep(1)

    async def _query(self, query: str) -> list[dict[str, str]]:
        answer = await _get(self._prometheus_port, f"/api/v1/query?{urlencode({'query': query})}")
        return [one["metric"] for one in orjson.loads(answer)["data"]["result"]]


async def _measure(engine: str, devices: int, connected: int, watch: float) -> list[str]:
    async with AsyncExitStack() as stack:
        trial = _Trial(Path(stack.enter_context(tempfile.TemporaryDirectory())), devices, stack)
        await trial.prepare(engine)
        try:
            await trial.measure(connected, watch)
        finally:
            lines = [line for hub in trial.hubs if hub.log.exists() for line in hub.log.read_text().splitlines()]
            warnings = [line for line in lines if "INFO" not in line.upper()]
            print(*warnings, sep="\n", file=sys.stderr)
        return trial.faults + [line for line in warnings if " lease" in line or "membership" in line]


def main(
    engine: Annotated[str, typer.Argument(help="sqlite, or redis, which needs redis-server and prometheus.")],
    devices: Annotated[int, typer.Option(min=1, max=59_000, help="Number of enrolled devices.")] = 50_000,
    connected: Annotated[int, typer.Option(min=0, help="How many of them connect.")] = 1_000,
    watch: Annotated[float, typer.Option(min=0, help="Seconds for which alerts are watched after the join.")] = 60,
) -> None:
    """Measure the starts, invites and receipts of hubs with a large enrolled fleet."""
    if engine not in ("sqlite", "redis"):
        raise typer.BadParameter(f"the engine must be sqlite or redis, not {engine!r}")
    warn_of_development_build()
    logging.getLogger("broker").setLevel(logging.ERROR)  # each device would warn of the restart
    if faults := run(_measure(engine, devices, min(connected, devices), watch)):
        sys.exit("\n".join(faults))


if __name__ == "__main__":
    typer.run(main)
