"""Decodes the frames of a stream in which events of different sequences alternate, so that a subscriber can handle them
as one batch. Consecutive events of one sequence have a faster form, `codec.Run`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, TypeVar

import orjson

from broker.errors import FrameError
from broker.protocol.codec import MAX_NESTING, Message, decode, new_tuple
from broker.protocol.topics.sequence import Key
from broker.protocol.wire import RESERVED_PREFIXES

__all__ = ["MAX_INTERLEAVED_BYTES", "decode_interleaved"]

MAX_INTERLEAVED_BYTES: Final = 16_384
"""The size of the largest frame in such a batch. A queue counts the events of a batch at their average size."""
MAX_REPEATS: Final = 3
"""A batch ends when this many events in a row have continued one sequence, as a long run may follow."""

M = TypeVar("M", bound=Message)


def decode_interleaved(frames: Iterable[bytes], max_bytes: float, into: type[M]) -> tuple[list[M], list[Key]]:
    """Decode the first frames, as long as they are valid events with sequence numbers and of at most ``max_bytes``.

    Returns:
        The events, and the topic, publisher and epoch of each. The caller handles the next frame by itself, which is
        also how an invalid one raises its error.
    """
    events: list[M] = []
    keys: list[Key] = []
    meta: Any
    previous = None
    repeats = 0
    loads = orjson.loads
    try:
        for frame in frames:
            if (size := len(frame)) > max_bytes:
                break
            if size > 2 * MAX_NESTING:
                topic, _, meta = event = decode(frame, into)
            else:  # too short to be nested too deeply
                value = loads(frame)
                event = new_tuple(into, (topic := value["type"], value.get("detail"), meta := value["meta"]))
            key = _, publisher, epoch = topic, meta["author"], meta["epoch"]
            if not (type(topic) is type(publisher) is type(epoch) is str and type(seq := meta["seq"]) is int):
                break
            if seq < 1 or topic.startswith(RESERVED_PREFIXES):
                break
            events.append(event)
            keys.append(key)
            if key != previous:
                previous = key
                repeats = 0
            elif (repeats := repeats + 1) == MAX_REPEATS:
                break
    except (FrameError, ValueError, LookupError, TypeError):
        pass
    return events, keys
