"""A hub's share in one Redis, from its start to its end: it copies what it lacks, and deals the names whenever it has
their lease. A term begins with the records of the last dealer, which the fence has kept from changing since."""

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
"""Seconds between looks at the other hubs' histories, and at the lease."""


@asynccontextmanager
async def replicating(
    store: RedisStore, topics: Topics, swarms: SwarmManager, proxy: CoordinatorProxy, max_topics: int
) -> AsyncIterator[None]:
    """Begins when the hub has the whole history."""
    async with aclosing(Server(store.url)) as server:
        copier = Replicator(server, swarms.cluster.hub, topics, swarms, max_topics, proxy.on_loss_accepted)
        terms = _Coordination(server, store, swarms.cluster, topics.store, proxy, copier)
        await terms.check_cluster()
        await terms.catch_up()
        tasks = [asyncio.create_task(_repeat(work)) for work in (terms.replicate, terms.coordinate)]
        try:
            await terms.tried.wait()
            yield
        finally:
            await wait_until_stored(topics.store)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            await terms.lease.release()


async def _repeat(work: Callable[[], Awaitable[None]]) -> None:
    told = False
    while True:
        try:
            await work()
            told = False
        except Exception as errors:
            if not told:
                error, told = unwrap_group(errors), True
                log.warning("names and other hubs' events wait: %s", error, exc_info=not isinstance(error, RedisFails))
        await asyncio.sleep(POLL_INTERVAL)


class _Coordination:
    def __init__(
        self,
        server: Server,
        store: RedisStore,
        realm: Cluster,
        kept: TopicStore,
        dealers: CoordinatorProxy,
        copier: Replicator,
    ) -> None:
        self._server, self._store, self._cluster, self._hub = server, store, realm, realm.hub
        self._topic_store, self._proxy, self._replicator = kept, dealers, copier
        self.lease = lease.Lease(server, LEASE_KEY, self._hub)
        self.tried = asyncio.Event()
        """It deals, or it is not this hub's turn."""
        self._last_coordinator = self._hub
        """The last dealer that was seen."""
        self._translator = ProgressTranslator(0)

    async def check_cluster(self) -> None:
        """A hub that this one replaces loses the lease within a term. One that keeps it has to be of this realm, or the
        members here could not reach it."""
        for _ in range(lease.POLLS_PER_TERM + 2):
            holder = (await self._server.execute(("GET", LEASE_KEY)) or b"").decode().partition(" ")[0]
            if not holder or holder in self._cluster.hubs:
                return
            await self.lease.wait_poll_interval()
        raise ConfigError(
            f"a hub of another realm keeps its topics in {self._server.name}\n"
            "share them by --join, or give this hub a database of its own (redis://HOST:PORT/1)",
            key="store.engine",
        )

    async def catch_up(self) -> None:
        await self._replicator.catch_up()
        await wait_for_commit(self._topic_store)

    async def replicate(self) -> None:
        self._proxy.announce()
        await self._replicator.catch_up()

    async def coordinate(self) -> None:
        """For one term, if the lease is free."""
        try:
            if not await self._read_coordinator() and self._last_coordinator != self._hub:
                await asyncio.sleep(lease.TERM_SECONDS)  # Redis was emptied: only the last dealer still knows the names
            if await self.lease.acquire():
                async with asyncio.TaskGroup() as group:
                    beginning = group.create_task(self._begin())
                    await self.lease.hold()
                    beginning.cancel()
                log.warning("this hub's lease on the names is over")
        finally:
            self._proxy.end_term()  # first: from now on no member hears that something is stored
            self._store.token = ""
            self.tried.set()

    async def _read_coordinator(self) -> bool:
        dealer = await self._server.execute(("GET", COORDINATOR_KEY))
        self._last_coordinator = dealer.decode() if dealer else self._last_coordinator
        return bool(dealer)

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
        log.info("this hub deals the names")
