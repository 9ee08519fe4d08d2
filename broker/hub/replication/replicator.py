"""Takes from the histories of other hubs what this one lacks: what came before it, while it was away, or to a hub that
died before it had passed it on. Among running hubs gossip is faster, and this only reads the heads of runs.

So when Redis loses commits, some may have been another hub's alone. A hub that finds that out doubts all before, and
the others take that over too, as they do an operator's acceptance of the loss.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any, Final

import orjson

from broker.hub.gossip.swarms import SwarmManager
from broker.hub.groups.manager import ACCEPTED_LOSS
from broker.hub.store import StoredRun
from broker.hub.store.redis import HUBS_KEY, History
from broker.hub.store.topic_store import StoreListener, TopicStore
from broker.hub.topics.topics import Topics
from broker.protocol.wire import PRESENCE_PREFIX
from broker.redis.server import Server

__all__ = ["Replicator", "wait_for_commit"]

log = logging.getLogger("broker.hub")

KIND: Final = "copied"
"""Its records: by hub and topic, the last run that was looked at."""
MAX_BATCH_BYTES: Final = 1_048_576
"""Bytes that are copied before this hub's store has to have them."""


class Replicator(StoreListener):
    def __init__(
        self,
        server: Server,
        node_id: str,
        topics: Topics,
        swarms: SwarmManager,
        max_topics: int,
        on_loss_accepted: Callable[[float], None],
    ) -> None:
        self._on_loss_accepted = on_loss_accepted
        self._server, self._own = server, History(server, node_id)
        self._topics, self._store, self._swarms, self._max_topics = topics, topics.store, swarms, max_topics
        self._last: dict[str, list[Any]] = self._store.records(KIND)
        self._commits: dict[str, tuple[bytes, bytes]] = {}
        """By hub: its life, and the commit up to which all was looked at."""
        self._busy = asyncio.Lock()
        self._seen: dict[str, int] = {}
        """The last commit of each hub, this one too."""
        self._store.add_listener(self)

    def on_rollback(self) -> None:
        if self._swarms.cluster.has_other_hubs:  # a hub alone names all that is missing
            self._record_loss(max(self._store.now(), self._store.last_loss + 0.001))

    def _record_loss(self, loss: float) -> None:
        if loss > self._store.last_loss:
            log.error("%s has lost what it had confirmed: names and earlier history say `unknown`", self._server.name)
            self._store.record_loss(loss)
            self._topics.watermarks.record_missed_everywhere()
            self._topics.schedule_flush()

    async def catch_up(self) -> None:
        """With all that the others had stored when this was called. Raises RedisFails."""
        async with self._busy:
            hubs = {hub.decode() for hub in await self._server.execute(("SMEMBERS", HUBS_KEY))}
            asked = [("HMGET", History(self._server, hub).key("head"), "life", "commit") for hub in hubs]
            heads = dict(zip(hubs, await self._server.execute_all(asked), strict=True)) if hubs else {}
            before, self._seen = self._seen, {hub: int(commit) for hub, (_, commit) in heads.items() if commit}
            # One that is listed and has no head was deleted by hand.
            if any(hub not in hubs or self._seen.get(hub, commit) < commit for hub, commit in before.items()):
                self._commits.clear()
                self._store.schedule_commit()  # a commit finds out whether this hub has to write all again
                self.on_rollback()
            for hub in sorted(self._seen.keys() - {self._own.hub}):
                await self._copy_hub(History(self._server, hub), *heads[hub])
            for key in [key for key in self._last if key.split()[1] not in self._store.topics]:
                del self._last[key]
                self._store.put(KIND, key, None)

    async def _copy_hub(self, other: History, life: bytes, commit: bytes) -> None:
        before = self._commits.get(other.hub, (b"", b""))
        if before == (life, commit):
            return
        accepted = await self._server.execute(("HGET", other.key("records"), orjson.dumps(ACCEPTED_LOSS)))
        self._on_loss_accepted(float(accepted or 0))
        self._record_loss(await other.last_loss())
        since = before[1] if before[0] == life else b"0"
        for name in await self._server.execute(("ZRANGE", other.key("changed"), b"(" + since, "+inf", "BYSCORE")):
            topic, channels = name.decode(), self._topics.by_name
            room = topic in channels or len(channels) < self._max_topics  # or each would push out the next
            if topic.startswith(PRESENCE_PREFIX):  # which is each hub's own
                continue
            if room and self._store.policy_for(topic):
                await self._copy_topic(other, topic)
                self._topics.missing.discard(other.hub, topic)
            elif topic not in self._swarms.by_topic:
                self._topics.missing.add(other.hub, [topic], "not_copied")
        self._commits[other.hub] = life, commit

    async def _copy_topic(self, other: History, topic: str) -> None:
        key, place, end = f"{other.hub} {topic}", 0, await other.end(topic)
        # Without that run its places may have begun anew.
        if (last := self._last.get(key)) and [last] == list(
            map(_run_identity, await other.read(topic, last[0] - 1, None, 1))
        ):
            place = last[0]
        whole = True
        while place < end and (runs := await other.read(topic, place, None)):
            whole &= sum(run.events for run in runs) == runs[-1].end - place
            if lacking := [run for run in runs if await self._lacks(run)]:
                if not (runs := await other.read(topic, lacking[0].start, MAX_BATCH_BYTES)):
                    break
                now = self._store.now
                corrections = await other.corrections(now() + max(now.jump, 0))  # either hub's clock may have jumped
                for run in self._store.report_damaged(runs):
                    whole &= bool(run.frames)
                    if run.frames and await self._lacks(run):
                        self._accept_run(run._replace(at=now.from_date(run.at + corrections.seconds(run.watermark))))
            place, self._last[key] = runs[-1].end, _run_identity(runs[-1])
            self._store.put(KIND, key, self._last[key])
            if lacking:
                await wait_for_commit(self._store)
        if not whole or place < end:
            await self._check_for_gaps(other, topic, end)

    async def _check_for_gaps(self, other: History, topic: str, end: int) -> None:
        """It has lost runs before they were looked at. Where they ended a sequence, no later number shows that."""
        _, sequences = await other.snapshot(topic)
        newest = self._topics.get_or_open_internal(topic).ring.newest
        if any(one.newest_index < end and one.newest > newest(*key) for key, one in sequences.items()):
            self._topics.watermarks.record_missed(topic)

    async def _lacks(self, run: StoredRun) -> bool:
        if (topic := self._store.topics.get(run.topic)) is None:
            return True
        newest = topic.ring.newest(run.publisher, run.epoch)
        if newest or topic.ring.sequences.newest_evicted_index < 0:
            return newest < run.last
        # Its sequence may be forgotten here: then the run is still stored, or older than all that is.
        if await self._own.find(run.topic, run.publisher, run.epoch, run.last, None):
            return False
        return not (topic.first and any(run.at <= one.at for one in await self._own.read(run.topic, 0, None, 1)))

    def _accept_run(self, run: StoredRun) -> None:
        """With the time at which it first came. What the other hub has not got before it is lost."""
        topics, key = self._topics, (run.publisher, run.epoch)
        channel = topics.get_or_open_internal(run.topic)
        kept, following = self._store.topics[run.topic], channel.ring.newest(*key) + 1
        kept.collect_runs(self._store.now(), topics.watermarks.number)
        if (swarm := self._swarms.by_topic.get(run.topic)) is not None:
            swarm.on_gossip(*key, run.first, list(run.frames))
            if following < run.first:
                swarm.mark_lost(key, following, run.first - 1)
        else:
            if following == 1 < run.first:
                topics.begin_sequence(channel, *key, 1)
            topics.accept(channel, *key, run.first, run.frames)
        kept.collect_runs(run.at, topics.watermarks.number)
        self._store.on_appended(kept)
        topics.schedule_flush()


def _run_identity(run: StoredRun) -> list[Any]:
    return [run.end, run.epoch, run.first, run.at]


async def wait_for_commit(kept: TopicStore) -> None:
    """Returns when all is that was published and put so far."""
    done = asyncio.Event()
    kept.when_stored(done.set)
    await done.wait()
