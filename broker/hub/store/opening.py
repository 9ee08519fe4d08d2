"""The engine that a config names, from the hub's start to its end."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from broker.runtime.clock import Clock
from broker.config import HubConfig
from broker.errors import ConfigError
from broker.hub.store import State, Store, StoreError
from broker.hub.store.kept import Kept, Opened
from broker.hub.store.memory import MemoryStore
from broker.hub.store.redis import RedisStore
from broker.hub.store.witness import Witness
from broker.hub.store.worker import LoopWorker, ThreadWorker

__all__ = ["all_stored", "in_memory", "open_store"]

LAST_COMMIT: Final = 3.0
"""Seconds that a hub which stops waits for its store. What is not in it then was not acknowledged."""


def in_memory(clock: Clock) -> Opened:
    return Opened(MemoryStore(), LoopWorker(clock), State())


@contextlib.asynccontextmanager
async def open_store(config: HubConfig, node_id: str, clock: Clock) -> AsyncIterator[Opened]:
    """Raises StoreError."""
    store = _engine(config, node_id)
    if store is None:
        yield in_memory(clock)
        return
    worker = ThreadWorker()
    try:
        try:
            state = await worker.run(store.load)
        except StoreError as error:
            raise StoreError(f"the store cannot be opened: {error}") from None
        yield Opened(store, worker, state)
    finally:
        with contextlib.suppress(TimeoutError, StoreError):
            await asyncio.wait_for(worker.run(store.close), LAST_COMMIT)
        worker.end()


def _engine(config: HubConfig, node_id: str) -> Store | None:
    """None: nothing outlasts the hub."""
    engine = config.store.engine or "sqlite"
    if engine == "memory":
        return None
    if engine == "sqlite":
        return None if config.data is None else _sqlite(config.data)
    if config.data is None and config.key is None:
        raise ConfigError(
            "a hub finds its topics in Redis by its identity: give it --data or --key", key="store.engine"
        )
    witness = None if config.data is None else Witness(config.data)
    return RedisStore(engine, hub=node_id, unsafe=config.store.unsafe, witness=witness)


def _sqlite(directory: Path) -> Store:
    try:  # some builds of Python lack sqlite3, and the other engines do not need it
        from broker.hub.store.sqlite import FILE, SqliteStore
    except ImportError as error:
        advice = 'install one that has it, or set store.engine to "memory" or a Redis URL'
        raise ConfigError(f"this Python has no working sqlite3 ({error})\n{advice}", key="store.engine") from None
    return SqliteStore(directory / FILE)


async def all_stored(kept: Kept) -> None:
    """Waits a while for what was published and put so far."""
    if kept.lasting and not kept.failure:
        done = asyncio.Event()
        kept.when_stored(done.set)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(done.wait(), LAST_COMMIT)
