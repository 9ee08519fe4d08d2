"""Gives offsets to the runs of a history of format 1, from which redis_migration.py makes the shared log.

This only adds keys that format 1 ignores. So whatever interrupts it, the history stays usable by the release that wrote
it, and the next start begins again.
"""

from __future__ import annotations

import contextlib
import heapq
from collections import deque
from collections.abc import AsyncIterator
from typing import Final

from broker.hub.store import BLOCK_OFFSETS, StoredRun, StoreError, TopicRow
from broker.hub.store.redis_history import MAX_RUNS, History, log_member
from broker.hub.store.timeline import Corrections
from broker.redis.server import RedisFails, Server

__all__ = ["add_offsets", "by_time"]

MAX_BUFFERED_RUNS: Final = 100_000
"""Number of runs whose headers are held in memory, over all topics, while the topics are merged."""
RUNS_PER_COMMAND: Final = 1_000


async def add_offsets(server: Server, history: History, corrections: Corrections) -> int:
    """Write a history's sorted sets ``log``, ``newest`` and ``removed``, and return the offset at which its log ends.

    Raises:
        StoreError: Redis failed, for example for lack of memory.
    """
    added = [history.key(name) for name in ("log", "newest", "removed")]
    await server.execute(("UNLINK", *added))
    topics = await history.topics()
    try:
        return await _write_offsets(server, history, topics, corrections)
    except RedisFails as error:
        with contextlib.suppress(RedisFails):
            await server.execute(("UNLINK", *added))
        raise StoreError(
            f"{error}\nthe upgrade needs about 150 bytes of memory for each stored batch of events; "
            "the data is unchanged, and the previous release can still use it"
        ) from None


async def _write_offsets(
    server: Server, history: History, topics: dict[str, TopicRow], corrections: Corrections
) -> int:
    # Block 0 stays empty. Its first offset stands for all the events that were removed in format 1.
    removed = {name: 0 for name, row in topics.items() if row.first}
    newest, members, head = dict(removed), dict[str, int](), BLOCK_OFFSETS

    async def add(name: str, scores: dict[str, int]) -> None:
        words = [word for member, offset in scores.items() for word in (offset, member)]
        for at in range(0, len(words), 2 * RUNS_PER_COMMAND):
            await server.execute(("ZADD", history.key(name), *words[at : at + 2 * RUNS_PER_COMMAND]))

    async for run in by_time(history, list(topics), corrections):
        newest[run.topic] = members[log_member(run)] = head + run.events - 1
        if (hidden := min(topics[run.topic].first, run.end) - run.start) > 0:
            removed[run.topic] = head + hidden - 1
        head += BLOCK_OFFSETS
        if len(members) == RUNS_PER_COMMAND:
            await add("log", members)
            members.clear()
    await add("log", members)
    await add("newest", newest)
    await add("removed", removed)
    return head


async def by_time(history: History, topics: list[str], corrections: Corrections) -> AsyncIterator[StoredRun]:
    """Yield the headers of all runs by the time of their commit, and those of one topic in that topic's order."""
    count = min(MAX_RUNS, max(1, MAX_BUFFERED_RUNS // max(1, len(topics))))
    heap: list[tuple[float, str, deque[StoredRun]]] = []

    def push(runs: deque[StoredRun]) -> None:
        if runs:
            heapq.heappush(heap, (runs[0].at + corrections.seconds(runs[0].watermark), runs[0].topic, runs))

    for topic in topics:
        push(deque(await history.read(topic, 0, None, count)))
    while heap:
        _, topic, runs = heapq.heappop(heap)
        yield (run := runs.popleft())
        push(runs or deque(await history.read(topic, run.end, None, count)))
