"""The Lua scripts that change the shared log in Redis. redis_history.py describes the keys, and redis.py runs these.

A commit is a list of steps, each given as its length, its name and its arguments. It depends on nothing but them and
the log, so running it again at the same version gives the same result. That is how a failover is repaired.
"""

from __future__ import annotations

from typing import Final

from broker.hub.store import BLOCK_OFFSETS, MAX_FORGOTTEN_SEQUENCES, log_history
from broker.hub.store.log_history import TOMBSTONE_RECORDS
from broker.hub.store.shared_log import MISSED_RECORDS, LogHead
from broker.hub.store.timeline import MAX_STEP
from broker.redis.server import Argument, Command, script

__all__ = [
    "COMMIT",
    "CONFIRM",
    "FORMAT",
    "HEARTBEAT",
    "HUB_TIMEOUT",
    "LEASE_KEY",
    "OPEN",
    "POLL",
    "PREFIX",
    "RESUME",
    "VOTE",
    "limits",
    "log_script",
]

FORMAT: Final = 4
"""Format 3 has the same keys. Its hubs, up to 0.7.0, cannot link with later ones, and the new number keeps them out."""
PREFIX: Final = "broker:log"
_KEYS: Final = [f"{PREFIX}:{name}" for name in ("head", "topics", "records", "log")]
LEASE_KEY: Final = "broker:names:lease"
"""The expiring lock that the group coordinator holds."""
MAX_CHANGES: Final = 50_000
"""Number of changed topics, sequences and records that Redis lists. A hub that has missed more reads everything."""
TOPICS_PER_MAX_CHANGES: Final = 12_500
"""The list grows by `MAX_CHANGES` for every so many topics. Otherwise a large fleet could fill it while a hub reads
everything, and that hub would have to begin again without end."""
MAX_ERAS: Final = 1_000
"""Number of eras beyond which the oldest is dropped, unless it has other retention rules than the next."""
HUB_TIMEOUT: Final = 15.0
"""Seconds without a heartbeat after which a recovery no longer waits for a hub."""


def log_script(text: str, *arguments: Argument) -> Command:
    """Return the command that runs one of these scripts, and declares the log's main keys.

    The scripts find further keys in the data, such as those of the topics. So they have the flag ``no-cluster``.
    """
    return script(text, _KEYS, *arguments)


def limits(topics: int = 0) -> tuple[int, int]:
    """Return the limits that a commit carries: the most listed changes, and the most tombstones."""
    return MAX_CHANGES * (1 + topics // TOPICS_PER_MAX_CHANGES), log_history.MAX_TOMBSTONES


# Numbers are formatted by hand, because Lua and cjson print only 14 digits.
_COMMON: Final = f"""
local function key(name, topic) return '{PREFIX}:' .. name .. (topic and ':' .. topic or '') end
local HEAD, TOPICS, RECORDS, LOG = unpack(KEYS)
local call, format = redis.call, string.format
local function int(number) return format('%d', number) end
local function now() local time = call('TIME'); return time[1] * 1000 + math.floor(time[2] / 1000) end
local function server_id()
  local info = redis.pcall('INFO', 'replication')
  return type(info) == 'string' and info:match('master_replid:(%x+)') or ''
end
local function gate(era, known)
  local current, version, server, recovery = unpack(call('HMGET', HEAD, 'era', 'version', 'server', 'recovery'))
  if not current or recovery or server ~= server_id() then return 'recover' end
  if current ~= era then return 'era' end
  return tonumber(version) < tonumber(known) and 'recover'
end
"""
_ERAS: Final = f"""
local function rules_at(at) return (call('LINDEX', key('eras'), at) or ''):match('^%S+ %S+ %S+ (.*)') or 'null' end
local function begin_era(id, version, offset, rules)
  call('RPUSH', key('eras'), format('%s %d %d %s', id, version, offset, rules or rules_at(-1)))
  call('HSET', HEAD, 'era', id)
  if call('LLEN', key('eras')) > {MAX_ERAS} and (rules_at(0) == rules_at(1) or rules_at(0) == 'null') then
    call('LPOP', key('eras'))
  end
end
"""
# Returns the head; then, unless too much has changed, the names and values of the changes, one on each line.
_NEWS: Final = f"""
local function news(known, own)
  local head = call('HMGET', HEAD, 'era', 'pruned', {", ".join(f"'{name}'" for name in LogHead._fields)})
  if tonumber(known) < tonumber(head[2] or 0) then return {{head}} end
  if tonumber(known) == tonumber(head[3]) then return {{head, '', {{}}}} end
  local lines = {{}}
  for _, name in ipairs(call('ZRANGE', key('changes'), '(' .. known, '+inf', 'BYSCORE')) do
    if not own[name] then
      local kind, topic, field = name:match('^(.)(%S*) (.*)')
      local hash = kind == 't' and TOPICS or kind == 'r' and RECORDS or key('sequences', topic)
      lines[#lines + 1] = name
      lines[#lines + 1] = call('HGET', hash, kind == 't' and topic or field) or ''
    end
  end
  return {{head, table.concat(lines, '\\n'), call('HGETALL', key('writers'))}}
end
"""
# A damaged entry has an unknown size. The topic's size is corrected when its stream is empty.
_REMOVALS: Final = """
local function cut(topic, first)
  local runs, freed = key('runs', topic), 0
  for entry in function() return call('XRANGE', runs, '-', first, 'COUNT', 1)[1] end do
    local decoded, size = pcall(function() return 0 + cjson.decode(entry[2][2])[6] end)
    freed = freed + (decoded and size or 0)
    call('ZREM', key('index', topic), entry[2][4] or '')
    call('ZREM', LOG, entry[1]:match('%d*') .. ' ' .. topic)
    call('XDEL', runs, entry[1])
  end
  if call('XLEN', runs) > 0 then return freed end
  call('DEL', runs)
  return math.huge
end
local function erase(topic)
  for _, member in ipairs(call('ZRANGE', key('index', topic), 0, -1)) do
    call('ZREM', LOG, member:match('%d*$') .. ' ' .. topic)
  end
  call('UNLINK', key('runs', topic), key('index', topic), key('sequences', topic), key('forgotten', topic))
  call('HDEL', TOPICS, topic)
end
local function run_steps(steps, at)
  while at <= #ARGV do
    local last = at + ARGV[at]
    steps[ARGV[at + 1]](unpack(ARGV, at + 2, last))
    at = last + 1
  end
end
"""
# A hub's entry in `writers` is its process id, its lowest allowed attempt, and its last attempt with the version.
_WRITER: Final = """
local function writer(hub)
  local life, allowed, attempt, version = (call('HGET', key('writers'), hub) or ''):match('(%d+) (%d+) (%d+) (%d+)')
  return tonumber(life or 0), tonumber(allowed or 0), tonumber(attempt or 0), tonumber(version or 0)
end
"""
# Returns the log's time and how far the server's date is ahead of it, in ms. The time leaps forward only as far
# as both the server and the hub say, and never back. At the first reading, the newest event decides between those two.
_CLOCK: Final = f"""
local function clock(estimate)
  local date, last, jump, newest = now(), unpack(call('HMGET', HEAD, 'time', 'jump', 'at'))
  local time = date - (jump or 0)
  if not last or math.abs(time - last) > {MAX_STEP * 1000} then
    last = last or math.min(newest and math.floor(newest * 1000) or time, math.max(time, estimate))
    time = math.max(last, math.min(time, estimate))
    if math.abs(date - time) <= {MAX_STEP * 1000} then time = date end
  end
  call('HSET', HEAD, 'time', int(time), 'jump', int(date - time))
  return time, date - time
end
"""

OPEN: Final = f"""#!lua flags=no-cluster,allow-oom{_COMMON}{_WRITER}
local found = call('HGET', HEAD, 'format')
if found == '3' then
  local running = call('ZCOUNT', key('hubs'), now() - {HUB_TIMEOUT * 1000}, now() + {HUB_TIMEOUT * 1000})
  local own = tonumber(call('ZSCORE', key('hubs'), ARGV[1]) or 0)
  if running > (math.abs(now() - own) <= {HUB_TIMEOUT * 1000} and 1 or 0) then return 0 end
  call('HSET', HEAD, 'format', {FORMAT})
elseif found and found ~= '{FORMAT}' then
  return false
end
local life = math.max(writer(ARGV[1]) + 1, now())
call('HSET', key('writers'), ARGV[1], format('%d 0 0 0', life))
return life
"""
"""Takes a hub's NodeId, and returns the id of its process, which stops earlier ones from writing. Returns 0 while
other hubs may run on format 3, and nothing for an unknown format."""

HEARTBEAT: Final = f"""#!lua flags=no-cluster,allow-oom{_COMMON}{_NEWS}{_CLOCK}
local era, known, since, hub, estimate = unpack(ARGV)
local refusal = gate(era, known)
if refusal then return {{refusal}} end
call('ZADD', key('hubs'), now(), hub)
local seen, running = call('ZRANGE', key('hubs'), 0, -1, 'WITHSCORES'), {{}}
for at = 1, #seen, 2 do
  if math.abs(now() - seen[at + 1]) < {HUB_TIMEOUT * 1000} then
    running[#running + 1] = seen[at]
  else
    call('ZREM', key('hubs'), seen[at])
    call('HDEL', key('writers'), seen[at])
  end
end
return {{'done', news(since, {{}}), running, clock(math.floor(estimate * 1000))}}
"""
"""A `POLL` that is a write, so that the caller can wait until the replicas have its news. It also takes a hub's NodeId
and its estimate of the log's time, and returns all running hubs and the log's clock. No hub times out before a recovery
has waited for it, however long Redis was away."""

POLL: Final = f"""#!lua flags=no-cluster,no-writes{_COMMON}{_NEWS}
local refusal = gate(ARGV[1], ARGV[2])
return refusal and {{refusal}} or {{'done', news(ARGV[3], {{}})}}
"""
"""Takes the era and the version that a hub knows, and the version after which it wants the changes."""

CONFIRM: Final = f"""#!lua flags=no-cluster,allow-oom{_COMMON}{_WRITER}
local refusal = gate(ARGV[1], ARGV[2])
if refusal then return {{refusal}} end
local life, _, attempt, version = writer(ARGV[3])
if life > tonumber(ARGV[4]) then return {{'overtaken'}} end
if life < tonumber(ARGV[4]) then attempt, version = 0, 0 end
call('HSET', key('writers'), ARGV[3], format('%s %d %d %d', ARGV[4], ARGV[5] + 1, attempt, version))
return {{'done', attempt == tonumber(ARGV[5]) and version or 0}}
"""
"""Takes the first five arguments of a commit whose reply was lost. Returns its version, or 0 if it has not run and now
never will. This is a write, so that the caller can wait for the replicas."""

COMMIT: Final = f"""#!lua flags=no-cluster,allow-oom{_COMMON}{_ERAS}{_NEWS}{_REMOVALS}{_WRITER}
local era, known, hub, life, attempt, term, since, at, blocks, max_changes, max_tombstones = unpack(ARGV, 1, 11)
local version, base, newest_at, recovery = unpack(call('HMGET', HEAD, 'version', 'offset', 'at', 'recovery'))
if era == '' then
  if not recovery or version ~= known then return {{'passed'}} end
  call('HSET', HEAD, 'progress', now())
else
  local refusal, their_life, allowed = gate(era, known), writer(hub)
  if refusal then return {{refusal}} end
  if their_life > tonumber(life) or (their_life == tonumber(life) and allowed > tonumber(attempt)) then
    return {{'overtaken'}}
  end
  if term ~= '' and call('GET', '{LEASE_KEY}') ~= term then return {{'fenced'}} end
end
version, base, newest_at = tonumber(version), tonumber(base), tonumber(newest_at or 0)
local new_version, offset = int(version + 1), base + math.max(1, blocks) * {BLOCK_OFFSETS}
if blocks ~= '0' and newest_at - at > {MAX_STEP} then
  call('HSETNX', HEAD, 'late_from', int(base))
  call('HSET', HEAD, 'late_to', int(offset))
elseif blocks ~= '0' then
  at = format('%.17g', math.max(tonumber(at), newest_at))
  call('HSET', HEAD, 'at', at)
end

local rows, sequences, starts, own, steps = {{}}, {{}}, {{}}, {{}}, {{}}
local function changed(name) call('ZADD', key('changes'), new_version, name) end
local function row_of(topic)
  if rows[topic] == nil then
    local text = call('HGET', TOPICS, topic)
    rows[topic] = text and cjson.decode(text)
  end
  return rows[topic]
end
local function sequence_of(topic, id)
  local name = 's' .. topic .. ' ' .. id
  if sequences[name] == nil then
    local text = call('HGET', key('sequences', topic), id)
    sequences[name] = text and cjson.decode(text)
  end
  return sequences[name], name
end
local function put(field, value)
  if value == '' then call('HDEL', RECORDS, field) else call('HSET', RECORDS, field, value) end
  changed('r ' .. field)
end
local function bury(topic, events, last, gap, watermark)
  local field, tombstones = '["{TOMBSTONE_RECORDS}","' .. topic .. '"]', key('tombstones')
  local old = cjson.decode(call('HGET', RECORDS, field) or '[0,0,0,-1]')
  local max = math.max
  put(field, format('[%d,%d,%d,%d]', old[1] + events, max(old[2], last), max(old[3], gap), max(old[4], watermark)))
  call('ZADD', tombstones, new_version, field)
  if call('ZCARD', tombstones) <= tonumber(max_tombstones) then return end
  local floor, forgot = unpack(call('HMGET', HEAD, 'floor', 'forgot'))
  floor, forgot = tonumber(floor or 0), tonumber(forgot or -1)
  for _, dropped in ipairs(call('ZRANGE', tombstones, 0, math.floor(max_tombstones / 4))) do
    local one = cjson.decode(call('HGET', RECORDS, dropped) or '[0,0,0,-1]')
    floor, forgot = max(floor, one[2], one[3]), max(forgot, one[4])
    call('ZREM', tombstones, dropped)
    put(dropped, '')
  end
  call('HSET', HEAD, 'floor', int(floor), 'forgot', int(forgot))
  call('HINCRBY', HEAD, 'numbering', 1)
end

function steps.gap(topic) bury(topic, 0, 0, offset, -1) end
function steps.missed(topic)
  bury(topic, 0, 0, offset, version)
  put('["{MISSED_RECORDS}","' .. topic .. '"]', 'true')
end
function steps.add(topic, id, first, events, size, expires, last_offset, slots, frames, adopted)
  first, events, size, last_offset = tonumber(first), tonumber(events), tonumber(size), base + last_offset
  local row, last = row_of(topic) or {{0, 0, 0, '', -1, 0, -1, -1, base}}, first + events - 1
  local sequence, name = sequence_of(topic, id)
  rows[topic], starts[#starts + 1] = row, -1
  if sequence and sequence[2] >= last then return end
  if adopted == '1' and first > (sequence and sequence[2] or row[5] < 0 and 0 or first) + 1 then steps.missed(topic) end
  sequence = sequence or {{first, first - 1, first - 1}}
  local start, skipped = row[2], math.max(0, sequence[2] + 1 - first)
  for index = 1, skipped do size = size - struct.unpack('<I4', frames, 1 + 4 * index) end
  if skipped == 0 then starts[#starts] = int(start) end
  row[2], row[3], row[6], row[7], row[10] = start + events - skipped, row[3] + size, expires, last_offset, version
  sequence[2], sequence[4], sequence[5], sequences[name] = last, row[2] - 1, version, sequence
  local numbers = format('%d,%d,%d,%d', first + skipped, events - skipped, size, version)
  local head = format('[%d,%s,%s,%s,%s,%d]', start, id:sub(2, -2), numbers, at, expires, skipped)
  local member = format('%s%020d %d', id, last, row[2])
  call('XADD', key('runs', topic), int(row[2]) .. '-0', 'run', head, 'index', member, 'frames', frames, 'slots', slots)
  call('ZADD', key('index', topic), 0, member)
  call('ZADD', LOG, int(last_offset), int(row[2]) .. ' ' .. topic)
end
function steps.trim(topic, created, first, reason, removed_offset)
  local row = row_of(topic)
  if row and row[9] == tonumber(created) and row[1] < tonumber(first) then
    row[1], row[4], row[8] = tonumber(first), reason, math.max(row[8], tonumber(removed_offset))
    row[3] = math.max(0, row[3] - cut(topic, first))
  end
end
function steps.removed(topic, id, seq)
  local sequence = sequence_of(topic, id)
  if sequence and row_of(topic) then sequence[3] = math.max(sequence[3], tonumber(seq)) end
end
function steps.forget(topic, id, newest_index)
  local row, sequence, name = row_of(topic), sequence_of(topic, id)
  if row and sequence and sequence[4] == tonumber(newest_index) then
    row[5], sequences[name] = math.max(row[5], sequence[4]), false
    call('HDEL', key('sequences', topic), id)
    call('LPUSH', key('forgotten', topic), int(sequence[2]), redis.sha1hex(id):sub(1, 24))
    call('LTRIM', key('forgotten', topic), 0, {2 * MAX_FORGOTTEN_SEQUENCES - 1})
  end
end
function steps.expire(topic, next_index, expires)
  local row = row_of(topic)
  if row and row[2] == tonumber(next_index) then row[6] = expires end
end
function steps.delete(topic, created, next_index)
  local row = row_of(topic)
  if row and row[9] == tonumber(created) and row[2] == tonumber(next_index) then
    erase(topic)
    bury(topic, row[2], row[7] + 1, 0, row[10])
    changed('t' .. topic .. ' ')
    rows[topic] = false
  end
end
function steps.put(field, value)
  put(field, value)
  own['r ' .. field] = true
end
function steps.loss() call('HSET', HEAD, 'lost', new_version, 'lost_offset', int(offset)) end
function steps.rules(id, rules) if rules ~= rules_at(-1) then begin_era(id, version, base, rules) end end
run_steps(steps, 12)

for topic, row in pairs(rows) do
  if row then
    call('HSET', TOPICS, topic, format('[%d,%d,%d,"%s",%d,%.17g,%d,%d,%d,%d]', unpack(row)))
    changed('t' .. topic .. ' ')
  end
end
for name, sequence in pairs(sequences) do
  local topic, id = name:match('^s(%S*) (.*)')
  if sequence and rows[topic] then
    call('HSET', key('sequences', topic), id, format('[%d,%d,%d,%d,%d]', unpack(sequence)))
    changed(name)
  end
end
local excess = call('ZCARD', key('changes')) - max_changes
if excess > 0 then
  local pruned = call('ZRANGE', key('changes'), excess - 1, excess - 1, 'WITHSCORES')[2]
  call('ZREMRANGEBYSCORE', key('changes'), '-inf', pruned)
  call('HSET', HEAD, 'pruned', int(tonumber(pruned)))
end
call('HSET', HEAD, 'version', new_version, 'offset', int(offset))
if era == '' then return {{'done'}} end
call('HSET', key('writers'), hub, format('%s %d %s %s', life, attempt + 1, attempt, new_version))
return {{'done', news(since, own), version + 1, base, at, table.concat(starts, ' ')}}
"""
"""A commit. An empty era means that it is run again during a recovery, directly after the version that it names. The
reply has the index of each added run, or -1 if it was not added whole.

A full Redis must take it, because it also carries the progress and the deletions that free memory. The hubs make their
publishers wait instead."""

VOTE: Final = f"""#!lua flags=no-cluster,allow-oom{_COMMON}
local recovery, server = unpack(call('HMGET', HEAD, 'recovery', 'server'))
if gate(ARGV[1], ARGV[2]) ~= 'recover' then return false end
if not recovery or server ~= server_id() then
  call('DEL', key('votes'), key('seen'))
  call('HSET', HEAD, 'recovery', ARGV[3], 'progress', now(), 'server', server_id(), 'format', {FORMAT})
  call('HSETNX', HEAD, 'version', 0)
  call('HSETNX', HEAD, 'offset', 0)
end
call('HSET', key('votes'), ARGV[4], ARGV[5])
for at = 6, #ARGV, 2 do call('HSET', key('seen'), ARGV[at], ARGV[at + 1]) end
local id, version, progress = unpack(call('HMGET', HEAD, 'recovery', 'version', 'progress'))
local votes, seen = call('HGETALL', key('votes')), call('HGETALL', key('seen'))
return {{id, tonumber(version), math.abs(now() - progress), votes, seen, call('ZRANGE', key('hubs'), 0, -1)}}
"""
"""Begins a recovery if one is needed, and records a hub's vote and the commits that it has seen (redis_recovery.py).
Takes the hub's era and version, a random id, its NodeId, its vote, and pairs of an attempt and its version."""

RESUME: Final = f"""#!lua flags=no-cluster,allow-oom{_COMMON}{_ERAS}{_REMOVALS}
local recovery, version = unpack(call('HMGET', HEAD, 'recovery', 'version'))
if recovery ~= ARGV[1] or version ~= ARGV[2] then return {{'passed'}} end
local restored, steps = nil, {{}}
function steps.restore(known)
  restored, version = {{}}, known
  call('DEL', RECORDS, key('eras'), key('tombstones'), key('changes'))
end
function steps.topic(topic, row)
  local old, new = call('HGET', TOPICS, topic), cjson.decode(row)
  if old and cjson.decode(old)[9] ~= new[9] then erase(topic) end
  cut(topic, int(new[1]))
  call('DEL', key('sequences', topic))
  call('HSET', TOPICS, topic, row)
  restored[topic] = true
end
function steps.command(...) call(...) end
run_steps(steps, 5)
for _, topic in ipairs(restored and call('HKEYS', TOPICS) or {{}}) do
  if not restored[topic] then erase(topic) end
end
begin_era(ARGV[3], version, call('HGET', HEAD, 'offset'))
if restored or version == '0' then
  call('HSET', HEAD, 'version', int(version + 1), 'pruned', int(version + 1))
  call('HINCRBY', HEAD, 'offset', {BLOCK_OFFSETS})
end
call('HSETNX', HEAD, 'id', ARGV[4])
call('HSETNX', HEAD, 'numbering', ARGV[4])
call('HDEL', HEAD, 'recovery', 'progress')
call('DEL', key('votes'), key('seen'))
return {{'done'}}
"""
"""Ends a recovery with a new era. Takes the recovery's id, the log's version, the id of the era, one for the log if it
is new, and the steps that restore a hub's state, if any."""
