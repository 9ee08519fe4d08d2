"""Finds the consumer groups that consume a topic, without matching the topic against every group."""

from __future__ import annotations

from collections.abc import Iterable

from broker.protocol.topics.trie import TopicTrie
from broker.protocol.wire import DEAD_LETTER_PREFIX

__all__ = ["GroupIndex"]


class GroupIndex:
    """An index from topic patterns to the names of the consumer groups that use them."""

    def __init__(self) -> None:
        self._patterns = TopicTrie()
        self._groups: dict[str, dict[str, None]] = {}

    def add(self, group: str, patterns: Iterable[str]) -> None:
        for pattern in patterns:
            if pattern not in self._groups:
                self._patterns.add(pattern)
            self._groups.setdefault(pattern, {})[group] = None

    def remove(self, group: str, patterns: Iterable[str]) -> None:
        for pattern in patterns:
            del self._groups[pattern][group]
            if not self._groups[pattern]:
                del self._groups[pattern]
                self._patterns.remove(pattern)

    def matching(self, topic: str) -> Iterable[str]:
        """Return the name of each consumer group that consumes the topic, once. None consumes its own dead letters."""
        found = {group: None for pattern in self._patterns.patterns_matching(topic) for group in self._groups[pattern]}
        if topic.startswith(DEAD_LETTER_PREFIX):
            found.pop(topic.removeprefix(DEAD_LETTER_PREFIX), None)
        return found
