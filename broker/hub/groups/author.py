"""The hub as an author: it numbers dead letters, presence and wills as a spoke numbers its events."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from broker.hub.topics.topics import Topics

__all__ = ["Author"]


class Author:
    """It counts on ``most`` topics; in one that it has forgotten it begins a new epoch."""

    def __init__(self, node_id: str, topics: Topics, chance: Random, most: int) -> None:
        self._node_id, self._topics, self._chance, self._most = node_id, topics, chance, most
        self._numbers: dict[str, tuple[str, int]] = {}

    def publish(self, topic: str, write: Callable[[dict[str, Any]], bytes | None]) -> None:
        """``write`` makes the frame of author, epoch and seq. It is stored with what is put in this turn."""
        epoch, seq = self._numbers.get(topic) or (self._chance.randbytes(8).hex(), 1)
        if (frame := write({"author": self._node_id, "epoch": epoch, "seq": seq})) is None:
            return
        if self._numbers.pop(topic, None) is None and len(self._numbers) >= self._most:
            del self._numbers[next(iter(self._numbers))]
        self._numbers[topic] = epoch, seq + 1
        self._topics.publish_own(topic, epoch, seq, frame)

    def has_room(self, topic: str, spare: Callable[[str], bool]) -> bool:
        """Whether there can be this topic, at worst in place of one that is ``spare``."""
        return topic in self._topics.channels or self._topics.make_room(spare)
