"""Writes a moved store into the keys of the shared log, which store/redis_history.py describes.

Until the commit, the log's head and eras wait under other names, and placeholders keep hubs of every release away. The
placeholder for the head also has the move's `Progress`. Each write is one script, which runs only if the write before
it is the last that Redis has. So neither a failover nor a second mover can leave a hole.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import re
import secrets
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple

import orjson

from broker.config import StoreConfig
from broker.hub.move.conversion import Conversion
from broker.hub.store import StoredRun, StoreError, pack
from broker.hub.store.log_history import TOMBSTONE_RECORDS
from broker.hub.store.redis_commits import DONE, POLL_INTERVAL, Committer
from broker.hub.store.redis_encoding import encode_era, encode_topic, flatten
from broker.hub.store.redis_history import encode_slots, log_member, pairs
from broker.hub.store.redis_memory import RedisMemory
from broker.hub.store.redis_migration import HUBS_KEY, MOVE_FIELD, MOVING_FORMAT, SHARED_LOG_NOTICE
from broker.hub.store.redis_scripts import FORMAT, PREFIX
from broker.redis.server import Command, RedisFails, Server, script

__all__ = ["Progress", "Target"]

HEAD: Final = f"{PREFIX}:head"
ERAS: Final = f"{PREFIX}:eras"
NEW_HEAD: Final = f"{PREFIX}:moving:head"
NEW_ERAS: Final = f"{PREFIX}:moving:eras"
MAX_BATCH_COMMANDS: Final = 4_096
MAX_BATCH_BYTES: Final = 1 << 20
SCAN_KEYS: Final = 1_000
FREEING_TIMEOUT: Final = 120.0
"""Seconds for which a move waits until Redis has freed the memory of a discarded copy."""

# A hub writes to `writers` before anything else, and one before 0.3.0 to the set of hubs.
_WRITE: Final = f"""
if ARGV[1] == '' then
  local is_used = redis.call('EXISTS', KEYS[1], '{PREFIX}:writers') > 0 or redis.call('TYPE', '{HUBS_KEY}').ok == 'set'
  if is_used then return {{'changed'}} end
elseif redis.call('HGET', KEYS[1], 'write') ~= ARGV[1] then
  return {{'changed'}}
end
redis.call('HSET', KEYS[1], 'format', '{MOVING_FORMAT}', 'write', ARGV[2], 'progress', ARGV[3])
local at = 4
while at <= #ARGV do
  local last = at + ARGV[at]
  local reply = redis.pcall(unpack(ARGV, at + 1, last))
  if type(reply) == 'table' and reply.err then
    redis.call('HDEL', KEYS[1], 'progress') -- Redis does not undo half a script, so the next move starts over
    return reply
  end
  at = last + 1
end
return {{'done'}}
"""
_SYSTEM_MEMORY: Final = re.compile(rb"total_system_memory:([1-9]\d*)")
_IS_FREEING: Final = re.compile(rb"lazyfree_pending_objects:[1-9]")


class Progress(NamedTuple):
    """How far a move has come.

    Attributes:
        store, hub: Identify the source's store and its ``state.json``, as they were when the move began.
        offset: The offset before which all rows are copied.
        events: The number of retained events in those rows.
        is_whole: Whether only the mark and the commit remain.
        loss: The `Conversion.loss` of the source.
    """

    id: str = ""
    store: str = ""
    hub: str = ""
    loss: str = ""
    offset: int = 0
    events: int = 0
    is_whole: bool = False


class Target:
    """The Redis database that a store moves to. Its writes are confirmed like those of a hub with ``config``."""

    def __init__(self, server: Server, config: StoreConfig) -> None:
        self.name = server.name
        self.progress = Progress()
        self._server = server
        self._committer = Committer(server, unsafe=config.unsafe, replicas=config.replicas, max_tail_bytes=0)
        self._last_write = ""

    async def has_committed(self, move_id: str) -> bool:
        return bool(await self._server.execute(("HGET", HEAD, MOVE_FIELD)) == move_id.encode())

    async def open(self) -> None:
        """Read the progress of an unfinished move, if any. Raises StoreError if Redis is unsafe, or has a log."""
        await self._committer.check_server()
        head = dict(pairs(await self._server.execute(("HGETALL", HEAD))))
        if head.get(b"format") == MOVING_FORMAT.encode():
            self._last_write = head[b"write"].decode()
            self.progress = Progress(*orjson.loads(head.get(b"progress", b"[]")))
        elif head or await self._server.execute(("TYPE", HUBS_KEY)) == b"set" or await anext(self._log_keys(), None):
            raise StoreError(
                f"{self.name} already has a hub's log, so nothing was moved\n"
                "give the URL of a database that no hub has used, such as another database number"
            )

    async def memory(self) -> RedisMemory:
        """Return Redis's use of its ``maxmemory`` or, if it has none, of its machine's memory."""
        info = await self._memory_info()
        memory = RedisMemory.parse(info)
        system = _SYSTEM_MEMORY.search(info)
        return memory._replace(limit=int(system[1])) if system and memory.limit == math.inf else memory

    async def _memory_info(self) -> bytes:
        try:
            return bytes(await self._server.execute(("INFO", "memory")))
        except RedisFails as error:
            if error.retryable:
                raise
            return b""  # `store.unsafe` accepts a server that denies INFO

    async def _log_keys(self) -> AsyncIterator[list[bytes]]:
        cursor = None
        while cursor != b"0":
            cursor, keys = await self._server.execute(("SCAN", cursor or 0, "MATCH", f"{PREFIX}:*", "COUNT", SCAN_KEYS))
            if keys:
                yield keys

    async def discard(self) -> None:
        """Delete what an unfinished move has copied, if there is one."""
        if not self._last_write:
            return
        placeholders = HEAD.encode(), ERAS.encode()
        async for keys in self._log_keys():
            await self._write([("UNLINK", key) for key in keys if key not in placeholders], Progress(), if_full=True)
        with suppress(TimeoutError):
            async with asyncio.timeout(FREEING_TIMEOUT):
                while _IS_FREEING.search(await self._memory_info()):  # noqa: ASYNC110 - Redis has no event for it
                    await asyncio.sleep(POLL_INTERVAL)

    async def begin(self, progress: Progress) -> None:
        # A hub that still runs from before the database was emptied checks no format, but fails to read such eras.
        await self._write([("SET", HUBS_KEY, SHARED_LOG_NOTICE), ("SET", ERAS, MOVING_FORMAT)], progress)

    async def add_runs(self, runs: Sequence[StoredRun], end: int, log: Conversion) -> None:
        """Write the next rows of the log, which are all that lie before the offset ``end``."""
        commands = [command for run in runs for command in _run_commands(run)]
        if runs:
            commands.append(("HSET", NEW_HEAD, "at", runs[-1].at + log.corrections.seconds(runs[-1].watermark)))
        events = sum(run.end - max(run.start, log.state.topics[run.topic].first) for run in runs)
        await self._write(commands, self.progress._replace(offset=end, events=self.progress.events + events))

    async def add_state(self, log: Conversion, forgotten: Iterable[tuple[str, str, str, int]]) -> None:
        """Write everything but the rows. After an interruption this may be repeated."""
        for commands in (_forgotten_commands(forgotten), _state_commands(log)):
            for batch in _batches(commands):
                await self._write(batch, self.progress)
        head = {**log.head._asdict(), "format": FORMAT, "era": log.eras[-1].id, MOVE_FIELD: self.progress.id}
        # An absent field counts as 0, and commits set `late_from` only if it is absent.
        last: list[Command] = [("HSET", NEW_HEAD, *field) for field in head.items() if field[0] != "late_from"]
        last += (("RPUSH", NEW_ERAS, encode_era(era)) for era in log.eras)
        await self._write(last, self.progress._replace(is_whole=True))

    async def commit(self) -> None:
        """Open the log to hubs. Its head names no server, so the first hub begins an era that the old file lacks."""
        await self._write([("RENAME", NEW_ERAS, ERAS), ("RENAME", NEW_HEAD, HEAD)], self.progress, if_full=True)

    async def _write(self, commands: Sequence[Command], progress: Progress, *, if_full: bool = False) -> None:
        """Run commands and record the progress, atomically. With ``if_full``, even a full Redis does that."""
        write = secrets.token_hex(8)
        text = f"#!lua flags=no-cluster{',allow-oom' if if_full else ''}{_WRITE}"
        reply = await self._committer.write(
            script(text, [HEAD], self._last_write, write, orjson.dumps(list(progress)), *flatten(commands))
        )
        if reply[0] != DONE:
            raise StoreError(f"{self.name} was changed by a failover, a hub or another move")
        self._last_write = write
        self.progress = progress


def _run_commands(run: StoredRun) -> Iterator[Command]:
    member = b"%b%020d %d" % (orjson.dumps((run.publisher, run.epoch)), run.last, run.end)
    fields = "run", orjson.dumps(run[1:10]), "index", member, "frames", pack(run), "slots", encode_slots(run)
    yield "XADD", f"{PREFIX}:runs:{run.topic}", f"{run.end}-0", *fields
    yield "ZADD", f"{PREFIX}:index:{run.topic}", 0, member
    yield "ZADD", f"{PREFIX}:log", run.offsets[-1], log_member(run)


def _forgotten_commands(forgotten: Iterable[tuple[str, str, str, int]]) -> Iterator[Command]:
    for topic, sequences in groupby(forgotten, itemgetter(0)):
        key = f"{PREFIX}:forgotten:{topic}"
        yield "DEL", key
        for _, publisher, epoch, newest in sequences:
            digest = hashlib.sha1(orjson.dumps((publisher, epoch)), usedforsecurity=False)
            yield "LPUSH", key, newest, digest.hexdigest()[:24]


def _state_commands(log: Conversion) -> Iterator[Command]:
    for name, row in log.state.topics.items():
        yield "HSET", f"{PREFIX}:topics", name, encode_topic(row, log.head.version - 1)
    for (name, publisher, epoch), sequence in log.state.sequences.items():
        yield "HSET", f"{PREFIX}:sequences:{name}", orjson.dumps((publisher, epoch)), orjson.dumps(list(sequence))
    for key, value in log.state.records.items():
        yield "HSET", f"{PREFIX}:records", orjson.dumps(key), value
    for rank, name in enumerate(log.tombstones):
        yield "ZADD", f"{PREFIX}:tombstones", rank, orjson.dumps((TOMBSTONE_RECORDS, name))


def _batches(commands: Iterable[Command]) -> Iterator[list[Command]]:
    batch: list[Command] = []
    size = 0
    for command in commands:
        batch.append(command)
        size += sum(len(word) for word in command if isinstance(word, bytes))
        if len(batch) == MAX_BATCH_COMMANDS or size >= MAX_BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
