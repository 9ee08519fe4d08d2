"""Elects the leader among the hubs of a shared log: the hub that holds a lease in Redis.

It coordinates all consumer groups, starting from the progress that the previous holder stored. That progress is final,
because Redis refuses the writes of a hub that has lost the lease.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import aclosing, asynccontextmanager
from typing import Final, TypeVar

import orjson

from broker.errors import ConfigError
from broker.hub.cluster_state import Cluster
from broker.hub.groups.coordinator_proxy import CoordinatorProxy
from broker.hub.store import StoreReader
from broker.hub.store.opening import wait_until_stored
from broker.hub.store.policies import SETTINGS_RECORD
from broker.hub.store.redis_scripts import LEASE_KEY
from broker.hub.store.shared_log import MISSED_RECORDS
from broker.hub.store.shared_store import SharedStore
from broker.hub.store.topic_store import StoreListener
from broker.redis import lease
from broker.redis.server import RedisFails, Server, unwrap_group

__all__ = ["competing"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")

POLL_INTERVAL: Final = 0.25
"""Seconds between attempts to acquire the lease, and between the leader's reports of its groups to the other hubs."""
TERM_RECORD: Final = ("coordinator", "term")
"""The (kind, key) of the record with which a leader begins. A lease can end early, as when Redis's clock steps, and
this stops its holder before that sees, and so dispatches, any later event."""


@asynccontextmanager
async def competing(url: str, store: SharedStore, cluster: Cluster, proxy: CoordinatorProxy) -> AsyncIterator[None]:
    """Compete for the lease for the duration of the block, which starts after the first attempt.

    Raises:
        ConfigError: A hub of another cluster uses the same Redis database.
    """
    async with aclosing(Server(url)) as server:
        election = _Election(url, server, store, cluster, proxy)
        await election.check_cluster()
        tasks = [asyncio.create_task(election.run()), asyncio.create_task(_announce(proxy))]
        try:
            await election.tried.wait()
            yield
        finally:
            await wait_until_stored(store)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            await election.lease.release()


async def _announce(proxy: CoordinatorProxy) -> None:
    while True:
        proxy.announce()
        await asyncio.sleep(POLL_INTERVAL)


class _Election(StoreListener):
    """Acquires and holds the lease, and makes the hub the leader meanwhile."""

    def __init__(self, url: str, server: Server, store: SharedStore, cluster: Cluster, proxy: CoordinatorProxy) -> None:
        self._server = server
        self._store = store
        self._cluster = cluster
        self._proxy = proxy
        self._url = url
        self.lease = lease.Lease(server, LEASE_KEY, cluster.hub)
        self.tried = asyncio.Event()
        """Set once this hub's first attempt to become the leader has succeeded or failed."""
        self._holding: asyncio.Task[None] | None = None
        store.add_listener(self)

    async def check_cluster(self) -> None:
        """Raise ConfigError if a hub of another cluster holds the lease. Group members here could not reach it.

        The check waits for one lease period, in which the lease of a hub that this one replaces expires.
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

    async def run(self) -> None:
        """Try to lead until cancelled, and log the first of each series of failures."""
        is_logged = False
        while True:
            try:
                await self._lead()
                is_logged = False
            except Exception as errors:
                if not is_logged:
                    error = unwrap_group(errors)
                    is_logged = True
                    log.warning(
                        "consumer group coordination failed, retrying every %g s: %s",
                        *(POLL_INTERVAL, error),
                        exc_info=not isinstance(error, RedisFails),
                    )
            await asyncio.sleep(POLL_INTERVAL)

    async def _lead(self) -> None:
        try:
            if await self.lease.acquire():
                with self.lease.backed_by_thread(self._url):
                    async with asyncio.TaskGroup() as group:
                        holding = self._holding = group.create_task(self.lease.hold())
                        beginning = group.create_task(self._begin(holding))
                        await asyncio.wait([holding])
                        beginning.cancel()
                log.warning("this hub has lost its lease as the consumer group coordinator")
        finally:
            self.on_deposed()
            self.tried.set()

    def on_deposed(self) -> None:
        self._proxy.end_term()  # first, so that no member is told any more that something is stored
        if self._holding is not None:
            self._holding.cancel()
            self._holding = None
            self._store.set_term("")

    async def _begin(self, holding: asyncio.Task[None]) -> None:
        self._store.put(*TERM_RECORD, self.lease.token)
        await self._read(lambda _: None)  # the hub now has the last records of the previous leader
        unfolded = await self._read(self._proxy.prepare_term())
        if self._holding is holding:
            self._store.set_term(self.lease.token)
            self._proxy.begin_term(unfolded)
            self._report_missed()
            self.tried.set()
            log.info("this hub is now the consumer group coordinator")

    async def _read(self, read: Callable[[StoreReader], T]) -> T:
        answers: asyncio.Queue[T] = asyncio.Queue(maxsize=1)
        self._store.when_stored(lambda: self._store.query(read, answers.put_nowait))
        return await answers.get()

    def on_updated(self, created: Sequence[str], records: Collection[tuple[str, str]]) -> None:
        if self._store.term and TERM_RECORD in records:
            self.on_deposed()
        if self._store.term and any(kind == MISSED_RECORDS for kind, _ in records):
            self._report_missed()
        if SETTINGS_RECORD in records:
            self._store.retention.policies.warn_if_different(orjson.loads(self._store.record(SETTINGS_RECORD) or "{}"))

    def _report_missed(self) -> None:
        for topic in self._store.take_missed():
            self._proxy.on_events_missed(topic)
