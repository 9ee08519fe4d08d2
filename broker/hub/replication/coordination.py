"""The background tasks of a hub that shares a Redis store with other hubs: copying their events, and leader election.

The hub that holds a lease in Redis coordinates all consumer groups. It starts from the group progress that the previous
holder stored. That progress is final, because Redis refuses the writes of a hub that has lost the lease.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing, asynccontextmanager
from typing import Final, TypeVar

import orjson

from broker.errors import ConfigError
from broker.hub.cluster_state import Cluster
from broker.hub.gossip.swarms import SwarmManager
from broker.hub.groups.coordinator_proxy import CoordinatorProxy
from broker.hub.replication.finished import FinishedEvents
from broker.hub.replication.replicator import Replicator, wait_for_commit
from broker.hub.replication.translation import ProgressTranslator
from broker.hub.replication.uncopied import ALL_TOPICS, CHECKED_FOR_GROUPS, UncopiedTopics
from broker.hub.store import StoreReader
from broker.hub.store.log_history import deleted_since
from broker.hub.store.opening import wait_until_stored
from broker.hub.store.redis import COORDINATOR_KEY, GROUP_RECORDS, LEASE_KEY, TERM_RECORD, History, RedisStore
from broker.hub.store.topic_store import StoreListener, TopicStore
from broker.hub.topics.topics import Topics
from broker.protocol.groups.records import by_group
from broker.redis import lease
from broker.redis.server import RedisFails, Server, unwrap_group

__all__ = ["replicating"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")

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
        hub, uncopied = swarms.cluster.hub, UncopiedTopics(topics.store, proxy.on_events_missed)
        replicator = Replicator(
            server, hub, topics, swarms, max_topics, uncopied, proxy.on_loss_accepted, store.has_seen_replicas
        )
        coordination = _Coordination(server, store, swarms.cluster, topics.store, proxy, replicator, uncopied)
        await coordination.check_cluster()
        await coordination.catch_up()
        tasks = [
            asyncio.create_task(_repeat(coordination.replicate, "replication from other hubs")),
            asyncio.create_task(_repeat(coordination.coordinate, "consumer group coordination")),
        ]
        if topics.store.retention.policies.has_protection:
            finished = FinishedEvents(server, hub, topics.store)
            tasks.append(asyncio.create_task(_repeat(finished.poll, "following the progress of consumer groups")))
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


class _Coordination(StoreListener):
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
        uncopied: UncopiedTopics,
    ) -> None:
        self._server, self._store, self._cluster, self._hub = server, store, cluster, cluster.hub
        self._topic_store, self._proxy, self._replicator = topic_store, proxy, replicator
        self._uncopied = uncopied
        self._checked: dict[str, int] | None = None
        """The value of the record `CHECKED_FOR_GROUPS` that this hub last stored in its current term."""
        self.lease = lease.Lease(server, LEASE_KEY, self._hub)
        self.tried = asyncio.Event()
        """Set once this hub's first attempt to become the consumer group coordinator has succeeded or failed."""
        self._last_coordinator = self._hub
        """The NodeId of the hub that was last known to coordinate the consumer groups."""
        self._translator = ProgressTranslator(0)
        topic_store.add_listener(self)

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
            "set cluster.secret to that cluster's secret (the file realm.key of its hubs), join it with --join, or "
            "give this hub a database of its own (redis://HOST:PORT/1)",
            key="store.engine",
        )

    async def catch_up(self) -> None:
        await self._replicator.catch_up()
        await wait_for_commit(self._topic_store)

    async def replicate(self) -> None:
        self._proxy.announce()
        await self._replicator.catch_up()
        if self._uncopied and await self._read_coordinator():
            self._uncopied.drop_checked(await self._read_checked())

    def on_commit_starting(self) -> None:
        """Add the checked offsets to the commit, so that no group is ever stored without them."""
        checked = dict(self._replicator.checked) if self._proxy.has_groups else None
        if self._store.token and checked != self._checked:
            self._checked = checked
            self._topic_store.put(*CHECKED_FOR_GROUPS, checked)

    async def _read_checked(self) -> Mapping[str, float]:
        """Return how far the last coordinator has checked each hub's log. It has all its own events. If it stored no
        such record, it had no groups or is of an earlier release, and all that this hub has seen counts as checked."""
        key = History(self._server, self._last_coordinator).key("names")
        record = await self._server.execute(("HGET", key, orjson.dumps(CHECKED_FOR_GROUPS)))
        checked = orjson.loads(record) if record else dict.fromkeys((self._hub, *self._replicator.checked), math.inf)
        return {**checked, self._last_coordinator: math.inf}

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
        await self._replicator.wait_until_restored()
        await self._read_coordinator()
        checked = await self._read_checked()  # first, so that it claims no more than the records that are read next
        own = records = self._topic_store.records(GROUP_RECORDS)
        if self._last_coordinator == self._hub:
            unfolded = await self._read(self._proxy.prepare_term())
        else:
            old, new = History(self._server, self._last_coordinator), History(self._server, self._hub)
            theirs = {key: orjson.loads(value) for (_, key), value in (await old.records("names")).items()}
            self._translator = ProgressTranslator(secrets.randbits(40))
            records = await self._translator.translate_records(theirs, old, new, self.catch_up)
            unfolded = by_group(records)
        self._store.token, self._last_coordinator = self.lease.token, self._hub
        self._topic_store.put(*TERM_RECORD, self.lease.token)
        for key in own.keys() | records.keys():
            self._topic_store.put(GROUP_RECORDS, key, records.get(key))
        self._proxy.begin_term(self._translator.translate_report, unfolded)
        self._uncopied.drop_checked(checked)
        deleted = deleted_since(checked.get(self._hub, 0), self._topic_store.records)
        for topic in self._uncopied.topics() | ({ALL_TOPICS} if deleted is None else deleted):
            self._proxy.on_events_missed(topic)
        self._checked = records.get(CHECKED_FOR_GROUPS[1])
        self.tried.set()
        log.info("this hub is now the consumer group coordinator")

    async def _read(self, read: Callable[[StoreReader], T]) -> T:
        answers: asyncio.Queue[T] = asyncio.Queue()
        self._topic_store.query(read, answers.put_nowait)
        return await answers.get()
