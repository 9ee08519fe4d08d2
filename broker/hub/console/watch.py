"""``hub.watch``: a list of the hub as a stream, all rows first and then what changes.

A list is made once a second for all its watchers, and not without them. Nothing queues for a watcher without credit:
when it has some again, it is told the difference between what it knows and what is. Not here: the rows of the listings
(calls/listings.py), what is wrong (health.py).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import count, islice
from typing import Any, Final, NamedTuple

import orjson

from broker.runtime.clock import Clock
from broker.errors import AccessDenied, ExecutionFailed, ValidationFailed
from broker.hub.calls.listings import Listings, Row
from broker.hub.calls.operations import HubOperations, Stream
from broker.hub.console.health import STEP, Health
from broker.hub.metrics.metrics import close_word
from broker.hub.part import Agenda, Part
from broker.hub.session import Session
from broker.hub.sessions import MAX_SHOWN, Sessions
from broker.hub.topics.topics import Topics
from broker.version import VERSION

__all__ = ["Watch"]

EVERY: Final = 1.0
REST: Final = 20
"""After making lists the hub rests so many times as long as that took, if it is more than EVERY."""
PACE: Final = 0.02
"""Seconds between the items of one change: a connection's lane does not take them all at once."""
ITEM_BYTES: Final = 65_536
MOST_ROWS: Final = 5_000
MOST_BYTES: Final = 4 * 1024 * 1024
"""Of one list."""
MOST_WATCHERS, MOST_OF_ONE = 256, 32
"""Of a hub, and of a NodeId. A tab of the console has up to three."""
DEPARTURES: Final = 100

Keyed = Iterable[tuple[str, Row]]


class Snapshot(NamedTuple):
    """The JSON of rows by their keys. ``cut``: there are more."""

    rows: dict[str, bytes]
    cut: bool


@dataclass(slots=True)
class Watcher:
    """It knows ``told`` when it has had ``items``."""

    list: str
    node_id: str
    stream: Stream
    told: Snapshot | None = None
    items: deque[Row] = field(default_factory=deque)


class Watch(Part):
    """All watchers of a hub."""

    def __init__(
        self,
        name: str,
        sessions: Sessions,
        topics: Topics,
        listings: Listings,
        operations: HubOperations,
        health: Health,
        agenda: Agenda,
        clock: Clock,
    ) -> None:
        self._sessions, self._topics, self._listings, self._health = sessions, topics, listings, health
        self._clock, self._touch = clock, partial(agenda.touch, self)
        self._hub: Row = {"name": name, "version": VERSION, "started": round(clock.time())}
        self._departures: deque[tuple[str, Row]] = deque(maxlen=DEPARTURES)
        self._numbers = count()
        self._lists: dict[str, Callable[[], Keyed]] = {
            **{name: partial(rows, "") for name, rows in listings.lists.items()},
            "hub": lambda: [("hub", self._hub)],
            "departures": lambda: self._departures,
            "operations": self._operation_rows,
            "topics": self._topic_rows,
        }
        self._watchers: list[Watcher] = []
        self._snapshots: dict[str, Snapshot] = {}
        self._events: tuple[float, dict[str, int]] = (-math.inf, {})
        """When topics were last listed, and the events of each then."""
        self._looked, self._spent, self._idle = -math.inf, 0.0, math.inf
        schema = {"type": "object", "properties": {"list": {"enum": sorted(self._lists)}}, "required": ["list"]}
        operations.add(
            "hub.watch", "a list, and then its changes", self._begin, kind="subscription", input_schema=schema
        )

    def start(self) -> None:
        """From now on health is read without watchers too: who comes later wants to know since when."""
        self._idle = STEP
        self._look(self._clock.monotonic())
        self._touch()

    def _begin(self, input: Any, caller: str) -> Stream:
        name = input.get("list") if isinstance(input, dict) else None
        if not isinstance(name, str) or name not in self._lists:
            raise ValidationFailed(f"list is one of {', '.join(sorted(self._lists))}")
        callers = [one.node_id for one in self._watchers if one.stream.open]
        if len(callers) >= MOST_WATCHERS or callers.count(caller) >= MOST_OF_ONE:
            why = f"a hub has {MOST_WATCHERS} watchers at most, a NodeId {MOST_OF_ONE}: close some tabs of the console"
            raise ExecutionFailed(why, details={"retryable": True})
        self._watchers.append(watcher := Watcher(name, caller, Stream(self._touch)))
        self._touch()
        return watcher.stream

    def gone(self, session: Session, code: int | None, reason: str) -> None:
        row = {"node_id": session.node_id, "name": session.name, "how": close_word(code), "reason": reason[:MAX_SHOWN]}
        self._departures.append((str(next(self._numbers)), {**row, "at": self._clock.time()}))

    def access_changed(self, sessions: Sequence[Session]) -> None:
        denied = {one.node_id: one.grant for one in sessions if not one.grant.may("call", "hub.watch")}
        for one in self._watchers:
            if one.node_id in denied:
                one.stream.fail(AccessDenied(denied[one.node_id].denial("call", "hub.watch")))

    def settle(self, now: float) -> float | None:
        self._watchers = [one for one in self._watchers if one.stream.open]
        ready = [one for one in self._watchers if one.stream.credit]
        every = EVERY if ready else self._idle
        if every == math.inf:
            return None
        if now >= self._due(every):
            self._look(now)
        for one in ready:
            if not one.items and (snapshot := self._snapshot(one.list)) is not one.told:
                one.items += _changes(one.told, snapshot, min(ITEM_BYTES, self._sessions.max_frame_bytes // 2))
                one.told = snapshot
            if one.items:
                one.stream.give(one.items.popleft())
        return now + PACE if any(one.items for one in ready) else self._due(every)

    def _due(self, every: float) -> float:
        return self._looked + max(every, min(STEP, REST * self._spent))

    def _look(self, now: float) -> None:
        self._hub |= self._health.look(now, self._clock.time())
        self._snapshots.clear()
        self._looked, self._spent = now, self._clock.monotonic() - now

    def _snapshot(self, name: str) -> Snapshot:
        if name not in self._snapshots:
            began, source = self._clock.monotonic(), iter(self._lists[name]())
            rows, size = dict[str, bytes](), 0
            for key, row in islice(source, MOST_ROWS):
                rows[key] = orjson.dumps(row)
                if (size := size + len(rows[key])) > MOST_BYTES:
                    break
            self._snapshots[name] = Snapshot(rows, next(source, None) is not None)
            self._spent += self._clock.monotonic() - began
        return self._snapshots[name]

    # What the rows have beyond those of the listings. A count is null where the metrics have no label for the row.

    def _operation_rows(self) -> Keyed:
        calls, failed = self._health.by("operation", "broker_calls"), self._health.failures()
        for key, row in self._listings.lists["operations"](""):
            row |= {"calls": calls.get(row["operation"]), "failed": failed.get(row["operation"])}
            yield key, self._listings.fitting(row)[0]

    def _topic_rows(self) -> Keyed:
        now, lost, (then, before) = (
            self._clock.monotonic(),
            self._health.by("topic", "broker_events_lost"),
            self._events,
        )
        _, events = self._events = now, {}
        for name, row in self._listings.lists["topics"](""):
            row |= {"rate": None, "lost": lost.get(name), "behind": 0, "slowest": None}
            events[name] = row["events"]
            if 0 < now - then < 2 * STEP:
                row["rate"] = round(max(0, row["events"] - before.get(name, 0)) / (now - then), 1)
            if (channel := self._topics.channels.get(name)) is not None and channel.leftover:
                peer = max(channel.leftover, key=channel.ring.behind)
                session = self._sessions.get(peer)
                row |= {"behind": channel.ring.behind(peer), "slowest": session and session.name}
            yield name, row


def _changes(before: Snapshot | None, after: Snapshot, most: int) -> Iterator[Row]:
    """The items that lead from one to the other, of about ``most`` bytes each."""
    if before == after:
        return
    known = {} if before is None else before.rows
    changed = [(key, b"") for key in known if key not in after.rows]
    changed += [(key, row) for key, row in after.rows.items() if known.get(key) != row]
    rows, gone, size = dict[str, orjson.Fragment](), list[str](), 0
    for key, row in changed:
        if size and size + len(key) + len(row) > most:
            yield {"rows": rows, "gone": gone, "more": True}
            rows, gone, size = {}, [], 0
        size += len(key) + len(row) + 4
        if row:
            rows[key] = orjson.Fragment(row)
        else:
            gone.append(key)
    yield {"rows": rows, "gone": gone, "cut": after.cut}
