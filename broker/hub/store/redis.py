"""The storage engine on Redis Streams. redis_history.py describes the keys and reads them; this module writes them.

A batch is one Lua script with a commit number. redis_commits.py confirms it, and repeats it after a failover.
hub/replication/ copies events between the hubs' histories.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Set
from typing import Any, Final, TypeVar

import orjson

from broker.hub.store import (
    FORMER_INCARNATION_RECORD,
    INCARNATION_RECORD,
    LogPage,
    PlainPage,
    StoredRun,
    StoreError,
    StoreLost,
    StoreState,
    WriteBatch,
    pack,
)
from broker.hub.store.confirmed_commit import ConfirmedCommitFile
from broker.hub.store.redis_commits import Committer
from broker.hub.store.redis_history import History, encode_slots, log_member
from broker.hub.store.redis_memory import RedisMemory
from broker.hub.store.redis_migration import add_offsets
from broker.hub.store.redis_replicas import Commit
from broker.hub.store.topic_store import LOSS_RECORD
from broker.redis.server import Command, RedisFails, Server, script

__all__ = ["COORDINATOR_KEY", "GROUP_RECORDS", "HUBS_KEY", "LEASE_KEY", "TERM_RECORD", "History", "RedisStore"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")

FORMAT: Final = 2
HUBS_KEY: Final = "broker:hubs"
"""Redis key of the set of NodeIds of all hubs that have written to this Redis."""
LEASE_KEY, COORDINATOR_KEY = "broker:names:lease", "broker:names:dealer"
"""The Redis keys for choosing the one hub of a cluster that runs all consumer groups (the coordinator).

``LEASE_KEY`` is the expiring lock that the coordinator holds. ``COORDINATOR_KEY`` holds the NodeId of the hub whose
stored consumer groups are current.
"""
GROUP_RECORDS: Final = "name"
"""Kind of the stored records that hold consumer groups."""
TERM_RECORD: Final = ("term", "")
"""The (kind, key) of the stored record that holds this hub's token for the Redis lease (an expiring lock) on running
the cluster's consumer groups.

A transaction with a new token contains all consumer group records.
"""
MAX_TAIL_BYTES: Final = 64 << 20
"""Default size limit of the commits that are kept until every Redis replica has them."""
MAX_DELETED_TOPICS: Final = 10_000
"""Maximum number of deleted topics that are remembered, to delete them again if Redis rolls back to when
they existed."""

# A new incarnation id stops any earlier process from writing, also during an upgrade of the format.
_OPEN: Final = f"""#!lua flags=allow-oom
local format, life, commit = unpack(redis.call('HMGET', KEYS[1], 'format', 'life', 'commit'))
if format and format ~= '1' and format ~= '{FORMAT}' then return false end
life = math.max((life or 0) + 1, redis.call('TIME')[1] * 1000)
redis.call('HSET', KEYS[1], 'format', format or {FORMAT}, 'life', life)
return {{life, tonumber(commit or 0), tonumber(format or {FORMAT})}}
"""
_FINISH_UPGRADE: Final = f"""#!lua flags=allow-oom
if redis.call('HGET', KEYS[1], 'life') ~= ARGV[1] then return false end
return redis.call('HSET', KEYS[1], 'format', {FORMAT}, 'offset', ARGV[2])
"""
_WRITE: Final = f"""
local life, commit, offset = unpack(redis.call('HMGET', KEYS[1], 'life', 'commit', 'offset'))
life, commit = tonumber(life or 0), tonumber(commit or 0)
if life > tonumber(ARGV[1]) or commit >= tonumber(ARGV[3]) then return {{'overtaken', commit}} end
if commit < tonumber(ARGV[2]) then return {{'lost', commit}} end
if ARGV[4] ~= '' and redis.call('GET', KEYS[2]) ~= ARGV[4] then return {{'fenced', commit}} end
local own = {{}}
function own.add(runs, index, id, head, member, frames, slots, last, listed)
  if #redis.call('XRANGE', runs, id, '+', 'COUNT', 1) > 0 then return end
  redis.call('XADD', runs, id, 'run', head, 'index', member, 'frames', frames, 'slots', slots)
  redis.call('ZADD', index, 0, member)
  redis.call('ZADD', KEYS[3], last, listed)
end
function own.cut(runs, index, place, topic)
  for entry in function() return redis.call('XRANGE', runs, '-', place, 'COUNT', 1)[1] end do
    redis.call('ZREM', index, entry[2][4] or '')
    redis.call('ZREM', KEYS[3], entry[1]:match('%d*') .. ' ' .. topic)
    redis.call('XDEL', runs, entry[1])
  end
  if redis.call('XLEN', runs) == 0 then redis.call('DEL', runs) end
end
function own.unlist(index, topic)
  for _, member in ipairs(redis.call('ZRANGE', index, 0, -1)) do
    redis.call('ZREM', KEYS[3], member:match('%d*$') .. ' ' .. topic)
  end
end
function own.claim(coordinator, hub, token)
  if redis.call('GET', KEYS[2]) == token then redis.call('SET', coordinator, hub) end
end
if tonumber(ARGV[5]) > tonumber(offset or 0) then offset = ARGV[5] end
local at = 6
while at <= #ARGV do
  local last, step = at + ARGV[at], own[ARGV[at + 1]]
  if step then step(unpack(ARGV, at + 2, last)) else redis.call(unpack(ARGV, at + 1, last)) end
  at = last + 1
end
redis.call('HSET', KEYS[1], 'format', {FORMAT}, 'life', ARGV[1], 'commit', ARGV[3], 'offset', offset or 0)
return {{'done', commit}}
"""
_REWRITE: Final = f"#!lua flags=allow-oom{_WRITE}"


class RedisStore:
    """A `broker.hub.store.StoreEngine` on Redis.

    It refuses a server whose settings could lose confirmed writes, unless ``unsafe`` is true. `Committer`
    describes that argument, ``replicas`` and ``max_tail_bytes``.
    """

    persistent = True

    def __init__(
        self,
        url: str,
        *,
        hub: str,
        unsafe: bool = False,
        replicas: int | None = None,
        max_tail_bytes: int = MAX_TAIL_BYTES,
        commit_file: ConfirmedCommitFile | None = None,
    ) -> None:
        self.url, self._server = url, Server(url)
        self._history, self._commit_file = History(self._server, hub, needs_offsets=True), commit_file
        get_number = "HGET", self._history.key("head"), "commit"
        self._committer = Committer(
            self._server, get_number, unsafe=unsafe, replicas=replicas, max_tail_bytes=max_tail_bytes
        )
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="broker-redis", daemon=True)
        """The thread that runs the Redis client's private event loop, because a storage engine's methods block and that
        client is asynchronous."""
        self._thread.start()
        self._incarnation = self._confirmed = self._attempted = 0
        self._sizes: dict[str, int] = {}
        self._deleted: deque[tuple[int, str]] = deque(maxlen=MAX_DELETED_TOPICS)
        self._rewrite_all = False
        """Whether the next transaction rewrites the hub's whole state, because Redis has lost confirmed commits."""
        self._term = ""
        self.token = ""
        """The token of the Redis lease that makes this hub the consumer group coordinator; empty if it is not. It is
        set from the hub's event loop. Group records made under any other token are not written."""

    def has_seen_replicas(self) -> bool:
        """Return whether Redis has had a replica since the hub started, so that it may fail over."""
        return self._committer.replicas.ever_seen

    @property
    def dropped_commits(self) -> int:
        """The number of commits that the hub could not keep until every replica had them."""
        return self._committer.dropped_commits

    def load(self) -> StoreState:
        try:
            return self._run(self._load())
        except (ValueError, TypeError) as error:
            raise StoreError(
                f"{self._server.name} has a damaged record under {self._history.key('*')} ({error})\n"
                "restore Redis from a backup"
            ) from None

    def write(self, batch: WriteBatch) -> None:
        self._run(self._write(batch))

    def read(self, topic: str, index: int, max_bytes: int) -> list[StoredRun]:
        return self._read(lambda: self._history.read(topic, index, max_bytes))

    def find(self, topic: str, publisher: str, epoch: str, first: int, max_bytes: int) -> list[StoredRun]:
        return self._read(lambda: self._history.find(topic, publisher, epoch, first, max_bytes))

    def oldest(self, topic: str, index: int, count: int) -> list[StoredRun]:
        return self._read(lambda: self._history.read(topic, index, None, count))

    def read_log(self, topics: Set[str], start: int, end: int, max_bytes: int) -> LogPage:
        return self._read(lambda: self._history.read_log(topics, start, end, max_bytes))

    def read_plain(self, topics: Set[str], start: int, end: int, max_bytes: int) -> PlainPage | None:
        return None

    def rows_at(self, indexes: Mapping[str, int], max_bytes: int | None) -> dict[str, StoredRun | None]:
        return self._read(lambda: self._history.rows_at(indexes, max_bytes))

    def rows_from(self, topics: Set[str], offset: int) -> dict[str, StoredRun]:
        return self._read(lambda: self._history.rows_from(topics, offset))

    def next_row(self, offset: int) -> StoredRun | None:
        return self._read(lambda: self._history.next_row(offset))

    def compact(self) -> bool:
        return False

    def free_space(self, reserve: int) -> RedisMemory | None:
        try:
            return RedisMemory.parse(self._run(self._server.execute(("INFO", "memory"))))
        except StoreError:  # INFO may be denied; other commands report an outage
            return None

    def close(self) -> None:
        if not self._loop.is_closed():
            self._run(self._committer.aclose())
            self._run(self._server.aclose())
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    def _read(self, read: Callable[[], Awaitable[T]]) -> T:
        return self._run(self._committer.read(read))

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        try:
            return asyncio.run_coroutine_threadsafe(work, self._loop).result()
        except RedisFails as error:
            raise StoreError(str(error)) from None

    async def _load(self) -> StoreState:
        history = self._history
        await self._server.execute(("PING",))
        await self._committer.check_server()
        if (opened := await self._committer.execute(script(_OPEN, [history.key("head")]))) is None:
            raise StoreError(
                f"{self._server.name} has this hub's topics in a newer format: run the version that wrote it"
            )
        self._incarnation, self._confirmed, found_format = opened
        if found_format < FORMAT:
            head = await add_offsets(self._server, History(self._server, history.hub))
            if (
                await self._committer.execute(script(_FINISH_UPGRADE, [history.key("head")], self._incarnation, head))
                is None
            ):
                raise self._overtaken()
        recorded = self._commit_file.read() if self._commit_file else 0
        self._attempted = max(self._confirmed, recorded or 0)
        if recorded is None or recorded > self._confirmed:
            await self._record_rollback()
        records = await history.records("records") | await history.records("names")
        state = StoreState(await history.topics(), {}, records, await history.head())
        state.sequences.update(await history.sequences(list(state.topics)))
        self._sizes = {name: topic.size for name, topic in state.topics.items()}
        return state

    async def _record_rollback(self) -> None:
        """Record that Redis has lost confirmed commits, and continue as after a restore from a backup.

        The counters from which subscribers and consumer groups resume have gone back too, so values issued since the
        lost commits will be issued again.
        """
        log.error(
            "%s has lost confirmed writes: consumer groups and earlier history report `unknown`", self._server.name
        )
        seconds, micro = map(int, await self._server.execute(("TIME",)))
        loss = max(seconds + micro / 1e6, await self._history.last_loss() + 0.001)
        await self._committer.execute(_put(self._history.key("names"), (GROUP_RECORDS, ""), None))
        batch = WriteBatch(records={LOSS_RECORD: orjson.dumps(loss), INCARNATION_RECORD: None})
        if incarnation := await self._history.record(INCARNATION_RECORD):
            batch.records[FORMER_INCARNATION_RECORD] = incarnation
        await self._write(batch)

    async def _write(self, batch: WriteBatch) -> None:
        self._attempted += 1
        deleted = set(batch.deleted)
        if self._rewrite_all:
            deleted |= (await self._history.topics()).keys() - batch.topics.keys()
            deleted |= {topic for commit, topic in self._deleted if commit > self._confirmed}
        term = orjson.loads(batch.records.get(TERM_RECORD) or b"null") or self._term
        writes_groups = term == self.token and any(
            key[0] == GROUP_RECORDS or key == TERM_RECORD for key in batch.records
        )
        steps = [*self._steps(batch, deleted), *(self._group_steps(batch, term) if writes_groups else ())]

        # A full Redis must still accept a batch that adds no bytes, or nothing could ever be deleted.
        before = sum(self._sizes.get(name, 0) for name in {*deleted, *batch.topics})
        flags = "" if sum(topic.size for topic in batch.topics.values()) > before else " flags=allow-oom"
        numbers = self._incarnation, self._confirmed, self._attempted
        words = [word for step in steps for word in (len(step), *step)]
        keys = [self._history.key("head"), LEASE_KEY, self._history.key("log")]
        command = script(f"#!lua{flags}{_WRITE}", keys, *numbers, term if writes_groups else "", batch.head, *words)
        # A repetition is not fenced, because the lease may expire during a failover. Its group records were confirmed
        # under the lease and lie in this hub's own keys; only the step "claim" affects other hubs, and checks itself.
        repetition = script(_REWRITE, keys, *numbers, "", batch.head, *words)
        match await self._committer.commit(command, Commit(self._attempted, self._confirmed, repetition)):
            case [b"overtaken", _]:
                raise self._overtaken()
            case [b"fenced", _]:
                raise StoreError("this hub's lease as the consumer group coordinator has expired")
            case [b"lost", commit]:
                self._confirmed, self._rewrite_all = commit, True
                raise StoreLost(f"{self._server.name} has lost {'some' if commit else 'all'} of its confirmed writes")
        if self._commit_file:
            self._commit_file.write(self._attempted)
        self._confirmed, self._rewrite_all, self._term = self._attempted, False, term
        for topic in deleted:
            self._deleted.append((self._attempted, topic))
            self._sizes.pop(topic, None)
        self._sizes.update((name, topic.size) for name, topic in batch.topics.items())

    def _overtaken(self) -> StoreError:
        return StoreError(f"a newer hub with the same identity writes to {self._server.name}: stop one of them")

    def _steps(self, batch: WriteBatch, deleted: set[str]) -> Iterator[Command]:
        key, keys = self._history.key, self._history.keys
        yield "SADD", HUBS_KEY, self._history.hub
        if self._rewrite_all:
            yield "DEL", key("records")
        for topic in deleted:
            yield from (
                ("unlist", key("index", topic), topic),
                ("UNLINK", *keys(topic)),
                ("HDEL", key("topics"), topic),
            )
            yield from (("ZREM", key(name), topic) for name in ("changed", "newest", "removed", "created"))
        for topic, index in batch.cuts.items():
            yield "cut", *keys(topic)[:2], index, topic
        for topic, row in batch.topics.items():
            yield "HSET", key("topics"), topic, orjson.dumps(row[:6])
            yield "ZADD", key("changed"), self._attempted, topic
            yield "ZADD", key("newest"), row.last_offset, topic
            if topic in deleted or topic not in self._sizes or self._rewrite_all:
                yield "ZADD", key("created"), row.created_offset, topic
            if row.removed_offset >= 0:
                yield "ZADD", key("removed"), row.removed_offset, topic
        for run in batch.runs:
            member = b"%b%020d %d" % (orjson.dumps([run.publisher, run.epoch]), run.last, run.end)
            entry = f"{run.end}-0", orjson.dumps(run[1:10]), member, pack(run), encode_slots(run)
            yield "add", *keys(run.topic)[:2], *entry, run.offsets[-1], log_member(run)
        for (topic, publisher, epoch), one in batch.sequences.items():
            yield _put(key("sequences", topic), (publisher, epoch), one and orjson.dumps(list(one)))
        for pair, value in batch.records.items():
            if pair[0] != GROUP_RECORDS and pair != TERM_RECORD:
                yield _put(key("records"), pair, value)

    def _group_steps(self, batch: WriteBatch, term: str) -> Iterator[Command]:
        names = self._history.key("names")
        if TERM_RECORD in batch.records:
            yield from (("DEL", names), ("claim", COORDINATOR_KEY, self._history.hub, term))
        yield from (_put(names, pair, value) for pair, value in batch.records.items() if pair[0] == GROUP_RECORDS)


def _put(key: str, pair: tuple[str, str], value: bytes | None) -> Command:
    return ("HDEL", key, orjson.dumps(pair)) if value is None else ("HSET", key, orjson.dumps(pair), value)
