"""The engine that a config names, from the hub's start to its end."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from broker.config import HubConfig
from broker.errors import ConfigError
from broker.hub.store import StoreEngine, StoreError, StoreState
from broker.hub.store.confirmed_commit import ConfirmedCommitFile
from broker.hub.store.memory import MemoryStore
from broker.hub.store.redis import RedisStore
from broker.hub.store.topic_store import OpenedStore, TopicStore
from broker.hub.store.worker import LoopWorker, ThreadWorker
from broker.runtime.clock import Clock

__all__ = ["open_memory_store", "open_store", "wait_until_stored"]

FINAL_COMMIT_TIMEOUT: Final = 3.0
"""Seconds that a hub which stops waits for its store. What is not in it then was not acknowledged."""


def open_memory_store(clock: Clock) -> OpenedStore:
    return OpenedStore(MemoryStore(), LoopWorker(clock), StoreState())


@contextlib.asynccontextmanager
async def open_store(config: HubConfig, node_id: str, clock: Clock) -> AsyncIterator[OpenedStore]:
    """Raises StoreError."""
    store = _create_engine(config, node_id)
    if store is None:
        yield open_memory_store(clock)
        return
    worker = ThreadWorker()
    try:
        try:
            state = await worker.run(store.load)
        except StoreError as error:
            raise StoreError(f"the store cannot be opened: {error}") from None
        yield OpenedStore(store, worker, state)
    finally:
        with contextlib.suppress(TimeoutError, StoreError):
            await asyncio.wait_for(worker.run(store.close), FINAL_COMMIT_TIMEOUT)
        worker.stop()


def _create_engine(config: HubConfig, node_id: str) -> StoreEngine | None:
    """None: nothing outlasts the hub."""
    engine = config.store.engine or "sqlite"
    if engine == "memory":
        return None
    if engine == "sqlite":
        return None if config.data is None else _create_sqlite_engine(config.data)
    if config.data is None and config.key is None:
        raise ConfigError(
            "a hub finds its topics in Redis by its identity: give it --data or --key", key="store.engine"
        )
    witness = None if config.data is None else ConfirmedCommitFile(config.data)
    return RedisStore(engine, hub=node_id, unsafe=config.store.unsafe, commit_file=witness)


def _create_sqlite_engine(directory: Path) -> StoreEngine:
    try:  # some builds of Python lack sqlite3, and the other engines do not need it
        from broker.hub.store.sqlite import FILE, SqliteStore
    except ImportError as error:
        advice = 'install one that has it, or set store.engine to "memory" or a Redis URL'
        raise ConfigError(f"this Python has no working sqlite3 ({error})\n{advice}", key="store.engine") from None
    return SqliteStore(directory / FILE)


async def wait_until_stored(kept: TopicStore) -> None:
    """Waits a while for what was published and put so far."""
    if kept.persistent and not kept.failure:
        done = asyncio.Event()
        kept.when_stored(done.set)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(done.wait(), FINAL_COMMIT_TIMEOUT)
