"""Tells the other hubs of a cluster that a member has left a pattern, because it may be away from them too."""

from __future__ import annotations

from collections import deque
from typing import Any, Final

import orjson

from broker.hub.cluster_queries import ClusterQueries, KeyedRows, Row
from broker.hub.reports.members import Leave, Members
from broker.protocol.schema import validator

__all__ = ["ClusterLeaves"]

MAX_QUERY_BYTES: Final = 2_500
"""The size at which a query takes no further leave, so that it fits into the smallest frame limit."""
MAX_OPEN_QUERIES: Final = 8
MAX_WAITING: Final = 60_000
"""The most leaves that wait for a query. Each has less than a kilobyte."""


class ClusterLeaves:
    """Sends and serves the query ``left``. A hub that does not answer goes on waiting for those members."""

    def __init__(self, members: Members, queries: ClusterQueries) -> None:
        self._members = members
        self._queries = queries
        self._waiting = deque[Leave]()
        self._open = 0
        queries.serve("left", self._on_query)

    def announce(self, leaves: list[Leave]) -> int:
        """Send leaves to the other hubs, and return the number for which there is no room."""
        if not (leaves and self._queries.other_hubs()):
            return 0
        room = MAX_WAITING - len(self._waiting)
        self._waiting += leaves[:room]
        self._send()
        return len(leaves[room:])

    def _send(self) -> None:
        while self._waiting and self._open < MAX_OPEN_QUERIES:
            batch = list[tuple[str, ...]]()
            size = 0
            while self._waiting and size < MAX_QUERY_BYTES:
                batch.append(tuple(self._waiting.popleft()))
                size += len(orjson.dumps(batch[-1]))
            self._open += 1
            answered = self._queries.ask("left", batch, lambda _: None, always=True)
            if answered.done():  # no hub is reachable
                self._open -= 1
            else:
                answered.add_done_callback(self._on_answered)

    def _on_answered(self, _: object) -> None:
        self._open -= 1
        self._send()

    def _on_query(self, input: Any, after: str) -> tuple[Row, KeyedRows]:
        for leave in validator(list[Leave]).validate_python(input):
            self._members.leave(leave)
        return {}, ()
