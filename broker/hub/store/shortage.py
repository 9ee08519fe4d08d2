"""Chooses the topics that lose events when the store is full. It does no I/O.

Topics are ranked by what their oldest events are worth. Within the first rank that has any, the largest are cut down to
a common size, the *level*. So equal topics lose equally much, and a smaller one nothing while there are larger ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from broker.hub.store.consumers import Consumption, SizeIndex
from broker.hub.store.redis_memory import TOPIC_OVERHEAD

__all__ = ["FILES_SHARE", "Shortage", "find_shortage"]

OTHER_SHARE: Final = 0.01
"""The share of the store that the unprotected topics keep even if it has shrunk below what the protected ones hold."""
SPARED_SHARE: Final = 0.1
"""The share of a full store beyond which spared last values are deleted before any newer event."""
FILES_SHARE: Final = 0.5
"""The share of a full store up to which the topics' newest files are deleted only after ordinary events."""


class Shortage(NamedTuple):
    """The ``bytes`` that retention must free, and the ``rank`` of topics that gives them up.

    Events that a consumer group waits for are deleted only with ``takes_awaited``, and a topic's newest file only with
    ``takes_files``.
    """

    bytes: int
    rank: list[SizeIndex]
    takes_files: bool = False
    takes_awaited: bool = False

    def has(self, topic: str) -> bool:
        return any(topic in index for index in self.rank)

    def count_topics(self) -> int:
        return sum(map(len, self.rank))

    def choose(self, count: int) -> tuple[list[str], float]:
        """Return up to ``count`` topics to cut, largest first, and the level to which they may be cut."""
        largest = [pair for index in self.rank for pair in index.largest(count)]
        largest = sorted(largest, key=lambda pair: -pair[1])[:count]
        if self.takes_files and not self.takes_awaited:  # a file is of no use once it is cut, so one gives all
            return [largest[0][0]], 0
        level = _find_level([size for _, size in largest], self.count_topics(), self.bytes)
        return [name for name, size in largest if size > level], level


def find_shortage(
    consumption: Consumption, spared: SizeIndex, *, size: int, capacity: int, protected_excess: int, is_drained: bool
) -> Shortage | None:
    """Return what a store of ``size`` bytes must free next, or None if it need not or cannot free anything.

    Args:
        spared: The topics that have only a spared last value.
        protected_excess: The bytes by which the protected topics exceed their share of the ``capacity``.
        is_drained: Whether the last step deleted all ordinary events. Those that have arrived since must not keep
            the later ranks from giving up what they must in any case.
    """
    excess = size - max(capacity, consumption.protected_bytes + int(capacity * OTHER_SHARE))
    if excess <= 0 and protected_excess <= 0:
        return None
    spared_excess = spared.total + TOPIC_OVERHEAD * len(spared) - int(capacity * SPARED_SHARE)
    files_excess = consumption.files.total - int(capacity * FILES_SHARE)
    ordinary = [consumption.spare, consumption.spare_protected]
    unavoidable = excess - sum(index.total for index in ordinary) if is_drained else 0
    in_order = (
        Shortage(protected_excess, [consumption.spare_protected]),
        Shortage(excess, [consumption.replaced]),
        Shortage(min(excess, spared_excess), [spared], takes_files=True, takes_awaited=True),
        Shortage(min(excess, files_excess), [consumption.files], takes_files=True),
        _last_resort(consumption, unavoidable),
        Shortage(excess, ordinary),
        _last_resort(consumption, excess),
    )
    return next((one for one in in_order if one.bytes > 0 and any(one.rank)), None)


def _last_resort(consumption: Consumption, wanted: int) -> Shortage:
    if consumption.files:
        return Shortage(wanted, [consumption.files], takes_files=True)
    return Shortage(wanted, [consumption.awaited], takes_files=True, takes_awaited=True)


def _find_level(largest: Sequence[int], topics: int, wanted: int) -> float:
    """Return the level at which a number of topics give up ``wanted`` bytes, given the largest sizes in falling order.

    The other topics count as equal to the last of these. So the level may be too high, but it is never too low.
    """
    total = 0
    for count, size in enumerate(largest[:-1], 1):
        total += size
        if (level := (total - wanted) / count) >= largest[count]:
            return level
    total = sum(largest) + (topics - len(largest)) * largest[-1]
    return (total - wanted) / topics
