"""Chooses the topics that lose events when the store is full. It does no I/O.

Topics are ranked by what their oldest events are worth. Within the first rank that has any, the largest are cut down to
a common size, the *level*. So equal topics lose equally much, and a smaller one nothing while there are larger ones.

History has no bound, and a device that boots needs only its last values and newest files. So these outlast all history,
also that for which a consumer group waits, as long as they keep to their share of the store.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Final, NamedTuple

from broker.hub.store.consumers import Consumption, SizeIndex
from broker.hub.store.redis_memory import TOPIC_OVERHEAD

__all__ = ["FILES_SHARE", "SENDS_SHARE", "Shortage", "find_shortage"]

OTHER_SHARE: Final = 0.01
"""The share of the store that the unprotected topics keep even if it has shrunk below what the protected ones hold."""
LAST_SHARE: Final = 0.1
"""The share of a full store up to which last values are deleted only after all history."""
FILES_SHARE: Final = 0.5
"""The share of a full store up to which the topics' newest files are deleted only after all history."""
SENDS_SHARE: Final = 0.8
"""That share for them together with the unfinished sends behind them. A send must not cost a file that would fit once
it has ended, but sends that break off can pile up."""
EVERYTHING: Final = sys.maxsize
"""The bytes that a rank may lose if it has no share to keep."""


class Shortage(NamedTuple):
    """The ``bytes`` that retention must free, and the ``rank`` of topics that gives them up.

    Events that a consumer group waits for are deleted only with ``takes_awaited``, and a topic's newest file or last
    value only with `takes_newest`.
    """

    bytes: int
    rank: list[SizeIndex]
    takes_awaited: bool = False
    takes_files: bool = False
    takes_last: bool = False
    further: int = 0
    """The bytes that the store must free beyond these, from later ranks."""

    @property
    def takes_newest(self) -> bool:
        return self.takes_files or self.takes_last

    @property
    def available(self) -> int:
        """How many of the ``bytes`` the rank has."""
        return max(0, min(self.bytes, sum(index.total for index in self.rank)))

    def has(self, topic: str) -> bool:
        return any(topic in index for index in self.rank)

    def count_topics(self) -> int:
        return sum(map(len, self.rank))

    def choose(self, count: int) -> tuple[list[str], float]:
        """Return up to ``count`` topics to cut, largest first, and the level to which they may be cut."""
        largest = [pair for index in self.rank for pair in index.largest(count)]
        largest = sorted(largest, key=lambda pair: -pair[1])[:count]
        if self.takes_files:  # a file is of no use once it is cut, so one gives all
            return [largest[0][0]], 0
        level = _find_level([size for _, size in largest], self.count_topics(), self.bytes)
        return [name for name, size in largest if size > level], level


def find_shortage(
    consumption: Consumption,
    spared: SizeIndex,
    *,
    size: int,
    capacity: int,
    protected_excess: int,
    served: list[SizeIndex] | None,
) -> Shortage | None:
    """Return what a store of ``size`` bytes must free next, or None if it need not or cannot free anything.

    Args:
        spared: The topics that have only a spared last value.
        protected_excess: The bytes by which the protected topics exceed their share of the ``capacity``.
        served: The rank whose topics have all just been cut, if any. The events that keep arriving there must not keep
            the later ranks from giving up what they must in any case.
    """
    if protected_excess > 0 and consumption.spare_protected:
        return Shortage(protected_excess, [consumption.spare_protected])
    excess = size - max(capacity, consumption.protected_bytes + int(capacity * OTHER_SHARE))
    if excess <= 0:
        return None
    order = _list_ranks(consumption, spared, capacity)
    ranks = [one.rank for one in order]
    if served in ranks:
        after = ranks.index(served) + 1
        unavoidable = excess - sum(one.available for one in order[:after])
        if shortage := _take_first(order[after:], unavoidable):
            return shortage
    return _take_first(order, excess)


def _list_ranks(consumption: Consumption, spared: SizeIndex, capacity: int) -> list[Shortage]:
    """Return the ranks in the order in which they lose events, each with the most bytes that it may lose."""
    spare = consumption.spare
    awaited = consumption.awaited
    all_last = [spare.last, awaited.last]
    all_files = [spare.files, awaited.files]
    # Topics that were used once pile up, and cost Redis far more than their events.
    spared_excess = spared.total + TOPIC_OVERHEAD * len(spared) - int(capacity * LAST_SHARE)
    last_excess = spare.last.total - int(capacity * LAST_SHARE)

    def files_excess(size: int) -> int:
        whole = min(size, consumption.whole_files.total)
        return max(whole - int(capacity * FILES_SHARE), size - int(capacity * SENDS_SHARE))

    return [
        Shortage(EVERYTHING, [spare.replaced]),
        Shortage(spared_excess, [spared], takes_awaited=True, takes_last=True),
        Shortage(last_excess, [spare.last], takes_last=True),
        Shortage(files_excess(spare.files.total), [spare.files], takes_files=True),
        Shortage(EVERYTHING, [spare.history, consumption.spare_protected]),
        # The same order for what groups wait for, which has no tenth or half of its own.
        Shortage(EVERYTHING, [awaited.replaced], takes_awaited=True),
        Shortage(last_excess + awaited.last.total, all_last, takes_awaited=True, takes_last=True),
        Shortage(
            files_excess(spare.files.total + awaited.files.total), all_files, takes_awaited=True, takes_files=True
        ),
        Shortage(EVERYTHING, [awaited.history], takes_awaited=True),
        # Only the protected topics can leave so little room.
        Shortage(EVERYTHING, all_files, takes_awaited=True, takes_files=True),
        Shortage(EVERYTHING, all_last, takes_awaited=True, takes_last=True),
    ]


def _take_first(order: Sequence[Shortage], wanted: int) -> Shortage | None:
    """Return the first rank that can give up anything, for no more than ``wanted`` bytes."""
    one = next((one for one in order if one.available), None)
    if one is None or wanted <= 0:
        return None
    taken = min(one.bytes, wanted)
    return one._replace(bytes=taken, further=wanted - taken)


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
