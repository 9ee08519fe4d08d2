"""Tracks which stored events consumer groups still wait for, and so what may be deleted first, last or never.

A topic whose policy has ``until_acked`` is *protected*. Nothing here visits unrelated topics or groups: the groups
report each topic in which they advance, and retention.py reports each one that changes.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import NamedTuple

from broker.hub.store.stored_topic import StoredTopic
from broker.protocol.wire import DEAD_LETTER_PREFIX

__all__ = ["Consumption", "FirstUnfinished", "SizeIndex", "Tier"]

FirstUnfinished = Callable[[str], int | None]
"""Returns the lowest index of a topic that some consumer group has not finished, or None if no group consumes it."""


class SizeIndex:
    """A set of topic names with their sizes. A change takes constant time, and is sorted in only by `largest`."""

    def __init__(self) -> None:
        self.sizes: dict[str, int] = {}
        """The size of each topic. The work for each commit looks names up here, which saves a call."""
        self.total = 0
        self._heap: list[tuple[int, str]] = []
        """Pairs of a negated size and a name. Those that differ from ``sizes`` are stale."""
        self._unsorted: dict[str, None] = {}
        """The topics whose present size may be missing in the heap."""

    def __contains__(self, name: str) -> bool:
        return name in self.sizes

    def __len__(self) -> int:
        return len(self.sizes)

    def put(self, name: str, size: int) -> None:
        """Add a topic or update its size. A topic of size 0 is left out."""
        if size > 0:
            self.total += size - self.sizes.get(name, 0)
            self.sizes[name] = size
            self._unsorted[name] = None
        else:
            self.discard(name)

    def discard(self, name: str) -> bool:
        """Remove a topic, and return whether it was there."""
        if name not in self.sizes:
            return False
        self.total -= self.sizes.pop(name)
        self._unsorted.pop(name, None)
        return True

    def largest(self, count: int) -> list[tuple[str, int]]:
        """Return the names and sizes of up to ``count`` topics, largest first."""
        if len(self._heap) > 2 * len(self.sizes):
            self._heap = []
            self._unsorted = dict.fromkeys(self.sizes)
        for name in self._unsorted:
            heapq.heappush(self._heap, (-self.sizes[name], name))
        found: dict[str, int] = {}
        while self._heap and len(found) < count:
            negated, name = heapq.heappop(self._heap)
            if self.sizes.get(name) == -negated:
                found[name] = -negated
        self._unsorted = dict.fromkeys(found)
        return list(found.items())


class Tier(NamedTuple):
    """Unprotected topics, by what their oldest stored row is. Each is in ``history`` until retention finds out more."""

    history: SizeIndex
    replaced: SizeIndex
    """The topics that begin with a replaced file, or with the rest of one that has been cut."""
    files: SizeIndex
    """The topics that begin with their newest file."""
    last: SizeIndex
    """The topics that were too large for a full store, and have only the row with their last value left."""

    @classmethod
    def empty(cls) -> Tier:
        return cls(SizeIndex(), SizeIndex(), SizeIndex(), SizeIndex())

    def has(self, name: str) -> bool:
        return any(name in index for index in self)

    def hand_over(self, topic: StoredTopic, other: Tier) -> None:
        """Move a topic, if it is here, to the same index of another tier."""
        for source, target in zip(self, other, strict=True):
            if topic.name in source.sizes:
                source.discard(topic.name)
                target.put(topic.name, topic.size)


class Consumption:
    """The consumer groups' progress through the stored ``topics``, as retention and eviction need it."""

    def __init__(self, topics: Mapping[str, StoredTopic]) -> None:
        self._topics = topics
        self.first_unfinished: FirstUnfinished | None = None
        """None while this hub does not run the groups. Then a protected topic's events are needed from its index in
        ``finished`` on, or else all."""
        self.finished: dict[str, int] = {}
        """By topic, the index before which the groups at another hub are known to have finished all events."""
        self.protected: dict[str, int] = {}
        """The size of each protected topic that has had events, including those that wait for a commit."""
        self.protected_bytes = 0
        self.spare = Tier.empty()
        """The unprotected topics whose oldest stored row may be one that no group waits for."""
        self.spare_protected = SizeIndex()
        """The protected topics whose oldest stored row may be one that no group waits for."""
        self.awaited = Tier.empty()
        """The unprotected topics whose oldest stored row a group waits for."""
        self.whole_files = SizeIndex()
        """The stored bytes of the newest whole file, for each topic in the ``files`` of either tier."""
        self._unprotected = (*self.spare, *self.awaited)
        self._pinned: set[str] = set()
        """The protected topics whose oldest stored row a group waits for."""
        self._advanced: tuple[OrderedDict[str, None], ...] = OrderedDict(), OrderedDict()
        """The unprotected and the protected topics that the groups may have finished, in the order of that news."""

    def first_needed(self, topic: StoredTopic) -> int:
        """Return the index of a topic's first event that a group waits for or, in a protected topic, that a future
        group may need. If there is none, return the index of the topic's next event."""
        index = self.first_unfinished(topic.name) if self.first_unfinished else self.finished.get(topic.name)
        if index is not None:
            return max(index, topic.first)
        is_orphan = self.first_unfinished is not None and topic.name.startswith(DEAD_LETTER_PREFIX)
        return max(topic.first, topic.aged) if topic.policy.until_acked and not is_orphan else topic.next

    def is_consumed(self, topic: str) -> bool:
        """Return whether some consumer group is known to consume a topic."""
        return self.first_unfinished is not None and self.first_unfinished(topic) is not None

    def count_filled(self) -> int:
        """Return the number of topics that have stored events."""
        return sum(map(len, self._unprotected)) + len(self.spare_protected) + len(self._pinned)

    def find_finished(self, *, protected: bool) -> str | None:
        """Return a protected or an unprotected topic that its groups have finished, or None."""
        names = self._advanced[protected]
        while names:
            topic = self._topics[name := next(iter(names))]
            if self.first_needed(topic) >= topic.next and (not protected or name in self.protected):
                return name
            del names[name]
        return None

    def on_resized(self, topic: StoredTopic, arriving: int = 0) -> None:
        """Take note of a topic's new size. ``arriving`` is the size of an event that it is about to get."""
        name = topic.name
        if not topic.policy.until_acked:
            for index in self._unprotected:
                if name in index.sizes:
                    break
            else:
                index = self.spare.history
            is_last = index is self.spare.last or index is self.awaited.last
            if is_last and topic.size != index.sizes[name]:  # a newer row has turned the last one into history
                self._move(topic, self._tier_of(name).history)
            else:
                index.put(name, topic.size)
            if topic.size < self.whole_files.sizes.get(name, 0):  # the file has been cut
                self.whole_files.discard(name)
            return
        size = topic.size + topic.tail.bytes_from(topic.stored) + arriving
        self.protected_bytes += size - self.protected.get(name, 0)
        self.protected[name] = size
        if name not in self._pinned:
            self.spare_protected.put(name, topic.size)

    def on_awaited(self, topic: StoredTopic) -> None:
        """Take note that a group waits for a topic's oldest stored row."""
        if topic.policy.until_acked:
            self.spare_protected.discard(topic.name)
            self._pinned.add(topic.name)
        else:
            self.spare.hand_over(topic, self.awaited)

    def on_only_last(self, topic: StoredTopic) -> None:
        """Take note that an unprotected topic can give up no more space without losing its last value."""
        self._move(topic, self._tier_of(topic.name).last)

    def on_searched(self, topic: StoredTopic, *, has_files: bool, begins_with_file: bool, whole_bytes: int) -> None:
        """Take note whether a topic has files, and whether its oldest event is the first piece of the newest."""
        if topic.policy.until_acked:
            return
        tier = self._tier_of(topic.name)
        if has_files:
            self._move(topic, tier.files if begins_with_file else tier.replaced)
        elif topic.name not in tier.last:
            self._move(topic, tier.history)
        self.whole_files.put(topic.name, min(whole_bytes, topic.size) if begins_with_file else 0)

    def begins_with_file(self, name: str) -> bool:
        """Return whether a topic began with its newest file when it was last searched."""
        return name in self.spare.files or name in self.awaited.files

    def _tier_of(self, name: str) -> Tier:
        return self.awaited if self.awaited.has(name) else self.spare

    def _move(self, topic: StoredTopic, target: SizeIndex) -> None:
        if topic.name not in target:
            for index in (*self._unprotected, self.whole_files):
                index.discard(topic.name)
            target.put(topic.name, topic.size)

    def is_pinned(self, topic: str) -> bool:
        """Return whether a protected topic cannot be trimmed until its groups advance."""
        return topic in self._pinned

    def on_advanced(self, topic: StoredTopic) -> None:
        """Take note that fewer of a topic's events may be needed."""
        self._advanced[topic.policy.until_acked][topic.name] = None
        if topic.name in self._pinned:
            self._pinned.discard(topic.name)
            self.on_resized(topic)
        else:
            self.awaited.hand_over(topic, self.spare)

    def forget(self, name: str) -> None:
        """Drop all knowledge of a deleted topic."""
        self.protected_bytes -= self.protected.pop(name, 0)
        for index in (*self._unprotected, self.whole_files, self.spare_protected, self._pinned):
            index.discard(name)
        for names in self._advanced:
            names.pop(name, None)
