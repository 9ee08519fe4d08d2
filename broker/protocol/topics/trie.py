"""Topics, or patterns, that are found by each other without a look at all of them.

Not here: what a topic or pattern may be, and who subscribed to what (names.py).
"""

from __future__ import annotations

from typing import Any, Final

from broker.protocol.wire import HUB_TOPIC_PREFIXES

__all__ = ["TopicTrie"]

_END: Final = ""
"""The key of a whole name in its last token's node; no token is empty."""


class TopicTrie:
    """A trie by tokens. Names are valid, and in it once."""

    def __init__(self) -> None:
        self._roots: tuple[dict[str, Any], dict[str, Any]] = {}, {}

    def _root(self, name: str) -> dict[str, Any]:
        """The hub's own topics are in a trie by themselves, where no other pattern finds them."""
        return self._roots[name.startswith(HUB_TOPIC_PREFIXES)]

    def add(self, name: str) -> None:
        node = self._root(name)
        for token in name.split("."):
            node = node.setdefault(token, {})
        node[_END] = name

    def remove(self, name: str) -> None:
        """KeyError when it is not there."""
        tokens, path = name.split("."), [self._root(name)]
        for token in tokens:
            path.append(path[-1][token])
        del path.pop()[_END]
        while tokens and not path[-1][token := tokens.pop()]:
            del path.pop()[token]

    def topics_matching(self, pattern: str) -> list[str]:
        """The topics in it that a pattern matches."""
        level = [self._root(pattern)]
        for token in pattern.split("."):
            if token == "*":
                level = [below for node in level for key, below in node.items() if key != _END]
            elif token == ">":
                return [name for node in level for key, below in node.items() if key != _END for name in _names(below)]
            else:
                level = [node[token] for node in level if token in node]
        return [node[_END] for node in level if _END in node]

    def patterns_matching(self, topic: str) -> list[str]:
        """The patterns in it that match a topic."""
        level, found = [self._root(topic)], list[str]()
        for token in topic.split("."):
            found += [node[">"][_END] for node in level if ">" in node]
            level = [node[key] for node in level for key in (token, "*") if key in node]
        return found + [node[_END] for node in level if _END in node]


def _names(node: dict[str, Any]) -> list[str]:
    """All names at and below a node."""
    found, waiting = list[str](), [node]
    while waiting:
        for key, below in waiting.pop().items():
            (found if key == _END else waiting).append(below)
    return found
