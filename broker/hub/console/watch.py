"""The operation ``hub.watch``, which streams one of the hub's lists to the console: all rows first, then changes.

Each list is built once a second and shared by its watchers, and is not built while it has none. Nothing is queued for
a watcher that has no stream credit. When it gets credit again, it receives the difference between its last snapshot
and the current one. The rows come from hub/calls/listings.py, and the alerts from health.py.

In a cluster, a list that every hub has a part of is fetched from all of them, and replaced when they have answered.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from itertools import count, islice
from typing import Any, Final, NamedTuple

import orjson

from broker.errors import AccessDenied, ExecutionFailed, ValidationFailed
from broker.hub.calls.listings import Listings
from broker.hub.calls.operations import HubOperations, HubStream
from broker.hub.cluster_lists import ClusterList, Merged
from broker.hub.cluster_queries import ClusterQueries, KeyedRows, Row
from broker.hub.component import AccessChange, Component, Scheduler
from broker.hub.console.broadcasts import Broadcasts
from broker.hub.console.file_topics import list_file_topics
from broker.hub.console.health import READING_INTERVAL, Health
from broker.hub.files import FileSearch
from broker.hub.metrics.metrics import close_label
from broker.hub.session import Session
from broker.hub.sessions import MAX_ERROR_CHARS, Sessions
from broker.hub.topics.topics import Topics
from broker.runtime.clock import Clock
from broker.version import VERSION

__all__ = ["ConsoleWatch"]

log = logging.getLogger("broker.hub")

REFRESH_INTERVAL: Final = 1.0
IDLE_FACTOR: Final = 20
"""Limits the CPU spent on refreshing the console's live lists: the next refresh waits at least this many times as long
as the last one took."""
TURN_SECONDS: Final = 0.002
"""Seconds after which the evaluation of alerts lets the event loop do other work."""
ITEM_INTERVAL: Final = 0.02
"""Seconds between the messages of one large update to a console list, which would not fit into a connection's send
queue together."""
MAX_ITEM_BYTES: Final = 65_536
MAX_ROWS: Final = 5_000
MAX_LIST_BYTES: Final = 4 * 1024 * 1024
"""The JSON size at which a list that is streamed to the web console, such as that of topics, is truncated."""
MAX_WATCHERS = 512
"""The maximum number of ``hub.watch`` streams per hub."""
MAX_WATCHERS_PER_NODE = 64
"""The maximum number of ``hub.watch`` streams per NodeId. A console tab uses up to six."""
MAX_DEPARTURES: Final = 100
CLUSTER_LISTS: Final = ("spokes", "operations", "topics", "departures", "broadcasts", "broadcast", "missing")
"""The lists of which each hub of a cluster has a part."""

ListId = tuple[str, ...]
"""The name of a list, followed by its topic if it is ``broadcast``."""


class Snapshot(NamedTuple):
    """The rows of one of the web console's lists at one moment, as JSON by row key. ``truncated`` is true if a limit
    excluded further rows. ``unanswered`` are the hubs whose rows are missing."""

    rows: dict[str, bytes]
    truncated: bool
    unanswered: tuple[Row, ...] = ()


@dataclass(slots=True)
class Watcher:
    """One client's open ``hub.watch`` stream, over which it receives the changes to a list such as the hub's topics.

    ``items`` are the updates that wait to be sent. ``sent`` is the list as the client will have it once they are
    delivered.
    """

    list: ListId
    node_id: str
    stream: HubStream
    sent: Snapshot | None = None
    items: deque[Row] = field(default_factory=deque)


class ConsoleWatch(Component):
    """The hub component that implements ``hub.watch``, which streams live lists of spokes, topics and the like to the
    web console."""

    def __init__(
        self,
        name: str,
        sessions: Sessions,
        topics: Topics,
        listings: Listings,
        operations: HubOperations,
        queries: ClusterQueries,
        health: Health,
        broadcasts: Broadcasts,
        files: FileSearch,
        scheduler: Scheduler,
        clock: Clock,
    ) -> None:
        self._sessions = sessions
        self._topics = topics
        self._listings = listings
        self._health = health
        self._clock = clock
        self._schedule_flush = partial(scheduler.schedule_flush, self)
        self._broadcasts = broadcasts
        self._hub: Row = {"name": name, "version": VERSION, "started": round(clock.time())}
        self._departures: deque[tuple[str, Row]] = deque(maxlen=MAX_DEPARTURES)
        self._departure_ids = count()
        self._lists: dict[str, Callable[..., KeyedRows]] = {
            **{name: partial(rows, "") for name, rows in listings.lists.items()},
            "hub": lambda: [("hub", self._hub | {"hubs": self._hub_names()})],
            "departures": lambda: sorted(self._departures),
            "operations": self._operation_rows,
            "topics": self._topic_rows,
            "broadcasts": broadcasts.summaries,
            "broadcast": broadcasts.spokes,
            "missing": broadcasts.missing,
            "files": partial(list_file_topics, topics, files),
        }
        self._watchers: list[Watcher] = []
        self._queries = queries
        self._cluster_lists = {
            name: ClusterList(queries, f"watch.{name}", name, partial(self._own_rows_after, name))
            for name in CLUSTER_LISTS
        }
        self._own_rows: dict[ListId, list[tuple[str, Row]]] = {}
        """This hub's part of each list that has been needed since the last refresh, with one row beyond the limit."""
        self._snapshots: dict[ListId, Snapshot] = {}
        self._fetching: set[ListId] = set()
        """The lists whose next snapshot waits for other hubs."""
        self._previous_event_counts: tuple[float, dict[str, int]] = (-math.inf, {})
        """The time at which topics were last listed, and each topic's event count then, for computing rates."""
        self._refreshed_at = -math.inf
        self._refresh_cost = 0.0
        self._idle_interval = math.inf
        self._steps: Iterator[None] | None = None
        """The remaining steps of the evaluation of alerts, while one is in progress."""
        properties = {"list": {"enum": sorted(self._lists)}, "topic": {"type": "string"}}
        operations.add(
            "hub.watch",
            "Stream one of the hub's lists: all rows first, then changes",
            self._on_watch,
            kind="subscription",
            input_schema={"type": "object", "properties": properties, "required": ["list"]},
        )

    def start(self) -> None:
        """Start evaluating alerts even without watchers, so that a console that opens later sees when each
        alert began."""
        self._idle_interval = READING_INTERVAL
        self._refresh(self._clock.monotonic())
        self._schedule_flush()

    def _on_watch(self, input: Any, caller: str) -> HubStream:
        name = input.get("list") if isinstance(input, dict) else None
        if not isinstance(name, str) or name not in self._lists:
            raise ValidationFailed(f"list must be one of {', '.join(sorted(self._lists))}")
        list_id = (name, self._broadcasts.check(caller, input.get("topic"))) if name == "broadcast" else (name,)
        callers = [one.node_id for one in self._watchers if one.stream.is_open]
        if len(callers) >= MAX_WATCHERS or callers.count(caller) >= MAX_WATCHERS_PER_NODE:
            message = (
                f"too many hub.watch streams (at most {MAX_WATCHERS} per hub and {MAX_WATCHERS_PER_NODE} per NodeId); "
                "close some console tabs"
            )
            raise ExecutionFailed(message, details={"retryable": True})
        self._watchers.append(watcher := Watcher(list_id, caller, HubStream(self._schedule_flush)))
        self._schedule_flush()
        return watcher.stream

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        row = {
            "node_id": session.node_id,
            "name": session.name,
            "how": close_label(code),
            "reason": reason[:MAX_ERROR_CHARS],
        }
        at = self._clock.time()
        key = f"{at:020.6f} {next(self._departure_ids):012} {self._queries.own_id[:10]}"
        self._departures.append((key, {**row, "at": at}))

    def on_access_changed(self, change: AccessChange) -> None:
        for one in self._watchers:
            try:
                if one.list[0] == "broadcast" and one.stream.is_open:
                    self._broadcasts.check(one.node_id, one.list[1])
            except AccessDenied as error:
                one.stream.fail(error)

    def flush(self, now: float) -> float | None:
        self._watchers = [one for one in self._watchers if one.stream.is_open]
        ready = [one for one in self._watchers if one.stream.credit]
        interval = REFRESH_INTERVAL if ready else self._idle_interval
        if interval == math.inf:
            return None
        if self._steps or now >= self._next_refresh(interval):
            self._refresh(now, TURN_SECONDS)
        if self._steps:
            return now
        for one in ready:
            if not one.items:
                self._queue_changes(one, self._snapshot(one.list))
            if one.items:
                one.stream.send(one.items.popleft())
        return now + ITEM_INTERVAL if any(one.items for one in ready) else self._next_refresh(interval)

    def _next_refresh(self, interval: float) -> float:
        return self._refreshed_at + max(interval, min(READING_INTERVAL, IDLE_FACTOR * self._refresh_cost))

    def _refresh(self, now: float, seconds: float = math.inf) -> None:
        """Evaluate the alerts for at most about ``seconds``. Once that is finished, have the lists rebuilt."""
        if self._steps is None:
            self._steps = self._health.steps(now, self._clock.time())
            self._refreshed_at = now
            self._refresh_cost = 0.0
        began = self._clock.monotonic()
        for _ in self._steps:
            if self._clock.monotonic() >= began + seconds:
                break
        else:
            self._steps = None
            self._hub |= self._health.result
            self._own_rows.clear()
            self._snapshots.clear()
        self._refresh_cost += self._clock.monotonic() - began

    def _snapshot(self, list_id: ListId) -> Snapshot | None:
        """Return the current snapshot of a list, or None while it waits for other hubs."""
        if list_id not in self._snapshots and list_id not in self._fetching:
            (name, *args), encode = list_id, partial(self._encode, list_id[0])
            if name in self._cluster_lists and self._queries.other_hubs():
                self._fetching.add(list_id)
                fetched = self._cluster_lists[name].fetch("", MAX_ROWS, MAX_LIST_BYTES, encode, *args)
                fetched.add_done_callback(partial(self._on_fetched, list_id))
            else:
                self._snapshots[list_id] = encode(Merged(self._own_rows_after(name, "", *args), False, []))
        return self._snapshots.get(list_id)

    def _on_fetched(self, list_id: ListId, fetched: Future[Snapshot]) -> None:
        self._fetching.remove(list_id)
        if (error := fetched.exception()) is not None:
            log.error("the console's list of %s cannot be built", list_id[0], exc_info=error)
        snapshot = self._snapshots[list_id] = Snapshot({}, True) if error else fetched.result()
        # Queue it now, because the next flush may begin with a refresh that discards it.
        for one in self._watchers:
            if one.list == list_id and one.stream.credit:
                self._queue_changes(one, snapshot)
        self._schedule_flush()

    def _queue_changes(self, watcher: Watcher, snapshot: Snapshot | None) -> None:
        if not watcher.items and snapshot is not None and snapshot is not watcher.sent:
            if watcher.list[0] in ("broadcasts", "missing", "files"):
                snapshot = snapshot._replace(rows=self._broadcasts.visible(watcher.node_id, snapshot.rows))
            max_bytes = min(MAX_ITEM_BYTES, self._sessions.max_frame_bytes // 2)
            watcher.items += _diff_items(watcher.sent, snapshot, max_bytes)
            watcher.sent = snapshot

    def _encode(self, name: str, merged: Merged) -> Snapshot:
        began = self._clock.monotonic()
        rows = dict[str, bytes]()
        size = 0
        for key, row in islice(merged.rows, MAX_ROWS):
            rows[key] = orjson.dumps(self._listings.fit_row(row)[0] if name == "operations" else row)
            if (size := size + len(rows[key])) > MAX_LIST_BYTES:
                break
        self._refresh_cost += self._clock.monotonic() - began
        return Snapshot(rows, merged.more or next(merged.rows, None) is not None, tuple(merged.unanswered))

    def _own_rows_after(self, name: str, after: str, *args: str) -> Iterator[tuple[str, Row]]:
        """Yield this hub's part of a list, which is built at most once for each refresh."""
        now = self._clock.monotonic()
        list_id = (name, *args)
        if list_id in self._own_rows and not after and now >= self._next_refresh(REFRESH_INTERVAL):
            self._refresh(now)  # the list's watchers may all be at other hubs
        if list_id not in self._own_rows:
            self._own_rows[list_id] = list(islice(self._lists[name](*args), MAX_ROWS + 1))
            self._refresh_cost += self._clock.monotonic() - now
        return (one for one in self._own_rows[list_id] if one[0] > after or not after)

    def _hub_names(self) -> dict[str, str]:
        others = {hub: self._queries.name_of(hub) for hub in self._queries.other_hubs()}
        return {self._queries.own_id: self._hub["name"], **others}

    # These methods add metrics to the listings' rows. A count is null if the row's name is beyond the label limit.

    def _operation_rows(self) -> KeyedRows:
        calls = self._health.sum_by("operation", "broker_calls")
        failed = self._health.failures()
        for key, row in self._listings.lists["operations"](""):
            row |= {"calls": calls.get(row["operation"]), "failed": failed.get(row["operation"])}
            yield key, row

    def _topic_rows(self) -> KeyedRows:
        now = self._clock.monotonic()
        lost = self._health.sum_by("topic", "broker_events_lost")
        then, before = self._previous_event_counts
        _, events = self._previous_event_counts = now, {}
        for name, row in self._listings.lists["topics"](""):
            row |= {"rate": None, "lost": lost.get(name), "behind": 0, "slowest": None}
            events[name] = row["events"]
            if 0 < now - then < 2 * READING_INTERVAL:
                row["rate"] = round(max(0, row["events"] - before.get(name, 0)) / (now - then), 1)
            if (state := self._topics.by_name.get(name)) is not None and state.lagging:
                peer = max(state.lagging, key=state.ring.lag_of)
                session = self._sessions.get(peer)
                row |= {"behind": state.ring.lag_of(peer), "slowest": session and session.name}
            yield name, row


def _diff_items(before: Snapshot | None, after: Snapshot, max_bytes: int) -> Iterator[Row]:
    """Yield the update messages that turn a console's copy of a list from ``before`` into ``after``, each of at most
    about ``max_bytes``."""
    if before == after:
        return
    known = {} if before is None else before.rows
    changed = [(key, b"") for key in known if key not in after.rows]
    changed += [(key, row) for key, row in after.rows.items() if known.get(key) != row]
    rows = dict[str, orjson.Fragment]()
    gone = list[str]()
    size = 0
    for key, row in changed:
        if size and size + len(key) + len(row) > max_bytes:
            yield {"rows": rows, "gone": gone, "more": True}
            rows = {}
            gone = []
            size = 0
        size += len(key) + len(row) + 4
        if row:
            rows[key] = orjson.Fragment(row)
        else:
            gone.append(key)
    unanswered = {"unanswered": after.unanswered} if after.unanswered else {}
    yield {"rows": rows, "gone": gone, "cut": after.truncated, **unanswered}
