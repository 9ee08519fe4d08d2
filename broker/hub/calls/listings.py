"""What the hub lists of itself: operations, spokes, topics and more as rows, all at once or page by page.

A page is asked for with ``{"after"?, "limit"?}`` and answered with ``{"rows", "next"}``: ``next`` is what to ask for
``after`` then, null on the last page. Rows come in the order of their keys, so what is there from the first page to the
last is listed once, whatever comes and goes meanwhile. Not here: who may ask (messages.py), what administrators may
list (administration.py).
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Any, Final

import orjson

from broker.errors import ValidationFailed
from broker.hub.calls.operations import HubOperations
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.topics.topics import Topics
from broker.protocol.calls.table import CallTable
from broker.transport import Transport

__all__ = ["DEFAULT_PAGE_ROWS", "MAX_PAGE_ROWS", "Listings", "concatenate_rows", "rows_from_dict"]

DEFAULT_PAGE_ROWS: Final = 1_000
"""Rows of a page, unless asked for otherwise."""
MAX_PAGE_ROWS: Final = 10_000
MAX_PAGE_BYTES: Final = 262_144
"""A page ends with the row that reaches it: what others ask for meanwhile does not wait for a megabyte."""
ENVELOPE_BYTES: Final = 512
"""Bytes of a frame beside the output."""
MAX_SPOKES_PER_ROW: Final = 1_000
"""Of one row. An operation that more offer has several rows; each spoke is in one of them."""
MAX_SPOKE_BYTES: Final = 1_024
"""A NodeId and a name of 128 characters, at the very most."""

Row = dict[str, Any]
Rows = Callable[[str], Iterator[tuple[str, Row]]]
"""From a key to what comes after it, in order, with its keys."""


class SortedNames:
    """Names in order, kept from page to page: to see that none is new is much quicker than to sort them."""

    def __init__(self) -> None:
        self._known: set[str] = set()
        self._sorted: list[str] = []

    def after(self, name: str, *tables: Collection[str]) -> Iterator[str]:
        """What sorts behind a name, of all that is in these tables now."""
        if not all(map(self._known.issuperset, tables)):
            self._known = set().union(*tables)
            self._sorted = sorted(self._known)
        there = islice(self._sorted, bisect_right(self._sorted, name), None)
        return (one for one in there if any(one in table for table in tables))


class Listings:
    """All listings of a hub; it adds hub.operations, hub.spokes and hub.topics to ``operations``."""

    def __init__(
        self, transport: Transport, sessions: Sessions, calls: CallTable, topics: Topics, operations: HubOperations
    ) -> None:
        self._transport, self._sessions, self._calls, self._topics = transport, sessions, calls, topics
        self._topic_names = SortedNames()
        """Of topics."""
        self._max_bytes = sessions.max_frame_bytes - ENVELOPE_BYTES
        self._max_spokes = min(MAX_SPOKES_PER_ROW, max(1, sessions.max_frame_bytes // MAX_SPOKE_BYTES))
        self._add_operation = operations.add
        self.lists: dict[str, Rows] = {}
        self.add("operations", "what can be called now, and at whom", self._operation_rows)
        self.add("spokes", "who is connected, how, and how far behind", self._spoke_rows)
        self.add("topics", "topics that have events or subscribers", self._topic_rows)

    def add(self, name: str, description: str, rows: Rows) -> None:
        """One list more: the operation hub.NAME, and one that hub.watch follows."""
        self.lists[name] = rows
        self._add_operation(f"hub.{name}", description, lambda input, _caller: self.answer(rows, input))

    # Whole, and by pages.

    def answer(self, rows: Rows, input: Any) -> Any:
        """All rows, or the page that ``input`` asks for."""
        if input is None:
            return self._all_rows(rows)
        after, limit = _parse_page_request(input)
        page, last, size, more = list[Row](), after, 0, False
        for key, row in islice(rows(after), limit + 1):
            row, length = self.fit_row(row)
            more = len(page) == limit or (bool(page) and size + length > min(MAX_PAGE_BYTES, self._max_bytes))
            if more:
                break
            page.append(row)
            last, size = key, size + length
        return {"rows": page, "next": last if more else None}

    def _all_rows(self, rows: Rows) -> list[Row]:
        listed, size = list[Row](), 0
        for _, row in rows(""):
            size += _size(row)
            self.check_size(size)
            listed.append(row)
        return listed

    def check_size(self, size: int) -> None:
        """ValidationFailed, with the way to ask for pages, when a frame does not take so many bytes."""
        if size > self._max_bytes:
            raise ValidationFailed(
                f"this list is longer than a frame takes ({self._sessions.max_frame_bytes} bytes): ask for pages "
                f'with {{"limit": {DEFAULT_PAGE_ROWS}}}, and for each further one with {{"after": next}}, as `broker ls` does'
            )

    def fit_row(self, row: Row) -> tuple[Row, int]:
        """A row that no frame takes goes without what is long, and says so."""
        if (size := _size(row)) <= self._max_bytes:
            return row, size
        row = {**row, "description": None, "input_schema": None, "output_schema": None, "cut": True}
        return row, _size(row)

    # Rows.

    def _operation_rows(self, after: str) -> Iterator[tuple[str, Row]]:
        most = self._max_spokes
        for operation, spokes in self._calls.operations_from(after.partition(" ")[0]):
            for part in range(0, len(spokes), most):
                # A blank sorts before whatever an id may have.
                if (key := f"{operation.id} {part:08}") <= after:
                    continue
                yield (
                    key,
                    {
                        "operation": operation.id,
                        "kind": operation.kind,
                        "description": operation.description,
                        "input_schema": _raw_json(operation.input_schema),
                        "output_schema": _raw_json(operation.output_schema),
                        "spokes": [{"node_id": id, "name": name} for id, name in spokes[part : part + most]],
                    },
                )

    def _spoke_rows(self, after: str) -> Iterator[tuple[str, Row]]:
        keys = {f"{session.node_id} {session.peer:020}": session for session in self._sessions.values()}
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
            "transport": "websocket" if stats and stats.path == "websocket" else "iroh",
            "path": stats.path if stats else "none",
            "rtt_ms": round(stats.rtt * 1000, 3) if stats else None,
            "queued": stats.queued_frames if stats else 0,
            "queued_bytes": stats.queued_bytes if stats else 0,
            "carrier": "gossip" if gossip_topics else "stream",
            "gossip_topics": gossip_topics,
            "dropped": max(session.dropped, session.reported_lost) + session.reported_dropped,
            "slow": session.times_queue_full,
            "lagging": self._topics.lagging.lag_of(session.peer),
            "operations": len(session.registration.operations),
        }

    def _topic_rows(self, after: str) -> Iterator[tuple[str, Row]]:
        topics = self._topics
        patterns = dict(topics.subscriptions.rows())
        for name in self._topic_names.after(after, topics.by_name, patterns):
            if (channel := topics.by_name.get(name)) is None:
                nothing = {"by_gossip": 0, "carrier": "stream", "authors": 0, "events": 0, "kept": 0, "stored": None}
                yield name, {"topic": name, "subscribers": patterns[name], **nothing}
            else:
                yield (
                    name,
                    {
                        "topic": name,
                        "subscribers": len(topics.subscriptions.match(name)),
                        "by_gossip": len(channel.gossip_subscribers),
                        "carrier": channel.ingress.name,
                        "authors": len({author for author, _, _ in channel.ring.heads()}),
                        "events": channel.published,
                        "kept": len(channel.ring),
                        "stored": channel.stored and channel.stored.stored - channel.stored.first,
                    },
                )


def rows_from_dict(rows: dict[str, Row]) -> Rows:
    """Of rows that are all there."""
    return lambda after: ((key, rows[key]) for key in sorted(rows) if key > after)


def concatenate_rows(lists: Mapping[str, tuple[Sequence[str], Callable[[str], Row]]]) -> Rows:
    """Of lists whose names are in order, as their keys are, with what makes a row of a key."""

    def rows(after: str) -> Iterator[tuple[str, Row]]:
        last, _, place = after.partition(" ")
        for name, (keys, row) in lists.items():
            if name >= last:
                for key in islice(keys, bisect_right(keys, place) if name == last else 0, None):
                    yield f"{name} {key}", {"list": name, **row(key)}

    return rows


def _raw_json(text: bytes | None) -> orjson.Fragment | None:
    """JSON text that goes into a row as it stands."""
    return None if text is None else orjson.Fragment(text)


def _size(row: Row) -> int:
    return len(orjson.dumps(row)) + 1


def _parse_page_request(input: Any) -> tuple[str, int]:
    if not isinstance(input, dict):
        raise ValidationFailed("the input is an object with after and limit, or nothing")
    after, limit = input.get("after"), input.get("limit")
    if after is not None and not isinstance(after, str):
        raise ValidationFailed("after is a string: what the page before gave as next")
    if limit is not None and (type(limit) is not int or not 0 < limit <= MAX_PAGE_ROWS):
        raise ValidationFailed(f"limit is a whole number from 1 to {MAX_PAGE_ROWS}")
    return after or "", limit or DEFAULT_PAGE_ROWS
