"""Opens the storage engine that the config names when the hub starts, and closes it when the hub stops."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import ssl
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

from broker.config import HubConfig
from broker.errors import ConfigError
from broker.hub.data_dir import HubState
from broker.hub.store import StoreError, StoreState
from broker.hub.store.confirmed_commit import ConfirmedCommitFile
from broker.hub.store.engine_change import FoundLog, check_engine, engine_name
from broker.hub.store.memory import MemoryStore
from broker.hub.store.redis import STOP_TIMEOUT, RedisStore
from broker.hub.store.redis_migration import MOVE_FIELD, MOVING_FORMAT
from broker.hub.store.redis_scripts import PREFIX
from broker.hub.store.topic_store import OpenedStore, TopicStore
from broker.hub.store.worker import LoopWorker, ThreadWorker
from broker.redis.causes import causes
from broker.redis.server import RedisFails, Server, pauses
from broker.runtime.clock import Clock
from broker.runtime.off_loop import finish_in_thread

if TYPE_CHECKING:
    from broker.hub.store.sqlite import SqliteStore

__all__ = ["open_memory_store", "open_store", "wait_for_redis", "wait_until_stored"]

log = logging.getLogger("broker.hub")

FINAL_COMMIT_TIMEOUT: Final = 3.0
"""Seconds that a stopping hub waits for its store. Events that are not stored by then have not been acknowledged."""
START_TIMEOUT: Final = 30.0
"""Seconds for which an unreachable Redis is awaited."""
LOADING_TIMEOUT: Final = 600.0
"""Seconds for which a Redis that is loading its data is awaited."""


def open_memory_store(clock: Clock) -> OpenedStore:
    """Return an empty in-memory store, whose operations run on the event loop."""
    return OpenedStore(MemoryStore(), LoopWorker(clock), StoreState())


@contextlib.asynccontextmanager
async def open_store(config: HubConfig, node_id: str, clock: Clock, last: HubState) -> AsyncIterator[OpenedStore]:
    """Open and load the configured storage engine, and close it on exit. ``last`` is the previous run's state.

    Raises:
        ConfigError: The engine cannot be used with this config or this Python, or the hub's events are in another.
        StoreError: The store cannot be opened.
    """
    store = _create_engine(config, node_id)
    if store is None:
        await _check_engine(config, last, FoundLog())
        yield open_memory_store(clock)
        return
    worker = ThreadWorker()
    store.give_way = worker.give_way
    try:
        try:
            found = FoundLog()
            if isinstance(store, RedisStore):
                await wait_for_redis(store.url)
                found = await _find_log(store.url)
            await _check_engine(config, last, found)
            state = await worker.run(store.load)
        except (StoreError, RedisFails) as error:
            raise StoreError(f"the store cannot be opened: {error}") from None
        memory = await worker.run(lambda: store.free_space(0)) if isinstance(store, RedisStore) else None
        if memory is not None and memory.limit < config.store.bytes:
            log.warning(
                "store.bytes (%d) exceeds Redis's maxmemory (%d), so events are deleted when Redis is nearly full",
                *(config.store.bytes, memory.limit),
            )
        yield OpenedStore(store, worker, state)
    finally:
        worker.end_reads()
        may_fail_over = isinstance(store, RedisStore) and store.has_seen_replicas()
        with contextlib.suppress(TimeoutError, StoreError):
            await asyncio.wait_for(
                worker.run(store.close), FINAL_COMMIT_TIMEOUT + (STOP_TIMEOUT if may_fail_over else 0)
            )
        worker.stop()


async def _check_engine(config: HubConfig, last: HubState, found: FoundLog) -> None:
    if config.data is not None:
        await finish_in_thread(check_engine, engine_name(config), config.data, last, found)


async def _find_log(url: str) -> FoundLog:
    """Return what a database holds, without changing it.

    Raises:
        StoreError: The log is half copied. The engine would refuse it too, but as a newer format.
    """
    async with contextlib.aclosing(Server(url)) as server:
        log_format, log_id, move_id = await server.execute(("HMGET", f"{PREFIX}:head", "format", "id", MOVE_FIELD))
    if log_format == MOVING_FORMAT.encode():
        raise StoreError(
            f"the move of a store to {server.name} is unfinished\n"
            "let `broker store DIR --move-to REDIS_URL` finish, or run it again"
        )
    return FoundLog(f"{int(log_id):016x}" if log_id and log_id.isdigit() else "", (move_id or b"").decode())


async def wait_for_redis(url: str) -> None:
    """Wait until the Redis server at a URL takes commands, and log each new reason for the wait.

    Raises:
        RedisFails: The wait has timed out, or cannot help, as with a wrong password or an untrusted certificate.
    """
    started = time.monotonic()
    logged = ""
    async with contextlib.aclosing(Server(url)) as server:
        from redis.exceptions import BusyLoadingError  # `Server` has checked that redis-py is installed

        for pause in pauses():
            try:
                await server.execute(("PING",))
            except RedisFails as error:
                reason = str(error)
                timeout = LOADING_TIMEOUT if _is_caused_by(error, BusyLoadingError) else START_TIMEOUT
                if not error.retryable or _is_caused_by(error, ssl.SSLCertVerificationError):
                    raise
                if time.monotonic() - started >= timeout:
                    raise RedisFails(f"{reason}\nwaited {timeout:g} s: start Redis, or correct its URL") from None
                if reason != logged:
                    log.warning("waiting up to %g s for %s", timeout, logged := reason)
                await asyncio.sleep(pause)
            else:
                return


def _is_caused_by(error: BaseException, kind: type[BaseException]) -> bool:
    return any(isinstance(one, kind) for one in causes(error))


def _create_engine(config: HubConfig, node_id: str) -> SqliteStore | RedisStore | None:
    """Create the configured persistent engine, or return None if the hub stores events in memory only."""
    engine = config.store.engine or "sqlite"
    if engine == "memory":
        return None
    if engine == "sqlite":
        return None if config.data is None else _create_sqlite_engine(config.data)
    if config.data is None and config.key is None and config.cluster.secret is None:
        raise ConfigError(
            "a Redis store needs a persistent hub identity: pass --data or --key, or set cluster.secret",
            key="store.engine",
        )
    commit_file = None if config.data is None else ConfirmedCommitFile(config.data)
    return RedisStore(
        engine,
        hub=node_id,
        unsafe=config.store.unsafe,
        replicas=config.store.replicas,
        max_tail_bytes=config.store.waiting_bytes // 4,
        commit_file=commit_file,
    )


def _create_sqlite_engine(directory: Path) -> SqliteStore:
    try:  # some builds of Python lack sqlite3, and the other engines do not need it
        from broker.hub.store.sqlite import FILE, SqliteStore
    except ImportError as error:
        advice = 'install one that has it, or set store.engine to "memory" or a Redis URL'
        raise ConfigError(f"this Python has no working sqlite3 ({error})\n{advice}", key="store.engine") from None
    return SqliteStore(directory / FILE)


async def wait_until_stored(store: TopicStore) -> None:
    """Wait until the store of a stopping hub has committed everything, for at most `FINAL_COMMIT_TIMEOUT`.

    Return immediately if the store is failing or not persistent. Events that still arrive are not gathered.
    """
    store.gathers = False
    if store.persistent and not store.failure:
        done = asyncio.Event()
        store.when_stored(done.set)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(done.wait(), FINAL_COMMIT_TIMEOUT)
