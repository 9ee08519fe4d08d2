"""The hub's listing operations (``hub.operations``, ``hub.spokes``, ``hub.topics`` and others), with pagination.

A request ``{"after"?, "limit"?}`` returns one page ``{"rows", "next"}``. ``next`` is the ``after`` of the following
request, and null on the last page. Rows are sorted by key, so a row that exists throughout the pagination is listed
exactly once, whatever else is added or removed meanwhile.

In a cluster, ``cluster`` in the request chooses between the rows of all hubs and those of this hub. A page of all hubs'
rows also has ``unanswered``, the hubs whose rows it lacks.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from typing import Any, Final

import orjson

from broker.errors import ValidationFailed
from broker.hub.calls.operations import HubOperations
from broker.hub.cluster_lists import ClusterList, Merged
from broker.hub.cluster_queries import ClusterQueries, KeyedRows, Row
from broker.hub.log_limit import LimitedLog
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.topics.topics import Topics
from broker.protocol.calls.table import CallTable
from broker.protocol.liveness import Liveness
from broker.protocol.topics.patterns import SubscriptionTable
from broker.runtime.clock import Clock
from broker.transport import Transport

__all__ = ["DEFAULT_PAGE_ROWS", "MAX_PAGE_ROWS", "Listings", "concatenate_rows", "rows_from_dict"]

DEFAULT_PAGE_ROWS: Final = 1_000
"""Number of rows in one page of a listing, such as ``hub.topics``, if the request gives no ``limit``."""
MAX_PAGE_ROWS: Final = 10_000
MAX_PAGE_BYTES: Final = 262_144
"""Maximum size of one page of a listing, such as ``hub.topics``, unless it has only one row. It keeps other replies
from waiting behind a megabyte."""
ENVELOPE_BYTES: Final = 512
"""Bytes of a reply frame that are reserved for everything except the operation's output."""
UNANSWERED_BYTES: Final = 1_024
"""Bytes of a reply frame that are reserved for each hub that the reply may have to name as unanswered."""
MAX_SPOKES_PER_ROW: Final = 1_000
"""Maximum number of spokes that one row of the ``hub.operations`` listing names as providers of an operation. An
operation with more is split into several rows."""
MAX_SPOKE_BYTES: Final = 1_024
"""Upper bound of the JSON size of one spoke (a NodeId and a name of 128 characters) in the
``hub.operations`` listing."""

Rows = Callable[[str], Iterator[tuple[str, Row]]]
"""The source of a listing's rows: a function that yields, in key order, the ``(key, row)`` pairs whose key sorts after
its argument."""


class SortedNames:
    """A cache of names in sorted order, for returning a long list, such as that of the hub's topics, page by page.

    Checking for new names is much faster than sorting again for each page.
    """

    def __init__(self) -> None:
        self._known: set[str] = set()
        self._sorted: list[str] = []

    def after(self, name: str, *tables: Collection[str]) -> Iterator[str]:
        """Yield, in sorted order, the names that are currently in any of ``tables`` and sort after ``name``."""
        if not all(map(self._known.issuperset, tables)):
            self._known = set().union(*tables)
            self._sorted = sorted(self._known)
        candidates = islice(self._sorted, bisect_right(self._sorted, name), None)
        return (one for one in candidates if any(one in table for table in tables))


class Listings:
    """The registry of a hub's listings: paginated operations that list its state. It adds ``hub.operations``,
    ``hub.spokes`` and ``hub.topics`` to ``operations``."""

    def __init__(
        self,
        transport: Transport,
        sessions: Sessions,
        calls: CallTable,
        topics: Topics,
        subscriptions: SubscriptionTable,
        log_subscriptions: SubscriptionTable,
        followers: SubscriptionTable,
        operations: HubOperations,
        queries: ClusterQueries,
        clock: Clock,
        lag_of: Callable[[int], int],
    ) -> None:
        self._queries = queries
        self._clock = clock
        self._lag_of = lag_of
        self._too_large = LimitedLog("more than %d lists exceeded the frame limit; no more are logged for %d s")
        self._transport = transport
        self._sessions = sessions
        self._calls = calls
        self._topics = topics
        self._subscriptions = subscriptions
        self._log_subscriptions = log_subscriptions
        self._followers = followers
        self._topic_names = SortedNames()
        self._max_bytes = sessions.max_frame_bytes - ENVELOPE_BYTES
        self._max_spokes = min(MAX_SPOKES_PER_ROW, max(1, sessions.max_frame_bytes // MAX_SPOKE_BYTES))
        self._add_operation = operations.add
        self.lists: dict[str, Rows] = {}
        self._add_for_cluster(
            "operations",
            "List the operations that can be called, and the spokes that provide them",
            self._operation_rows,
        )
        self._add_for_cluster("spokes", "List the connected spokes, with their transport and backlog", self._spoke_rows)
        # Clients call hub.topics to check their connection, so by default it must not wait for another hub.
        self._add_for_cluster(
            "topics", "List the topics that have events or subscribers", self._topic_rows, by_default=False
        )

    def add(self, name: str, description: str, rows: Rows) -> None:
        """Register a listing, which becomes the operation ``hub.<name>`` and can be followed with ``hub.watch``."""
        self.lists[name] = rows
        self._add_operation(f"hub.{name}", description, lambda input, _caller: self.answer(rows, input))

    def _add_for_cluster(self, name: str, description: str, rows: Rows, *, by_default: bool = True) -> None:
        """Register a listing of which every hub has a part. ``by_default`` is whether it covers all hubs if the request
        does not choose."""
        merged = ClusterList(self._queries, name, name, rows)

        def answer(input: Any, _caller: str) -> Any:
            chosen = input.get("cluster") if isinstance(input, dict) else None
            if not self._queries.other_hubs():
                return self.answer(rows, input)
            if not isinstance(chosen, bool | None):
                raise ValidationFailed("cluster must be true (all hubs) or false (only this hub)")
            if not (by_default if chosen is None else chosen):
                return self.answer(rows, input)
            if input is None:
                return merged.fetch("", self._max_bytes, self._max_bytes, partial(self._all_merged_rows, name))
            after, limit = _parse_page_request(input)
            return merged.fetch(after, limit, 0, partial(self._merged_page, after, limit))

        self.lists[name] = rows
        self._add_operation(f"hub.{name}", description, answer)

    def _merged_page(self, after: str, limit: int, merged: Merged) -> Row:
        return self._page(merged.rows, after, limit, more_follow=merged.more) | {"unanswered": merged.unanswered}

    def _all_merged_rows(self, name: str, merged: Merged) -> list[Row]:
        """Return the whole list of the cluster, or only this hub's part if the whole does not fit into a frame."""
        with suppress(ValidationFailed):
            if not merged.more:
                return self._all_rows(merged.rows)
        own = self._all_rows(self.lists[name](""))
        self._too_large.warn(
            self._clock.monotonic(),
            name,
            "hub.%s returned only this hub's rows, because the cluster's exceed the frame limit: ask for pages",
            name,
        )
        return own

    # Pagination.

    def answer(self, rows: Rows, input: Any) -> Any:
        """Return all rows of a listing if ``input`` is None, and otherwise the page that ``input`` requests."""
        if input is None:
            return self._all_rows(rows(""))
        after, limit = _parse_page_request(input)
        return self._page(rows(after), after, limit)

    def _page(self, rows: KeyedRows, after: str, limit: int, *, more_follow: bool = False) -> Row:
        page = list[Row]()
        last = after
        size = 0
        more = False
        max_bytes = min(MAX_PAGE_BYTES, self._max_bytes - UNANSWERED_BYTES * len(self._queries.other_hubs()))
        for key, row in islice(rows, limit + 1):
            row, length = self.fit_row(row)
            more = len(page) == limit or (bool(page) and size + length > max_bytes)
            if more:
                break
            page.append(row)
            last = key
            size = size + length
        return {"rows": page, "next": last if more or more_follow else None}

    def _all_rows(self, rows: KeyedRows) -> list[Row]:
        listed = list[Row]()
        size = 0
        for _, row in rows:
            size += _size(row)
            self.check_size(size)
            listed.append(row)
        return listed

    def check_size(self, size: int) -> None:
        """Raise ValidationFailed, with instructions for pagination, if a listing of ``size`` bytes does not fit a
        frame."""
        if size > self._max_bytes:
            raise ValidationFailed(
                f"this list exceeds the frame limit ({self._sessions.max_frame_bytes} bytes): ask for pages "
                f'with {{"limit": {DEFAULT_PAGE_ROWS}}}, then with {{"after": next}}, as `broker ls` does'
            )

    def fit_row(self, row: Row) -> tuple[Row, int]:
        """Make one row of a list that the hub returns, such as ``hub.operations``, fit into a frame. Return the row and
        its JSON size in bytes.

        A row that is too large loses its description and schemas, and is marked ``cut``.
        """
        if (size := _size(row)) <= self._max_bytes:
            return row, size
        row = {**row, "description": None, "input_schema": None, "output_schema": None, "cut": True}
        return row, _size(row)

    # Rows.

    def _operation_rows(self, after: str) -> Iterator[tuple[str, Row]]:
        per_row = max(1, self._max_spokes // (1 + len(self._queries.other_hubs())))  # the hubs' rows are joined
        for operation, spokes in self._calls.operations_from(after.partition(" ")[0]):
            providers = [
                {"node_id": id, "name": name, **({} if liveness is Liveness.RESPONSIVE else {"silent": True})}
                for (id, name), liveness in zip(spokes, self._calls.liveness_of_providers(operation.id), strict=True)
            ]
            for start in range(0, len(spokes), per_row):
                # A space sorts before every character that an operation id can contain.
                if (key := f"{operation.id} {start:08}") <= after:
                    continue
                row = {
                    "operation": operation.id,
                    "kind": operation.kind,
                    "description": operation.description,
                    "input_schema": _raw_json(operation.input_schema),
                    "output_schema": _raw_json(operation.output_schema),
                    "spokes": providers[start : start + per_row],
                }
                yield key, row

    def _spoke_rows(self, after: str) -> Iterator[tuple[str, Row]]:
        hub = self._queries.own_id[:10]
        keys = {f"{session.node_id} {session.peer:020} {hub}": session for session in self._sessions.values()}
        by_gossip = Counter(
            chain.from_iterable(channel.gossip_subscribers for channel in self._topics.by_name.values())
        )
        for key in sorted(keys):
            if key > after:
                yield key, self._spoke_row(keys[key], by_gossip[keys[key].peer])

    def _spoke_row(self, session: Session, gossip_topics: int) -> Row:
        stats = self._transport.stats(session.peer)
        return {
            "node_id": session.node_id,
            "name": session.name,
            "transport": stats.path if stats and stats.path in ("websocket", "http") else "iroh",
            "path": stats.path if stats else "none",
            "rtt_ms": round(stats.rtt * 1000, 3) if stats else None,
            "silent_for": round(session.silent_for(self._clock.monotonic()), 1),
            "queued": stats.queued_frames if stats else 0,
            "queued_bytes": stats.queued_bytes if stats else 0,
            "carrier": "gossip" if gossip_topics else "stream",
            "gossip_topics": gossip_topics,
            "dropped": max(session.dropped, session.reported_lost) + session.reported_dropped,
            "slow": session.times_queue_full,
            "lagging": self._lag_of(session.peer),
            "operations": len(session.registration.operations),
            "release": session.registration.release,
        }

    def _topic_rows(self, after: str) -> Iterator[tuple[str, Row]]:
        topics = self._topics
        patterns = Counter(dict(self._subscriptions.rows())) + Counter(dict(self._log_subscriptions.rows()))
        patterns.update(dict(self._followers.rows()))
        for name in self._topic_names.after(after, topics.by_name, patterns):
            if (state := topics.by_name.get(name)) is None:
                nothing = {"by_gossip": 0, "carrier": "stream", "authors": 0, "events": 0, "kept": 0, "stored": None}
                yield name, {"topic": name, "subscribers": patterns[name], **nothing}
            else:
                subscribers = self._subscriptions.match(name).keys() | self._followers.match(name)
                row = {
                    "topic": name,
                    "subscribers": len(subscribers) + len(self._log_subscriptions.match(name)),
                    "by_gossip": len(state.gossip_subscribers.intersection(subscribers)),  # not other hubs
                    "carrier": state.ingress.name,
                    "authors": len({author for author, _ in state.ring.sequences.current}),
                    "events": state.published,
                    "kept": len(state.ring),
                    "stored": state.stored and state.stored.stored - state.stored.first,
                }
                yield name, row


def rows_from_dict(rows: dict[str, Row]) -> Rows:
    """Wrap a dict of finished rows in the function from which a paginated listing reads its rows in key order."""
    return lambda after: ((key, rows[key]) for key in sorted(rows) if key > after)


def concatenate_rows(lists: Mapping[str, tuple[Sequence[str], Callable[[str], Row]]]) -> Rows:
    """Join several lists into the rows of one paginated listing, adding the list's name to each row.

    ``lists`` maps each name, in sorted order, to the list's sorted keys and a function that builds the row of a key.
    """

    def rows(after: str) -> Iterator[tuple[str, Row]]:
        last, _, place = after.partition(" ")
        for name, (keys, row) in lists.items():
            if name >= last:
                for key in islice(keys, bisect_right(keys, place) if name == last else 0, None):
                    yield f"{name} {key}", {"list": name, **row(key)}

    return rows


def _raw_json(text: bytes | None) -> orjson.Fragment | None:
    """Wrap JSON text so that it is embedded in a row without being parsed again."""
    return None if text is None else orjson.Fragment(text)


def _size(row: Row) -> int:
    return len(orjson.dumps(row)) + 1


def _parse_page_request(input: Any) -> tuple[str, int]:
    """Return the ``after`` and ``limit`` of a request for one page of a listing, or raise ValidationFailed."""
    if not isinstance(input, dict):
        raise ValidationFailed("the input must be null or an object with the keys after and limit")
    after = input.get("after")
    limit = input.get("limit")
    if after is not None and not isinstance(after, str):
        raise ValidationFailed("after must be a string: the value of next in the previous page")
    if limit is not None and (type(limit) is not int or not 0 < limit <= MAX_PAGE_ROWS):
        raise ValidationFailed(f"limit must be an integer from 1 to {MAX_PAGE_ROWS}")
    return after or "", limit or DEFAULT_PAGE_ROWS
