"""Decides whether gossip pays off for a topic, from two readings of its totals."""

from __future__ import annotations

from typing import Literal, NamedTuple

__all__ = ["Problem", "Totals", "diagnose"]

Problem = Literal["serves_nobody", "saves_nothing"]


class Totals(NamedTuple):
    """A topic's cumulative byte counts, from which the savings of gossip are computed."""

    published: int
    delivered: int
    """The bytes that subscribers report having received by gossip alone."""
    sent: int
    """The bytes that the hub has sent into the topic's gossip swarm."""


def diagnose(before: Totals, after: Totals, *, by_gossip: int, unreported: int) -> Problem | None:
    """Return why gossip saved the hub no bandwidth between two readings of a topic's totals; None if gossip saved bytes
    or nothing was published.

    Args:
        by_gossip: Subscribers that gossip serves now.
        unreported: Those of them that send no reports. They are assumed to have received everything.
    """
    published, delivered, sent = (now - then for now, then in zip(after, before, strict=True))
    if not published or delivered + unreported * published > sent:
        return None
    return "saves_nothing" if by_gossip or delivered else "serves_nobody"
