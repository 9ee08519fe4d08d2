"""Checks the ledger of a cluster storm, using no product code.

An event is ``[publisher, number]``. The rows (records.py) are in the order in which things happened, and the method
``_on_WHAT`` checks each. Other rows only help to diagnose a failure.

A round says what it permits (plan.py), and that holds from then on:

* ``may_be_unknown``: a verdict may be ``unknown``. A log reader that says so may get events again.
* ``may_lose``: events may be missing, repeated or out of order, and a verdict may be ``lost``.

Nothing excuses work that does not resume. Only a restore from unmarked copies excuses a false ``complete``: for the
events since the copy, until a witness has returned (``storm/restores.py``). From then on no receipts are complete.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from tests.faults.storm.records import Row
from tests.faults.storm.restores import Restore

Event = tuple[str, int]
SPREAD = 2.0
"""Seconds within which the other hubs learn what a witness has shown to one."""


@dataclass
class Findings:
    faults: dict[str, str] = field(default_factory=dict)
    """The first example of each violated guarantee."""
    counts: Counter[str] = field(default_factory=Counter)


@dataclass
class _Reader:
    got: dict[Event, int] = field(default_factory=dict)
    """The events in the order of their first arrival, each with the subscription that delivered it last."""
    subscriptions: int = 0
    newest: dict[tuple[str, str], int] = field(default_factory=dict)
    repeats: list[Event] = field(default_factory=list)
    was_told: bool = False
    """Whether it has had the verdict ``unknown`` or ``lost``."""
    excused: set[Event] = field(default_factory=set)
    """Missing events that were reported before it saved its positions. Later verdicts do not cover them."""


def check_records(rows: Iterable[Row]) -> Findings:
    rows = list(rows)
    checker = _Checker(_find_restore(rows))
    for row in rows:
        if check := getattr(checker, f"_on_{row['what'].replace(' ', '_')}", None):
            check(row)
        checker.findings.counts[row["what"]] += 1
    return checker.findings


def _find_restore(rows: list[Row]) -> Restore:
    def of(what: str) -> list[Row]:
        return [row for row in rows if row["what"] == what]

    published = {tuple(row["event"]): row["at"] for row in of("publishing")}
    commits = ((published[tuple(row["event"])], row["at"]) for row in of("acknowledged"))
    restore = Restore.of(next(iter(of("restore")), None), of("answered"), commits)
    return replace(restore, revealed=restore.revealed + SPREAD)


def _is_complete(verdict: str) -> bool:
    return verdict.startswith(("complete", "repaired"))


class _Checker:
    def __init__(self, restore: Restore) -> None:
        self.findings = Findings()
        self._restore = restore
        self._published: dict[Event, Row] = {}
        self._acknowledged: dict[Event, float] = {}
        self._readers = defaultdict[str, _Reader](_Reader)
        self._log: list[Event] = []
        self._jobs: set[int] = set()
        self._may_lose = self._may_be_unknown = self._devices_are_back = False

    def _fault(self, what: str, row: Row, example: object) -> None:
        where = f"round {self.findings.counts['round'] - 1}, at {row['at']:.2f}"
        self.findings.faults.setdefault(what, f"{where}, {row.get('reader', row['what'])}: {str(example)[:300]}")

    def _reader(self, row: Row) -> _Reader:
        return self._readers["group" if row["kind"] == "group" else row["reader"]]

    def _missing(self, reader: _Reader, before: float) -> list[Event]:
        return [event for event, at in self._acknowledged.items() if at < before and event not in reader.got]

    def _at_risk(self) -> set[Event]:
        """Return the events that the restore may have removed."""
        restore, published = self._restore, self._published
        acknowledged = self._acknowledged.items()
        return {event for event, at in acknowledged if at >= restore.backed_up and published[event]["at"] < restore.at}

    def _on_round(self, row: Row) -> None:
        self._may_lose |= row["may_lose"]
        self._may_be_unknown |= row["may_be_unknown"]

    def _on_publishing(self, row: Row) -> None:
        self._published[tuple(row["event"])] = row

    def _on_acknowledged(self, row: Row) -> None:
        self._acknowledged[tuple(row["event"])] = row["at"]

    def _on_subscribe(self, row: Row) -> None:
        reader = self._reader(row)
        reader.subscriptions += 1
        if row["resumes"] and reader.was_told and self._may_lose:
            reader.excused.update(self._missing(reader, row["at"]))

    def _on_got(self, row: Row) -> None:
        reader, kind, event = self._reader(row), row["kind"], tuple(row["event"])
        before, reader.got[event] = reader.got.get(event), reader.subscriptions
        if self._may_lose:
            return
        if before is None:
            lane = event[0], self._published[event]["topic" if kind == "stream" else "key"]
            if event[1] < reader.newest.get(lane, -1):
                self._fault(f"{kind}: out of order", row, f"{event} after {reader.newest[lane]}")
            reader.newest[lane] = event[1]
        elif kind == "log":
            reader.repeats.append(event)
        elif not row["redelivered"] if kind == "group" else before == reader.subscriptions:
            self._fault(f"{kind}: repeated", row, event)

    def _on_verdict(self, row: Row) -> None:
        reader, kind, verdict = self._reader(row), row["kind"], row["verdict"]
        is_hidden = self._restore.is_hidden(row["asked"] or row["at"], row["at"])
        if is_hidden and "saved" in row:
            reader.excused |= self._at_risk()
        self.findings.counts["verdicts after a witness"] += row["asked"] > self._restore.revealed
        if _is_complete(verdict):
            self.findings.counts[f"{kind} complete"] += bool(row["asked"])
            excused = reader.excused | self._at_risk() if is_hidden else reader.excused
            if missing := sorted(set(self._missing(reader, row["asked"])) - excused):
                self._fault(f"{kind}: false complete", row, f"lacks {len(missing)}: {missing}")
        elif verdict != "pending":
            reader.was_told = True
            if not (self._may_be_unknown if verdict == "unknown" else self._may_lose):
                self._fault(f"{kind}: {verdict.partition('(')[0]}", row, f"{verdict}, {row['why']}")

    def _on_settled(self, row: Row) -> None:
        """Check a reader that has caught up while nothing is being published."""
        reader, kind = self._reader(row), row["kind"]
        if self._may_lose:
            return
        if missing := self._missing(reader, row["at"]):
            self._fault(f"{kind}: acknowledged events are missing", row, f"{len(missing)}: {missing}")
        if kind == "log" and (row["is_replay"] or not reader.was_told):
            if reader.repeats:
                self._fault("log: repeated", row, f"{len(reader.repeats)}: {reader.repeats}")
            if differing := [pair for pair in zip(reader.got, self._log, strict=False) if pair[0] != pair[1]]:
                self._fault("log: readers disagree", row, differing[0])
            self._log = list(reader.got)

    def _on_crowd(self, row: Row) -> None:
        if not (row["published"] == row["stored"] == row["distinct"] or self._may_lose):
            self._fault("a crowded topic does not have each event once", row, row)

    def _on_job_queued(self, row: Row) -> None:
        self._jobs.add(row["job"])

    def _on_job_done(self, row: Row) -> None:
        self._jobs.discard(row["job"])

    def _on_queue_emptied(self, row: Row) -> None:
        if self._jobs and (_is_complete(row["verdict"]) or not self._may_lose):
            self._fault("jobs were not done", row, f"{row['verdict']}, {sorted(self._jobs)}")

    def _on_devices_return(self, row: Row) -> None:
        self._devices_are_back = True

    def _on_receipts(self, row: Row) -> None:
        if row["complete"] and not self._devices_are_back:
            self._fault("receipts: false complete", row, row["topic"])
        elif row["complete"] and row["asked"] > self._restore.revealed:
            self._fault("receipts: complete after a restore", row, row["topic"])

    def _on_stuck(self, row: Row) -> None:
        self._fault("work does not resume", row, f"waited for {row['waiting']}")

    def _on_died(self, row: Row) -> None:
        self._fault("a server died", row, f"{row['process']}, {row['error']}")
