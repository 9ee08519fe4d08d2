"""The engine on Redis Streams. Each hub writes its own order of places, under ``broker:hub:NODEID:``.

head               format; the life of the process that may write, and the number of its last commit
topics, records    hashes of JSON; ``names`` has the records that only the holder of the names' lease may write
changed            each topic's last commit, for other hubs
runs:TOPIC         a stream; an entry's id is the place after its run
index:TOPIC        its runs by sequence and last number
sequences:TOPIC    a hash of JSON

A batch is one script. It counts once the same connection has shown that Redis syncs before it answers, and the replicas
have it. Not here: what hubs take from each other's histories (hub/sharing/).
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
"""The set of those that have a history."""
LEASE_KEY, COORDINATOR_KEY = "broker:names:lease", "broker:names:dealer"
"""Which hub may deal names, and whose records of them count."""
GROUP_RECORDS: Final = "name"
TERM_RECORD: Final = ("term", "")
"""The record of the lease's token. A batch with a new one has all records of names."""
REPLICATION_TIMEOUT: Final = 5.0
"""Seconds within which the replicas have a batch."""
MAX_DELETED_TOPICS: Final = 10_000
"""Ended topics that are remembered, for a Redis that goes back to when they were there."""
MAX_RUNS: Final = 256
"""Of one answer: Redis serves nobody else meanwhile."""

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
# Without a sequence it goes along the stream, with one along the index. No bytes: heads alone.
# Any entry may be damaged, or missing from the stream. Returns where to go on, and each entry's id, head and frames.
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
    """What one hub has stored, as any hub may read it. Raises RedisFails."""

    def __init__(self, server: Server, hub: str) -> None:
        self._server, self.hub = server, hub

    def key(self, *words: str) -> str:
        return ":".join(("broker:hub", self.hub, *words))

    def keys(self, topic: str) -> list[str]:
        return [self.key(kind, topic) for kind in ("runs", "index", "sequences")]

    async def topics(self) -> dict[str, TopicRow]:
        return {name.decode(): _topic(row) for name, row in await self._hash("topics")}

    async def end(self, topic: str) -> int:
        return _topic(await self._server.execute(("HGET", self.key("topics"), topic))).next

    async def snapshot(self, topic: str) -> tuple[TopicRow, dict[tuple[str, str], SequenceRow]]:
        """A topic and its sequences at one moment."""
        row, rows = await self._server.execute(
            script(_SNAPSHOT, [self.key("topics"), self.key("sequences", topic)], topic)
        )
        return _topic(row), {_pair(key): SequenceRow(*orjson.loads(one)) for key, one in _pairs(rows)}

    async def records(self, table: str) -> dict[tuple[str, str], bytes]:
        return {_pair(key): value for key, value in await self._hash(table)}

    async def last_loss(self) -> float:
        """See `Kept.loss`."""
        return float(await self._server.execute(("HGET", self.key("records"), orjson.dumps(LOSS_RECORD))) or 0)

    async def corrections(self, today: float) -> Corrections:
        """Return what translates this hub's stamps to dates."""
        record = await self._server.execute(("HGET", self.key("records"), orjson.dumps(JUMPS_RECORD)))
        return Corrections(orjson.loads(record or b"[]"), today)

    async def read(self, topic: str, index: int, max_bytes: int | None, count: int = MAX_RUNS) -> list[StoredRun]:
        """Without ``most``, without frames."""
        return await self._runs(topic, str(index + 1), b"", max_bytes, count)

    async def find(self, topic: str, publisher: str, epoch: str, first: int, max_bytes: int | None) -> list[StoredRun]:
        """Without ``most``, the first one without its frames."""
        sequence = orjson.dumps([publisher, epoch])
        return await self._runs(
            topic, b"[%b%020d" % (sequence, first), sequence, max_bytes, MAX_RUNS if max_bytes else 1
        )

    async def _runs(
        self, topic: str, begin: str | bytes, sequence: bytes, most: int | None, count: int
    ) -> list[StoredRun]:
        """Read on past entries with a damaged head. They leave gaps, which readers report as lost."""
        runs: list[StoredRun] = []
        while True:
            size = most - sum(run.size for run in runs) if most else ""
            begin, found = await self._server.execute(script(_RUNS, self.keys(topic), begin, sequence, size, count))
            intact = [run for entry in found if (run := _decode_run(topic, *entry))]
            runs += intact
            count -= len(intact)
            if len(intact) == len(found) or (most and sum(run.size for run in runs) >= most):
                return runs

    async def _hash(self, *words: str) -> Iterable[tuple[bytes, bytes]]:
        return _pairs(await self._server.execute(("HGETALL", self.key(*words))))


class RedisStore:
    """See `broker.hub.store.Store`. ``unsafe``: it takes Redis's word, whatever its settings."""

    persistent = True

    def __init__(
        self, url: str, *, hub: str, unsafe: bool = False, commit_file: ConfirmedCommitFile | None = None
    ) -> None:
        self.url, self._server, self._unsafe = url, Server(url), unsafe
        self._history, self._commit_file = History(self._server, hub), commit_file
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="broker-redis", daemon=True)
        """An engine blocks, and redis/server.py is asyncio's."""
        self._thread.start()
        self._incarnation = self._confirmed = self._attempted = 0
        self._sizes: dict[str, int] = {}
        self._deleted: deque[tuple[int, str]] = deque(maxlen=MAX_DELETED_TOPICS)
        self._rewrite_all = False
        """The next batch is the whole state."""
        self._term = ""
        self.token = ""
        """The lease's while this hub deals names; set from the hub's loop. Records of any other term are left out."""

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
        """Its memory is others' too: nothing is removed early for their sake."""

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
            raise StoreError(f"{error}\nso the hub cannot see whether it syncs to disk; {_UNSAFE_HINT}") from None
        if (opened := await self._commit(script(_OPEN, [history.key("head")]))) is None:
            raise StoreError(
                f"{self._server.name} has this hub's topics in a newer format: run the version that wrote it"
            )
        self._incarnation, self._confirmed = opened
        witnessed = self._commit_file.read() if self._commit_file else 0
        self._attempted = max(self._confirmed, witnessed or 0)
        if witnessed is None or witnessed > self._confirmed:
            await self._record_rollback()
        state = StoreState(
            await history.topics(), {}, await history.records("records") | await history.records("names")
        )
        for topic in state.topics:
            state.sequences.update(((topic, *key), one) for key, one in (await history.snapshot(topic))[1].items())
        self._sizes = {name: topic.size for name, topic in state.topics.items()}
        return state

    async def _record_rollback(self) -> None:
        """It goes on as from a backup: marks and places of names that were told since then will be given again."""
        log.error("%s has lost what it had confirmed: names and earlier history say `unknown`", self._server.name)
        seconds, micro = map(int, await self._server.execute(("TIME",)))
        loss = max(seconds + micro / 1e6, await self._history.last_loss() + 0.001)
        await self._commit(_put(self._history.key("names"), (GROUP_RECORDS, ""), None))
        await self._write(WriteBatch(records={LOSS_RECORD: orjson.dumps(loss), INCARNATION_RECORD: None}))

    async def _write(self, batch: WriteBatch) -> None:
        self._attempted += 1
        ended = set(batch.deleted)
        if self._rewrite_all:
            ended |= (await self._history.topics()).keys() - batch.topics.keys()
            ended |= {topic for commit, topic in self._deleted if commit > self._confirmed}
        term = orjson.loads(batch.records.get(TERM_RECORD) or b"null") or self._term
        deals = term == self.token and any(key[0] == GROUP_RECORDS or key == TERM_RECORD for key in batch.records)
        steps = [*self._steps(batch, ended), *(self._group_steps(batch) if deals else ())]

        # A full Redis takes what makes no topic larger, or nothing could ever be removed.
        before = sum(self._sizes.get(name, 0) for name in {*ended, *batch.topics})
        flags = "" if sum(topic.size for topic in batch.topics.values()) > before else " flags=allow-oom"
        head = self._incarnation, self._confirmed, self._attempted, term if deals else ""
        words = (word for step in steps for word in (len(step), *step))
        command = script(f"#!lua{flags}{_WRITE}", [self._history.key("head"), LEASE_KEY], *head, *words)
        match await self._commit(command):
            case [b"overtaken", _]:
                raise StoreError(f"a later hub with the same identity writes to {self._server.name}: end one of them")
            case [b"fenced", _]:
                raise StoreError("this hub's lease on the names is over")
            case [b"lost", commit]:
                self._confirmed, self._rewrite_all = commit, True
                raise StoreLost(f"{self._server.name} has lost {'some' if commit else 'all'} of what it had confirmed")
        if self._commit_file:
            self._commit_file.write(self._attempted)
        self._confirmed, self._rewrite_all, self._term = self._attempted, False, term
        for topic in ended:
            self._deleted.append((self._attempted, topic))
            self._sizes.pop(topic, None)
        self._sizes.update((name, topic.size) for name, topic in batch.topics.items())

    def _steps(self, batch: WriteBatch, ended: set[str]) -> Iterator[Command]:
        key, keys = self._history.key, self._history.keys
        yield "SADD", HUBS_KEY, self._history.hub
        if self._rewrite_all:
            yield "DEL", key("records")
        for topic in ended:
            yield from (("UNLINK", *keys(topic)), ("HDEL", key("topics"), topic), ("ZREM", key("changed"), topic))
        for topic, place in batch.cuts.items():
            yield "cut", *keys(topic)[:2], place
        for topic, row in batch.topics.items():
            yield "HSET", key("topics"), topic, orjson.dumps(list(row))
            yield "ZADD", key("changed"), self._attempted, topic
        for run in batch.runs:
            member = b"%b%020d %d" % (orjson.dumps([run.publisher, run.epoch]), run.last, run.end)
            yield "add", *keys(run.topic)[:2], f"{run.end}-0", orjson.dumps(run[1:-1]), member, pack(run)
        for (topic, author, epoch), one in batch.sequences.items():
            yield _put(key("sequences", topic), (author, epoch), one and orjson.dumps(list(one)))
        for pair, value in batch.records.items():
            if pair[0] != GROUP_RECORDS and pair != TERM_RECORD:
                yield _put(key("records"), pair, value)

    def _group_steps(self, batch: WriteBatch) -> Iterator[Command]:
        names = self._history.key("names")
        if TERM_RECORD in batch.records:
            yield from (("DEL", names), ("SET", COORDINATOR_KEY, self._history.hub))
        yield from (_put(names, pair, value) for pair, value in batch.records.items() if pair[0] == GROUP_RECORDS)

    async def _commit(self, command: Command) -> Any:
        """Its answer, when neither a power cut nor a failover would undo it. The settings are read each time: the
        server may be another one than a moment ago."""
        if self._unsafe:
            return await self._server.execute(command)
        async with self._server.connection() as connection:
            asked = [command, ("INFO", "replication"), ("CONFIG", "GET", *_SAFE_SETTINGS)]
            answer, replication, settings = await self._server.exchange(connection, asked)
            has = {key.decode(): value.decode() for key, value in _pairs(settings)}
            if wrong := [f"`{key} {value}`" for key, value in _SAFE_SETTINGS.items() if has.get(key) != value]:
                raise StoreError(
                    f"{self._server.name} may lose what it has confirmed: set {', '.join(wrong)}\n{_UNSAFE_HINT}"
                )
            if replicas := replication.count(b"state=online"):
                [have] = await self._server.exchange(connection, [("WAIT", replicas, int(REPLICATION_TIMEOUT * 1000))])
                if have < replicas:
                    raise StoreError(f"{replicas - have} replicas of {self._server.name} do not follow it")
        return answer


def _put(key: str, pair: tuple[str, str], value: bytes | None) -> Command:
    return ("HDEL", key, orjson.dumps(pair)) if value is None else ("HSET", key, orjson.dumps(pair), value)


def _decode_run(topic: str, entry_id: bytes, head: bytes, packed: bytes) -> StoredRun | None:
    """Return the run of a stream entry, or None if its head is damaged."""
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
    """Of either protocol."""
    return answer.items() if isinstance(answer, dict) else zip(answer[::2], answer[1::2], strict=True)
