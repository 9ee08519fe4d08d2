"""Reads the log in Redis, which lies in keys under ``broker:log:``. redis_scripts.py writes them.

head               the format, the fields of `LogHead`, the current era, the clock, and the server's replication id
eras               a list of all eras
topics, records    hashes of JSON values
runs:TOPIC         a stream of runs; an entry's id is the topic index after its run
index:TOPIC        the topic's runs by sequence and last sequence number
sequences:TOPIC    a hash of JSON values
forgotten:TOPIC    a list with a digest and the newest number of each forgotten sequence, latest first
log                the runs of all topics, as "INDEX TOPIC", by the offset of their last event
changes            the topics, sequences and records that have changed lately, by the version of their last change
tombstones         the records of deleted topics, likewise
hubs, writers      each hub's last heartbeat, and its last commit
votes, seen        exist during a recovery (redis_recovery.py)

Each topic has its own stream, because deleting entries from the middle of a stream frees no memory. The histories of
format 1, one for each hub, have much the same keys; redis_migration.py reads them with this module too.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence, Set
from typing import Final, NamedTuple

import orjson

from broker.hub.store import BLOCK_OFFSETS, LogPage, SequenceRow, StoredRun, TopicRow, as_offsets, unpack_frames
from broker.redis.server import Server, script

__all__ = ["MAX_RUNS", "History", "encode_slots", "log_member", "pairs", "parse_topic"]

MAX_RUNS: Final = 256
"""Maximum number of stream entries of one topic, or of topics to search, in one read from Redis. Redis serves no other
client during the read."""
SCANNED_RUNS: Final = 4 * BLOCK_OFFSETS
"""Number of the log's runs that one read across topics considers."""
SCAN_SHARE: Final = 0.1
"""The share of the log's runs that must belong to the wanted topics for a scan to beat a search of each topic."""

# KEYS[1] is the log. Any entry may be damaged or missing. `describe` returns an entry's id, header, frames, last offset
# and slots, and its events' size.
_COMMON: Final = """#!lua flags=no-writes
local function offset(topic, entry) return redis.call('ZSCORE', KEYS[1], entry[1]:match('%d*') .. ' ' .. topic) end
local function describe(topic, entry, with_frames)
  entry = entry or {'', {}}
  local id, fields = unpack(entry)
  local head, frames = fields[2] or '', with_frames and fields[6] or ''
  local decoded, size = pcall(function() return 0 + cjson.decode(head)[6] end)
  return {id, head, frames, offset(topic, entry) or '', fields[8] or ''}, decoded and size or #frames
end
local function entry_from(runs, index) return redis.pcall('XRANGE', runs, index, '+', 'COUNT', 1)[1] end
"""
# Reads a topic's runs along the stream or, if a sequence is given, along the index. Without a byte limit it returns
# only headers. Returns where to continue, and the entries.
_RUNS: Final = f"""{_COMMON}
local found, from, sequence, bytes = {{}}, ARGV[1], ARGV[2], tonumber(ARGV[3])
repeat
  local entry, at, size
  if sequence == '' then
    entry = redis.call('XRANGE', KEYS[2], from, '+', 'COUNT', 1)[1]
    at = entry and entry[1]
  else
    at = redis.call('ZRANGE', KEYS[3], from, '(' .. sequence .. '~', 'BYLEX', 'LIMIT', 0, 1)[1]
    local id = at and at:match('%d+$')
    entry = id and redis.pcall('XRANGE', KEYS[2], id, id)[1]
  end
  if not at then break end
  found[#found + 1], size = describe(ARGV[5], entry, bytes)
  from, bytes = '(' .. at, bytes and bytes - size
until #found >= tonumber(ARGV[4]) or (bytes and bytes <= 0)
return {{from, found}}
"""
# Takes the streams' prefix, a count and (topic, index) pairs. Returns that many headers of each from that index on.
_OLDEST: Final = f"""{_COMMON}
local found, count = {{}}, tonumber(ARGV[2])
for at = 3, #ARGV, 2 do
  local topic, from, own = ARGV[at], ARGV[at + 1], {{}}
  for entry in function() return #own < count and entry_from(ARGV[1] .. topic, from) or nil end do
    own[#own + 1] = describe(topic, entry)
    from = '(' .. entry[1]
  end
  found[#found + 1] = own
end
return found
"""
# Takes the streams' prefix, a byte limit, and (topic, index, batch) triples. Returns each topic's entry from that index
# on, and stops between two batches once the limit is reached.
_FETCH: Final = f"""{_COMMON}
local found, bytes, size = {{}}, tonumber(ARGV[2])
for at = 3, #ARGV, 3 do
  if at > 3 and bytes and bytes <= 0 and ARGV[at + 2] ~= ARGV[at - 1] then break end
  found[#found + 1], size = describe(ARGV[at], entry_from(ARGV[1] .. ARGV[at], ARGV[at + 1]), bytes)
  bytes = bytes and bytes - size
end
return found
"""
# Takes the streams' prefix, an offset, a count and topics. Bisects each topic's stream, and returns the index and last
# offset of up to that many of its runs that end at the offset or later.
_SEARCH: Final = f"""{_COMMON}
local found = {{}}
for at = 4, #ARGV do
  local topic, runs, own = ARGV[at], ARGV[1] .. ARGV[at], {{}}
  local function index(entry) return entry and tonumber(entry[1]:match('%d*')) or 0 end
  local function from(low) return entry_from(runs, string.format('%d', low)) end
  local low, high = index(from(0)), index(redis.pcall('XREVRANGE', runs, '+', '-', 'COUNT', 1)[1]) + 1
  while low < high do
    local probe = math.floor((low + high) / 2)
    local entry = from(probe)
    local last = entry and offset(topic, entry)
    if last and tonumber(last) < tonumber(ARGV[2]) then low = index(entry) + 1 else high = probe end
  end
  for entry in function() return #own < 2 * ARGV[3] and from(low) or nil end do
    local last = offset(topic, entry)
    low = index(entry) + 1
    if last and tonumber(last) >= tonumber(ARGV[2]) then own[#own + 1] = low - 1; own[#own + 1] = last end
  end
  found[#found + 1] = own
end
return found
"""
# Redis 7 sends a score as text or as a double, depending on the protocol version. From a script it is always text.
_SCORES: Final = """#!lua flags=no-writes
return redis.call('ZRANGE', KEYS[1], ARGV[1], ARGV[2], 'BYSCORE', 'LIMIT', 0, ARGV[3], 'WITHSCORES')
"""
_NEWEST_SEQ: Final = """#!lua flags=no-writes
local row, at = redis.call('HGET', KEYS[1], ARGV[1]), redis.call('LPOS', KEYS[2], redis.sha1hex(ARGV[1]):sub(1, 24))
return row and cjson.decode(row)[2] or at and redis.call('LINDEX', KEYS[2], at + 1) or 0
"""
_HEAD_TYPES: Final = (int, str, str, int, int, int, int, int | float, int | float)


class _Listed(NamedTuple):
    """A run as the log lists it: its last offset, its topic, and the topic index after it."""

    offset: int
    topic: str
    end: int

    @property
    def block(self) -> int:
        return self.offset // BLOCK_OFFSETS


class History:
    """Reads the keys that begin with ``prefix``. A Redis failure raises RedisFails.

    With ``needs_offsets``, a run that the log does not list counts as damaged. Otherwise its ``offsets`` are empty, as
    in a history of format 1.
    """

    def __init__(self, server: Server, prefix: str, *, needs_offsets: bool = False) -> None:
        self._server = server
        self.prefix = prefix
        self._needs_offsets = needs_offsets

    def key(self, *words: str) -> str:
        return ":".join((self.prefix, *words))

    def keys(self, topic: str) -> list[str]:
        return [self.key(kind, topic) for kind in ("runs", "index", "sequences")]

    async def topics(self) -> dict[str, TopicRow]:
        return {name.decode(): parse_topic(row) for name, row in await self._hash("topics")}

    async def sequences(self, topics: Sequence[str]) -> dict[tuple[str, str, str], SequenceRow]:
        """Read the ranges of sequence numbers of many topics, by topic, publisher and epoch, in few round trips."""
        found: dict[tuple[str, str, str], SequenceRow] = {}
        for at in range(0, len(topics), MAX_RUNS):
            some = topics[at : at + MAX_RUNS]
            tables = await self._server.execute_all([("HGETALL", self.key("sequences", topic)) for topic in some])
            for topic, rows in zip(some, tables, strict=True):
                found.update(((topic, *_pair(key)), SequenceRow(*orjson.loads(one))) for key, one in pairs(rows))
        return found

    async def records(self, table: str) -> dict[tuple[str, str], bytes]:
        return {_pair(key): value for key, value in await self._hash(table)}

    async def read(self, topic: str, index: int, max_bytes: int | None, count: int = MAX_RUNS) -> list[StoredRun]:
        """Read up to ``count`` stream entries of a topic's events that end after log position ``index``. If
        ``max_bytes`` is None, omit their frames."""
        return await self._runs(topic, str(index + 1), b"", max_bytes, count)

    async def oldest_of_each(self, indexes: Mapping[str, int], count: int) -> dict[str, list[StoredRun]]:
        """Read like `StoreReader.oldest_of_each`."""
        found: dict[str, list[StoredRun]] = {topic: [] for topic in indexes}
        pending = deque((topic, b"%d" % (index + 1)) for topic, index in indexes.items())
        rows = min(count, MAX_RUNS)
        while pending:
            some = [pending.popleft() for _ in range(min(len(pending), MAX_RUNS // rows))]
            words = [word for topic, begin in some for word in (topic.encode(), begin)]
            command = script(_OLDEST, [self.key("log")], self.key("runs", ""), rows, *words)
            for (topic, _), entries in zip(some, await self._server.execute(command), strict=True):
                found[topic] += [run for entry in entries if (run := self._decode(topic, *entry))]
                if len(entries) == rows and len(found[topic]) < count:
                    pending.append((topic, b"(" + entries[-1][0]))
        return {topic: runs[:count] for topic, runs in found.items()}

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
            keys = [self.key("log"), *self.keys(topic)]
            begin, found = await self._server.execute(script(_RUNS, keys, begin, sequence, size, count, topic))
            intact = [run for entry in found if (run := self._decode(topic, *entry))]
            runs += intact
            count -= len(intact)
            if len(intact) == len(found) or (max_bytes and sum(run.size for run in runs) >= max_bytes):
                return runs

    async def read_log(self, topics: Set[str], start: int, end: int, max_bytes: int | None) -> LogPage:
        """Read like `StoreReader.read_log`. If ``max_bytes`` is None, omit the frames."""
        if start >= end or not topics:
            return LogPage([], max(start, end))
        scanned = await self._scan(start, SCANNED_RUNS)
        known = scanned[-1].offset if len(scanned) == SCANNED_RUNS else end
        listed, until = _whole_blocks([one for one in scanned if one.topic in topics], known, end)
        if until < end and len(listed) < SCAN_SHARE * SCANNED_RUNS and len(topics) <= MAX_RUNS:
            count = SCANNED_RUNS // len(topics)
            found = await self._search(list(topics), start, count)
            known = min((own[-1].offset for own in found if len(own) == count), default=end)
            if known > until:
                listed, until = _whole_blocks(sorted(one for own in found for one in own), known, end)
        runs = await self._fetch([(one.topic, one.end, one.block) for one in listed], max_bytes)
        if len(runs) < len(listed):
            until = listed[len(runs)].block * BLOCK_OFFSETS
        return LogPage([run for run, one in zip(runs, listed, strict=False) if run and run.end == one.end], until)

    async def rows_at(self, indexes: Mapping[str, int], max_bytes: int | None) -> dict[str, StoredRun | None]:
        """Read like `StoreReader.rows_at`, for up to `MAX_RUNS` topics."""
        wanted = [(topic, index + 1, number) for number, (topic, index) in enumerate(indexes.items())]
        runs = await self._fetch(wanted, max_bytes, skip_damaged=True) if wanted else []
        return dict(zip(indexes, runs, strict=False))

    async def rows_from(self, topics: Set[str], offset: int) -> dict[str, StoredRun]:
        """Read like `StoreReader.rows_from`, for up to `MAX_RUNS` topics."""
        found = await self._search(list(topics), offset, 1)
        indexes = {own[0].topic: own[0].end - 1 for own in found if own}
        return {topic: run for topic, run in (await self.rows_at(indexes, None)).items() if run}

    async def newest_seq(self, topic: str, publisher: str, epoch: str) -> int:
        """Read like `StoreReader.newest_seq`."""
        keys = [self.key("sequences", topic), self.key("forgotten", topic)]
        return int(await self._server.execute(script(_NEWEST_SEQ, keys, orjson.dumps((publisher, epoch)))))

    async def next_row(self, offset: int) -> StoredRun | None:
        """Read like `StoreReader.next_row`."""
        while listed := await self._scan(offset, 1):
            [(last, topic, end)] = listed
            if (run := (await self._fetch([(topic, end, 0)], None))[0]) and run.end == end:
                return run
            offset = last + 1
        return None

    async def _scan(self, start: int, count: int) -> list[_Listed]:
        """Return the log's first ``count`` runs that end at the offset ``start`` or later."""
        members = ((offset, *member.partition(b" ")) for member, offset in await self.scores("log", start, count))
        return [
            _Listed(offset, topic.decode(errors="replace"), int(end) if end.isdigit() else 0)
            for offset, end, _, topic in members
        ]

    async def _search(self, topics: list[str], start: int, count: int) -> list[list[_Listed]]:
        """Return each topic's first ``count`` runs that end at the offset ``start`` or later."""
        command = script(_SEARCH, [self.key("log")], self.key("runs", ""), start, count, *topics)
        return [
            [_Listed(int(float(last)), topic, end) for end, last in zip(own[::2], own[1::2], strict=True)]
            for topic, own in zip(topics, await self._server.execute(command), strict=True)
        ]

    async def _fetch(
        self, wanted: list[tuple[str, int, int]], max_bytes: int | None, *, skip_damaged: bool = False
    ) -> list[StoredRun | None]:
        """Read the first run that ends at a topic index or later, for each (topic, index, batch). Stop between two
        batches once ``max_bytes`` are read. A damaged run gives None, or with ``skip_damaged`` the next intact one."""
        words = (word for one in wanted for word in one)
        command = script(_FETCH, [self.key("log")], self.key("runs", ""), max_bytes or "", *words)
        runs: list[StoredRun | None] = []
        for (topic, index, _), entry in zip(wanted, await self._server.execute(command), strict=False):
            run = self._decode(topic, *entry)
            if run is None and entry[0] and skip_damaged:
                run = next(iter(await self.read(topic, index - 1, max_bytes and 1, 1)), None)
            runs.append(run)
        return runs

    def _decode(
        self, topic: str, entry_id: bytes, head: bytes, packed: bytes, last: bytes, slots: bytes
    ) -> StoredRun | None:
        """Decode a stream entry into the consecutive events that it holds, or return None if its header is damaged.

        A tenth field in the header says that the checksum leaves out the index, which only the commit assigned. Its
        value is the number of leading frames that are not part of the run, because the log already had them.
        """
        try:
            fields = list(orjson.loads(head))
            run = StoredRun._make([topic, *fields[:9], [], ()])
            start, skipped = (0, int(fields[9])) if fields[9:] else (run.start, 0)
            if not all(map(isinstance, run[1:10], _HEAD_TYPES)) or run.events <= 0 or entry_id != b"%d-0" % run.end:
                return None
            if last or self._needs_offsets:
                run = run._replace(offsets=_decode_offsets(run.events, int(float(last)), slots, skipped))
        except (ValueError, TypeError):
            return None
        if not packed:
            return run
        frames = unpack_frames(packed, start, run.publisher, run.epoch, run.first - skipped, run.events + skipped)
        return run._replace(frames=frames[skipped:])

    async def scores(self, name: str, start: int | str = "-inf", count: int = -1) -> list[tuple[bytes, int]]:
        """Return the members of a sorted set with their offsets, from the offset ``start`` on."""
        found = await self._server.execute(script(_SCORES, [self.key(name)], start, "+inf", count))
        return [(member, int(float(offset))) for member, offset in pairs(found)]

    async def _hash(self, *words: str) -> Iterable[tuple[bytes, bytes]]:
        return (await self._server.scan_hash(self.key(*words))).items()


def log_member(run: StoredRun) -> str:
    """Return the name of a run in the sorted set ``log``."""
    return f"{run.end} {run.topic}"


def encode_slots(run: StoredRun) -> bytes:
    """Return the positions of a run's events in their block, or nothing if the events are adjacent."""
    return b"" if isinstance(run.offsets, range) else orjson.dumps([offset % BLOCK_OFFSETS for offset in run.offsets])


def _decode_offsets(events: int, last: int, slots: bytes, skipped: int) -> Sequence[int]:
    if not slots:
        return range(last + 1 - events, last + 1)
    offsets = [last - last % BLOCK_OFFSETS + slot for slot in orjson.loads(slots)[skipped:]]
    if len(offsets) != events or offsets[-1] != last or offsets != sorted(set(offsets)):
        raise ValueError("damaged slots")
    return as_offsets(offsets)


def _whole_blocks(listed: list[_Listed], known: int, end: int) -> tuple[list[_Listed], int]:
    """Return those runs that lie in blocks which end by the offsets ``known`` and ``end``, and where these end."""
    end = min(end, known - known % BLOCK_OFFSETS)
    return [one for one in listed if one.offset < end], end


def parse_topic(row: bytes) -> TopicRow:
    return TopicRow(*orjson.loads(row)[: len(TopicRow._fields)])


def _pair(text: bytes) -> tuple[str, str]:
    one, other = orjson.loads(text)
    return one, other


def pairs(answer: list[bytes] | dict[bytes, bytes]) -> Iterable[tuple[bytes, bytes]]:
    """Return the (field, value) pairs of a Redis reply, which is a flat list in RESP2 and a dict in RESP3."""
    return answer.items() if isinstance(answer, dict) else zip(answer[::2], answer[1::2], strict=True)
