"""The hub as an author: it numbers dead letters, presence and wills as a spoke numbers its events."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from broker.hub.topics.topics import Topics

__all__ = ["HubPublisher"]


class HubPublisher:
    """It counts on ``most`` topics; in one that it has forgotten it begins a new epoch."""

    def __init__(self, node_id: str, topics: Topics, rng: Random, max_topics: int) -> None:
        self._node_id, self._topics, self._rng, self._max_topics = node_id, topics, rng, max_topics
        self._next_seqs: dict[str, tuple[str, int]] = {}

    def publish(self, topic: str, write: Callable[[dict[str, Any]], bytes | None]) -> None:
        """``write`` makes the frame of author, epoch and seq. It is stored with what is put in this turn."""
        epoch, seq = self._next_seqs.get(topic) or (self._rng.randbytes(8).hex(), 1)
        if (frame := write({"author": self._node_id, "epoch": epoch, "seq": seq})) is None:
            return
        if self._next_seqs.pop(topic, None) is None and len(self._next_seqs) >= self._max_topics:
            del self._next_seqs[next(iter(self._next_seqs))]
        self._next_seqs[topic] = epoch, seq + 1
        self._topics.publish_own(topic, epoch, seq, frame)

    def ensure_capacity(self, topic: str, may_evict: Callable[[str], bool]) -> bool:
        """Whether there can be this topic, at worst in place of one that is ``spare``."""
        return topic in self._topics.by_name or self._topics.ensure_capacity(may_evict)
