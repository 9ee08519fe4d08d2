"""Tells the hubs on a shared Redis which events of ``until_acked`` topics the consumer groups have finished.

Only the coordinator runs the groups, but every hub trims its own copy of a topic and may take over later. So each hub
stores, for each such topic, the index up to which it is finished. The coordinator gets that from the groups. Another
hub numbers the events differently: it counts one as finished if the coordinator has checked it for copying, and does
not have it at or after its own such index.
"""

from __future__ import annotations

from itertools import islice
from typing import Any, Final

import orjson

from broker.hub.replication.replicator import KIND as COPIED
from broker.hub.store import StoredRun
from broker.hub.store.redis import COORDINATOR_KEY, History
from broker.hub.store.stored_topic import StoredTopic
from broker.hub.store.topic_store import StoreListener, TopicStore
from broker.redis.server import Server

__all__ = ["FinishedEvents"]

KIND: Final = "finished"
"""The kind of the stored records that hold, by topic, the index of the first unfinished event and the log's head at
that time. The head tells the topic from a later one of the same name."""
MAX_TOPICS_PER_POLL: Final = 1_000
"""The most topics whose progress one poll looks up. The others follow in turn."""


class FinishedEvents(StoreListener):
    """Stores the groups' progress through protected topics while this hub coordinates, and follows it otherwise."""

    def __init__(self, server: Server, node_id: str, store: TopicStore) -> None:
        self._server, self._own, self._store = server, History(server, node_id), store
        self._consumption = store.retention.consumption
        self._finished = self._consumption.finished
        for name, (index, head) in store.records(KIND).items():
            if (topic := store.topics.get(name)) is not None and topic.created_offset <= head:
                self._finished[name] = index
                store.retention.on_consumed(name)
            else:
                store.put(KIND, name, None)
        self._pending: dict[str, Any] = dict.fromkeys(self._consumption.protected)
        """The topics that may have unfinished events, each with the coordinator's records as last evaluated."""
        store.add_listener(self)

    def on_stored(self, topic: str, runs: list[StoredRun]) -> None:
        if topic in self._consumption.protected:
            self._pending[topic] = None

    def on_topic_deleted(self, topic: str) -> None:
        self._pending.pop(topic, None)
        if self._finished.pop(topic, None) is not None:
            self._store.put(KIND, topic, None)

    async def poll(self) -> None:
        """Bring the progress of some topics up to date. Raises RedisFails."""
        if not (names := list(islice(self._pending, MAX_TOPICS_PER_POLL))):
            return
        for name in names:
            self._pending[name] = self._pending.pop(name)
        if self._consumption.first_unfinished is not None:
            for topic in map(self._store.topics.__getitem__, names):
                self._record(topic, min(self._consumption.first_needed(topic), topic.stored))
            return
        coordinator = (await self._server.execute(("GET", COORDINATOR_KEY)) or b"").decode()
        if coordinator in ("", self._own.hub):
            return
        other = History(self._server, coordinator)
        keys = [orjson.dumps(key) for name in names for key in ((KIND, name), (COPIED, f"{self._own.hub} {name}"))]
        found = await self._server.execute(("HMGET", other.key("records"), *keys))
        for name, finished, copied in zip(names, found[::2], found[1::2], strict=True):
            if finished and copied and self._pending.get(name, (finished, copied)) != (finished, copied):
                await self._follow(self._store.topics[name], other, orjson.loads(finished), orjson.loads(copied))
                if name in self._pending:
                    self._pending[name] = finished, copied

    async def _follow(self, topic: StoredTopic, other: History, finished: list[int], copied: list[Any]) -> None:
        """Advance through this hub's copy of a topic for as long as the coordinator has finished its events."""
        checked_end, *identity = copied
        if [identity] != [
            [run.epoch, run.first, run.at] for run in await self._own.read(topic.name, checked_end - 1, None, 1)
        ]:
            return  # these events are deleted already, or the record is about an earlier topic of this name
        index = max(self._finished.get(topic.name, 0), topic.first)
        while runs := await self._own.read(topic.name, index, None):
            for run in (run.from_index(index) for run in runs):
                if run.end > checked_end:
                    return
                index = run.start + await _count_finished(other, run, *finished)
                if self._store.topics.get(topic.name) is not topic or self._consumption.first_unfinished is not None:
                    return
                self._record(topic, index)
                if index < run.end:
                    return

    def _record(self, topic: StoredTopic, index: int) -> None:
        if index != self._finished.get(topic.name):
            self._finished[topic.name] = index
            self._store.put(KIND, topic.name, [index, self._store.head])
            self._store.retention.on_consumed(topic.name)
        if index >= topic.stored:
            self._pending.pop(topic.name, None)


async def _count_finished(other: History, run: StoredRun, index: int, head: int) -> int:
    """Return how many of a run's first events the coordinator has deleted, or has before both the topic index ``index``
    and the offset ``head``."""
    seq = run.first
    while seq <= run.last and (found := await other.find(run.topic, run.publisher, run.epoch, seq, None)):
        theirs = found[0]
        end = min(index, theirs.end if not theirs.offsets else theirs.index_at(head))
        if end < theirs.end:
            return min(max(theirs.first + max(end - theirs.start, 0), seq) - run.first, run.events)
        seq = theirs.last + 1
    return run.events
