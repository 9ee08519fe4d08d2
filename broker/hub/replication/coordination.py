"""The background tasks of a hub that shares a Redis store with other hubs: copying their events, and leader election.

The hub that holds a lease in Redis coordinates all consumer groups. It starts from the group progress that the previous
holder stored. That progress is final, because Redis refuses the writes of a hub that has lost the lease.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from typing import Final

import orjson

from broker.errors import ConfigError
from broker.hub.cluster_state import Cluster
from broker.hub.gossip.swarms import SwarmManager
from broker.hub.groups.coordinator_proxy import CoordinatorProxy
from broker.hub.replication.replicator import Replicator, wait_for_commit
from broker.hub.replication.translation import ProgressTranslator
from broker.hub.store.opening import wait_until_stored
from broker.hub.store.redis import COORDINATOR_KEY, GROUP_RECORDS, LEASE_KEY, TERM_RECORD, History, RedisStore
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.topics import Topics
from broker.redis import lease
from broker.redis.server import RedisFails, Server, unwrap_group

__all__ = ["replicating"]

log = logging.getLogger("broker.hub")

POLL_INTERVAL: Final = 0.25
"""Seconds between polls of a shared Redis for other hubs' new events, and for the lease that makes a hub the consumer
group coordinator."""


@asynccontextmanager
async def replicating(
    store: RedisStore, topics: Topics, swarms: SwarmManager, proxy: CoordinatorProxy, max_topics: int
) -> AsyncIterator[None]:
    """Run the background tasks of a hub on a shared Redis for the duration of the block: copy other hubs' events, and
    compete to coordinate the consumer groups. The block starts once the hub has caught up."""
    async with aclosing(Server(store.url)) as server:
        replicator = Replicator(server, swarms.cluster.hub, topics, swarms, max_topics, proxy.on_loss_accepted)
        coordination = _Coordination(server, store, swarms.cluster, topics.store, proxy, replicator)
        await coordination.check_cluster()
        await coordination.catch_up()
        tasks = [
            asyncio.create_task(_repeat(coordination.replicate, "replication from other hubs")),
            asyncio.create_task(_repeat(coordination.coordinate, "consumer group coordination")),
        ]
        try:
            await coordination.tried.wait()
            yield
        finally:
            await wait_until_stored(topics.store)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            await coordination.lease.release()


async def _repeat(work: Callable[[], Awaitable[None]], description: str) -> None:
    """Run ``work`` every POLL_INTERVAL until cancelled, and log the first of each series of failures."""
    logged = False
    while True:
        try:
            await work()
            logged = False
        except Exception as errors:
            if not logged:
                error, logged = unwrap_group(errors), True
                unexpected = not isinstance(error, RedisFails)
                log.warning(
                    "%s failed, retrying every %g s: %s", description, POLL_INTERVAL, error, exc_info=unexpected
                )
        await asyncio.sleep(POLL_INTERVAL)


class _Coordination:
    """The two background jobs of a hub on a shared Redis: copying other hubs' events, and coordinating the consumer
    groups while it holds the lease."""

    def __init__(
        self,
        server: Server,
        store: RedisStore,
        cluster: Cluster,
        topic_store: TopicStore,
        proxy: CoordinatorProxy,
        replicator: Replicator,
    ) -> None:
        self._server, self._store, self._cluster, self._hub = server, store, cluster, cluster.hub
        self._topic_store, self._proxy, self._replicator = topic_store, proxy, replicator
        self.lease = lease.Lease(server, LEASE_KEY, self._hub)
        self.tried = asyncio.Event()
        """Set once this hub's first attempt to become the consumer group coordinator has succeeded or failed."""
        self._last_coordinator = self._hub
        """The NodeId of the hub that was last known to coordinate the consumer groups."""
        self._translator = ProgressTranslator(0)

    async def check_cluster(self) -> None:
        """Raise ConfigError if a hub of another cluster uses the same Redis database.

        Such a hub is detected by holding the lease of the consumer group coordinator, which group members here could
        not reach. The check waits for one lease period, in which the lease of a hub that this one replaces expires.
        """
        for _ in range(lease.POLLS_PER_TERM + 2):
            holder = (await self._server.execute(("GET", LEASE_KEY)) or b"").decode().partition(" ")[0]
            if not holder or holder in self._cluster.hubs:
                return
            await self.lease.wait_poll_interval()
        raise ConfigError(
            f"a hub of another cluster stores its topics in {self._server.name}\n"
            "join that cluster with --join, or give this hub a database of its own (redis://HOST:PORT/1)",
            key="store.engine",
        )

    async def catch_up(self) -> None:
        await self._replicator.catch_up()
        await wait_for_commit(self._topic_store)

    async def replicate(self) -> None:
        self._proxy.announce()
        await self._replicator.catch_up()

    async def coordinate(self) -> None:
        """Try to acquire the lease in Redis and, if that succeeds, coordinate the cluster's consumer groups until it is
        lost."""
        try:
            if not await self._read_coordinator() and self._last_coordinator != self._hub:
                # Redis was emptied, and only the last coordinator still knows the groups: let it go first.
                await asyncio.sleep(lease.TERM_SECONDS)
            if await self.lease.acquire():
                async with asyncio.TaskGroup() as group:
                    beginning = group.create_task(self._begin())
                    await self.lease.hold()
                    beginning.cancel()
                log.warning("this hub has lost its lease as the consumer group coordinator")
        finally:
            self._proxy.end_term()  # first, so that no member is told any more that something is stored
            self._store.token = ""
            self.tried.set()

    async def _read_coordinator(self) -> bool:
        coordinator = await self._server.execute(("GET", COORDINATOR_KEY))
        self._last_coordinator = coordinator.decode() if coordinator else self._last_coordinator
        return bool(coordinator)

    async def _begin(self) -> None:
        await self._read_coordinator()
        own = records = self._topic_store.records(GROUP_RECORDS)
        if self._last_coordinator != self._hub:
            old, new = History(self._server, self._last_coordinator), History(self._server, self._hub)
            theirs = {key: orjson.loads(value) for (_, key), value in (await old.records("names")).items()}
            self._translator = ProgressTranslator(secrets.randbits(40))
            records = await self._translator.translate_records(theirs, old, new, self.catch_up)
        self._store.token, self._last_coordinator = self.lease.token, self._hub
        self._topic_store.put(*TERM_RECORD, self.lease.token)
        for key in own.keys() | records.keys():
            self._topic_store.put(GROUP_RECORDS, key, records.get(key))
        self._proxy.begin_term(self._translator.translate_report)
        self.tried.set()
        log.info("this hub is now the consumer group coordinator")
