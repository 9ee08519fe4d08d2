"""Makes one list of the rows that the hubs of a cluster have, such as their spokes. Rows with the same key become one
row."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from itertools import groupby, takewhile
from typing import Any, Final, NamedTuple, TypeVar

import orjson

from broker.hub.cluster_queries import Answers, ClusterQueries, KeyedRows, Row

__all__ = ["ClusterList", "Merged"]

SCHEMAS: Final = ("input_schema", "output_schema")
T = TypeVar("T")


class HubRow(NamedTuple):
    """A row, with the NodeId and the name of the hub that listed it."""

    hub: str
    hub_name: str
    row: Row


class Merged(NamedTuple):
    """The rows of all hubs that answered, in key order. ``more`` is true if a hub has rows after the last of them."""

    rows: Iterator[tuple[str, Row]]
    more: bool
    unanswered: list[Row]


class ClusterList:
    """One list over all hubs. It gives this hub's rows to the others, and merges theirs with them.

    Args:
        kind: The kind of the query between the hubs.
        name: What the rows describe: one of `COMBINE`.
        rows: Yields this hub's rows after a key, in key order. It also takes the ``args`` of `fetch`.
    """

    def __init__(self, queries: ClusterQueries, kind: str, name: str, rows: Callable[..., KeyedRows]) -> None:
        self._queries = queries
        self._kind = kind
        self._rows = rows
        self._combine = COMBINE[name]
        queries.serve(kind, self._serve)

    def _serve(self, input: Any, after: str) -> tuple[Row, KeyedRows]:
        # The hub that asks lists its own links to other hubs, and its own hub.* operations.
        hubs = self._queries.other_hubs()
        return {}, (
            (key, _pack_schemas(row))
            for key, row in self._rows(after, *(input or ()))
            if row.get("node_id") not in hubs and not row.get("operation", "").startswith("hub.")
        )

    def fetch(self, after: str, max_rows: int, max_bytes: int, read: Callable[[Merged], T], *args: str) -> Future[T]:
        """Fetch each hub's rows after a key, up to the given limits, and return the future result of ``read``."""

        def merge(answers: Answers) -> T:
            sources = [self._tagged(self._queries.own_id, self._rows(after, *args))]
            for hub, answer in sorted(answers.by_hub.items()):
                sources.append(self._tagged(hub, ((key, _unpack_schemas(row)) for key, row in answer.rows)))
            grouped = groupby(heapq.merge(*sources, key=lambda one: one[0]), key=lambda one: one[0])
            rows: Iterator[tuple[str, Row]] = ((key, self._combine([one[1] for one in same])) for key, same in grouped)
            # Beyond the last row of a hub that has more, the merged list would lack that hub's rows.
            end = min((answer.rows[-1][0] for answer in answers.by_hub.values() if answer.more), default=None)
            if end is not None:
                rows = takewhile(lambda one: one[0] <= end, rows)
            return read(Merged(rows, end is not None, answers.unanswered))

        return self._queries.ask(self._kind, args or None, merge, after=after, max_rows=max_rows, max_bytes=max_bytes)

    def _tagged(self, hub: str, rows: KeyedRows) -> Iterator[tuple[str, HubRow]]:
        name = self._queries.name_of(hub)
        return ((key, HubRow(hub, name, row)) for key, row in rows)


def _combine_connection(rows: list[HubRow]) -> Row:
    """Add its hub to the row of a connection, whose key is unique in the cluster."""
    hub, name, row = rows[0]
    return {**row, "hub": hub, "hub_name": name}


def _combine_operation(rows: list[HubRow]) -> Row:
    """Join an operation's providers at all hubs, and add up its calls."""
    providers = [{**spoke, "hub": one.hub} for one in rows for spoke in one.row["spokes"]]
    return {**rows[0].row, "spokes": providers, **_totals(rows, sum, "calls", "failed")}


def _combine_topic(rows: list[HubRow]) -> Row:
    """Add up a topic's subscribers. Every hub receives its events, so their counts are the highest at any hub."""
    merged = rows[0].row | _totals(rows, sum, "subscribers", "by_gossip", "lost")
    merged |= _totals(rows, max, "authors", "events", "kept", "stored", "rate")
    if "behind" in merged:
        slowest = max((one.row for one in rows), key=lambda row: row["behind"])
        merged |= {"behind": slowest["behind"], "slowest": slowest["slowest"]}
    return merged


def _combine_broadcast(rows: list[HubRow]) -> Row:
    """Add up a broadcast's subscribers by status, state and step. Only one hub counts each."""
    return rows[0].row | {
        key: sum((Counter(one.row.get(key)) for one in rows), Counter[str]()) for key in ("counts", "states", "steps")
    }


COMBINE: Final[dict[str, Callable[[list[HubRow]], Row]]] = {
    "spokes": _combine_connection,
    "departures": _combine_connection,
    "operations": _combine_operation,
    "topics": _combine_topic,
    "broadcasts": _combine_broadcast,
    "broadcast": _combine_connection,
    "missing": _combine_connection,
}
"""For each list, the function that makes one row of those with the same key. This hub's own row comes first."""


def _totals(rows: list[HubRow], total: Callable[[list[float]], float], *fields: str) -> Row:
    """Return the total of each field that has a value in at least one row."""
    values = {name: [one.row[name] for one in rows if one.row.get(name) is not None] for name in fields}
    return {name: total(numbers) for name, numbers in values.items() if numbers}


def _pack_schemas(row: Row) -> Row:
    """Replace the JSON Schemas of an operation's row by their text, for another hub. That hub then need not parse and
    encode them, which could fail for a deeply nested one."""
    return row | {name: orjson.dumps(row[name]).decode() for name in SCHEMAS if row.get(name) is not None}


def _unpack_schemas(row: Row) -> Row:
    """Reverse `_pack_schemas`."""
    return row | {name: orjson.Fragment(row[name]) for name in SCHEMAS if row.get(name) is not None}
