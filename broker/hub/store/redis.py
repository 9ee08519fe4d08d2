"""The shared log on Redis Streams: runs a hub's commits and polls, and takes part in recoveries.

redis_scripts.py changes the keys, redis_history.py reads them, and redis_commits.py confirms the writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import secrets
import threading
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence, Set
from typing import Any, Final, NamedTuple, ParamSpec, TypeVar

import orjson

from broker.hub.store import BLOCK_OFFSETS, LogPage, PlainPage, StoredRun, StoreError, StoreLost, StoreState
from broker.hub.store.confirmed_commit import ConfirmedCommitFile
from broker.hub.store.redis_commits import DONE, POLL_INTERVAL, Committer
from broker.hub.store.redis_encoding import (
    commit_steps,
    flatten,
    parse_eras,
    parse_news,
    place_runs,
    position_in,
    restore_steps,
)
from broker.hub.store.redis_history import History, pairs
from broker.hub.store.redis_memory import RUN_OVERHEAD, RedisMemory
from broker.hub.store.redis_migration import Migration
from broker.hub.store.redis_recovery import Step, Vote, end_of_era, has_diverged, next_step
from broker.hub.store.redis_replicas import Commit
from broker.hub.store.redis_scripts import (
    COMMIT,
    CONFIRM,
    HEARTBEAT,
    HUB_TIMEOUT,
    OPEN,
    POLL,
    PREFIX,
    RESUME,
    VOTE,
    limits,
    log_script,
)
from broker.hub.store.shared_clock import LogClock
from broker.hub.store.shared_log import Era, LogChange, LogHead, LogSnapshot, LogUpdate
from broker.hub.store.worker import in_steps
from broker.protocol.topics.trie import TopicTrie
from broker.redis.server import Argument, Command, RedisFails, Server
from broker.runtime.clock import SystemClock

__all__ = ["RedisStore"]

log = logging.getLogger("broker.hub")

P = ParamSpec("P")
T = TypeVar("T")

MAX_TAIL_BYTES: Final = 64 << 20
"""Default size limit of the commits that are kept until every Redis replica has them."""
MAX_UPDATE_BYTES: Final = 8 << 20
"""The most bytes of other hubs' events that one update carries. Subscribers read any further ones from the store."""
HEARTBEAT_INTERVAL: Final = 2.0
STOP_TIMEOUT: Final = 10.0
"""Seconds that a stopping hub waits for a failover to end, if some replica lacks its commits."""
STOP_LAG_TIMEOUT: Final = 2.0
"""Seconds that a stopping hub waits for its commits to reach every replica, if nothing points to a failover."""
MEASURED_SHARE: Final = 1 / 256
"""The share of Redis's ``maxmemory`` that a hub adds between two measurements of its memory, plus one commit."""


class _Poll(NamedTuple):
    """The ``news`` after a version. They become an update only if they are confirmed.

    Attributes:
        is_whole: Whether the log was in order at the first attempt, and so during any read just before.
        is_confirmed: Whether enough replicas have the news.
    """

    news: Any
    is_whole: bool
    is_confirmed: bool


class RedisStore:
    """A `broker.hub.store.shared_log.SharedLog` on Redis, as the hub with the NodeId ``hub`` uses it.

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
        self.url = url
        self._hub = hub
        self._server = Server(url)
        self._commit_file = commit_file
        self._history = History(self._server, PREFIX, needs_offsets=True)
        self._committer = Committer(self._server, unsafe=unsafe, replicas=replicas, max_tail_bytes=max_tail_bytes)
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="broker-redis", daemon=True)
        """The thread that runs the Redis client's private event loop, because a storage engine's methods block and that
        client is asynchronous."""
        self._thread.start()
        self.loaded = LogUpdate(LogHead(), ())
        self.clock = LogClock(self._server.name, SystemClock())
        self._head = LogHead()
        """The log's head as of the last update."""
        self._eras = list[Era]()
        """The log's eras as of the last update. A recovery adds its era at once."""
        self._confirmed = self._position
        """The era and the version of the last update."""
        self._ends: dict[str, tuple[int, int]] = {}
        """The ``created_offset`` and the next index of each topic, as of the last update."""
        self._followed = TopicTrie()
        self._must_reload = True
        self._is_reset = False
        self._life = self._attempt = 0
        """The id of this process among the writers, and the number of its last attempt to commit."""
        self._unconfirmed: Sequence[Argument] | None = None
        """The arguments of that attempt if it has failed, and so may or may not be in the log and on the replicas."""
        self._writers: Any = []
        self._hubs: set[str] = set()
        self._heartbeat_due = self._measurement_due = 0.0
        self._bytes_until_measurement = math.inf
        self._recoveries = 0
        """How often this hub has found the log out of order."""
        self.give_way: Callable[[], None] = lambda: None
        """Called between the steps of a read, where other jobs may use the engine (worker.py)."""

    def has_seen_replicas(self) -> bool:
        """Return whether Redis has had a replica since the hub started, so that it may fail over."""
        return self._committer.replicas.ever_seen

    def has_failed_over(self) -> bool:
        return self._committer.replicas.was_promoted

    def has_other_writers(self) -> bool:
        return len(self._hubs) > 1

    @property
    def dropped_commits(self) -> int:
        """The number of commits that the hub could not keep until every replica had them."""
        return self._committer.tail.total_dropped

    def load(self) -> StoreState:
        try:
            return self._run(self._load())
        except (ValueError, TypeError) as error:
            raise StoreError(
                f"{self._server.name} has a damaged record under broker:* ({error})\nrestore Redis from a backup"
            ) from None

    def follow(self, patterns: Mapping[str, bool]) -> None:
        for pattern, is_followed in patterns.items():
            (self._followed.add if is_followed else self._followed.remove)(pattern)

    def commit(self, change: LogChange) -> LogUpdate:
        update = self._run(self._commit(change))
        self._bytes_until_measurement -= sum(run.size + RUN_OVERHEAD for run in change.runs)
        if change.trims or self._bytes_until_measurement < 0 or time.monotonic() >= self._measurement_due:
            update.memory = self.free_space(0)
            self._bytes_until_measurement = update.memory.limit * MEASURED_SHARE if update.memory else math.inf
            self._measurement_due = time.monotonic() + HEARTBEAT_INTERVAL
        return update

    def query(self, read: Callable[[], T]) -> tuple[T, LogUpdate | None]:
        while True:
            recoveries = self._recoveries
            result = read()
            if self._recoveries != recoveries:  # by a job that ran in between; the read may have missed rows
                continue
            is_valid, update = self._run(self._check_read())
            if is_valid:
                return result, update

    def restore(self, snapshot: LogSnapshot) -> LogUpdate:
        self._run(self._recover(snapshot))
        return self.commit(LogChange())

    def reload(self) -> None:
        self._must_reload = True

    def read(self, topic: str, index: int, max_bytes: int) -> list[StoredRun]:
        return self._read(self._history.read, topic, index, max_bytes)

    def find(self, topic: str, publisher: str, epoch: str, first: int, max_bytes: int) -> list[StoredRun]:
        return self._read(self._history.find, topic, publisher, epoch, first, max_bytes)

    def oldest(self, topic: str, index: int, count: int) -> list[StoredRun]:
        return self._read(self._history.read, topic, index, None, count)

    def oldest_of_each(self, indexes: Mapping[str, int], count: int) -> dict[str, list[StoredRun]]:
        return self._read(self._history.oldest_of_each, indexes, count)

    def read_log(self, topics: Set[str], start: int, end: int, max_bytes: int) -> LogPage:
        return self._read(self._history.read_log, topics, start, end, max_bytes)

    def read_plain(self, topics: Set[str], start: int, end: int, max_bytes: int) -> PlainPage | None:
        return None

    def rows_at(self, indexes: Mapping[str, int], max_bytes: int | None) -> dict[str, StoredRun | None]:
        found: dict[str, StoredRun | None] = {}
        for some in in_steps(list(indexes.items()), self.give_way):
            rows = self._read(self._history.rows_at, dict(some), max_bytes)
            found |= rows
            if max_bytes is not None:
                max_bytes -= sum(run.size for run in rows.values() if run)
                if max_bytes <= 0 or len(rows) < len(some):
                    break
        return found

    def rows_from(self, topics: Set[str], offset: int) -> dict[str, StoredRun]:
        found: dict[str, StoredRun] = {}
        for some in in_steps(list(topics), self.give_way):
            found |= self._read(self._history.rows_from, set(some), offset)
        return found

    def newest_seq(self, topic: str, publisher: str, epoch: str) -> int:
        return self._read(self._history.newest_seq, topic, publisher, epoch)

    def next_row(self, offset: int) -> StoredRun | None:
        return self._read(self._history.next_row, offset)

    def compact(self) -> bool:
        return False

    def free_space(self, reserve: int) -> RedisMemory | None:
        try:
            return RedisMemory.parse(self._run(self._server.execute(("INFO", "memory"))))
        except StoreError:  # INFO may be denied; other commands report an outage
            return None

    def close(self) -> None:
        if not self._loop.is_closed():
            self._run(self._close())
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    def _read(self, read: Callable[P, Coroutine[Any, Any, T]], *args: P.args, **kwargs: P.kwargs) -> T:
        self.give_way()
        return self._run(read(*args, **kwargs))

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        try:
            return asyncio.run_coroutine_threadsafe(work, self._loop).result()
        except RedisFails as error:
            raise StoreError(str(error)) from None

    # Start and stop.

    async def _load(self) -> StoreState:
        await self._server.execute(("PING",))
        await self._committer.check_server()
        self._life, recorded = await self._open(), self._commit_file.read() if self._commit_file else 0
        is_behind = await Migration(self._server, self._hub, recorded, self._commit).run()
        self._must_reload = True
        update = await self._commit(LogChange())
        is_behind |= recorded is None or recorded > update.head.version
        self.loaded = LogUpdate(update.head, update.eras, is_reset=is_behind)
        return StoreState(
            {name: row for name, row in update.topics.items() if row},
            {(topic, *key): row for topic, rows in update.sequences.items() for key, row in rows.items()},
            {key: value for key, value in update.records.items() if value},
            update.head.offset,
        )

    async def _open(self) -> int:
        """Return the id of this process among the log's writers, once no hub of an earlier release runs."""
        deadline = time.monotonic() + HUB_TIMEOUT + HEARTBEAT_INTERVAL
        running = f"a hub of 0.7.0 or earlier is running on {self._server.name}, and cannot share it with this release"
        has_warned = False
        while not (life := await self._server.execute(log_script(OPEN, self._hub))):
            if life is None:
                raise StoreError(f"{self._server.name} has its topics in a newer format: run the version that wrote it")
            if time.monotonic() > deadline:
                raise StoreError(f"{running}\nstop all its hubs, and then start the upgraded ones")
            if not has_warned:  # a killed hub counts as running for a while
                has_warned = True
                log.warning("waiting up to %g s: %s", HUB_TIMEOUT + HEARTBEAT_INTERVAL, running)
            await asyncio.sleep(POLL_INTERVAL)
        return int(life)

    async def _close(self) -> None:
        """Wait until no failover can undo a confirmed commit, and tell the other hubs not to wait for this one."""
        tail = self._committer.tail
        give_up_at = time.monotonic() + STOP_LAG_TIMEOUT
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STOP_TIMEOUT):
                while tail and time.monotonic() < give_up_at:
                    try:
                        is_settled = (await self._poll(self._head.version)).is_whole
                    except (RedisFails, StoreError):
                        is_settled = False
                    if not is_settled or self._committer.replicas.may_be_failing_over(time.monotonic()):
                        give_up_at = time.monotonic() + STOP_LAG_TIMEOUT
                    await asyncio.sleep(POLL_INTERVAL if tail else 0)
        if tail:
            log.warning(
                "%d commit(s) may be missing on a replica of %s: a failover to it would lose acknowledged events",
                *(len(tail) + tail.dropped, self._server.name),
            )
        with contextlib.suppress(RedisFails, TimeoutError):
            async with asyncio.timeout(1):
                if self._life:
                    await self._server.execute(("ZREM", self._history.key("hubs"), self._hub))
        await self._server.aclose()

    # Commits and polls.

    @property
    def _position(self) -> tuple[str, int]:
        return self._eras[-1].id if self._eras else "-", self._head.version

    async def _commit(self, change: LogChange) -> LogUpdate:
        """Write a change to the shared log, or only poll if it is empty. Return what is new in the log either way."""
        if self._unconfirmed is not None:
            await self._confirm(self._unconfirmed)
        is_due = time.monotonic() >= self._heartbeat_due
        if not (steps := commit_steps(change, secrets.token_hex(8))) and not change.must_write:
            is_due |= self._committer.is_failing or (change.must_be_current and self._committer.required() > 0)
            poll = self._heartbeat if is_due else self._poll_confirmed
            return await self._update((await poll(self._head.version)).news)
        if is_due:
            await self._heartbeat(self._head.version)
        while self._committer.must_delay():  # a failover may be under way
            await asyncio.sleep(POLL_INTERVAL)
            await self._poll(self._head.version)
        reply = await self._write(change, steps)
        if reply[0] != DONE:  # this hub has lost its lease, so nothing was written
            update = await self._update((await self._poll_confirmed(self._head.version)).news)
            update.is_fenced = True
            return update
        _, news, version, offset, at, starts = reply
        if self._commit_file:
            self._commit_file.write(version)
        update = await self._update(news, place_runs(change.runs, starts, offset, version - 1, float(at)))
        update.is_written = True
        return update

    async def _write(self, change: LogChange, steps: list[Command]) -> Any:
        """Run and confirm a commit. Return its reply, which is `DONE` or says that the hub has lost its lease."""
        blocks = max((run.offsets[-1] // BLOCK_OFFSETS + 1 for run in change.runs), default=0)
        arguments = self._unconfirmed = [change.at, blocks, *limits(len(self._ends)), *flatten(steps)]
        self._attempt += 1
        while not self._is_reset:  # after a reset, the change refers to indexes that belong to other events
            first = *self._position, self._hub, self._life, self._attempt, change.term, self._head.version
            reply = await self._committer.write(
                log_script(COMMIT, *first, *arguments),
                keep=lambda reply: _repetition(reply[2], arguments),
            )
            if reply[0] in (DONE, b"fenced"):
                self._unconfirmed = None
                return reply
            await self._on_refusal(reply[0])
        raise StoreLost(f"{self._server.name} has lost some of its confirmed writes")

    async def _confirm(self, arguments: Sequence[Argument]) -> None:
        """Find out whether a failed commit is in the log. If so, wait for the replicas and keep it for a failover."""
        while True:
            reply = await self._committer.write(
                log_script(CONFIRM, *self._position, self._hub, self._life, self._attempt),
                keep=lambda reply: _repetition(reply[1], arguments) if reply[1] else None,
            )
            if reply[0] == DONE:
                self._unconfirmed = None
                return
            await self._on_refusal(reply[0])

    async def _poll(self, since: int) -> _Poll:
        """Read the news after a version, without waiting for the replicas."""
        is_whole = True
        while True:
            reply, is_replicated = await self._committer.poll(log_script(POLL, *self._position, since))
            if reply[0] == DONE:
                return _Poll(reply[1], is_whole, is_replicated or position_in(reply[1]) == self._confirmed)
            await self._on_refusal(reply[0])
            is_whole = False

    async def _heartbeat(self, since: int, *, is_whole: bool = True) -> _Poll:
        """Read the news after a version with a confirmed write, which also tells the other hubs that this one runs."""
        while True:
            asked_at = self.clock.uptime()
            reply = await self._committer.write(
                log_script(HEARTBEAT, *self._position, since, self._hub, self.clock.now())
            )
            if reply[0] == DONE:
                break
            await self._on_refusal(reply[0])
            is_whole = False
        _, news, hubs, reading, jump = reply
        self.clock.on_read(reading / 1000, jump / 1000, asked_at)
        self._hubs, self._heartbeat_due = {hub.decode() for hub in hubs}, time.monotonic() + HEARTBEAT_INTERVAL
        return _Poll(news, is_whole, is_confirmed=True)

    async def _poll_confirmed(self, since: int) -> _Poll:
        poll = await self._poll(since)
        return poll if poll.is_confirmed else await self._heartbeat(since, is_whole=poll.is_whole)

    async def _check_read(self) -> tuple[bool, LogUpdate | None]:
        """Return whether the log was whole during the last read, and the update that belongs to that read.

        While writes fail there may be none, so that replays go on without the replicas.
        """
        is_failing = self._committer.is_failing and not self._is_reset
        poll = await (self._poll if is_failing else self._poll_confirmed)(self._head.version)
        is_usable = poll.is_whole and poll.is_confirmed and (self._unconfirmed is None or self._is_reset)
        return poll.is_whole, await self._update(poll.news) if is_usable else None

    # Updates.

    async def _update(self, news: Any, own: Sequence[StoredRun] = ()) -> LogUpdate:
        """Turn a script's news into an update. Nothing is noted as known unless this succeeds."""
        if self._must_reload or len(news) == 1:
            update, news = await self._read_all()
        else:
            update = parse_news(news)
        eras = self._eras if news[0][0].decode() == self._position[0] else await self._read_eras(until=news[0][0])
        ends = {} if self._is_reset else self._ends
        for run in own:
            update.runs.setdefault(run.topic, []).append(run)
        lacking: dict[str, int] = {}
        for name, row in update.topics.items():
            created, end = ends.get(name, (-1, 0))
            count = row.next - (end if created == row.created_offset else 0) if row else 0
            if not (count and _count(update.runs.get(name, ())) == count):
                update.runs.pop(name, None)
                if count and self._followed.patterns_matching(name):
                    lacking[name] = count
        if lacking and not self._is_reset:
            update.runs |= await self._fetch(lacking, update.head.offset)
        if update.is_whole:
            self._ends = {}
        for name, row in update.topics.items():
            if row:
                self._ends[name] = row.created_offset, row.next
            else:
                self._ends.pop(name, None)
        self._writers = news[2] or self._writers
        update.eras = eras
        update.is_reset = self._is_reset
        self._head = update.head
        self._eras = eras
        self._must_reload = False
        self._is_reset = False
        self._confirmed = self._position
        return update

    async def _fetch(self, counts: Mapping[str, int], end: int) -> dict[str, list[StoredRun]]:
        """Read the events that some topics have had since the last update. Return those that have the right number."""
        found: dict[str, list[StoredRun]] = {}
        start = self._head.offset
        budget = MAX_UPDATE_BYTES
        while start < end and budget > 0:
            runs, start = await self._history.read_log(counts.keys(), start, end, budget)
            budget -= sum(run.size for run in runs)
            for run in runs:
                found.setdefault(run.topic, []).append(run)
        return {name: runs for name, runs in found.items() if _count(runs) == counts[name]}

    async def _read_all(self) -> tuple[LogUpdate, Any]:
        """Read everything but the events in small steps, and then the changes that were made meanwhile."""
        history = self._history
        while True:
            version = int(await self._server.execute(("HGET", history.key("head"), "version")) or 0)
            topics = await history.topics()
            records = await history.records("records")
            sequences = await history.sequences(list(topics))
            news, is_whole, _ = await self._poll_confirmed(version)
            if is_whole and len(news) > 1:
                break
        update = parse_news(news)
        for (topic, publisher, epoch), one in sequences.items():
            if (row := update.topics.get(topic, topics[topic])) and row.created_offset == topics[topic].created_offset:
                update.sequences.setdefault(topic, {}).setdefault((publisher, epoch), one)
        update.topics = {**topics, **update.topics}
        update.records = {**records, **update.records}
        update.is_whole = True
        return update, news

    async def _read_eras(self, until: bytes | None = None) -> list[Era]:
        eras = parse_eras(await self._server.execute(("LRANGE", self._history.key("eras"), 0, -1)))
        ids = [era.id.encode() for era in eras]
        if until is not None and until not in ids:
            raise StoreError(f"{self._server.name} has changed during a read")
        return eras if until is None else eras[: ids.index(until) + 1]

    # Recovery.

    async def _on_refusal(self, reason: bytes) -> None:
        if reason == b"overtaken":
            raise StoreError(f"a newer hub with the same identity writes to {self._server.name}: stop one of them")
        await self._recover(None)

    async def _recover(self, snapshot: LogSnapshot | None) -> None:
        """Take part in a recovery if there is one, and catch up with the log's eras.

        Raises:
            StoreLost: This hub must restore the log, and ``snapshot`` is None.
        """
        self._recoveries += 1
        tail = self._committer.tail
        key = self._history.key
        repeated = 0
        reached = 0
        attempt = f"{self._hub} {self._life} {self._attempt}" if self._unconfirmed else ""
        seen = [word for hub, entry in pairs(self._writers) for word in _attempt_and_version(hub, entry)]
        has_diverged_before = has_diverged(await self._read_eras(), *self._position)
        known = 0 if has_diverged_before else self._head.version
        version = int(await self._server.execute(("HGET", key("head"), "version")) or 0)
        while True:
            offers = tail.after(version) if known else []
            vote = orjson.dumps(list(Vote(known, offers[0].version if offers else 0, attempt)))
            first = self._position[0], known, secrets.token_hex(8), self._hub, vote
            if (reply := await self._server.execute(log_script(VOTE, *first, *seen))) is None:
                break
            before = version
            recovery, version, waited, votes, versions, hubs = reply
            versions = {id.decode(): int(one) for id, one in pairs(versions)}
            reached = version
            if self._unconfirmed and versions.get(attempt, 0) > version:
                tail.add(_repetition(versions.pop(attempt), self._unconfirmed))
            if known and (next_ones := tail.consecutive_after(version)):
                replies = await self._server.execute_all([commit.command for commit in next_ones])
                repeated += sum(reply[0] == DONE for reply in replies)
                continue
            if version != before:
                continue
            cast = {hub.decode(): Vote(*orjson.loads(one)) for hub, one in pairs(votes)}
            expected = self._hubs | {hub.decode() for hub in hubs}
            step = next_step(self._hub, cast, versions, expected, version, waited / 1000)
            if step is Step.WAIT:
                await asyncio.sleep(POLL_INTERVAL / 4)
                continue
            steps: list[Command] = []
            if step is Step.RESTORE:
                if snapshot is None:
                    what = "some" if version else "all"
                    raise StoreLost(f"{self._server.name} has lost {what} of its confirmed writes")
                steps = restore_steps(snapshot, self._head, self._eras)
            ids = secrets.token_hex(8), secrets.randbits(52)
            await self._committer.write(log_script(RESUME, recovery, version, *ids, *flatten(steps)))
        if repeated:
            log.warning(
                "%s lacked %d confirmed commit(s), which the hub has written again", self._server.name, repeated
            )
        await self._enter_era(is_restored=reached >= self._head.version and not has_diverged_before)

    async def _enter_era(self, *, is_restored: bool) -> None:
        """Adopt the log's eras. ``is_restored`` means that a recovery was seen to reach the version of this hub."""
        eras = await self._read_eras()
        if not eras:
            return
        # An era that no replica confirmed may have vanished with its server, which loses nothing.
        era = self._position[0] if end_of_era(eras, self._position[0]) is not None else self._confirmed[0]
        has_lost = has_diverged(eras, era, self._head.version)
        if self._eras and (not is_restored if has_lost is None else has_lost):
            log.error("%s has lost confirmed writes, and has gone on without this hub", self._server.name)
            self._committer.tail.discard_after(0)
            self._head = LogHead()
            self._must_reload = True
            self._is_reset = True
        elif (end := end_of_era(eras, era)) is not None:
            self._committer.tail.discard_after(end)  # a commit that was never confirmed
        self._eras = eras
        self._heartbeat_due = 0.0


def _repetition(version: int, arguments: Sequence[Argument]) -> Commit:
    """Return the commit that made a version, as it is run again: without the lease, which may have expired."""
    return Commit(version, log_script(COMMIT, "", version - 1, "", 0, 0, "", 0, *arguments))


def _attempt_and_version(hub: bytes, entry: bytes) -> tuple[bytes, bytes]:
    life, _, attempt, version = entry.split()
    return b" ".join((hub, life, attempt)), version


def _count(runs: Sequence[StoredRun]) -> int:
    return sum(run.events for run in runs)
