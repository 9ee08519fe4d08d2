"""Runs a move: checks Redis, copies the store, marks the old file, and commits the copy."""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Callable
from contextlib import aclosing
from pathlib import Path
from random import SystemRandom
from typing import Final, NamedTuple

from broker.config import StoreConfig
from broker.hub.move.conversion import Conversion
from broker.hub.move.source import Source, open_source
from broker.hub.move.target import Progress, Target
from broker.hub.store import StoreError
from broker.hub.store.opening import wait_for_redis
from broker.hub.store.redis_memory import TOPIC_OVERHEAD, USABLE_SHARE
from broker.redis.server import RedisFails, Server

__all__ = ["Moved", "OnProgress", "move_store"]

ALLOCATION_FACTOR: Final = 1.25
"""Redis's allocator rounds a size up by as much as a quarter."""
ROW_OVERHEAD: Final = 700
"""Approximate bytes that Redis needs for a row beyond its events. With events of 316 bytes, 640 were measured."""
ENTRY_OVERHEAD: Final = 256
"""Approximate bytes that Redis needs for a sequence, or for a record without its value."""
HEADROOM: Final = 2
"""The advised memory as a multiple of the needed. With less, the newest files may exceed their half of a full store."""

OnProgress = Callable[[int, int], None]
"""Takes the number of events that are copied, and the number of all."""


class Moved(NamedTuple):
    """The result of a move: the events that were copied, those that were unreadable, and its `Conversion.loss`."""

    events: int
    damaged: int
    loss: str
    is_cramped: bool = False
    """Whether Redis has less than the advised `HEADROOM`."""


async def move_store(directory: Path, url: str, config: StoreConfig, on_progress: OnProgress) -> Moved | None:
    """Move the store of a claimed data directory to Redis, or return None if it has been moved there already.

    Raises:
        StoreError: The store cannot be read or marked, or Redis is in use, unsafe, too small or fails.
        RedisFails: Redis cannot be reached.
    """
    await wait_for_redis(url)
    async with aclosing(Server(url)) as server:
        with open_source(directory) as source:
            target = Target(server, config)
            if await target.has_committed(source.move_id):
                return None
            log = _convert(source)
            await _begin_or_resume(source, log, target)
            try:
                if not target.progress.is_whole:
                    await _copy(source, log, target, on_progress)
                full_share = await _check_room(target, 0)  # the first check had only an estimate
                # In the other order, a kill would leave two stores that both claim the whole history.
                source.mark(target.progress.id)
                await target.commit()
            except (StoreError, RedisFails) as error:
                raise StoreError(f"{error}\nthe move is unfinished: run the command again") from None
            copied = target.progress.events
            return Moved(copied, _count_events(log) - copied, target.progress.loss, HEADROOM * full_share > 1)


def _convert(source: Source) -> Conversion:
    try:
        return Conversion(
            source.state,
            source.hub,
            had_other_hubs=source.had_other_hubs,
            was_moved=bool(source.move_id),
            now=time.time(),
            rng=SystemRandom(),
        )
    except (ValueError, TypeError, LookupError) as error:
        raise StoreError(f"{source.path} has a damaged record ({error})\nrestore a backup, and move that") from None


async def _begin_or_resume(source: Source, log: Conversion, target: Target) -> None:
    await target.open()
    found = target.progress
    fresh = Progress(secrets.token_hex(8), source.digest(), repr(source.hub), log.loss)
    # The move's own mark is no change.
    is_marked = found.is_whole and found.id == source.move_id
    is_same_store = found.store == fresh.store and found.loss == fresh.loss
    if found.hub == fresh.hub and (is_marked or is_same_store):
        return
    await target.discard()
    await _check_room(target, _estimate_bytes(source))
    await target.begin(fresh)


async def _copy(source: Source, log: Conversion, target: Target, on_progress: OnProgress) -> None:
    total = _count_events(log)
    on_progress(target.progress.events, total)
    for runs, end in source.pages(target.progress.offset):
        await target.add_runs(runs, end, log)
        on_progress(target.progress.events, total)
    if target.progress.offset < log.state.head:
        await target.add_runs(log.early_runs, log.state.head, log)
    await target.add_state(log, source.store.forgotten_sequences())


def _count_events(log: Conversion) -> int:
    return sum(row.next - row.first for row in log.state.topics.values())


def _estimate_bytes(source: Source) -> float:
    """Return about how much memory Redis needs for a store, and rather too much."""
    state = source.state
    content = sum(row.size for row in state.topics.values()) + sum(map(len, state.records.values()))
    entries = source.store.count_rows("sequence") + len(state.records) + len(state.topics)
    streams = sum(row.first < row.next for row in state.topics.values())
    overhead = source.store.count_rows("run") * ROW_OVERHEAD + streams * TOPIC_OVERHEAD + entries * ENTRY_OVERHEAD
    return content * ALLOCATION_FACTOR + overhead


async def _check_room(target: Target, added: float) -> float:
    """Return the share of Redis's usable memory that is full with that many more bytes.

    Raises:
        StoreError: Redis would be so full that the hubs delete events.
    """
    memory = await target.memory()
    needed = (memory.used + added) / USABLE_SHARE
    if needed > memory.limit:
        raise StoreError(
            f"the store does not fit: {target.name} may use {memory.limit // 10**6:.0f} MB, "
            f"and needs about {math.ceil(needed / 10**6)} MB for what is stored now\n"
            f"raise its maxmemory or its machine's memory to {math.ceil(HEADROOM * needed / 10**6)} MB or more, "
            "because hubs delete events and files from a full Redis; "
            "or first shrink the store by retention or `broker purge`"
        )
    return needed / memory.limit
