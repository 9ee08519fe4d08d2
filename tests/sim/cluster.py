"""A simulated cluster: hubs that share a Redis in memory, with the real log, membership, election and stored access.

Redis keeps its data and never fails over. It is slow, loses commands and replies, and can be on the far side of a
partition. The request with which a new hub asks for the cluster's secret is not simulated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import count
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import orjson

from broker.hub.cluster.opening import redis_cluster
from broker.hub.cluster_state import Cluster
from broker.hub.groups.election import competing
from broker.hub.store import StoreError
from broker.hub.store.redis import RedisStore
from broker.hub.store.redis_scripts import PREFIX
from broker.hub.store.shared_clock import LogClock
from broker.hub.store.topic_store import OpenedStore
from broker.redis.server import RedisFails
from tests.redis.in_memory_rig import MemoryRedis
from tests.sim.checker import Checker
from tests.sim.hub import SimHub, restored
from tests.sim.loop import SimLoop, run_now
from tests.sim.network import Network, SimConnection
from tests.sim.scenario import Scenario
from tests.sim.store import Worker
from tests.sim.verdict_checker import LogHistory
from tests.sim.world import World

__all__ = ["ClusterHub", "SimRedis"]

RUNS, SEQUENCES = f"{PREFIX}:runs:".encode(), f"{PREFIX}:sequences:".encode()
USES_OF_THE_MACHINE = {
    "broker.hub.cluster.membership": ("time", "Renewal"),
    "broker.hub.cluster.stored_access": ("time", "secrets"),
    "broker.hub.store.redis": ("time", "secrets"),
    "broker.hub.store.redis_commits": ("time",),
    "broker.redis.lease": ("time", "secrets", "Renewal"),
}
"""The modules that talk to Redis do I/O, and so take no clock and no generator. A run replaces these names in them."""


class SimRedis(MemoryRedis):
    """The Redis of one run. It tells the checker what is committed, as seen in the commands of the scripts."""

    def __init__(self, world: World, net: Network, scenario: Scenario, checker: Checker) -> None:
        super().__init__(date=lambda: 1.7e9 + 1_000.0 + world.now)
        self._world, self._net, self._checker, self._length = world, net, checker, scenario.length
        self.spec = scenario.hub_spec.disk
        self._rng = world.rng("redis")
        self._is_partitioned = self._rng.random() < 0.5
        """Whether a partition also cuts hubs off from Redis, and not only from each other."""
        self.history = LogHistory()
        self.hubs: list[ClusterHub] = []

    def __enter__(self) -> SimRedis:
        world, rng = self._world, self._world.rng("secrets")
        stand_ins = {
            "time": SimpleNamespace(
                monotonic=lambda: world.current.now, time=lambda: world.current.clock.time(), process_time=float
            ),
            "secrets": SimpleNamespace(token_hex=lambda size: rng.randbytes(size).hex(), randbits=rng.getrandbits),
            "Renewal": lambda *_: SimpleNamespace(start=tuple, end=tuple, join=tuple),  # no work takes virtual time
        }
        self._stack = ExitStack()
        for module, names in USES_OF_THE_MACHINE.items():
            self._stack.enter_context(patch.multiple(module, **{name: stand_ins[name] for name in names}))
        return super().__enter__()

    def __exit__(self, *_: object) -> None:
        with self._stack:
            try:
                for hub in self.hubs:
                    hub.alive = False
                    hub.run(hub.loop.unwind)
            finally:
                super().__exit__()

    def is_reached_by(self, host: str) -> bool:
        return not self._is_partitioned or self._net.reach(host, "redis")

    async def _exchange(self, commands: Any, _blocks: float = 0) -> list[Any]:
        """Answer without a pause. A hub that cannot reach Redis during its start would only start again."""
        hub = self._world.current
        is_cut_off = hub.has_started and not self.is_reached_by(hub.host)
        fails = hub.has_started and self._world.now < self._length and self._rng.random() < self.spec.fails
        if hub.alive and not is_cut_off and (not fails or self._rng.random() < 0.5):
            replies = [self.execute(*command) for command in commands]
            if not fails:
                return replies
        self._checker.count("failures of Redis")
        raise RedisFails("simulated")

    def call(self, words: list[bytes]) -> Any:
        if words[0] == b"XADD":
            _, publisher, epoch, first, events, _, version, *_ = orjson.loads(words[4])
            key = words[1].removeprefix(RUNS).decode(), publisher, epoch
            self._checker.stored.setdefault(key, set()).update(range(first, first + events))
            self._checker.count("stored", events)
            for seq in range(first, first + events):
                self.history.on_committed(key, seq, version)
        elif words[0] == b"HDEL" and words[1].startswith(SEQUENCES):
            self._checker.forgotten_sequences.add((words[1].removeprefix(SEQUENCES).decode(), *orjson.loads(words[2])))
        return super().call(words)


class SimStore(RedisStore):
    """A `RedisStore` without its thread, since `SimRedis` never makes it wait."""

    def __init__(self, url: str, hub: SimHub) -> None:
        super().__init__(url, hub=hub.node_id)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
        self.clock = LogClock("Redis", hub.clock)

    def _run(self, work: Any) -> Any:
        try:
            return run_now(work)
        except RedisFails as error:
            raise StoreError(str(error)) from None


class ClusterHub(SimHub):
    """A hub on Redis, which starts and stops in the steps of broker/hub/hub.py.

    ``joins`` is the hub from which a new one has the cluster's secret. ``dial`` connects it to another hub, and later
    calls `on_dialled` or `on_dial_failed` with the token. ``on_built`` is called once it has a router.
    """

    def __init__(
        self,
        *args: Any,
        redis: SimRedis,
        joins: SimHub | None,
        dial: Callable[[ClusterHub, int, str], None],
        on_built: Callable[[ClusterHub], None],
        **options: Any,
    ) -> None:
        self._redis, self._joins, self._on_built = redis, joins, on_built
        self.has_started = False
        self._must_stop = asyncio.Event()
        super().__init__(*args, **options)
        self.endpoint.dials = lambda token, peer: dial(self, token, peer)

    def _start(self, previous: SimHub | None) -> None:
        if previous is not None:
            self.cluster = restored(previous.cluster)
        elif (other := self._joins) is not None:
            other.run(other.router.links._learn, self.ticket)
            other.run(other.router.flush_all)
            self.cluster = Cluster.from_message(None, self.node_id, other.cluster.to_message(other.ticket, secret=True))
        else:
            self.cluster = Cluster.load(None, self.node_id, self.rng)
        self.cluster.shares_store = True
        self._redis.hubs.append(self)
        self.loop = SimLoop(self)
        self._task = self.loop.create_task(self._serve(previous))

    async def _serve(self, previous: SimHub | None) -> None:
        redis, verdicts, steps = self._redis, self._checker.verdicts, count(1)
        store = SimStore(redis.url, self)
        worker = Worker(self, redis.spec.seconds, 0.0, self.world.rng("worker", self.name))
        store.give_way = lambda: next(steps) % 3 or worker.let_next_overtake()
        opened = OpenedStore(store, worker, store.load())
        self._log_at_start = len(redis.history.log)
        async with redis_cluster(redis.url, self.cluster, lambda: self.ticket) as shared:
            verdicts.by_process[self.name] = redis.history
            self._build(previous, opened)
            router = self.router
            verdicts.histories[router.losses.incarnation] = redis.history
            self._on_built(self)
            async with (
                shared.following(router.links, router.admission),
                competing(redis.url, router.store, self.cluster, router.coordinator),
            ):
                await shared.loading.aclose()
                router.links.start()
                self.is_ready = self.has_started = True
                await self._must_stop.wait()
            self._save_watermark()
            router.stop()
        with suppress(RedisFails):
            await store._server.execute(("ZREM", f"{PREFIX}:hubs", self.node_id))
        self._close_connections()  # it may have dialled another hub meanwhile
        self.alive = False
        self._on_stopped()

    def stop(self, then: Callable[[], None]) -> None:
        self._close_connections()
        self._on_stopped = then
        self._must_stop.set()

    def _count_published(self) -> int:
        """A hub also counts the events of the log for which it had no use."""
        return len({*self._checker.accepted_by.get(self.name, ()), *self._redis.history.log[self._log_at_start :]})

    def on_dialled(self, connection: SimConnection, node_id: str, token: int) -> None:
        """Handle a connection that this hub has opened to another hub."""
        self.endpoint.connections[connection.id] = connection
        self.run(self.router.opened, connection.id, node_id, False, token)
        self.run(self.router.batch_done, 1)

    def on_dial_failed(self, token: int) -> None:
        self.run(self.router.dial_failed, token, "unreachable", None, "simulated")
        self.run(self.router.batch_done, 1)
