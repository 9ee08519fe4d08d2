"""Checks that messages arrived exactly once and in order."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

__all__ = ["ERRORS", "count_errors", "describe_errors", "percentile"]

ERRORS = ("missing", "doubled", "faults")
"""The keys of a result that count deviations. A fault is a message that is out of order, or that nobody sent."""


def count_errors(inboxes: Iterable[Sequence[int]], publishers: int, each: int, topics: int) -> dict[str, int]:
    """Count the deviations of all inboxes from exactly once and in order.

    Args:
        inboxes: For each receiver, the ids of its messages as they arrived.
        publishers: The number of publishers. Publisher p sends the ids from ``p * each`` on.
        each: The number of messages of each publisher.
        topics: The number of topics that a publisher uses in turn. Order counts for each publisher and topic.
            With 0, any order is right.
    """
    total = publishers * each
    expected = list(range(total))
    errors = dict.fromkeys(ERRORS, 0)
    for ids in inboxes:
        if ids == expected:
            continue
        seen: set[int] = set()
        newest: dict[tuple[int, int], int] = {}
        for id in ids:
            if id in seen:
                errors["doubled"] += 1
            elif not 0 <= id < total:
                errors["faults"] += 1
            else:
                seen.add(id)
                if topics:
                    sequence = id // each, id % each % topics
                    errors["faults"] += id < newest.get(sequence, 0)
                    newest[sequence] = max(id, newest.get(sequence, 0))
        errors["missing"] += total - len(seen)
    return errors


def describe_errors(result: Mapping[str, Any]) -> str:
    """Say what went wrong in a result; return an empty string if nothing did."""
    counts = [f"{result[name]:,} {name}" for name in ERRORS if result.get(name)]
    return ", ".join([*counts, *result.get("failures", ())])


def percentile(values: Iterable[float], percent: int) -> float:
    """Return the value that ``percent`` % of the values do not exceed, or 0 if there are none."""
    ordered = sorted(values)
    return ordered[min(len(ordered) * percent // 100, len(ordered) - 1)] if ordered else 0.0
