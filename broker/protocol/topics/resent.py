"""Marks events that a publisher sends again although a hub had acknowledged them, because that hub has lost them.

A consumer group may have processed such an event already. The mark, ``meta.resent``, is part of the encoded event, so
it is stored and replicated with it.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from broker.errors import FrameError
from broker.protocol.codec import decode, encode

__all__ = ["ResentEvents", "is_resent"]

MAX_SEQUENCES: Final = 100_000
"""The most sequences whose resent events a hub expects at a time: all topics of ten publishers. The oldest is
forgotten."""
_MARKED_END: Final = b',"resent":true}}'


class ResentEvents:
    """Remembers which acknowledged events publishers are about to resend, and marks them when they arrive.

    An event stays unmarked if the mark would make it larger than ``max_frame_bytes``.
    """

    def __init__(self, max_frame_bytes: int) -> None:
        self._max_frame_bytes = max_frame_bytes
        self.expected: dict[tuple[str, str, str], int] = {}
        """By (topic, publisher, epoch), the newest acknowledged sequence number. This is not part of a topic's state,
        because the topic may be evicted before the events arrive."""

    def expect(self, topic: str, publisher: str, epoch: str, acked: int) -> None:
        """Record that some hub has acknowledged a sequence up to ``acked``, and that this hub lacks part of that."""
        if len(self.expected) >= MAX_SEQUENCES:
            del self.expected[next(iter(self.expected))]
        self.expected[topic, publisher, epoch] = acked

    def mark(self, topic: str, publisher: str, epoch: str, seq: int, frame: bytes) -> bytes:
        """Return an incoming event with the mark if it had been acknowledged, and otherwise unchanged."""
        if (acked := self.expected.get((topic, publisher, epoch))) is None:
            return frame
        if seq >= acked:
            del self.expected[topic, publisher, epoch]
        return marked if seq <= acked and len(marked := _with_mark(frame)) <= self._max_frame_bytes else frame


def _with_mark(frame: bytes) -> bytes:
    topic, detail, meta = decode(frame)
    meta = (meta or {}) | {"resent": True}
    with suppress(FrameError):
        if decode(marked := frame[:-2] + _MARKED_END) == (topic, detail, meta):
            return marked  # meta came last, so the payload keeps its exact text
    return encode(topic, detail, meta)


def is_resent(frame: bytes) -> bool:
    """Return whether a hub has marked an encoded event as resent."""
    return frame.find(b'"resent":true') >= 0 and (decode(frame).meta or {}).get("resent") is True
