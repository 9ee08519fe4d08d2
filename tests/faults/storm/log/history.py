"""Indexes the rows of a log storm for its checker. The file format is that of ``storm/records.py``.

An *event* is ``[publisher, number]``. A publisher numbers its events from 1, across all topics.

* publisher.py writes ``publishing {publisher, events: [[topic, key]]}`` and ``acknowledged {publisher, count}``.
* worker.py writes ``joined {group, patterns}``, ``started {group, event, redelivered}``, ``finished {group, event}``,
  ``acked {group, event}`` and ``group verdict {group, asked, verdict, calm}``.
* reader.py writes ``subscribe {reader, carrier, patterns, after}``, ``got {reader, event, topic}``,
  ``positions {reader, positions, bytes, queued, lost, ranges, why}`` and ``verdict {reader, asked, verdict, calm}``.
  A calm verdict, given after the faults, also has ``lost``, ``why`` and ``ranges: [[topic, publisher, first, last]]``.
* runner.py writes ``fault {fault, process}`` and ``died {process, error}``.
* ``storm/restores.py`` describes ``restore`` and ``answered``.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from tests.faults.storm.records import Row
from tests.faults.storm.restores import Restore

__all__ = ["Event", "History", "Reader"]


@dataclass(eq=False)
class Event:
    publisher: str
    number: int
    topic: str
    key: str
    seq: int
    published: float
    """A time before which the hub cannot have had the event."""
    acknowledged: float = math.inf
    stored: float = math.inf
    """A time by which it was stored: it was acknowledged, or it or a later one was read from the log or by a group."""

    @property
    def family(self) -> str:
        return self.topic.partition(".")[0]

    def __repr__(self) -> str:
        return f"{self.publisher[:8]}#{self.number} ({self.topic} seq {self.seq}, {self.key})"


@dataclass
class Reader:
    """One subscription, with the rows that it recorded."""

    name: str
    is_log: bool
    patterns: list[str]
    asked: float
    previous: Reader | None
    """The subscription from whose last saved positions this one resumes."""
    got: list[tuple[float, Event]] = field(default_factory=list)
    saves: list[Row] = field(default_factory=list)
    verdicts: list[Row] = field(default_factory=list)

    @property
    def earlier(self) -> list[Reader]:
        """The subscriptions that this one continues."""
        return [*self.previous.earlier, self.previous] if self.previous else []

    def received(self, until: float) -> list[Event]:
        """Return the events that the saved positions covered, followed by those read up to the time ``until``."""
        inherited = self.previous.received(self.previous.saves[-1]["at"]) if self.previous else []
        return inherited + [event for at, event in self.got if at <= until]


class History:
    """What the processes of a storm recorded. ``faults`` lists the rows that name an event that nobody published."""

    def __init__(self, rows: Iterable[Row]) -> None:
        self.rows: dict[str, list[Row]] = defaultdict(list)
        for row in sorted(rows, key=lambda row: row["at"]):
            self.rows[row["what"]].append(row)
        self.faults: list[str] = []
        self.published: dict[str, list[Event]] = defaultdict(list)
        self._read_publishers()
        self.groups = {row["group"]: row["patterns"] for row in self.rows["joined"]}
        self.readers: dict[str, Reader] = {}
        self._read_readers()
        for row in self.rows["started"]:
            if event := self.event(row):
                event.stored = min(event.stored, row["at"])
        for events in self.published.values():
            stored = math.inf
            for event in reversed(events):
                stored = event.stored = min(stored, event.stored, event.acknowledged)
        commits = ((one.published, one.stored) for one in self.matching(["orders.*"]))  # which all readers get
        self.restore = Restore.of(next(iter(self.rows["restore"]), None), self.rows["answered"], commits)

    def _read_publishers(self) -> None:
        seqs: Counter[tuple[str, str]] = Counter()
        for row in self.rows["publishing"]:
            events = self.published[publisher := row["publisher"]]
            for topic, key in row["events"]:
                seqs[publisher, topic] += 1
                events.append(Event(publisher, len(events) + 1, topic, key, seqs[publisher, topic], row["at"]))
        for row in self.rows["acknowledged"]:
            for event in self.published[row["publisher"]][: row["count"]]:
                event.acknowledged = min(event.acknowledged, row["at"])

    def _read_readers(self) -> None:
        for row in self.rows["subscribe"]:
            name, previous = row["reader"], self.readers.get(row["after"])
            self.readers[name] = Reader(name, row["carrier"] == "log", row["patterns"], row["at"], previous)
        for row in self.rows["got"]:
            if event := self.event(row):
                (reader := self.readers[row["reader"]]).got.append((row["at"], event))
                if reader.is_log:  # an ordinary subscription gets live events before their commit
                    event.stored = min(event.stored, row["at"])
        for row in self.rows["positions"]:
            self.readers[row["reader"]].saves.append(row)
        for row in self.rows["verdict"]:
            self.readers[row["reader"]].verdicts.append(row)

    def event(self, row: Row) -> Event | None:
        """Return the event that a row names, or None after noting that nobody published it."""
        publisher, number = row["event"]
        events = self.published.get(publisher, [])
        if 0 < number <= len(events) and row.get("topic") in (None, events[number - 1].topic):
            return events[number - 1]
        self.faults.append(f"nobody published the event of {row}")
        return None

    def matching(self, patterns: list[str]) -> list[Event]:
        """Return the published events that match any of some patterns of the form ``family.*``."""
        return [one for events in self.published.values() for one in events if f"{one.family}.*" in patterns]

    def is_at_risk(self, event: Event) -> bool:
        """Return whether the restore may have removed an event: the old hub may have had it, but the backup not."""
        return event.stored >= self.restore.backed_up and event.published < self.restore.at
