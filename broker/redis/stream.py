"""Sends and receives events over one Redis Stream, so that a reader can resume after an outage and learn what it lost.

Each event is an entry with the field ``event``. Redis counts all entries that a stream ever had, so a reader that
counts too knows how many were trimmed before it read them. A recreated stream is recognised by its incarnation id: the
name of an unused Redis consumer group, which is the one thing that disappears exactly when the stream does.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Final, NamedTuple

from broker.redis.server import Command, Missed, Server, script

__all__ = ["END", "KEY", "START", "Page", "RedisStream", "StreamPosition", "read"]

KEY: Final = "broker:events"
BLOCK_SECONDS: Final = 2.0
"""Seconds for which a reader of a Redis Stream waits for an entry before it checks whether the stream has been
recreated."""
PAGE_EVENTS, PAGE_BYTES = 512, 1_048_576
"""The limits, in events and bytes, of one read from a Redis Stream, which may exceed either by up to 16 entries."""
WRITER_KEY_TTL: Final = 86_400
"""Seconds for which Redis remembers the number of each writer's last batch of events, so that a resent batch is not
appended to the stream twice."""

_READ: Final = f"""#!lua flags=allow-oom
local function map(list) local m = {{}} for i = 1, #list, 2 do m[list[i]] = list[i + 1] end return m end
local key, life, after = KEYS[1], nil, ARGV[2]
if redis.call('EXISTS', key) == 1 then
  for _, group in ipairs(redis.call('XINFO', 'GROUPS', key)) do life = life or map(group).name:match('^life:(.+)') end
end
if not life then life = ARGV[3]; redis.call('XGROUP', 'CREATE', key, 'life:' .. life, '$', 'MKSTREAM') end
local info = map(redis.call('XINFO', 'STREAM', key))
if after == '$' then after = info['last-generated-id'] elseif life ~= ARGV[1] then after = '0-0' end
local before = redis.call('XREVRANGE', key, after, '-', 'COUNT', 1)[1]
local entries, bytes, more = {{}}, 0, true
while more and #entries < {PAGE_EVENTS} and bytes < {PAGE_BYTES} do
  local some = redis.call('XRANGE', key, '(' .. after, '+', 'COUNT', 16)
  for _, entry in ipairs(some) do
    local event = map(entry[2]).event or ''
    entries[#entries + 1], bytes, after = {{entry[1], event}}, bytes + #event, entry[1]
  end
  more = #some == 16
end
if not more then after = info['last-generated-id'] end
return {{life, after, before and before[1] or '', info['entries-added'], info.length, more and 1 or 0, entries}}
"""
_APPEND: Final = f"""#!lua
if tonumber(redis.call('GET', KEYS[2]) or 0) >= tonumber(ARGV[1]) then return end
for i = 3, #ARGV do redis.call('XADD', KEYS[1], '*', 'event', ARGV[i]) end
redis.call('XTRIM', KEYS[1], 'MAXLEN', ARGV[2])
redis.call('SET', KEYS[2], ARGV[1], 'EX', {WRITER_KEY_TTL})
"""


class StreamPosition(NamedTuple):
    """The point up to which a reader has read a Redis Stream.

    ``id`` is the last entry read, and ``number`` its ordinal in the stream (None if unknown). ``incarnation`` is an id
    that changes when the stream is deleted and recreated.
    """

    incarnation: str
    id: str
    number: int | None


START = StreamPosition("", "0-0", None)
END = StreamPosition("", "$", None)


class Page(NamedTuple):
    """The result of one read from a Redis Stream: entries, the new position, any loss, and whether more
    entries follow."""

    entries: list[tuple[bytes, bytes]]
    """The id and encoded event of each entry read from the Redis Stream."""
    position: StreamPosition
    missed: Missed | None
    more: bool


async def read(server: Server, key: str, at: StreamPosition, *, wait: bool) -> Page:
    """Read one page of a Redis Stream's entries after position ``at``. With ``wait``, first block for up to
    BLOCK_SECONDS until there is one."""
    commands: list[Command] = (
        [("XREAD", "BLOCK", int(BLOCK_SECONDS * 1000), "COUNT", 1, "STREAMS", key, at.id)] if wait else []
    )
    commands.append(script(_READ, [key], at.incarnation, at.id, secrets.token_hex(8)))
    *fields, added, length, more, entries = (await server.execute_all(commands, blocks=BLOCK_SECONDS * wait))[-1]
    incarnation, last, before = (field.decode() for field in fields)

    number: int | None  # the number of the entry before this page's first
    if not more:
        number = added - len(entries)
    elif not before:
        number = added - length
    else:
        number = at.number if before == at.id else None
    trimmed = None if number is None or at.number is None else number - at.number
    position = StreamPosition(incarnation, last, None if number is None else number + len(entries))

    missed = None
    where = f"{key} in {server.name}"
    if not at.incarnation or position == at:
        pass
    elif incarnation != at.incarnation:
        missed = Missed(f"{where} was emptied; an unknown number of events was missed")
    elif (trimmed or 0) < 0 or (before != at.id and (before or trimmed is None)):
        missed = Missed(f"{where} has lost entries; an unknown number of events was missed")
    elif trimmed:
        missed = Missed(f"{trimmed} events were removed from {where} before they were read", count=trimmed)
    return Page(entries, position, missed, bool(more))


class RedisStream:
    """Publishes and receives events through one Redis Stream, which retains the last ``length`` events.

    It has the same interface as the Pub/Sub client `RedisChannels`. ``on_event`` receives the events of all topics.
    """

    def __init__(
        self,
        server: Server,
        on_event: Callable[[bytes], None],
        on_missed: Callable[[Missed], None],
        *,
        key: str,
        length: int,
        since: StreamPosition,
    ) -> None:
        self._server = server
        self._on_event = on_event
        self._on_missed = on_missed
        self._key = key
        self._length = length
        self._position = since
        self._writer = f"{key}:writer:{secrets.token_hex(8)}"
        self._batch = 1

    @asynccontextmanager
    async def receiving(self) -> AsyncIterator[None]:
        """Read the Redis Stream from the last position, for the duration of the block or until Redis fails."""
        await self._read(wait=False)
        async with asyncio.TaskGroup() as group:
            self._reader = group.create_task(self._follow())
            yield
            self._reader.cancel()

    async def listen(self, patterns: Iterable[str]) -> None:
        """Do nothing: a Redis Stream delivers all topics, so the server needs no patterns."""

    async def send(self, events: list[tuple[str, bytes]]) -> None:
        """Append a batch of events to the Redis Stream. After a failure the caller passes the same batch again, and
        Redis deduplicates it by its number."""
        payloads = (payload for _, payload in events)
        await self._server.execute(script(_APPEND, [self._key, self._writer], self._batch, self._length, *payloads))
        self._batch += 1

    async def finish(self) -> None:
        """Wait until this client has read back all events appended to the Redis Stream so far, however fast others
        write."""
        self._reader.cancel()
        await asyncio.wait([self._reader])
        left = await self._server.execute(("XLEN", self._key))
        while (page := await self._read(wait=False)).more and left > 0:
            left -= len(page.entries)

    async def _follow(self) -> None:
        while True:
            await self._read(wait=True)

    async def _read(self, *, wait: bool) -> Page:
        page = await read(self._server, self._key, self._position, wait=wait)
        self._position = page.position
        if page.missed is not None:
            self._on_missed(page.missed)
        for _, data in page.entries:
            self._on_event(data)
        return page
