"""Plans the moves that give the hubs of a cluster about equally many spokes."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Mapping
from typing import Final

__all__ = ["Route", "is_even", "plan_moves"]

TOLERANCE: Final = 0.02
"""The share of its spokes by which a hub may exceed another. A fleet whose devices come and go is never quite even."""
MAX_FAILURES: Final = 30
"""Failed moves in a row after which a route is given up, or a firewall would make a whole fleet dial in vain."""


def is_even(counts: Iterable[int]) -> bool:
    """Return whether these hubs' numbers of spokes are so close that no move is worthwhile."""
    ordered = sorted(counts)
    return not ordered or ordered[-1] - ordered[0] <= max(1, TOLERANCE * ordered[-1])


def plan_moves(
    counts: Mapping[str, int], movable: Mapping[str, Mapping[str, int]], limit: int
) -> dict[str, Counter[str]]:
    """Return, by source and target, the numbers of spokes to move next: up to ``limit``, across the widest gaps.

    Args:
        counts: The number of spokes of each hub that takes part.
        movable: By source and target, the number of spokes that may be able to make that move.
    """
    counts = dict(counts)
    moves = {hub: Counter[str]() for hub in counts}
    # No hub both gives and takes in one batch. So each move narrows a gap even if all the others fail.
    sources = set(counts)
    targets = set(counts)
    for _ in range(limit):
        gaps = [
            (counts[source] - counts[target], source, target)
            for source in sources
            for target in targets
            if movable[source].get(target, 0) > moves[source].total()  # the same spokes count for several targets
            if counts[source] > counts[target] and not is_even((counts[source], counts[target]))
        ]
        if not gaps:
            break
        _, source, target = max(gaps)
        moves[source][target] += 1
        counts[source] -= 1
        counts[target] += 1
        sources.discard(target)
        targets.discard(source)
    return moves


class Route:
    """The latest outcomes of moves to one hub over one transport.

    They are ordered by when the spokes were asked, because failures take longer to show than successes.
    """

    def __init__(self) -> None:
        self._failures: deque[float] = deque(maxlen=MAX_FAILURES)
        self._last_success = float("-inf")

    def on_moved(self, asked_at: float) -> None:
        self._last_success = max(self._last_success, asked_at)

    def on_failed(self, asked_at: float) -> None:
        self._failures.append(asked_at)

    def is_given_up(self, since: float) -> bool:
        """Return whether `MAX_FAILURES` moves in a row have failed since that time."""
        return len(self._failures) == MAX_FAILURES and self._failures[0] > max(since, self._last_success)
