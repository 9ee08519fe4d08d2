"""The storage engine on Redis Streams. Each hub writes its own topic order, in keys under ``broker:hub:NODEID:``.

head               the format, the incarnation id of the process that may write, and the number of its last commit
topics, records    hashes of JSON values
names              the records of consumer groups, which only the holder of the coordinator lease may write
changed            each topic's last commit, for other hubs
runs:TOPIC         a stream of runs; an entry's id is the topic index after its run
index:TOPIC        the topic's runs by sequence and last sequence number
sequences:TOPIC    a hash of JSON values

A batch is one Lua script. It is confirmed once the same connection has shown that Redis syncs before it answers, and
the replicas have the batch. hub/replication/ copies events between the hubs' histories.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Coroutine, Iterable, Iterator
from typing import Any, Final, TypeVar

import orjson

from broker.hub.store import (
    INCARNATION_RECORD,
    SequenceRow,
    StoredRun,
    StoreError,
    StoreLost,
    StoreState,
    TopicRow,
    WriteBatch,
    pack,
    unpack,
)
from broker.hub.store.confirmed_commit import ConfirmedCommitFile
from broker.hub.store.timeline import JUMPS_RECORD, Corrections
from broker.hub.store.topic_store import LOSS_RECORD
from broker.redis.server import Command, RedisFails, Server, script

__all__ = ["COORDINATOR_KEY", "GROUP_RECORDS", "HUBS_KEY", "LEASE_KEY", "TERM_RECORD", "History", "RedisStore"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")

FORMAT: Final = 1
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
REPLICATION_TIMEOUT: Final = 5.0
"""Seconds that a commit waits for the Redis replicas to confirm it."""
MAX_DELETED_TOPICS: Final = 10_000
"""Maximum number of deleted topics that are remembered, to delete them again if Redis rolls back to when
they existed."""
MAX_RUNS: Final = 256
"""Maximum number of stream entries, each a group of consecutive events, that one read from Redis returns. Redis serves
no other client during the read."""

_OPEN: Final = f"""#!lua flags=allow-oom
local format, life, commit = unpack(redis.call('HMGET', KEYS[1], 'format', 'life', 'commit'))
if format and format ~= '{FORMAT}' then return false end
life = math.max((life or 0) + 1, redis.call('TIME')[1] * 1000)
redis.call('HSET', KEYS[1], 'format', {FORMAT}, 'life', life)
return {{life, tonumber(commit or 0)}}
"""
_WRITE: Final = f"""
local life, commit = unpack(redis.call('HMGET', KEYS[1], 'life', 'commit'))
life, commit = tonumber(life or 0), tonumber(commit or 0)
if life > tonumber(ARGV[1]) or commit >= tonumber(ARGV[3]) then return {{'overtaken', commit}} end
if commit < tonumber(ARGV[2]) then return {{'lost', commit}} end
if ARGV[4] ~= '' and redis.call('GET', KEYS[2]) ~= ARGV[4] then return {{'fenced', commit}} end
local own = {{}}
function own.add(runs, index, id, head, member, frames)
  if #redis.call('XRANGE', runs, id, '+', 'COUNT', 1) > 0 then return end
  redis.call('XADD', runs, id, 'run', head, 'index', member, 'frames', frames)
  redis.call('ZADD', index, 0, member)
end
function own.cut(runs, index, place)
  repeat
    local entry = redis.call('XRANGE', runs, '-', place, 'COUNT', 1)[1]
    if entry then redis.call('ZREM', index, entry[2][4] or ''); redis.call('XDEL', runs, entry[1]) end
  until not entry
  if redis.call('XLEN', runs) == 0 then redis.call('DEL', runs) end
end
local at = 5
while at <= #ARGV do
  local last, step = at + ARGV[at], own[ARGV[at + 1]]
  if step then step(unpack(ARGV, at + 2, last)) else redis.call(unpack(ARGV, at + 1, last)) end
  at = last + 1
end
redis.call('HSET', KEYS[1], 'format', {FORMAT}, 'life', ARGV[1], 'commit', ARGV[3])
return {{'done', commit}}
"""
# Reads runs along the stream or, if a sequence is given, along the index. Without a byte limit it returns only headers.
# Any entry may be damaged or missing from the stream. Returns where to continue, and each entry's id, header and
# frames.
_RUNS: Final = """#!lua flags=no-writes
local found, from, sequence, bytes = {}, ARGV[1], ARGV[2], tonumber(ARGV[3])
repeat
  local entry, at
  if sequence == '' then
    entry = redis.call('XRANGE', KEYS[1], from, '+', 'COUNT', 1)[1]
    at = entry and entry[1]
  else
    at = redis.call('ZRANGE', KEYS[2], from, '(' .. sequence .. '~', 'BYLEX', 'LIMIT', 0, 1)[1]
    local id = at and at:match('%d+$')
    entry = id and redis.pcall('XRANGE', KEYS[1], id, id)[1]
  end
  if not at then break end
  local id, fields = unpack(entry or {'', {}})
  local head, frames = fields[2] or '', bytes and fields[6] or ''
  found[#found + 1], from = {id, head, frames}, '(' .. at
  if bytes then
    local decoded, rest = pcall(function() return bytes - cjson.decode(head)[6] end)
    bytes = decoded and rest or bytes - #frames
  end
until #found >= tonumber(ARGV[4]) or (bytes and bytes <= 0)
return {from, found}
"""
_HEAD_TYPES: Final = (int, str, str, int, int, int, int, int | float, int | float)
_SNAPSHOT: Final = "return {redis.call('HGET', KEYS[1], ARGV[1]), redis.call('HGETALL', KEYS[2])}"
_UNSAFE_HINT: Final = "`store.unsafe = true` accepts that acknowledged events may be lost"
_SAFE_SETTINGS: Final = {
    "appendonly": "yes",
    "appendfsync": "always",
    "no-appendfsync-on-rewrite": "no",
    "maxmemory-policy": "noeviction",
}


class History:
    """Reads what one hub has stored in Redis, on behalf of that hub or any other. A Redis failure raises RedisFails."""

    def __init__(self, server: Server, hub: str) -> None:
        self._server, self.hub = server, hub

    def key(self, *words: str) -> str:
        return ":".join(("broker:hub", self.hub, *words))

    def keys(self, topic: str) -> list[str]:
        return [self.key(kind, topic) for kind in ("runs", "index", "sequences")]

    async def topics(self) -> dict[str, TopicRow]:
        return {name.decode(): _topic(row) for name, row in await self._hash("topics")}

    async def end(self, topic: str) -> int:
        """Return the position in a topic's log just after its last stored event."""
        return _topic(await self._server.execute(("HGET", self.key("topics"), topic))).next

    async def snapshot(self, topic: str) -> tuple[TopicRow, dict[tuple[str, str], SequenceRow]]:
        """Read from Redis, atomically, a topic's metadata and the range of sequence numbers of each of its
        publishers."""
        row, rows = await self._server.execute(
            script(_SNAPSHOT, [self.key("topics"), self.key("sequences", topic)], topic)
        )
        return _topic(row), {_pair(key): SequenceRow(*orjson.loads(one)) for key, one in _pairs(rows)}

    async def records(self, table: str) -> dict[tuple[str, str], bytes]:
        return {_pair(key): value for key, value in await self._hash(table)}

    async def last_loss(self) -> float:
        """Return when the hub's store was last found to have lost events, in seconds since 1970; 0 for never."""
        return float(await self._server.execute(("HGET", self.key("records"), orjson.dumps(LOSS_RECORD))) or 0)

    async def corrections(self, today: float) -> Corrections:
        """Return the offsets that correct this hub's stored timestamps for jumps of its system clock, given that the
        current time is ``today``."""
        record = await self._server.execute(("HGET", self.key("records"), orjson.dumps(JUMPS_RECORD)))
        return Corrections(orjson.loads(record or b"[]"), today)

    async def read(self, topic: str, index: int, max_bytes: int | None, count: int = MAX_RUNS) -> list[StoredRun]:
        """Read up to ``count`` stream entries of a topic's events that end after log position ``index``. If
        ``max_bytes`` is None, omit their frames."""
        return await self._runs(topic, str(index + 1), b"", max_bytes, count)

    async def find(self, topic: str, publisher: str, epoch: str, first: int, max_bytes: int | None) -> list[StoredRun]:
        """Read the stored events of one publisher and epoch from sequence number ``first`` on. If ``max_bytes`` is
        None, return only the header of the first stream entry."""
        sequence = orjson.dumps([publisher, epoch])
        return await self._runs(
            topic, b"[%b%020d" % (sequence, first), sequence, max_bytes, MAX_RUNS if max_bytes else 1
        )

    async def _runs(
        self, topic: str, begin: str | bytes, sequence: bytes, max_bytes: int | None, count: int
    ) -> list[StoredRun]:
        """Read stream entries of a topic's events from Redis, skipping those with a damaged header. Those leave gaps,
        which are reported as lost."""
        runs: list[StoredRun] = []
        while True:
            size = max_bytes - sum(run.size for run in runs) if max_bytes else ""
            begin, found = await self._server.execute(script(_RUNS, self.keys(topic), begin, sequence, size, count))
            intact = [run for entry in found if (run := _decode_run(topic, *entry))]
            runs += intact
            count -= len(intact)
            if len(intact) == len(found) or (max_bytes and sum(run.size for run in runs) >= max_bytes):
                return runs

    async def _hash(self, *words: str) -> Iterable[tuple[bytes, bytes]]:
        return _pairs(await self._server.execute(("HGETALL", self.key(*words))))


class RedisStore:
    """A `broker.hub.store.StoreEngine` on Redis.

    It refuses a server whose settings could lose confirmed writes, unless ``unsafe`` is true.
    """

    persistent = True

    def __init__(
        self, url: str, *, hub: str, unsafe: bool = False, commit_file: ConfirmedCommitFile | None = None
    ) -> None:
        self.url, self._server, self._unsafe = url, Server(url), unsafe
        self._history, self._commit_file = History(self._server, hub), commit_file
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
        return self._run(self._history.read(topic, index, max_bytes))

    def find(self, topic: str, publisher: str, epoch: str, first: int, max_bytes: int) -> list[StoredRun]:
        return self._run(self._history.find(topic, publisher, epoch, first, max_bytes))

    def oldest(self, topic: str, index: int, count: int) -> list[StoredRun]:
        return self._run(self._history.read(topic, index, None, count))

    def free_space(self, reserve: int) -> None:
        """Return None, for unknown free space: Redis's memory is shared with other clients, so no events are deleted
        early to free it."""

    def close(self) -> None:
        if not self._loop.is_closed():
            self._run(self._server.aclose())
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        try:
            return asyncio.run_coroutine_threadsafe(work, self._loop).result()
        except RedisFails as error:
            raise StoreError(str(error)) from None

    async def _load(self) -> StoreState:
        history = self._history
        await self._server.execute(("PING",))
        try:
            await self._commit(("PING",))
        except RedisFails as error:
            raise StoreError(f"{error}\nthe hub cannot check that Redis syncs to disk; {_UNSAFE_HINT}") from None
        if (opened := await self._commit(script(_OPEN, [history.key("head")]))) is None:
            raise StoreError(
                f"{self._server.name} has this hub's topics in a newer format: run the version that wrote it"
            )
        self._incarnation, self._confirmed = opened
        recorded = self._commit_file.read() if self._commit_file else 0
        self._attempted = max(self._confirmed, recorded or 0)
        if recorded is None or recorded > self._confirmed:
            await self._record_rollback()
        state = StoreState(
            await history.topics(), {}, await history.records("records") | await history.records("names")
        )
        for topic in state.topics:
            state.sequences.update(((topic, *key), one) for key, one in (await history.snapshot(topic))[1].items())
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
        await self._commit(_put(self._history.key("names"), (GROUP_RECORDS, ""), None))
        await self._write(WriteBatch(records={LOSS_RECORD: orjson.dumps(loss), INCARNATION_RECORD: None}))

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
        steps = [*self._steps(batch, deleted), *(self._group_steps(batch) if writes_groups else ())]

        # A full Redis must still accept a batch that adds no bytes, or nothing could ever be deleted.
        before = sum(self._sizes.get(name, 0) for name in {*deleted, *batch.topics})
        flags = "" if sum(topic.size for topic in batch.topics.values()) > before else " flags=allow-oom"
        head = self._incarnation, self._confirmed, self._attempted, term if writes_groups else ""
        words = (word for step in steps for word in (len(step), *step))
        command = script(f"#!lua{flags}{_WRITE}", [self._history.key("head"), LEASE_KEY], *head, *words)
        match await self._commit(command):
            case [b"overtaken", _]:
                raise StoreError(f"a newer hub with the same identity writes to {self._server.name}: stop one of them")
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

    def _steps(self, batch: WriteBatch, deleted: set[str]) -> Iterator[Command]:
        key, keys = self._history.key, self._history.keys
        yield "SADD", HUBS_KEY, self._history.hub
        if self._rewrite_all:
            yield "DEL", key("records")
        for topic in deleted:
            yield from (("UNLINK", *keys(topic)), ("HDEL", key("topics"), topic), ("ZREM", key("changed"), topic))
        for topic, index in batch.cuts.items():
            yield "cut", *keys(topic)[:2], index
        for topic, row in batch.topics.items():
            yield "HSET", key("topics"), topic, orjson.dumps(list(row))
            yield "ZADD", key("changed"), self._attempted, topic
        for run in batch.runs:
            member = b"%b%020d %d" % (orjson.dumps([run.publisher, run.epoch]), run.last, run.end)
            yield "add", *keys(run.topic)[:2], f"{run.end}-0", orjson.dumps(run[1:-1]), member, pack(run)
        for (topic, publisher, epoch), one in batch.sequences.items():
            yield _put(key("sequences", topic), (publisher, epoch), one and orjson.dumps(list(one)))
        for pair, value in batch.records.items():
            if pair[0] != GROUP_RECORDS and pair != TERM_RECORD:
                yield _put(key("records"), pair, value)

    def _group_steps(self, batch: WriteBatch) -> Iterator[Command]:
        names = self._history.key("names")
        if TERM_RECORD in batch.records:
            yield from (("DEL", names), ("SET", COORDINATOR_KEY, self._history.hub))
        yield from (_put(names, pair, value) for pair, value in batch.records.items() if pair[0] == GROUP_RECORDS)

    async def _commit(self, command: Command) -> Any:
        """Run a Redis command, and return its result once neither a power cut nor a failover would undo it.

        The durability settings are checked every time, because the connection may now lead to a different server.
        """
        if self._unsafe:
            return await self._server.execute(command)
        async with self._server.connection() as connection:
            commands = [command, ("INFO", "replication"), ("CONFIG", "GET", *_SAFE_SETTINGS)]
            answer, replication, settings = await self._server.exchange(connection, commands)
            actual = {key.decode(): value.decode() for key, value in _pairs(settings)}
            if wrong := [f"`{key} {value}`" for key, value in _SAFE_SETTINGS.items() if actual.get(key) != value]:
                raise StoreError(
                    f"{self._server.name} may lose confirmed writes: set {', '.join(wrong)}\n{_UNSAFE_HINT}"
                )
            if replicas := replication.count(b"state=online"):
                [confirmed] = await self._server.exchange(
                    connection, [("WAIT", replicas, int(REPLICATION_TIMEOUT * 1000))]
                )
                if confirmed < replicas:
                    raise StoreError(
                        f"{replicas - confirmed} replicas of {self._server.name} did not confirm a write within "
                        f"{REPLICATION_TIMEOUT:g} s"
                    )
        return answer


def _put(key: str, pair: tuple[str, str], value: bytes | None) -> Command:
    return ("HDEL", key, orjson.dumps(pair)) if value is None else ("HSET", key, orjson.dumps(pair), value)


def _decode_run(topic: str, entry_id: bytes, head: bytes, packed: bytes) -> StoredRun | None:
    """Decode a Redis stream entry into the consecutive events that it holds, or return None if its header
    is damaged."""
    try:
        run = StoredRun._make([topic, *orjson.loads(head), []])
    except (ValueError, TypeError):
        return None
    is_intact = all(map(isinstance, run[1:-1], _HEAD_TYPES)) and run.events > 0 and entry_id == b"%d-0" % run.end
    return unpack(run, packed) if is_intact else None


def _topic(row: bytes | None) -> TopicRow:
    return TopicRow(*orjson.loads(row or b"[]"))


def _pair(text: bytes) -> tuple[str, str]:
    one, other = orjson.loads(text)
    return one, other


def _pairs(answer: list[bytes] | dict[bytes, bytes]) -> Iterable[tuple[bytes, bytes]]:
    """Return the (field, value) pairs of a Redis reply, which is a flat list in RESP2 and a dict in RESP3."""
    return answer.items() if isinstance(answer, dict) else zip(answer[::2], answer[1::2], strict=True)
