"""Computes how many bytes a batch of events would take as separate frames, for delivery reports."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from broker.protocol.codec import Parts, encode

__all__ = ["parts_bytes", "stream_bytes"]

_ENVELOPE: Final = len(encode("", 0, {"author": "0" * 64, "epoch": "0" * 16, "seq": 0})) - len("00{},")
"""The bytes of per-event overhead that an event has as a frame of its own, but not inside a batch (`Parts`).

The topic name and the digits of the sequence number come on top.
"""


def parts_bytes(topic: str, first_seq: int, parts: Parts) -> int:
    """Return the bytes that the events of a compact batch (`Parts`) would take as separate frames, assuming sequence
    numbers as long as the first."""
    count, text = parts
    return len(text) - 1 + count * (_ENVELOPE + len(topic) + len(str(first_seq)))


def stream_bytes(topic: str, first_seq: int, batch: Sequence[object] | Parts | int) -> int:
    """Return the bytes that a batch of events would take as separate frames on a stream; 0 if only their number is
    known."""
    match batch:
        case (int(count), bytes(text)):
            return parts_bytes(topic, first_seq, (count, text))
        case int():
            return 0
        case _:  # an item that is not a frame is the hash of a large event, which arrives by stream
            return sum(len(frame) for frame in batch if isinstance(frame, bytes))
