"""Tracks which stored events consumer groups still wait for, and so what may be deleted first, last or never.

A topic whose policy has ``until_acked`` is *protected*. Nothing here visits unrelated topics or groups: the groups
report each topic in which they advance, and retention.py reports each one that changes.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from itertools import chain

from broker.hub.store.stored_topic import StoredTopic
from broker.protocol.wire import DEAD_LETTER_PREFIX

__all__ = ["Consumption", "FirstUnfinished", "SizeIndex"]

FirstUnfinished = Callable[[str], int | None]
"""Returns the lowest index of a topic that some consumer group has not finished, or None if no group consumes it."""


class SizeIndex:
    """A set of topic names, ordered by size to within a factor of two. Every change takes constant time."""

    def __init__(self) -> None:
        self.classes: dict[str, int] = {}
        """The bit length of each topic's size. The work for each commit looks names up here, which saves a call."""
        self._names: list[dict[str, None]] = [{} for _ in range(65)]
        """The names by the bit length of their size."""

    def __contains__(self, name: str) -> bool:
        return name in self.classes

    def __len__(self) -> int:
        return len(self.classes)

    def put(self, name: str, size: int) -> None:
        """Add a topic or update its size. A topic of size 0 is left out."""
        if self.classes.get(name) != (bits := size.bit_length()):
            self.discard(name)
            if size > 0:
                self.classes[name], self._names[bits][name] = bits, None

    def discard(self, name: str) -> bool:
        """Remove a topic, and return whether it was there."""
        if (bits := self.classes.pop(name, None)) is not None:
            del self._names[bits][name]
        return bits is not None

    def estimate_total(self) -> int:
        """Return the sum of the sizes, each rounded up to a power of two."""
        return sum(len(names) << bits for bits, names in enumerate(self._names))

    def largest_first(self) -> Iterator[str]:
        return chain.from_iterable(reversed(self._names))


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
        self.spare, self.spare_protected = SizeIndex(), SizeIndex()
        """The unprotected and the protected topics whose oldest stored row may be one that no group waits for."""
        self.awaited = SizeIndex()
        """The unprotected topics whose oldest stored row a group waits for."""
        self.files = SizeIndex()
        """The unprotected topics that begin with their newest file, unless a group is known to wait for it."""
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
        return topic.first if topic.policy.until_acked and not is_orphan else topic.next

    def is_consumed(self, topic: str) -> bool:
        """Return whether some consumer group is known to consume a topic."""
        return self.first_unfinished is not None and self.first_unfinished(topic) is not None

    def count_filled(self) -> int:
        """Return the number of topics that have stored events."""
        return len(self.spare) + len(self.spare_protected) + len(self.awaited) + len(self.files) + len(self._pinned)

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
            awaited, files = self.awaited, self.files
            index = awaited if name in awaited.classes else files if name in files.classes else self.spare
            index.put(name, topic.size)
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
            self.spare.discard(topic.name)
            self.files.discard(topic.name)
            self.awaited.put(topic.name, topic.size)

    def set_begins_with_file(self, topic: StoredTopic, has_file: bool) -> None:
        """Take note whether a topic's oldest event is the first piece of its newest file."""
        source, target = (self.spare, self.files) if has_file else (self.files, self.spare)
        if source.discard(topic.name):
            target.put(topic.name, topic.size)

    def is_pinned(self, topic: str) -> bool:
        """Return whether a protected topic cannot be trimmed until its groups advance."""
        return topic in self._pinned

    def on_advanced(self, topic: StoredTopic) -> None:
        """Take note that fewer of a topic's events may be needed."""
        self._advanced[topic.policy.until_acked][topic.name] = None
        if topic.name in self._pinned or self.awaited.discard(topic.name):
            self._pinned.discard(topic.name)
            self.on_resized(topic)

    def forget(self, name: str) -> None:
        """Drop all knowledge of a deleted topic."""
        self.protected_bytes -= self.protected.pop(name, 0)
        for index in (self.spare, self.spare_protected, self.awaited, self.files, self._pinned):
            index.discard(name)
        for names in self._advanced:
            names.pop(name, None)
