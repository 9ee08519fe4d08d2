"""Tells a sender whether a full store could keep its file beside the newest files of the other topics.

Retention knows the files only at the hub that deletes, and only once the store is full. So they are counted here, when
a sender asks. Each count searches only the topics that have changed since the last one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from broker.hub.store import StoredRun, StoreReader
from broker.hub.store.consumers import SizeIndex
from broker.hub.store.shortage import FILES_SHARE, SENDS_SHARE
from broker.hub.store.stored_topic import StoredTopic
from broker.hub.store.topic_store import StoreListener, TopicStore

__all__ = ["STORED_RATIO", "FileSpace", "SizeSearch"]

SizeSearch = Callable[[StoreReader], int]
"""Finds the size of a topic's newest file, or 0 if it has no whole one."""

STORED_RATIO: Final = 1.36
"""The bytes of events for each byte of a file."""
MAX_SEARCHED: Final = 256
"""The most topics that are searched for one sender. They are the largest, so no other has 0.4% of the store."""


class FileSpace(StoreListener):
    """Adds up the newest files of the topics without ``until_acked``.

    Args:
        prepare: Returns the search of a topic, or None if the topic is known to have no file.
    """

    def __init__(self, store: TopicStore, prepare: Callable[[str], SizeSearch | None]) -> None:
        self._store = store
        self._prepare = prepare
        self._is_listening = False
        """Whether changes are followed. Commits do not pay for that until the first count."""
        self._changed: set[StoredTopic] = set()
        self._unsearched = SizeIndex()
        """The topics that have changed and wait for a search, with their sizes."""
        self._files = SizeIndex()
        """The stored bytes of each topic's newest file."""

    def on_stored(self, written: Mapping[StoredTopic, list[StoredRun]]) -> None:
        self._changed.update(written)

    def on_events_removed(self, topic: str) -> None:
        if topic in self._files:
            self._changed.add(self._store.topics[topic])

    def on_topic_deleted(self, topic: str) -> None:
        self._changed.discard(self._store.topics[topic])
        self._unsearched.discard(topic)
        self._files.discard(topic)

    def check(self, topic: str, size: int, then: Callable[[str | None], None]) -> None:
        """Pass ``then`` the warning for the sender of a file of ``size`` bytes, or None if there is room."""
        needed = int(size * STORED_RATIO)
        if self._store.policy_for(topic) is None or self._store.size + needed <= self._share():
            then(None)
        else:
            self._count(lambda: then(self._warn(topic, needed)))

    def _share(self) -> int:
        return int(self._store.retention.capacity * FILES_SHARE)

    def _count(self, then: Callable[[], None]) -> None:
        topics = self._store.topics
        if not self._is_listening:
            self._is_listening = True
            self._store.add_listener(self)
            self._changed.update(topics.values())
        for topic in self._changed:
            self._unsearched.put(topic.name, 0 if topic.policy.until_acked else topic.size)
            if topic.name not in self._unsearched:
                self._files.discard(topic.name)
        self._changed.clear()
        searches = self._take_searches()

        def finish(sizes: dict[StoredTopic, int]) -> None:
            for topic, size in sizes.items():
                if topics.get(topic.name) is topic:
                    self._files.put(topic.name, min(int(size * STORED_RATIO), topic.size))
            then()

        self._store.query(lambda store: {topic: search(store) for topic, search in searches.items()}, finish)

    def _take_searches(self) -> dict[StoredTopic, SizeSearch]:
        searches: dict[StoredTopic, SizeSearch] = {}
        while largest := self._unsearched.largest(MAX_SEARCHED - len(searches)):
            for name, _ in largest:
                self._unsearched.discard(name)
                if search := self._prepare(name):
                    searches[self._store.topics[name]] = search
                else:
                    self._files.discard(name)
        return searches

    def _warn(self, topic: str, needed: int) -> str | None:
        retention = self._store.retention
        earlier = self._files.sizes.get(topic, 0)
        others = self._files.total - earlier
        unprotected = retention.capacity - retention.consumption.protected_bytes
        if retention.is_protected(topic):  # this file stays in any case, and takes its room from the others
            room = max(0, unprotected - needed)
            total = others
        else:
            room = max(0, min(self._share(), unprotected))
            total = others + needed
            if total <= room:  # the earlier file stays until this one is whole, and the two have a larger share
                room = max(0, min(int(retention.capacity * SENDS_SHARE), unprotected))
                total += earlier
        if total <= room:
            return None
        return (
            f"the newest files of all topics need {total} bytes with this send, and a full store keeps {room} bytes of "
            f"them ({retention.limit_name}). It then deletes the largest, which can be this file or another topic's. "
            "Give the store more room, or purge the files that no device needs"
        )
