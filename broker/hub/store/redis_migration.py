"""Makes the shared log from the histories of earlier releases, in which each hub had its own under ``broker:hub:ID:``.

The history of the last group coordinator becomes the log, with its indexes, watermarks and groups. One script does that
by renaming its keys, and makes earlier releases refuse the database; until then they can still use it. Then the events
that only other hubs had are appended, and their histories deleted. An interrupted migration goes on at the next start.

First the runs of format 1 get their offsets. That only adds keys which format 1 ignores, so whatever interrupts it, the
history stays usable by the release that wrote it.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import logging
import secrets
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from typing import Any, Final

import orjson

from broker.hub.store import (
    BLOCK_OFFSETS,
    FORMER_INCARNATION_RECORD,
    INCARNATION_RECORD,
    SequenceRow,
    StoredRun,
    StoreError,
    TopicRow,
)
from broker.hub.store.blocks import assign_offsets
from broker.hub.store.early import EARLY_RECORDS
from broker.hub.store.log_history import ACCEPTED_LOSS, TOMBSTONE_RECORDS, Tombstone
from broker.hub.store.redis_encoding import encode_era, encode_topic, flatten
from broker.hub.store.redis_history import MAX_RUNS, History, log_member
from broker.hub.store.redis_scripts import FORMAT, LEASE_KEY, PREFIX
from broker.hub.store.shared_log import MIGRATED_RECORD, Era, LogChange
from broker.hub.store.timeline import JUMPS_RECORD, Corrections
from broker.hub.store.topic_store import LOSS_RECORD
from broker.protocol.codec import decode
from broker.protocol.presence.records import Status
from broker.protocol.topics.retention import ttl_of
from broker.protocol.wire import PRESENCE_PREFIX
from broker.redis import lease
from broker.redis.server import Command, RedisFails, Server, script

__all__ = ["Migration", "move_id_of"]

log = logging.getLogger("broker.hub")

HUBS_KEY: Final = "broker:hubs"
"""In earlier releases, the set of the hubs that have a history. As a string, it makes their first commit fail."""
SHARED_LOG_NOTICE: Final = "This database has a shared log, which needs iroh-broker 0.3 or later."
MOVING_FORMAT: Final = "moving"
"""The format of a log into which hub/move/ is copying a SQLite store. Hubs refuse every format but their own."""
MOVE_FIELD: Final = "move"
"""The field with the id of such a move, in the log's head and in the file's `FORMER_INCARNATION_RECORD`."""
COORDINATOR_KEY: Final = "broker:names:dealer"
"""In earlier releases, the NodeId of the hub whose consumer groups are current."""
REMAINING_KEY = f"{PREFIX}:migrating"
LOCK_KEY = f"{PREFIX}:migration"
WATERMARK_MARGIN: Final = 2**32
"""More watermarks than a hub can have issued without storing them."""
MAX_BATCH_BYTES: Final = 1_048_576
QUIET_POLLS: Final = 3
"""How many polls in a row must find the lease free. A running hub of an earlier release would have taken it by then."""
OWN_KINDS: Final = ("copied", "checked", "uncopied", "finished", "ended", "presence", EARLY_RECORDS)
"""The kinds of records that the shared log has no use for, or has in another form."""

_BEGIN: Final = f"""#!lua flags=allow-oom
redis.call('SETNX', '{HUBS_KEY}', '{SHARED_LOG_NOTICE}')
return redis.call('TYPE', '{HUBS_KEY}').ok == 'set' or redis.call('EXISTS', '{REMAINING_KEY}') == 1
"""
_ADOPT: Final = f"""#!lua flags=allow-oom
{lease.FENCE}
if redis.call('EXISTS', '{LEASE_KEY}') == 1 then return false end
local at = 2
while at <= #ARGV do
  local last = at + ARGV[at]
  if ARGV[at + 1] ~= 'RENAME' or redis.call('EXISTS', ARGV[at + 2]) == 1 then redis.call(unpack(ARGV, at + 1, last)) end
  at = last + 1
end
return true
"""

Key = tuple[str, str]
Records = dict[Key, Any]
MAX_BUFFERED_RUNS: Final = 100_000
"""Number of runs whose headers are held in memory, over all topics, while the topics are merged."""
RUNS_PER_COMMAND: Final = 1_000


def move_id_of(records: Mapping[Key, bytes]) -> str:
    """Return the id of the move that has marked a SQLite store, unless a hub has used it since, or an empty string."""
    if INCARNATION_RECORD in records:
        return ""
    try:
        return str(orjson.loads(records.get(FORMER_INCARNATION_RECORD, b"{}")).get(MOVE_FIELD, ""))
    except orjson.JSONDecodeError:  # such damage must not prevent a check or a backup
        return ""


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
    newest = dict(removed)
    members = dict[str, int]()
    head = BLOCK_OFFSETS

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


class Migration:
    """The migration of one Redis database, by the hub ``hub`` or by another that starts at the same time.

    Args:
        recorded: The number of the last commit that Redis confirmed to this hub, according to its data directory.
        commit: Makes a change to the shared log.
    """

    def __init__(
        self, server: Server, hub: str, recorded: int | None, commit: Callable[[LogChange], Awaitable[object]]
    ) -> None:
        self._server = server
        self._hub = hub
        self._recorded = recorded
        self._commit = commit
        self._log = History(server, PREFIX)
        self._lock = lease.Lease(server, LOCK_KEY, secrets.token_hex(8))

    async def run(self) -> bool:
        """Return once the database has nothing but a shared log: whether this hub's history lacked confirmed commits.

        Raises:
            StoreError: A hub of an earlier release is running, or Redis is full.
        """
        is_behind = False
        while await self._server.execute(script(_BEGIN, [])):
            if not await self._lock.acquire():
                await self._lock.wait_poll_interval()
                continue
            holding = asyncio.create_task(self._lock.hold())
            try:
                if await self._server.execute(("TYPE", HUBS_KEY)) == b"set":
                    is_behind |= await self._adopt()
                for hub in sorted(await self._server.execute(("SMEMBERS", REMAINING_KEY))):
                    await self._merge(hub.decode())
            finally:
                holding.cancel()
                await asyncio.wait([holding])
                await self._lock.release()
        return is_behind

    def _history(self, hub: str) -> History:
        return History(self._server, f"broker:hub:{hub}")

    async def _records(self, history: History, table: str = "records") -> Records:
        return {key: orjson.loads(value) for key, value in (await history.records(table)).items()}

    # The coordinator's history.

    async def _wait_for_earlier_hubs(self, needed: int) -> None:
        quiet = 0
        holder = None
        for _ in range(lease.POLLS_PER_TERM + needed + 2):
            quiet = 0 if (holder := await self._server.execute(("GET", LEASE_KEY))) else quiet + 1
            if quiet == needed:
                return
            await self._lock.wait_poll_interval()
        which = f" ({holder[:10].decode()})" if holder else ""
        raise StoreError(
            f"a hub of an earlier release{which} is running on {self._server.name}, whose data must be upgraded\n"
            "stop all its hubs, and then start the upgraded ones; "
            "see docs/operate/upgrading.md#a-redis-store-before-030"
        )

    async def _adopt(self) -> bool:
        execute = self._server.execute
        hubs = sorted(hub.decode() for hub in await execute(("SMEMBERS", HUBS_KEY)))
        await self._wait_for_earlier_hubs(1 if hubs == [self._hub] else QUIET_POLLS)
        heads = {hub: await execute(("HMGET", self._history(hub).key("head"), "format", "commit")) for hub in hubs}
        if any(found not in (None, b"1", b"2") for found, _ in heads.values()):
            raise StoreError(f"{self._server.name} has topics in a newer format: run the version that wrote it")
        existing = [hub for hub in hubs if heads[hub][0]]
        log.warning("merging the histories of %d hub(s) in %s into one log", len(existing), self._server.name)
        coordinator = (await execute(("GET", COORDINATOR_KEY)) or b"").decode()
        base = next((hub for hub in (coordinator, self._hub, *existing) if hub in existing), None)
        commands: list[Command] = [("DEL", HUBS_KEY, COORDINATOR_KEY)]
        if base is not None and not await execute(("EXISTS", self._log.key("head"))):
            lives = [(await self._records(self._history(hub))).get(INCARNATION_RECORD) for hub in existing]
            commands += await self._as_log(self._history(base), heads[base][0], [one["life"] for one in lives if one])
        for hub in existing:
            commands += [("HSET", self._history(hub).key("head"), "format", FORMAT, "life", 2**53)]
            commands += [("SADD", REMAINING_KEY, hub)]
        if not await execute(script(_ADOPT, [LOCK_KEY], self._lock.token, *flatten(commands))):
            return False  # the caller tries again
        return self._hub in heads and (self._recorded or 0) > int(heads[self._hub][1] or 0)

    async def _as_log(self, old: History, found_format: bytes, lives: list[str]) -> list[Command]:
        """Return the commands that make a history the shared log."""
        key = self._log.key
        records = await self._records(old)
        if found_format == b"1":
            offset = await add_offsets(self._server, old, _corrections(records))
        else:
            offset = int(await self._server.execute(("HGET", old.key("head"), "offset")))
        topics = await old.topics()
        newest, removed, created = [dict(await old.scores(name)) for name in ("newest", "removed", "created")]
        life = records.get(INCARNATION_RECORD) or {"life": secrets.token_hex(8), "number": 0, "eras": [(None, 0)]}
        watermarks = (one.watermark for one in (await old.sequences(list(topics))).values())
        version = max(life["number"], *watermarks, 0) + WATERMARK_MARGIN
        state = records.get(("log", "state"), {})
        head = {"format": FORMAT, "version": version, "offset": offset, "era": life["life"]}
        head |= {"forgot": life.get("forgot", version if topics else -1), "floor": state.get("floor", 0)}
        head |= {"numbering": state["numbering"]} if state else {}
        commands: list[Command] = [("HSET", key("head"), *one) for one in head.items()]
        commands += [("RPUSH", key("eras"), encode_era(Era(life["life"], 0, 0, life["eras"][-1][0])))]
        commands += [("RENAME", old.key("log"), key("log")), ("DEL", old.key("topics"))]
        for name, row in topics.items():
            offsets = newest.get(name.encode(), 0), removed.get(name.encode(), -1), created.get(name.encode(), 0)
            commands.append(("HSET", key("topics"), name, encode_topic(TopicRow(*row[:6], *offsets), version - 1)))
            commands += (("RENAME", *pair) for pair in zip(old.keys(name), self._log.keys(name), strict=True))
        kept = {pair: value for pair, value in records.items() if pair[0] not in OWN_KINDS}
        kept |= await self._records(old, "names") | _tombstones(records, offset) | {MIGRATED_RECORD: lives}
        for pair, value in kept.items():
            commands.append(("HSET", key("records"), orjson.dumps(pair), orjson.dumps(value)))
            if pair[0] == TOMBSTONE_RECORDS:
                commands.append(("ZADD", key("tombstones"), 0, orjson.dumps(pair)))
        return commands

    # What else the hubs had.

    async def _merge(self, hub: str) -> None:
        """Append the events of a history that the log lacks, and delete the history."""
        old = self._history(hub)
        change = LogChange()
        size = 0
        topics = await old.topics()
        records = await self._records(old)
        known = await self._records(self._log)
        runs: list[StoredRun] = []
        async for run in self._lacking(old, topics, records, change.missed):
            runs.append(run._replace(offsets=range(size, size + run.events)))
            if (size := size + run.size) >= MAX_BATCH_BYTES:
                await self._commit(LogChange(assign_offsets(runs, 0)[0], time.time()))
                runs = []
                size = 0
        change.runs, change.at = assign_offsets(runs, 0)[0] if runs else [], time.time()
        for pair in (LOSS_RECORD, ACCEPTED_LOSS):
            if records.get(pair, 0) > known.get(pair, 0):
                change.records[pair] = orjson.dumps(records[pair])
        change.is_loss = LOSS_RECORD in change.records
        for (kind, node_id), announcement in records.items():
            if kind == "presence" and (pair := ("cluster_presence", node_id)) not in known:
                change.records[pair] = orjson.dumps([0, hub, int(Status.DISCONNECTED), time.time(), *announcement])
        await self._commit(change)
        tables = "topics", "records", "names", "changed", "log", "newest", "removed", "created"
        keys = [*(key for name in topics for key in old.keys(name)), *map(old.key, tables)]
        deletions = [("UNLINK", *keys[at : at + MAX_RUNS]) for at in range(0, len(keys), MAX_RUNS)]
        await self._server.execute_all([("MULTI",), *deletions, ("SREM", REMAINING_KEY, hub), ("EXEC",)])

    async def _lacking(
        self, old: History, topics: Mapping[str, TopicRow], records: Records, missed: set[str]
    ) -> AsyncIterator[StoredRun]:
        """Yield the events of a history that the log lacks. Add to ``missed`` the topics that then still lack some."""
        rows = await self._log.topics()
        corrections = _corrections(records)
        names = [name for name in topics if not (name.startswith(PRESENCE_PREFIX) and name in rows)]
        theirs = await old.sequences(names)
        newest = {key: one.newest for key, one in (await self._log.sequences(names)).items()}
        ahead = {key[0] for key, one in theirs.items() if one.newest > newest.get(key, 0)}
        async for head in by_time(old, [one for one in names if one in ahead or topics[one].forgot >= 0], corrections):
            key = head.topic, head.publisher, head.epoch
            if head.end <= topics[head.topic].first or head.last <= newest.get(key, 0):
                continue
            if key in newest or not await self._may_have_had(rows.get(head.topic), head):
                first = newest.get(key, theirs.get(key, SequenceRow(head.first, 0, 0, 0, 0)).first - 1) + 1
                found = [one for one in await old.read(head.topic, head.start, 1, 1) if one.frames]
                if not found or head.first > first:
                    missed.add(head.topic)
                for run in found:
                    yield run._replace(expires=run.expires and run.expires + corrections.seconds(run.watermark))
            newest[key] = head.last
        for key, one in theirs.items():
            is_forgotten = key not in newest and key[0] in rows and rows[key[0]].forgot >= 0
            if one.newest > newest.get(key, one.first - 1) and not is_forgotten:
                missed.add(key[0])
        for run in _early_events(records):
            yield run

    async def _may_have_had(self, row: TopicRow | None, run: StoredRun) -> bool:
        """Return whether the log has had a run whose sequence it has forgotten: it is stored, or older than all."""
        if row is None or row.forgot < 0:
            return False
        if await self._log.find(run.topic, run.publisher, run.epoch, run.last, None):
            return True
        return bool(row.first) and any(run.at <= one.at for one in await self._log.read(run.topic, 0, None, 1))


def _corrections(records: Records) -> Corrections:
    return Corrections(records.get(JUMPS_RECORD, []), time.time())


def _tombstones(records: Records, offset: int) -> Records:
    """Return the tombstones of a history's deleted topics. In format 1, nobody counted their events."""
    found = {name: Tombstone(*one) for (kind, name), one in records.items() if kind == TOMBSTONE_RECORDS}
    for (kind, name), watermark in records.items():
        if kind == "ended":
            found[name] = found.get(name, Tombstone(gap=offset))._replace(watermark=watermark)
    return {(TOMBSTONE_RECORDS, name): list(one) for name, one in found.items()}


def _early_events(records: Records) -> Iterator[StoredRun]:
    """Yield the acknowledged events that a hub stored apart, because they waited for earlier ones (early.py)."""
    for topic, publisher, epoch, seq, text, at in sorted(
        one for key, one in records.items() if key[0] == EARLY_RECORDS
    ):
        ttl = ttl_of(decode(frame := text.encode()).meta or {})
        yield StoredRun(
            topic, 0, publisher, epoch, seq, 1, len(frame), 0, at, 0.0 if ttl is None else at + ttl, [frame]
        )
