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
from broker.hub.gossip.swarms import Swarms
from broker.hub.cluster.realm import Realm
from broker.hub.replication.copying import Copier, stored
from broker.hub.replication.dealers import Dealers
from broker.hub.replication.moving import Move
from broker.hub.store.kept import Kept
from broker.hub.store.opening import all_stored
from broker.hub.store.redis import DEALER, LEASE, NAME, TERM, History, RedisStore
from broker.hub.topics.topics import Topics
from broker.redis import lease
from broker.redis.server import RedisFails, Server, first_of

__all__ = ["sharing"]

log = logging.getLogger("broker.hub")

LOOK: Final = 0.25
"""Seconds between looks at the other hubs' histories, and at the lease."""


@asynccontextmanager
async def sharing(
    store: RedisStore, topics: Topics, swarms: Swarms, dealers: Dealers, most_topics: int
) -> AsyncIterator[None]:
    """Begins when the hub has the whole history."""
    async with aclosing(Server(store.url)) as server:
        copier = Copier(server, swarms.realm.hub, topics, swarms, most_topics, dealers.on_loss_accepted)
        terms = _Terms(server, store, swarms.realm, topics.kept, dealers, copier)
        await terms.refuse_strangers()
        await terms.catch_up()
        tasks = [asyncio.create_task(_again(work)) for work in (terms.look, terms.deal)]
        try:
            await terms.tried.wait()
            yield
        finally:
            await all_stored(topics.kept)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            await terms.lease.give_up()


async def _again(work: Callable[[], Awaitable[None]]) -> None:
    told = False
    while True:
        try:
            await work()
            told = False
        except Exception as errors:
            if not told:
                error, told = first_of(errors), True
                log.warning("names and other hubs' events wait: %s", error, exc_info=not isinstance(error, RedisFails))
        await asyncio.sleep(LOOK)


class _Terms:
    def __init__(
        self, server: Server, store: RedisStore, realm: Realm, kept: Kept, dealers: Dealers, copier: Copier
    ) -> None:
        self._server, self._store, self._realm, self._hub = server, store, realm, realm.hub
        self._kept, self._dealers, self._copier = kept, dealers, copier
        self.lease = lease.Lease(server, LEASE, self._hub)
        self.tried = asyncio.Event()
        """It deals, or it is not this hub's turn."""
        self._last = self._hub
        """The last dealer that was seen."""
        self._move = Move(0)

    async def refuse_strangers(self) -> None:
        """A hub that this one replaces loses the lease within a term. One that keeps it has to be of this realm, or the
        members here could not reach it."""
        for _ in range(lease.LOOKS + 2):
            holder = (await self._server.ask(("GET", LEASE)) or b"").decode().partition(" ")[0]
            if not holder or holder in self._realm.hubs:
                return
            await self.lease.rest()
        raise ConfigError(
            f"a hub of another realm keeps its topics in {self._server.name}\n"
            "share them by --join, or give this hub a database of its own (redis://HOST:PORT/1)",
            key="store.engine",
        )

    async def catch_up(self) -> None:
        await self._copier.catch_up()
        await stored(self._kept)

    async def look(self) -> None:
        self._dealers.tell()
        await self._copier.catch_up()

    async def deal(self) -> None:
        """For one term, if the lease is free."""
        try:
            if not await self._dealer_known() and self._last != self._hub:
                await asyncio.sleep(lease.TERM)  # Redis was emptied: only the last dealer still knows the names
            if await self.lease.take():
                async with asyncio.TaskGroup() as group:
                    beginning = group.create_task(self._begin())
                    await self.lease.keep()
                    beginning.cancel()
                log.warning("this hub's lease on the names is over")
        finally:
            self._dealers.end()  # first: from now on no member hears that something is stored
            self._store.token = ""
            self.tried.set()

    async def _dealer_known(self) -> bool:
        dealer = await self._server.ask(("GET", DEALER))
        self._last = dealer.decode() if dealer else self._last
        return bool(dealer)

    async def _begin(self) -> None:
        await self._dealer_known()
        own = records = self._kept.records(NAME)
        if self._last != self._hub:
            old, new = History(self._server, self._last), History(self._server, self._hub)
            theirs = {key: orjson.loads(value) for (_, key), value in (await old.records("names")).items()}
            self._move = Move(secrets.randbits(40))
            records = await self._move.records(theirs, old, new, self.catch_up)
        self._store.token, self._last = self.lease.token, self._hub
        self._kept.put(*TERM, self.lease.token)
        for key in own.keys() | records.keys():
            self._kept.put(NAME, key, records.get(key))
        self._dealers.begin(self._move.report)
        self.tried.set()
        log.info("this hub deals the names")
