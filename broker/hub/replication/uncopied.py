"""Remembers the topics in which another hub on a shared Redis acknowledged events that this hub could not copy, because
they were removed first or because this hub has too many topics.

A consumer group that consumes such a topic cannot be `complete`, unless the coordinator of that time had the events. So
the coordinator stores, with the groups, the offset up to which it has *checked* each other hub's log. Every hub
remembers its uncopied topics until the coordinator has checked that far, and applies the rest when it takes over.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from broker.hub.store.redis import GROUP_RECORDS
from broker.hub.store.topic_store import TopicStore

__all__ = ["ALL_TOPICS", "CHECKED_FOR_GROUPS", "UncopiedTopics"]

CHECKED_FOR_GROUPS: Final = GROUP_RECORDS, " checked"
"""The (kind, key) of the coordinator's record of checked offsets, by NodeId. As one of the groups' records it is
committed with their state, and only under the lease. The key's first word is empty, so it belongs to no group."""
KIND: Final = "uncopied"
ALL_TOPICS: Final = ">"
MAX_TOPICS: Final = 4_096
"""The most uncopied topics that are remembered by name. Further ones are recorded as `ALL_TOPICS`."""


class UncopiedTopics:
    """Stores, for each other hub and topic, an offset of that hub's log before which the uncopied events lie.

    ``on_added`` is called with each topic as it is recorded.
    """

    def __init__(self, store: TopicStore, on_added: Callable[[str], None]) -> None:
        self._store, self._on_added = store, on_added
        self._ends: dict[str, int] = store.records(KIND)

    def __bool__(self) -> bool:
        return bool(self._ends)

    def add(self, hub: str, topic: str, end: int) -> None:
        key = f"{hub} {topic}"
        if key not in self._ends and len(self._ends) >= MAX_TOPICS:
            key = f"{hub} {ALL_TOPICS}"
        self._ends[key] = max(end, self._ends.get(key, 0))
        self._store.put(KIND, key, self._ends[key])
        self._on_added(topic)

    def drop_checked(self, checked: Mapping[str, float]) -> None:
        """Forget the topics whose uncopied events lie before the offsets that the coordinator has checked."""
        for key in [key for key, end in self._ends.items() if end <= checked.get(key.split()[0], 0)]:
            del self._ends[key]
            self._store.put(KIND, key, None)

    def topics(self) -> set[str]:
        return {key.split()[1] for key in self._ends}
