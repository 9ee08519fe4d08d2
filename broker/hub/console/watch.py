"""The operation ``hub.watch``, which streams one of the hub's lists to the console: all rows first, then changes.

Each list is built once a second and shared by its watchers, and is not built while it has none. Nothing is queued for
a watcher that has no stream credit. When it gets credit again, it receives the difference between its last snapshot
and the current one. The rows come from hub/calls/listings.py, and the alerts from health.py.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import count, islice
from typing import Any, Final, NamedTuple

import orjson

from broker.errors import ExecutionFailed, ValidationFailed
from broker.hub.calls.listings import Listings, Row
from broker.hub.calls.operations import HubOperations, HubStream
from broker.hub.component import Component, Scheduler
from broker.hub.console.health import READING_INTERVAL, Health
from broker.hub.metrics.metrics import close_label
from broker.hub.session import Session
from broker.hub.sessions import MAX_ERROR_CHARS, Sessions
from broker.hub.topics.topics import Topics
from broker.runtime.clock import Clock
from broker.version import VERSION

__all__ = ["ConsoleWatch"]

REFRESH_INTERVAL: Final = 1.0
IDLE_FACTOR: Final = 20
"""Limits the CPU spent on refreshing the console's live lists: the next refresh waits at least this many times as long
as the last one took."""
ITEM_INTERVAL: Final = 0.02
"""Seconds between the messages of one large update to a console list, which would not fit into a connection's send
queue together."""
MAX_ITEM_BYTES: Final = 65_536
MAX_ROWS: Final = 5_000
MAX_LIST_BYTES: Final = 4 * 1024 * 1024
"""The JSON size at which a list that is streamed to the web console, such as that of topics, is truncated."""
MAX_WATCHERS, MAX_WATCHERS_PER_NODE = 256, 32
"""The maximum number of ``hub.watch`` streams per hub and per NodeId. A console tab uses up to three."""
MAX_DEPARTURES: Final = 100

KeyedRows = Iterable[tuple[str, Row]]


class Snapshot(NamedTuple):
    """The rows of one of the web console's lists at one moment, as JSON by row key. ``truncated`` is true if a limit
    excluded further rows."""

    rows: dict[str, bytes]
    truncated: bool


@dataclass(slots=True)
class Watcher:
    """One client's open ``hub.watch`` stream, over which it receives the changes to a list such as the hub's topics.

    ``items`` are the updates that wait to be sent. ``sent`` is the list as the client will have it once they are
    delivered.
    """

    list: str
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
        health: Health,
        scheduler: Scheduler,
        clock: Clock,
    ) -> None:
        self._sessions, self._topics, self._listings, self._health = sessions, topics, listings, health
        self._clock, self._schedule_flush = clock, partial(scheduler.schedule_flush, self)
        self._hub: Row = {"name": name, "version": VERSION, "started": round(clock.time())}
        self._departures: deque[tuple[str, Row]] = deque(maxlen=MAX_DEPARTURES)
        self._departure_ids = count()
        self._lists: dict[str, Callable[[], KeyedRows]] = {
            **{name: partial(rows, "") for name, rows in listings.lists.items()},
            "hub": lambda: [("hub", self._hub)],
            "departures": lambda: self._departures,
            "operations": self._operation_rows,
            "topics": self._topic_rows,
        }
        self._watchers: list[Watcher] = []
        self._snapshots: dict[str, Snapshot] = {}
        self._previous_event_counts: tuple[float, dict[str, int]] = (-math.inf, {})
        """The time at which topics were last listed, and each topic's event count then, for computing rates."""
        self._refreshed_at, self._refresh_cost, self._idle_interval = -math.inf, 0.0, math.inf
        schema = {"type": "object", "properties": {"list": {"enum": sorted(self._lists)}}, "required": ["list"]}
        operations.add(
            "hub.watch",
            "Stream one of the hub's lists: all rows first, then changes",
            self._on_watch,
            kind="subscription",
            input_schema=schema,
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
        callers = [one.node_id for one in self._watchers if one.stream.is_open]
        if len(callers) >= MAX_WATCHERS or callers.count(caller) >= MAX_WATCHERS_PER_NODE:
            message = (
                f"too many hub.watch streams (at most {MAX_WATCHERS} per hub and {MAX_WATCHERS_PER_NODE} per NodeId); "
                "close some console tabs"
            )
            raise ExecutionFailed(message, details={"retryable": True})
        self._watchers.append(watcher := Watcher(name, caller, HubStream(self._schedule_flush)))
        self._schedule_flush()
        return watcher.stream

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        row = {
            "node_id": session.node_id,
            "name": session.name,
            "how": close_label(code),
            "reason": reason[:MAX_ERROR_CHARS],
        }
        self._departures.append((str(next(self._departure_ids)), {**row, "at": self._clock.time()}))

    def flush(self, now: float) -> float | None:
        self._watchers = [one for one in self._watchers if one.stream.is_open]
        ready = [one for one in self._watchers if one.stream.credit]
        interval = REFRESH_INTERVAL if ready else self._idle_interval
        if interval == math.inf:
            return None
        if now >= self._next_refresh(interval):
            self._refresh(now)
        for one in ready:
            if not one.items and (snapshot := self._snapshot(one.list)) is not one.sent:
                one.items += _diff_items(one.sent, snapshot, min(MAX_ITEM_BYTES, self._sessions.max_frame_bytes // 2))
                one.sent = snapshot
            if one.items:
                one.stream.send(one.items.popleft())
        return now + ITEM_INTERVAL if any(one.items for one in ready) else self._next_refresh(interval)

    def _next_refresh(self, interval: float) -> float:
        return self._refreshed_at + max(interval, min(READING_INTERVAL, IDLE_FACTOR * self._refresh_cost))

    def _refresh(self, now: float) -> None:
        self._hub |= self._health.evaluate(now, self._clock.time())
        self._snapshots.clear()
        self._refreshed_at, self._refresh_cost = now, self._clock.monotonic() - now

    def _snapshot(self, name: str) -> Snapshot:
        if name not in self._snapshots:
            began, source = self._clock.monotonic(), iter(self._lists[name]())
            rows, size = dict[str, bytes](), 0
            for key, row in islice(source, MAX_ROWS):
                rows[key] = orjson.dumps(row)
                if (size := size + len(rows[key])) > MAX_LIST_BYTES:
                    break
            self._snapshots[name] = Snapshot(rows, next(source, None) is not None)
            self._refresh_cost += self._clock.monotonic() - began
        return self._snapshots[name]

    # These methods add metrics to the listings' rows. A count is null if the row's name is beyond the label limit.

    def _operation_rows(self) -> KeyedRows:
        calls, failed = self._health.sum_by("operation", "broker_calls"), self._health.failures()
        for key, row in self._listings.lists["operations"](""):
            row |= {"calls": calls.get(row["operation"]), "failed": failed.get(row["operation"])}
            yield key, self._listings.fit_row(row)[0]

    def _topic_rows(self) -> KeyedRows:
        now, lost, (then, before) = (
            self._clock.monotonic(),
            self._health.sum_by("topic", "broker_events_lost"),
            self._previous_event_counts,
        )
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
    rows, gone, size = dict[str, orjson.Fragment](), list[str](), 0
    for key, row in changed:
        if size and size + len(key) + len(row) > max_bytes:
            yield {"rows": rows, "gone": gone, "more": True}
            rows, gone, size = {}, [], 0
        size += len(key) + len(row) + 4
        if row:
            rows[key] = orjson.Fragment(row)
        else:
            gone.append(key)
    yield {"rows": rows, "gone": gone, "cut": after.truncated}
