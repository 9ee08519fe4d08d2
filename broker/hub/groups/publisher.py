"""Publishes the hub's own events (dead letters, presence and wills), with sequence numbers like a spoke's."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from broker.hub.topics.topics import Topics

__all__ = ["HubPublisher"]


class HubPublisher:
    """Publishes the events that the hub itself originates (dead letters, presence and wills), and gives them sequence
    numbers.

    It remembers the last number of up to ``max_topics`` topics. In a topic that it has forgotten, numbering restarts at
    1 in a new epoch (the random id of a run of numbers).
    """

    def __init__(self, node_id: str, topics: Topics, rng: Random, max_topics: int) -> None:
        self._node_id = node_id
        self._topics = topics
        self._rng = rng
        self._max_topics = max_topics
        self._next_seqs: dict[str, tuple[str, int]] = {}

    def publish(self, topic: str, write: Callable[[dict[str, Any]], bytes | None]) -> None:
        """Publish an event with the hub as its publisher.

        ``write`` receives the metadata that identifies the event (``author``, ``epoch`` and ``seq``). It returns the
        encoded event, or None to publish nothing. The event is committed together with the records that are put into
        the store in this turn of the event loop.
        """
        epoch, seq = self._next_seqs.get(topic) or (self._rng.randbytes(8).hex(), 1)
        if (frame := write({"author": self._node_id, "epoch": epoch, "seq": seq})) is None:
            return
        if self._next_seqs.pop(topic, None) is None and len(self._next_seqs) >= self._max_topics:
            del self._next_seqs[next(iter(self._next_seqs))]
        self._next_seqs[topic] = epoch, seq + 1
        self._topics.publish_own(topic, epoch, seq, frame)

    def ensure_capacity(self, topic: str, may_evict: Callable[[str], bool]) -> bool:
        """Return whether the hub has or can create a topic, if necessary by evicting one for which ``may_evict`` is
        true."""
        return topic in self._topics.by_name or self._topics.ensure_capacity(may_evict)
