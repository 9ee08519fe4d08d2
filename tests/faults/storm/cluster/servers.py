"""The hubs, Redis servers and sentinels of a cluster storm. Two faults may act on one of them at the same time."""

from __future__ import annotations

import asyncio
import secrets
import shutil
import signal
import subprocess
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import orjson
import redis.asyncio as redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from broker.hub.store.redis_scripts import LEASE_KEY
from tests.cli.processes import COMMAND
from tests.faults.storm.cluster.network import FLOATING, Network
from tests.faults.storm.cluster.plan import Plan
from tests.faults.storm.records import Record
from tests.faults.storm.restores import move, put_back, snapshot
from tests.redis.servers import DURABLE, PROGRAM

PORT = 6379
MAXMEMORY = 24 << 20
REDIS = (
    *DURABLE,
    *('save ""', f"maxmemory {MAXMEMORY}", "shutdown-timeout 2"),
    *("repl-diskless-sync-delay 0", "repl-timeout 5", "repl-ping-replica-period 1"),
)
SENTINEL = ("sentinel down-after-milliseconds main 3000", "sentinel failover-timeout main 5000")


async def poll(test: Callable[[], Awaitable[Any]]) -> Any:
    """Return the first true result of ``test``. The caller sets the deadline."""
    while True:
        with suppress(redis.RedisError):
            if result := await test():
                return result
        await asyncio.sleep(0.1)


class Server:
    """A process on a host of its own."""

    def __init__(self, name: str, network: Network, record: Record, *, fake_clock: bool = False) -> None:
        self.name, self._record = name, record
        self._namespace, self.host = network.add(name)
        self.folder = network.folder / name
        self._process: subprocess.Popen[bytes] | None = None
        self._turn = asyncio.Lock()
        self._env: dict[str, str] = {}
        if fake_clock:
            (library,) = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
            self.set_clock(0)
            self._env = {
                "LD_PRELOAD": f"{library} libc.so.6",  # with libc's malloc, because libfaketime hangs in jemalloc
                "FAKETIME_TIMESTAMP_FILE": str(self.folder.with_suffix(".clock")),
                "FAKETIME_CACHE_DURATION": "1",
                "FAKETIME_DONT_FAKE_MONOTONIC": "1",
                "FAKETIME_FORCE_MONOTONIC_FIX": "0",
            }

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def set_clock(self, seconds: int) -> None:
        (new := self.folder.with_suffix(".new")).write_text(f"{seconds:+}\n")
        new.replace(self.folder.with_suffix(".clock"))

    def signal(self, number: int) -> None:
        if self._process is not None:
            self._process.send_signal(number)

    async def start(self) -> None:
        async with self._turn:
            if self._process is None:
                await self._launch()
                self._record("up", process=self.name)

    async def _launch(self) -> None:
        raise NotImplementedError

    async def stop(self, number: int, *, wipe: bool = False) -> None:
        self.signal(number)
        async with self._turn:
            while self.is_running:  # noqa: ASYNC110 - a Popen cannot be awaited
                await asyncio.sleep(0.05)
            self.check(0, -signal.SIGKILL, -signal.SIGTERM, 130)
            self._process = None
            self._record("down", process=self.name)
            if wipe:
                shutil.rmtree(self.folder, ignore_errors=True)

    def check(self, *expected: int) -> None:
        """Record it if the process has exited by itself."""
        if self._process is not None and (status := self._process.poll()) not in (None, *expected):
            self._record("died", process=self.name, error=f"status {status}")

    def close(self) -> None:
        self._namespace.close()


class Redis(Server):
    """A Redis server or a sentinel. It keeps the config file that it has rewritten, until it is wiped."""

    settings: tuple[str, ...] = ()

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.client = redis.Redis(
            host=self.host, socket_timeout=2, protocol=2, retry=Retry(NoBackoff(), 1), decode_responses=True
        )

    async def _launch(self) -> None:
        if not (config := self.folder / "redis.conf").exists():
            self.folder.mkdir()
            lines = [f"port {PORT}", "protected-mode no", f'dir "{self.folder}"', *self.settings, ""]
            config.write_text("\n".join(lines))
        command = [PROGRAM, str(config), *["--sentinel"] * self.name.startswith("sentinel")]
        self._process = self._namespace.start(command, log=self.name, env=self._env)
        await poll(self.client.ping)


class Hub(Server):
    node_id = ""

    def configure(self, config: dict[str, str], *, has_data: bool) -> None:
        own = {"name": self.name, "bind": f"{self.host}:4433", **({"data": str(self.folder)} if has_data else {})}
        self._env |= {f"BROKER_{key.upper()}": value for key, value in (config | own).items()}

    @property
    def address(self) -> str:
        return f"{self.node_id}@{self.host}:4433"

    async def _launch(self) -> None:
        """Start the hub until it is ready, as a supervisor would: it gives up while Redis or its replicas are away."""
        if self.folder.exists():  # a hub must not take a move for a restore
            move(self.folder)
        command, output = [*COMMAND, "hub", "--open", "--http", "off", "--json"], self.folder.with_suffix(".out")
        while True:
            with output.open("wb") as file:
                self._process = self._namespace.start(command, log=self.name, env=self._env, stdout=file)
            while self.is_running:
                line, end, _ = output.read_bytes().partition(b"\n")
                if end and (node_id := orjson.loads(line).get("node_id")):
                    self.node_id = node_id
                    return
                await asyncio.sleep(0.1)
            self._record("not started", process=self.name, output=output.read_text())
            await asyncio.sleep(1)


class Cluster:
    def __init__(self, plan: Plan, folder: Path, record: Record) -> None:
        self._plan, self._record = plan, record
        self.network = network = Network(folder)
        is_lone, steps = plan.setup == "lone", plan.has("step hub clock", "boot with wrong date")
        self.hubs = [Hub(f"hub{n}", network, record, fake_clock=steps) for n in range(3)]
        steps = plan.has("step redis clock")
        self.stores = [Redis(f"redis{n}", network, record, fake_clock=steps) for n in range(1 if is_lone else 3)]
        self.sentinels = [Redis(f"sentinel{n}", network, record) for n in range(0 if is_lone else 3)]
        self.servers: list[Server] = [*self.hubs, *self.stores, *self.sentinels]
        self.primary, self._epoch = self.stores[0], 0

    @property
    def running_hubs(self) -> list[Hub]:
        return [hub for hub in self.hubs if hub.is_running]

    def machine(self, number: int) -> list[Server]:
        return [server for server in self.servers if server.name.endswith(str(number))]

    async def start(self) -> None:
        self.network.float_to(self.primary.host)
        for store in self.stores:
            store.settings = self.store_settings(store, self.primary)
            await store.start()
        await poll(self._is_replicating)
        for sentinel in self.sentinels:
            sentinel.settings = (f"sentinel monitor main {self.primary.host} {PORT} 2", *SENTINEL)
            await sentinel.start()
        config = self._hub_config()
        for hub in self.hubs:
            hub.configure(config, has_data=self._plan.has_data)
        await asyncio.gather(*(hub.start() for hub in self.hubs))

    async def snapshot(self) -> dict[str, float]:
        """Make unmarked copies of all servers' folders at one moment, and return the fields for `restore`."""
        folders, pids = zip(*((one.folder, one.pid) for one in self.servers), strict=True)
        return await asyncio.to_thread(snapshot, folders, pids)

    async def restore(self, copy: dict[str, float], down: float) -> None:
        """Kill all servers, and start them from the copies after ``down`` seconds."""
        await asyncio.gather(*(one.stop(signal.SIGKILL) for one in self.servers))
        for server in self.servers:
            put_back(server.folder)
        self._record("restore", **copy)
        await asyncio.sleep(down)
        for servers in (self.stores, self.sentinels, self.hubs):
            await asyncio.gather(*(one.start() for one in servers))

    def store_settings(self, store: Redis, primary: Redis) -> tuple[str, ...]:
        return (
            *REDIS,
            *["min-replicas-to-write 1"] * (self._plan.setup == "one-address"),
            *[f"replicaof {primary.host} {PORT}"] * (store is not primary),
        )

    def _hub_config(self) -> dict[str, str]:
        self.secret = secrets.token_bytes(32)
        config = {"cluster_secret": self.secret.hex(), "store_engine": f"redis://{FLOATING}:{PORT}"}
        if self._plan.setup in ("sentinel", "all-replicas"):
            config["store_engine"] = f"redis+sentinel://{','.join(f'{one.host}:{PORT}' for one in self.sentinels)}/main"
        if self._plan.setup == "all-replicas":
            config["store_replicas"] = "2"
        if self._plan.has("fill with backlog"):  # or else retention may delete orders to make room
            config["topics_retention"] = '{"backlog": {"until_acked": true}, "orders.*": {"until_acked": true}}'
        if self._plan.has_crowd:
            config["topics_ring_events"] = "64"
        return config

    async def follow_primary(self) -> None:
        """Keep `primary` and the floating address at the server that the sentinels have chosen last."""
        while True:
            for sentinel in self.sentinels:
                with suppress(redis.RedisError):
                    if (epoch := (await sentinel.client.sentinel_master("main"))["config-epoch"]) > self._epoch:
                        host, _ = await sentinel.client.execute_command("SENTINEL GET-MASTER-ADDR-BY-NAME", "main")
                        self.primary, self._epoch = next(one for one in self.stores if one.host == host), epoch
                        self.network.float_to(host)
                        self._record("promoted", process=self.primary.name)
            await asyncio.sleep(0.3)

    async def coordinator(self) -> str:
        """Return the NodeId of the group coordinator, if there is one."""
        return (await self.primary.client.get(LEASE_KEY) or "").partition(" ")[0]

    async def _is_replicating(self) -> bool:
        status = await self.primary.client.info("replication")
        return status["role"] == "master" and str(status).count("online") == len(self.stores) - 1

    async def is_whole(self) -> bool:
        """Return whether the primary has all its replicas, and every sentinel knows that."""
        for sentinel in self.sentinels:
            view = await sentinel.client.sentinel_master("main")
            if (view["ip"], view["flags"], view["num-other-sentinels"]) != (self.primary.host, "master", 2):
                return False
            # A sentinel that still takes a replica for a primary can undo the next failover (docs/operate/redis.md).
            replicas = await sentinel.client.sentinel_slaves("main")
            if [(one["flags"], one["role-reported"]) for one in replicas] != [("slave", "slave")] * 2:
                return False
        return await self._is_replicating()
