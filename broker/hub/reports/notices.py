"""Tells the other hubs of a cluster what outdates their record of a device that has been there.

Hubs merge what they know of a device, and each keeps its part after the device has moved on. So a hub that learns that
the device has left a pattern, or that its handler has failed on an event, must tell them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, Generic, TypeVar

import orjson

from broker.hub.cluster_queries import ClusterQueries, KeyedRows, Row
from broker.protocol.schema import validator

__all__ = ["Notices"]

T = TypeVar("T")

MAX_QUERY_BYTES: Final = 2_000
"""The size at which a query takes no further notice, so that it fits into the smallest frame limit."""
MAX_OPEN_QUERIES: Final = 8
MAX_WAITING_BYTES: Final = 16 << 20


class Notices(Generic[T]):
    """Sends and serves one kind of query, whose input is a list of notices. A hub that is away misses them.

    Args:
        schema: The type of that list.
        apply: Takes each notice from another hub.
    """

    def __init__(self, kind: str, schema: type[list[T]], apply: Callable[[T], None], queries: ClusterQueries) -> None:
        self._kind = kind
        self._schema = schema
        self._apply = apply
        self._queries = queries
        self._waiting = deque[bytes]()
        self._waiting_bytes = self._open = 0
        queries.serve(kind, self._on_query)

    def send(self, notices: Sequence[T]) -> int:
        """Send notices to the other hubs, and return the number dropped because the queue is full."""
        if not (notices and self._queries.other_hubs()):
            return 0
        dropped = 0
        for notice in notices:
            if self._waiting_bytes < MAX_WAITING_BYTES:
                self._waiting.append(orjson.dumps(notice, default=tuple))
                self._waiting_bytes += len(self._waiting[-1])
            else:
                dropped += 1
        self._send_waiting()
        return dropped

    def _send_waiting(self) -> None:
        while self._waiting and self._open < MAX_OPEN_QUERIES:
            batch: list[Any] = []
            size = 0
            while self._waiting and (not batch or size + len(self._waiting[0]) <= MAX_QUERY_BYTES):
                size += len(self._waiting[0])
                batch.append(orjson.loads(self._waiting.popleft()))
            self._waiting_bytes -= size
            answered = self._queries.ask(self._kind, batch, lambda _: None, always=True)
            if not answered.done():  # otherwise no hub is reachable
                self._open += 1
                answered.add_done_callback(self._on_answered)

    def _on_answered(self, _: object) -> None:
        self._open -= 1
        self._send_waiting()

    def _on_query(self, input: Any, after: str) -> tuple[Row, KeyedRows]:
        for notice in validator(self._schema).validate_python(input):
            self._apply(notice)
        return {}, ()
