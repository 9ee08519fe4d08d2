"""Marks the shared log in Redis as restored from a backup, which hubs cannot tell from a restart of the server."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, closing
from typing import Final

import orjson

from broker.config import StoreConfig
from broker.hub.store import StoreError
from broker.hub.store.log_history import RESTORE_RECORD, Restore
from broker.hub.store.opening import wait_for_redis
from broker.hub.store.redis import RedisStore
from broker.hub.store.redis_scripts import PREFIX
from broker.hub.store.shared_log import LogChange
from broker.hub.store.topic_store import LOSS_RECORD
from broker.redis.server import Server

__all__ = ["mark_log_restored"]

WRITER: Final = "restore"
"""Stands for a hub's NodeId among the log's writers."""


async def mark_log_restored(url: str, config: StoreConfig) -> None:
    """Record a restore, as a hub does that notices one.

    Raises:
        StoreError: The database has no log, or Redis is unsafe or fails.
        RedisFails: Redis cannot be reached.
    """
    await wait_for_redis(url)
    async with aclosing(Server(url)) as server:
        if not await server.execute(("EXISTS", f"{PREFIX}:head")):
            raise StoreError(
                f"{server.name} has no store\n"
                "check the database number, and that Redis has loaded the backup: with appendonly it ignores dump.rdb"
            )
    await asyncio.to_thread(_record_loss, url, config)


def _record_loss(url: str, config: StoreConfig) -> None:
    with closing(RedisStore(url, hub=WRITER, unsafe=config.unsafe, replicas=config.replicas)) as store:
        state = store.load()
        last_loss = float(state.records.get(LOSS_RECORD, 0))
        loss = max(store.clock.now(), last_loss + 0.001)  # accepting the last loss must not cover this one
        records: dict[tuple[str, str], bytes | None] = {
            LOSS_RECORD: orjson.dumps(loss),
            RESTORE_RECORD: orjson.dumps(list(Restore(loss, state.head))),
        }
        store.commit(LogChange(records=records, is_loss=True))
