"""Decides how the hubs go on after their Redis server has changed, and so may have lost commits. It does no I/O.

No new commit is accepted during such a *recovery*. Each hub votes with the version that it knows, and with the next
commit that it can write again. They write those in their original order, so the log becomes what it was. If a commit is
missing for good, the hub that knows most restores everything but the events. redis.py carries this out.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence, Set
from enum import Enum
from typing import Final, NamedTuple

from broker.hub.store.shared_log import Era

__all__ = ["Step", "Vote", "end_of_era", "has_diverged", "next_step"]

VOTE_TIMEOUT: Final = 10.0
"""Seconds without progress for which a recovery waits for a hub's vote or commit. It waits as long again for the hub
that should restore the log."""


class Vote(NamedTuple):
    """A hub's contribution to a recovery.

    Attributes:
        known: The newest version that the hub has seen.
        offer: The version of the next commit that it can write again, or 0.
        unanswered: The id of its commit whose reply was lost, if any. Another hub may know that commit's version.
    """

    known: int
    offer: int
    unanswered: str


class Step(Enum):
    """A hub's next step in the recovery from a Redis failover, if it cannot write the next commit itself."""

    WAIT = "wait"
    RESUME = "resume"
    RESTORE = "restore"


def next_step(
    hub: str, votes: Mapping[str, Vote], seen: Mapping[str, int], expected: Set[str], version: int, waited: float
) -> Step:
    """Return the next step for the hub ``hub``.

    Args:
        votes: The votes so far, by NodeId.
        seen: The versions of commits that some hub has seen, by their ids.
        expected: The hubs that were running.
        version: The log's version now.
        waited: The seconds since the recovery last made progress.
    """
    is_offered = any(0 < one.offer <= version + 1 or seen.get(one.unanswered) == version + 1 for one in votes.values())
    if waited < VOTE_TIMEOUT and (is_offered or not expected <= votes.keys()):
        return Step.WAIT
    if (known := max(one.known for one in votes.values())) <= version:
        return Step.RESUME
    if votes[hub].known == known:
        return Step.RESTORE
    return Step.WAIT if waited < 2 * VOTE_TIMEOUT else Step.RESUME


def end_of_era(eras: Sequence[Era], era: str) -> float | None:
    """Return the last version of an era: infinity if it has not ended, and None if the log does not know it."""
    ends = (*(one.version for one in eras[1:]), math.inf)
    return next((end for one, end in zip(eras, ends, strict=False) if one.id == era), None)


def has_diverged(eras: Sequence[Era], era: str, version: int) -> bool | None:
    """Return whether a log has gone on without a version of an era, or None if it does not know that era."""
    return None if (end := end_of_era(eras, era)) is None else version > end
