"""Copies the events that this hub lacks from the event logs that other hubs store in a shared Redis.

These are events from before its start, from while it was down, and of a hub that died before passing them on. Running
hubs get each other's events faster by gossip, so for those only the headers of the stored batches are read.

If Redis loses commits, they may have held events that only one hub had. A hub that detects such a loss records that any
earlier event may be missing. The other hubs copy that record, and also an operator's acceptance of the loss.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Any, Final

import orjson

from broker.hub.gossip.swarms import SwarmManager
from broker.hub.replication.uncopied import ALL_TOPICS, UncopiedTopics
from broker.hub.store import StoredRun
from broker.hub.store.blocks import in_log_order
from broker.hub.store.log_history import ACCEPTED_LOSS, DELETED_END, deleted_since
from broker.hub.store.redis import HUBS_KEY, History
from broker.hub.store.topic_store import StoreListener, TopicStore
from broker.hub.topics.topics import Topics
from broker.protocol.wire import PRESENCE_PREFIX
from broker.redis.server import Server

__all__ = ["Replicator", "wait_for_commit"]

log = logging.getLogger("broker.hub")

KIND: Final = "copied"
"""The kind of the stored records that hold how far this hub has copied each other hub's events on each topic."""
CHECKED: Final = "checked"
"""The kind of the stored records that hold `Replicator.checked`."""
MAX_BATCH_BYTES: Final = 1_048_576
"""The most bytes that are copied from another hub before waiting for this hub's store to commit them."""
RESTORE_TIMEOUT: Final = 15.0
"""Seconds that the hubs get to write their commits again after a Redis failover, before those count as lost. A new
primary may refuse writes until it has a replica."""
RESTORE_POLL_INTERVAL: Final = 0.1


class Replicator(StoreListener):
    """Copies missing events from the logs that other hubs store in a shared Redis, and detects when Redis has lost
    commits."""

    def __init__(
        self,
        server: Server,
        node_id: str,
        topics: Topics,
        swarms: SwarmManager,
        max_topics: int,
        uncopied: UncopiedTopics,
        on_loss_accepted: Callable[[float], None],
        may_fail_over: Callable[[], bool],
    ) -> None:
        self._may_fail_over = may_fail_over
        self._uncopied, self._on_loss_accepted = uncopied, on_loss_accepted
        self._server, self._own = server, History(server, node_id)
        self._topics, self._store, self._swarms, self._max_topics = topics, topics.store, swarms, max_topics
        self._last: dict[str, list[Any]] = self._store.records(KIND)
        self.checked: dict[str, int] = self._store.records(CHECKED)
        """By NodeId, the offset before which each other hub's events are copied or known to be missing."""
        self._skipped: set[str] = set()
        """The topics in which the current round of copying has passed over sequence numbers."""
        self._commits: dict[str, tuple[bytes, bytes]] = {}
        """How far this hub has checked each other hub's event log in Redis for events to copy, by NodeId.

        Each value is the id of the process that writes the log, and the number of the last commit that was checked.
        """
        self._busy = asyncio.Lock()
        self._seen: dict[str, tuple[bytes, int]] = {}
        """The incarnation id and the newest commit number that each hub, including this one, was last seen to have in
        Redis. A decrease of the number shows that Redis has lost data."""
        self._store.add_listener(self)

    def on_rollback(self) -> None:
        if self._swarms.cluster.has_other_hubs:  # a single hub can report exactly which events are lost
            self._record_loss(max(self._store.now(), self._store.last_loss + 0.001))

    def _record_loss(self, loss: float) -> None:
        if loss > self._store.last_loss:
            log.error(
                "%s has lost confirmed writes: consumer groups and earlier history report `unknown`", self._server.name
            )
            self._store.record_loss(loss)
            self._topics.watermarks.record_missed_everywhere()
            self._topics.schedule_flush()

    async def catch_up(self) -> None:
        """Copy all events that the other hubs had stored when this was called. Raises RedisFails."""
        async with self._busy:
            heads = await self._check_heads()
            for hub in sorted(self._seen.keys() - {self._own.hub}):
                await self._copy_hub(History(self._server, hub), *heads[hub])
            for key in [key for key in self._last if key.split()[1] not in self._store.topics]:
                del self._last[key]
                self._store.put(KIND, key, None)

    async def wait_until_restored(self) -> None:
        """Return once the commits that a Redis failover has undone are written again, or count as lost."""
        async with self._busy:
            await self._check_heads()

    async def _check_heads(self) -> dict[str, list[Any]]:
        """Return each hub's incarnation id and commit number, and record a loss if a number has gone back for good."""
        heads = await self._read_heads()
        if behind := self._behind(heads):
            self._commits.clear()
            self._store.schedule_commit()  # the commit detects whether this hub must rewrite its history
            deadline = time.monotonic() + (RESTORE_TIMEOUT if self._may_fail_over() else 0)
            while (still := self._behind(heads)) and time.monotonic() < deadline:
                await asyncio.sleep(RESTORE_POLL_INTERVAL)
                heads = await self._read_heads()
            # A hub that has restarted meanwhile reuses the numbers for other commits.
            if still or any(heads[hub][0] != self._seen[hub][0] for hub in behind):
                self.on_rollback()
        self._seen = {hub: (life, int(commit)) for hub, (life, commit) in heads.items() if commit}
        return heads

    async def _read_heads(self) -> dict[str, list[Any]]:
        hubs = {hub.decode() for hub in await self._server.execute(("SMEMBERS", HUBS_KEY))}
        asked = [("HMGET", History(self._server, hub).key("head"), "life", "commit") for hub in hubs]
        return dict(zip(hubs, await self._server.execute_all(asked), strict=True)) if hubs else {}

    def _behind(self, heads: dict[str, list[Any]]) -> list[str]:
        """Return the hubs that lack commits seen before. One that is listed without a head key was deleted by hand."""
        seen = self._seen.items()
        return [hub for hub, (_, commit) in seen if hub not in heads or int(heads[hub][1] or commit) < commit]

    async def _copy_hub(self, other: History, incarnation: bytes, commit: bytes) -> None:
        before = self._commits.get(other.hub, (b"", b""))
        if before == (incarnation, commit):
            return
        head = await other.head()
        self._on_loss_accepted(float(await other.record(ACCEPTED_LOSS) or 0))
        self._record_loss(await other.last_loss())
        since = before[1] if before[0] == incarnation else b"0"
        names = await self._server.execute(("ZRANGE", other.key("changed"), b"(" + since, "+inf", "BYSCORE"))
        # Presence is not shared between hubs.
        changed = [topic for name in names if not (topic := name.decode()).startswith(PRESENCE_PREFIX)]
        if since == b"0":  # later, gossip brings nearly all events first
            await self._copy_in_log_order(other, [topic for topic in changed if self._is_wanted(topic)])
        for topic in changed:
            if self._is_wanted(topic):
                await self._copy_topic(other, topic)
                self._topics.missing.discard(other.hub, topic)
            elif topic not in self._swarms.by_topic:
                self._topics.missing.add(other.hub, [topic], "not_copied")
                if self._store.policy_for(topic) is not None:
                    self._uncopied.add(other.hub, topic, await other.head())
        await self._check_deletions(other)
        self._commits[other.hub] = incarnation, commit
        if self.checked.get(other.hub) != head:
            self.checked[other.hub] = head
            self._store.put(CHECKED, other.hub, head)

    async def _check_deletions(self, other: History) -> None:
        """Record the topics that another hub has deleted before this one had checked all their events."""
        checked, end = self.checked.get(other.hub, 0), int(await other.record(DELETED_END) or 0)
        if end <= checked:
            return
        records = await other.records("records")
        deleted = deleted_since(
            checked, lambda kind: {key: orjson.loads(value) for (of, key), value in records.items() if of == kind}
        )
        for topic in [ALL_TOPICS] if deleted is None else sorted(deleted):
            if not topic.startswith(PRESENCE_PREFIX):
                self._record_missed(other, topic, end)

    def _record_missed(self, other: History, topic: str, end: int) -> None:
        """Record that another hub has removed events of a topic, before the offset ``end``, that this hub may lack."""
        if topic == ALL_TOPICS:
            self._topics.watermarks.record_missed_everywhere()
        else:
            self._topics.watermarks.record_missed(topic)
        self._topics.on_events_missed(topic)
        self._uncopied.add(other.hub, topic, end)

    def _is_wanted(self, topic: str) -> bool:
        topics = self._topics.by_name
        has_capacity = topic in topics or len(topics) < self._max_topics  # or copied topics evict each other
        return has_capacity and self._store.policy_for(topic) is not None

    async def _copy_in_log_order(self, other: History, topics: list[str]) -> None:
        """Copy what this hub lacks of several topics in the order of the other hub's log, so that both logs agree.

        `_copy_topic` then checks each topic, and copies what is left, such as a history that has no offsets.
        """
        if len(topics) < 2:
            return
        checked = {topic: self._last.get(f"{other.hub} {topic}", [0])[0] for topic in topics}
        rows = await other.rows_at(checked, None)
        # A topic whose checked run is gone may have been created again. It is left to `_copy_topic`.
        starts = {
            topic: run.offsets[0]
            for topic, run in rows.items()
            if run and run.offsets and await self._checked_index(other, topic) == checked[topic]
        }
        start, end = min(starts.values(), default=0), await other.head()
        while start < end:
            headers, until = await other.read_log(starts.keys(), start, end, None)
            if lacking := [run.offsets[-1] for run in headers if await self._lacks(run)]:
                runs, until = await other.read_log(starts.keys(), lacking[0], end, MAX_BATCH_BYTES)
                corrected = [run for run in await self._corrected(other, runs) if run.frames and await self._lacks(run)]
                for run, begin, stop in in_log_order(corrected):
                    if self._is_wanted(run.topic):
                        self._accept_run(run._replace(first=run.first + begin, frames=run.frames[begin:stop]))
                await wait_for_commit(self._store)
            start = until

    async def _checked_index(self, other: History, topic: str) -> int:
        """Return the index up to which another hub's topic has been checked. It is 0 if the last checked run is gone,
        because the topic's indexes may have restarted."""
        if last := self._last.get(f"{other.hub} {topic}"):
            runs = await other.read(topic, last[0] - 1, None, 1)
            return int(last[0]) if [last] == list(map(_run_identity, runs)) else 0
        return 0

    async def _corrected(self, other: History, runs: list[StoredRun]) -> list[StoredRun]:
        """Return another hub's runs with their times on this hub's clock. Either clock may have jumped."""
        now = self._store.now
        corrections = await other.corrections(now() + max(now.jump, 0))
        return [run._replace(at=now.from_date(run.at + corrections.seconds(run.watermark))) for run in runs]

    async def _copy_topic(self, other: History, topic: str) -> None:
        key, end = f"{other.hub} {topic}", await other.end(topic)
        index, complete = await self._checked_index(other, topic), True
        while index < end and (runs := await other.read(topic, index, None)):
            complete &= sum(run.events for run in runs) == runs[-1].end - index
            if lacking := [run for run in runs if await self._lacks(run)]:
                if not (runs := await other.read(topic, lacking[0].start, MAX_BATCH_BYTES)):
                    break
                for run in await self._corrected(other, self._store.report_damaged(runs)):
                    complete &= bool(run.frames)
                    if run.frames and await self._lacks(run):
                        self._accept_run(run)
            index, self._last[key] = runs[-1].end, _run_identity(runs[-1])
            self._store.put(KIND, key, self._last[key])
            if lacking:
                await wait_for_commit(self._store)
        if not complete or index < end:
            await self._check_for_gaps(other, topic, end)
        self._skipped.discard(topic)

    async def _check_for_gaps(self, other: History, topic: str, end: int) -> None:
        """Record that this hub may lack events of a topic, if the other hub deleted some before they were copied. If
        those were a publisher's last events, no later sequence number would reveal the gap."""
        _, sequences = await other.snapshot(topic)
        newest = self._topics.get_or_open_internal(topic).ring.newest
        if any(one.newest_index < end and one.newest > newest(*key) for key, one in sequences.items()):
            self._record_missed(other, topic, await other.head())
        elif topic in self._skipped:  # subscribers are told of these as lost
            self._uncopied.add(other.hub, topic, await other.head())

    async def _lacks(self, run: StoredRun) -> bool:
        if (topic := self._store.topics.get(run.topic)) is None:
            return True
        newest = topic.ring.newest(run.publisher, run.epoch)
        if newest or topic.ring.sequences.newest_evicted_index < 0:
            return newest < run.last
        # This hub may have forgotten the sequence. If so, the run is still stored, or is older than all stored ones.
        if await self._own.find(run.topic, run.publisher, run.epoch, run.last, None):
            return False
        return not (topic.first and any(run.at <= one.at for one in await self._own.read(run.topic, 0, None, 1)))

    def _accept_run(self, run: StoredRun) -> None:
        """Add a batch of one publisher's consecutive events, copied from another hub, to this hub's topic.

        The events retain their original storage time. Earlier events that neither hub has count as lost.
        """
        topics, key = self._topics, (run.publisher, run.epoch)
        state = topics.get_or_open_internal(run.topic)
        stored, next_seq = self._store.topics[run.topic], state.ring.newest(*key) + 1
        stored.collect_runs(self._store.now(), topics.watermarks.number)
        if next_seq < run.first:
            self._skipped.add(run.topic)
        if (swarm := self._swarms.by_topic.get(run.topic)) is not None:
            swarm.on_gossip(*key, run.first, list(run.frames))
            if next_seq < run.first:
                swarm.mark_lost(key, next_seq, run.first - 1)
        else:
            if next_seq == 1 < run.first:
                topics.begin_sequence(state, *key, 1)
            topics.accept(state, *key, run.first, run.frames)
        stored.collect_runs(run.at, topics.watermarks.number)
        self._store.on_appended(stored)
        topics.schedule_flush()


def _run_identity(run: StoredRun) -> list[Any]:
    return [run.end, run.epoch, run.first, run.at]


async def wait_for_commit(store: TopicStore) -> None:
    """Wait until all events and records given to the store so far are committed."""
    done = asyncio.Event()
    store.when_stored(done.set)
    await done.wait()
