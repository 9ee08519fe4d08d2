"""Remembers the summaries of a large fleet's receipts, so that a poll does not visit every subscriber.

A caller polls until nobody is behind or offline. One such subscriber is enough to show that it must go on, so the hub
checks a sample of them, and repeats its last summary while any still is. A final summary is never repeated.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from heapq import nsmallest
from typing import Any, Final, NamedTuple

__all__ = ["OpenSummaries", "OpenSummary"]

MIN_ROWS: Final = 1_000
"""The number of subscribers below which every poll counts them all."""
ROWS_PER_SECOND: Final = 1_000
"""A summary is repeated for one second for every so many subscribers, so counting costs the same in any fleet."""
SAMPLE_SIZE: Final = 32
"""The NodeIds in a sample, which must fit into the smallest frame limit."""
MAX_SUMMARIES: Final = 256


def _is_awaited(row: Mapping[str, Any]) -> bool:
    """Return whether a subscriber keeps a caller waiting."""
    return row["status"] in ("behind", "offline")


class OpenSummary(NamedTuple):
    """A summary that is not final, and some of the subscribers that are the reason."""

    fields: Mapping[str, Any]
    sample: tuple[str, ...]
    expires: float

    def still_holds(self, fields: Mapping[str, Any], rows: Mapping[str, Any]) -> bool:
        """Return whether the answer to a query of the sample is from the same hubs, and is not final either."""
        has_same_hubs = fields.get("unanswered") == self.fields.get("unanswered")
        return has_same_hubs and any(_is_awaited(rows[node_id]) for node_id in self.sample if node_id in rows)


class OpenSummaries:
    """The latest summary of each query, unless it was final."""

    def __init__(self) -> None:
        self._by_query: dict[Hashable, OpenSummary] = {}

    def get(self, query: Hashable, now: float) -> OpenSummary | None:
        summary = self._by_query.get(query)
        return summary if summary is not None and now < summary.expires else None

    def put(self, query: Hashable, fields: Mapping[str, Any], rows: Mapping[str, Any], now: float) -> None:
        self._by_query.pop(query, None)
        if len(rows) < MIN_ROWS:
            return
        # Offline subscribers come first, because they are the last to confirm.
        awaited = ((row["status"] != "offline", node_id) for node_id, row in rows.items() if _is_awaited(row))
        if sample := tuple(node_id for _, node_id in nsmallest(SAMPLE_SIZE, awaited)):
            self._by_query[query] = OpenSummary(fields, sample, now + len(rows) / ROWS_PER_SECOND)
        if len(self._by_query) > MAX_SUMMARIES:
            del self._by_query[next(iter(self._by_query))]
