"""Works out how many bytes of events fit into a Redis that has a ``maxmemory``. It does no I/O.

Redis needs several bytes for each byte of small events, so ``store.bytes`` alone does not keep it from filling up.
Commits are exempt from ``maxmemory``, so the hubs must keep to it themselves.
"""

from __future__ import annotations

import math
import re
from typing import Final, NamedTuple

__all__ = ["RUN_OVERHEAD", "TOPIC_OVERHEAD", "RedisMemory"]

USABLE_SHARE: Final = 0.8
"""The share of ``maxmemory`` from which events are deleted. The rest takes the events that arrive between checks."""
RETAINED_SHARE: Final = 0.1
"""The share of ``maxmemory``, or of a smaller ``store.bytes``, that the hub keeps however full Redis is. If so little
fills Redis, other clients use its memory."""
MIN_PLAUSIBLE_LIMIT: Final = 16 << 20
"""A lower ``maxmemory`` counts as this much for `RETAINED_SHARE`, so that a mistyped one does not empty the store."""
CROWDED_SHARE: Final = 0.9
"""The share of ``maxmemory`` from which `RETAINED_SHARE` does not apply if most of it is the overhead of topics. Then
the log itself fills Redis, with few bytes of events."""
RUN_OVERHEAD = 1_024
"""Approximate bytes that Redis needs for a run, beyond those of its events."""
TOPIC_OVERHEAD = 8_192
"""Approximate bytes that Redis needs for a topic that has events, beyond those of the events."""

_FIELDS: Final = re.compile(rb"^(maxmemory|used_memory|mem_not_counted_for_evict):(\d+)", re.MULTILINE)


class RedisMemory(NamedTuple):
    """Redis's ``maxmemory``, which is infinite if it has none, and the bytes that count towards it."""

    limit: float
    used: int

    @classmethod
    def parse(cls, info: bytes) -> RedisMemory:
        """Read the reply to ``INFO memory``."""
        fields = {name: int(value) for name, value in _FIELDS.findall(info)}
        used = fields.get(b"used_memory", 0) - fields.get(b"mem_not_counted_for_evict", 0)
        return cls(fields.get(b"maxmemory") or math.inf, used)

    def capacity(self, *, stored: int, max_bytes: int, topics: int = 0) -> int:
        """Return the most bytes of events that the store may hold.

        Args:
            stored: The bytes of the events that are in Redis.
            max_bytes: The setting ``store.bytes``.
            topics: The number of topics that have events.
        """
        usable = self.limit * USABLE_SHARE
        fitting = stored + usable - self.used if self.used <= usable else stored * usable // self.used
        retained = min(max_bytes, max(self.limit, MIN_PLAUSIBLE_LIMIT)) * RETAINED_SHARE
        is_crowded = self.used > self.limit * CROWDED_SHARE and topics * TOPIC_OVERHEAD > self.used / 2
        if is_crowded and self.limit >= MIN_PLAUSIBLE_LIMIT / 4:
            retained = 0
        return int(min(max_bytes, max(retained, fitting)))
