"""An index of topic names or patterns that finds matches without scanning all entries.

patterns.py defines which names and patterns are valid.
"""

from __future__ import annotations

from typing import Any, Final

from broker.protocol.wire import HUB_TOPIC_PREFIXES

__all__ = ["TopicTrie"]

_END: Final = "."
"""The key under which a trie node stores the name that ends there. It cannot clash, because no token has a dot."""


class TopicTrie:
    """A set of topic names or of patterns, stored as a trie of their tokens. Each must be valid, and added
    only once."""

    def __init__(self) -> None:
        self._roots: tuple[dict[str, Any], dict[str, Any]] = {}, {}

    def _root(self, name: str) -> dict[str, Any]:
        """Return the root node of the trie that holds a topic name or pattern.

        The hub's own topics have a separate trie, so that other patterns never match them.
        """
        return self._roots[name.startswith(HUB_TOPIC_PREFIXES)]

    def add(self, name: str) -> None:
        node = self._root(name)
        for token in name.split("."):
            node = node.setdefault(token, {})
        node[_END] = name

    def remove(self, name: str) -> None:
        """Remove a topic name or pattern from the trie. Raises KeyError if it is not there."""
        tokens = name.split(".")
        path = [self._root(name)]
        for token in tokens:
            path.append(path[-1][token])
        del path.pop()[_END]
        while tokens and not path[-1][token := tokens.pop()]:
            del path.pop()[token]

    def topics_matching(self, pattern: str) -> list[str]:
        """Return the stored topic names that match ``pattern``."""
        level = [self._root(pattern)]
        for token in pattern.split("."):
            if token == "*":
                level = [child for node in level for key, child in node.items() if key != _END]
            elif token == ">":
                return [name for node in level for key, child in node.items() if key != _END for name in _names(child)]
            else:
                level = [node[token] for node in level if token in node]
        return [node[_END] for node in level if _END in node]

    def patterns_matching(self, topic: str) -> list[str]:
        """Return the stored patterns that match ``topic``."""
        found: list[str] = []
        level = [self._root(topic)]
        for token in topic.split("."):  # without comprehensions, which would double the time of this walk
            below = []
            for node in level:
                if ">" in node:
                    found.append(node[">"][_END])
                if token in node:
                    below.append(node[token])
                if "*" in node:
                    below.append(node["*"])
            level = below
        for node in level:
            if _END in node:
                found.append(node[_END])  # noqa: PERF401
        return found


def _names(node: dict[str, Any]) -> list[str]:
    """Return all topic names or patterns stored at or below a trie node."""
    found = list[str]()
    stack = [node]
    while stack:
        for key, child in stack.pop().items():
            (found if key == _END else stack).append(child)
    return found
