"""Applies each kind of fault in plan.py, and repairs it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from signal import SIGCONT, SIGKILL, SIGSTOP, SIGTERM

from redis import RedisError

from tests.faults.storm.cluster.clients import Backlog
from tests.faults.storm.cluster.plan import Fault
from tests.faults.storm.cluster.servers import MAXMEMORY, Cluster, Server, poll

HUB_STEP = 30 * 86_400
"""Seconds by which a hub's clock is wrong: more than events are retained."""
REDIS_STEP = 2 * 3_600
FOREIGN_BYTES = 100_000
FOREIGN_KEYS = [f"foreign:{n}" for n in range(MAXMEMORY // FOREIGN_BYTES)]


class Injection:
    """One fault, aimed by the roles that the servers have when it is created. It lasts until `over` is set."""

    def __init__(self, fault: Fault, cluster: Cluster, backlog: Backlog, coordinator: str) -> None:
        self.fault, self.over = fault, asyncio.Event()
        self.machine = (cluster.stores.index(cluster.primary) + fault.machine) % 3
        self._cluster, self._backlog, self._coordinator, self._primary = cluster, backlog, coordinator, cluster.primary

    async def run(self) -> None:
        cluster, machine = self._cluster, self._cluster.machine(self.machine)
        hub, store = machine[:1], machine[1:2]
        named = {"hub": hub, "primary": store, "replica": store, "sentinel": machine[2:], "machine": machine}
        match self.fault.kind.split():
            case ["kill", *_, target]:
                await self._stop(named[target], SIGKILL)
            case ["restart", target]:
                await self._stop(named[target], SIGTERM)
            case ["pause", target]:
                named[target][0].signal(SIGSTOP)
                await self.over.wait()
                named[target][0].signal(SIGCONT)
            case ["cut", "hub", "from", "redis"]:
                await self._cut(hub, [*cluster.stores, *cluster.sentinels])
            case ["cut", "hub", "from", "hubs"]:
                await self._cut(hub, cluster.hubs)
            case ["cut", "one", "replica"] | ["cut", "both", "replicas"]:
                await self._cut(store, cluster.stores if self._primary in store else [self._primary])
            case ["cut", "primary", "machine"]:
                await self._cut(machine, cluster.servers)
            case ["planned", "failover"]:
                await poll(self._fail_over)
            case ["fill", "with", "backlog"]:
                others = [one for one in cluster.running_hubs if one.node_id != self._coordinator]
                await self._backlog.fill(others[self.machine % len(others)])
            case ["fill", "with", "foreign", "keys"]:
                await self._fill()
            case ["step", target, "clock"]:
                (server,), step = (hub, HUB_STEP) if target == "hub" else (store, REDIS_STEP)
                server.set_clock(self.fault.sign * step)
                await self.over.wait()
                await self._correct_clock(server)
            case ["boot", "with", "wrong", "date"]:
                await hub[0].stop(SIGTERM)
                hub[0].set_clock(self.fault.sign * HUB_STEP)
                await self.over.wait()
                await hub[0].start()
                await self._correct_clock(hub[0])
            case ["replace", "hub"]:
                await self._stop(hub, SIGTERM, wipe=True)
            case ["scale", "down"]:
                await hub[0].stop(SIGTERM, wipe=True)
            case ["replace", "replica"]:
                await self._replace_replica()
            case ["lose", "disk"]:
                await self._stop(store, SIGKILL, wipe=True)
            case _:
                raise ValueError(f"no such fault: {self.fault.kind}")

    async def _stop(self, servers: list[Server], number: int, *, wipe: bool = False) -> None:
        await asyncio.gather(*(server.stop(number, wipe=wipe) for server in servers))
        await self.over.wait()
        await asyncio.gather(*(server.start() for server in servers))

    async def _cut(self, some: list[Server], others: list[Server]) -> None:
        with self._cluster.network.cut([one.name for one in some], [one.name for one in others if one not in some]):
            await self.over.wait()

    async def _correct_clock(self, server: Server) -> None:
        await asyncio.sleep(2)  # libfaketime can take this long to read its file again
        server.set_clock(0)
        await asyncio.sleep(2)

    async def _fail_over(self) -> bool:
        """Ask for a failover. The other fault can make a sentinel refuse for as long as it lasts."""
        if not self.over.is_set():
            await self._cluster.sentinels[self.machine].client.execute_command("SENTINEL FAILOVER", "main")
        return True

    async def _fill(self) -> None:
        cluster = self._cluster
        while not self.over.is_set():
            with suppress(RedisError):
                for key in FOREIGN_KEYS:
                    await cluster.primary.client.setrange(key, FOREIGN_BYTES, "x")
            await asyncio.sleep(0.5)

        async def delete() -> bool:
            for store in cluster.stores:  # Sentinel cannot demote a former primary while that is full
                with suppress(RedisError):
                    await store.client.delete(*FOREIGN_KEYS)
            return not await cluster.primary.client.delete(*FOREIGN_KEYS) and await cluster.is_whole()

        await poll(delete)

    async def _replace_replica(self) -> None:
        cluster = self._cluster
        replica = cluster.stores[self.machine]
        if replica is cluster.primary:  # the first fault has had it promoted
            replica = next(one for one in cluster.stores if one not in (replica, self._primary))
        await replica.stop(SIGKILL, wipe=True)
        replica.settings = cluster.store_settings(replica, self._primary)
        await self.over.wait()
        await replica.start()
