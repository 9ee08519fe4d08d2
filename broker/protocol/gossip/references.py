"""Verifies events that are too large for a gossip message, and that a signed batch refers to by size and hash.

Such an event travels separately and is accepted only if it matches its reference. One that does not match leaves a gap,
which is requested again. An event is not verified if it arrives before its batch, or if its reference has been evicted
(`MAX_REFERENCES`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import Any, Final

from broker.protocol.codec import Message
from broker.protocol.topics.positions import parse_origin
from broker.protocol.topics.resent import without_mark

__all__ = ["EventReferences", "Frame", "Reference", "split_runs"]

MAX_REFERENCES: Final = 4_096
"""The most hashes of large gossip events that are remembered until the events themselves arrive; the oldest is evicted.

It equals a publisher's largest window.
"""

Reference = tuple[int, bytes]
"""The size and hash that stand in a signed gossip batch for an event that is too large to be included."""
Frame = bytes | Reference
"""An entry of a signed gossip batch: an encoded event, or the size and hash of one that is too large to be included."""
EventId = tuple[str, str, str, int]
"""The topic, publisher, epoch and sequence number that identify an event."""


class EventReferences:
    """Remembers the sizes and hashes that signed gossip batches give for large events, and checks the events against
    them when they arrive.

    Args:
        hash_of: The hash function that batches use.
    """

    def __init__(self, hash_of: Callable[[bytes], bytes]) -> None:
        self._hash_of = hash_of
        self.known: dict[EventId, Reference] = {}
        self.refused = 0

    def add(self, event_id: EventId, reference: Reference) -> None:
        """Remember the size and hash that a large event must have when it arrives, unless they are known already."""
        if event_id not in self.known:
            if len(self.known) >= MAX_REFERENCES:
                del self.known[next(iter(self.known))]
            self.known[event_id] = reference

    def add_batch(self, topic: str, publisher: str, epoch: str, first_seq: int, frames: Sequence[Frame]) -> None:
        """Remember the size and hash of each large event that a signed gossip batch omits. The batch's first entry has
        the sequence number ``first_seq``."""
        if tuple in map(type, frames):  # most batches have no reference, and this finds that without a Python loop
            for seq, frame in enumerate(frames, first_seq):
                if isinstance(frame, tuple):
                    self.add((topic, publisher, epoch, seq), frame)

    def verify(self, event_id: EventId, frame: bytes) -> bool:
        """Return whether an event has the size and hash that a signed gossip batch announced for it, or none were
        announced. After a match they are forgotten."""
        reference = self.known.get(event_id)
        if reference is None:
            return True
        if len(frame) != reference[0]:  # a hub may have added its mark (topics/order.py) since the event was hashed
            frame = without_mark(frame)
        if (len(frame), self._hash_of(frame)) != reference:
            self.refused += 1
            return False
        del self.known[event_id]
        return True

    def verify_message(self, message: Message, frame: bytes) -> bool:
        """Return whether an event that came by stream has the size and hash that a signed gossip batch announced, or
        none were announced."""
        origin = parse_origin(message.meta)
        return origin is None or self.verify((message.type, *origin), frame)


def split_runs(first_seq: int, frames: Sequence[Frame]) -> Iterator[tuple[int, list[bytes]]]:
    """Split a signed gossip batch at the large events that it only refers to by hash, and yield each run of included
    events with its first sequence number.

    A reference is yielded as an empty run.
    """
    start = first_seq
    for kind, group in groupby(frames, type):
        run: list[Any] = list(group)
        if kind is bytes:
            yield start, run
        else:
            yield from ((seq, []) for seq in range(start, start + len(run)))
        start += len(run)
