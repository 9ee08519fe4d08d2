"""Checks the records of a log storm (history.py) against the guarantees of the log, using no product code.

Retention never deletes ``orders``, deletes ``jobs`` once the groups have acknowledged them, and deletes ``metrics`` at
any time. No verdict excuses a missing event that retention may not delete. Before the restore, only an ordinary
subscription that resumed from positions may be ``unknown``: if it lacks deleted events, or if it reads events that
retention may delete and the hub was killed. A restarted hub does not know when the deleted ones had arrived.

An event is *at risk* if it was published before the restore, and not known to be stored when the backup began. The
restore excuses exactly this:

* An event at risk may be missing, unless the verdict is ``complete``. A consumer that began before the restore must
  still get it if a later log reader finds it in the restored log.
* A log reader, or a subscription that resumed from positions, may get an event at risk twice. For a subscription that
  spans the restore, such events have no order.
* A group may start again any event from before the restore, without ``redelivered``.
* A group may start a metric from before the restore after later events of its key that are also from before it: the
  restore can bring back an event that retention had deleted.
* Loss counts are not checked afterwards.
* After a restore from an unmarked copy, and until a witness has returned (``storm/restores.py``), a verdict may be
  ``complete`` without events at risk. So may that of a subscription that resumes from positions saved in that time.

Once the restore is revealed, only a reader that resumes from positions saved after it may be ``complete``.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from itertools import combinations, pairwise, takewhile

from tests.faults.storm.log.history import Event, History, Reader
from tests.faults.storm.records import Row

__all__ = ["Findings", "check_records"]

MAX_POSITION_BYTES = 1_000
OVERDUE = 2.0
"""Seconds after which retention would have deleted a job without ``until_acked``."""
SHOWN = 20
DELETABLE_FOR_READERS = ("jobs", "metrics")
DELETABLE_FOR_GROUPS = ("metrics",)
REQUIRED = (
    *("kill hub", "kill publisher", "kill worker", "kill reader", "freeze worker", "freeze reader", "cut publisher"),
    *("restores", "events removed by the restore", "verdicts after the restore was revealed"),
    *("jobs deleted", "metrics deleted", "overdue jobs finished"),
    *("key successions across topics", "redeliveries", "log resumes", "replay resumes", "log positions"),
    *("events compared between log readers", "events compared with a replay", "complete verdicts"),
    *("log loss counts", "replay loss ranges", "group loss counts"),
)
"""The counts that must be above zero for a run to have tested what it is meant to."""


@dataclass
class Findings:
    faults: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    required: tuple[str, ...] = REQUIRED

    @property
    def unexercised(self) -> list[str]:
        """The faults and checks that did not occur."""
        return [name for name in self.required if not self.counts[name]]

    def __str__(self) -> str:
        lines = [", ".join(f"{name}: {count}" for name, count in sorted(self.counts.items())), *self.faults[:SHOWN]]
        if len(self.faults) > SHOWN:
            lines.append(f"and {len(self.faults) - SHOWN} more")
        return "\n".join([*lines, *(f"did not occur: {name}" for name in self.unexercised)])


def check_records(rows: Iterable[Row]) -> Findings:
    """Return the violated guarantees, and how often each fault and check occurred."""
    return _Checker(History(rows)).run()


class _Checker:
    def __init__(self, history: History) -> None:
        self._history = history
        self._faults, self._counts = history.faults, Counter[str]()
        late = [one for one in history.readers.values() if one.is_log and one.asked > history.restore.at]
        self._in_restored_log = {event for reader in late for _, event in reader.got}
        faults = history.rows["fault"]
        self._hub_kills = [row["at"] for row in faults if (row["fault"], row["process"]) == ("kill", "hub")]

    def run(self) -> Findings:
        history = self._history
        self._faults += [f"{row['process']} died: {row['error']}" for row in history.rows["died"]]
        self._count_faults()
        for reader in history.readers.values():
            self._check_reader(reader)
        self._check_one_order()
        for group in history.groups:
            self._check_group(group)
        return Findings(self._faults, self._counts)

    def _count_faults(self) -> None:
        history, counts = self._history, self._counts
        counts.update(f"{row['fault']} {row['process'].rstrip('0123456789')}" for row in history.rows["fault"])
        events = [event for events in history.published.values() for event in events]
        counts["events"], counts["publishers"] = len(events), len(history.published)
        counts["topics"], counts["restores"] = len({event.topic for event in events}), len(history.rows["restore"])
        for event in events:
            if event.family == "orders" and history.is_at_risk(event) and event.acknowledged < history.restore.at:
                is_back = event in self._in_restored_log
                counts["events at risk that survived" if is_back else "events removed by the restore"] += 1

    def _report(self, who: str, what: str, events: Collection[Event]) -> None:
        if events:
            first = sorted(events, key=lambda event: (event.published, event.number))[:3]
            self._faults.append(f"{who}: {what}: {len(events)} events, such as {first}")

    # Readers

    def _check_reader(self, reader: Reader) -> None:
        history, kind = self._history, "log" if reader.is_log else "replay"
        self._counts[f"{kind} resumes"] += bool(reader.previous and reader.got)
        times = Counter(reader.received(math.inf))
        excusable = (reader.is_log or bool(reader.previous)) and any(at > history.restore.at for at, _ in reader.got)
        repeated = {one for _, one in reader.got if times[one] > 1 + (excusable and history.is_at_risk(one))}
        self._report(reader.name, "delivered twice", repeated)
        self._report(reader.name, "not subscribed to", set(times) - set(history.matching(reader.patterns)))
        self._report(reader.name, "out of publish order", _overtaken(self._in_log_order(reader)))
        if not reader.is_log:
            self._report(reader.name, "out of order in a topic", _overtaken((one for _, one in reader.got), "topic"))
        elif reader.saves:
            self._counts["log positions"] += len(reader.saves)
            if (size := max(row["bytes"] for row in reader.saves)) >= MAX_POSITION_BYTES:
                self._faults.append(f"{reader.name}: positions of {size} bytes")
        for row in reader.verdicts:
            if row["calm"] or _claims_all(row):
                self._check_reader_verdict(reader, row)

    def _store_read_by(self, reader: Reader) -> str:
        """Return whether a subscription has read the ``old`` store, the ``restored`` one, or maybe ``both``."""
        if reader.asked > self._history.restore.at:
            return "restored"
        return "both" if reader.got and reader.got[-1][0] > self._history.restore.at else "old"

    def _in_log_order(self, reader: Reader) -> list[Event]:
        """Return the received events that must be in log order. For a replay, those stored before it began."""
        history, store = self._history, self._store_read_by(reader)
        events = [event for _, event in reader.got if reader.is_log or event.stored < reader.asked]
        # A replay may also get events at risk live, when their publisher resends them to the restored hub.
        is_mixed = store == "both" or (store == "restored" and not reader.is_log and bool(reader.previous))
        return [event for event in events if not (is_mixed and history.is_at_risk(event))]

    def _check_one_order(self) -> None:
        history = self._history
        orders = [(one, self._store_read_by(one), self._in_log_order(one)) for one in history.readers.values()]
        for (one, store, events), (other, other_store, other_events) in combinations(orders, 2):
            ranks = {event: rank for rank, event in enumerate(other_events)}
            common = [e for e in events if e in ranks and (store == other_store or not history.is_at_risk(e))]
            self._counts[
                "events compared between log readers"
                if one.is_log and other.is_log
                else "events compared with a replay"
            ] += len(common)
            swapped = [second for first, second in pairwise(common) if ranks[second] < ranks[first]]
            self._report(f"{one.name} and {other.name}", "disagree on the order", swapped)

    def _check_reader_verdict(self, reader: Reader, row: Row) -> None:
        received = set(reader.received(row["at"]))
        absent = [event for event in self._history.matching(reader.patterns) if event not in received]
        missing = self._check_verdict(reader.name, row, absent, DELETABLE_FOR_READERS, reader.earlier)
        if not row["calm"] or row["at"] > self._history.restore.at:
            return
        self._counts.update(f"{event.family} deleted" for event in missing if not reader.previous)
        saves = [one.saves[-1] for one in reader.earlier]
        if reader.is_log:
            # A loss that was reported ahead of the saved position is reported again after the resume.
            surely = row["lost"] + sum(save["lost"] for save in saves if not save["queued"])
            possibly = row["lost"] + sum(save["lost"] for save in saves)
            self._check_count(reader.name, "log", (surely, possibly), len(missing), self._maybe_stored(absent, row))
            return
        lost = self._in_ranges(one for report in (*saves, row) for one in report["ranges"])
        self._counts["replay loss ranges"] += len(row["ranges"])
        if saves and any(report.get("why") for report in (*saves, row)):
            self._counts["resumed replays with unknown losses"] += 1
        else:
            self._report(reader.name, "missing and not reported as lost", set(missing) - lost)
        own = {event for at, event in reader.got if at <= row["at"]}
        wrong = {one for one in self._in_ranges(row["ranges"]) if one in own or one.family not in DELETABLE_FOR_READERS}
        self._report(reader.name, "wrongly reported as lost", wrong)

    def _in_ranges(self, ranges: Iterable[tuple[str, str, int, int]]) -> set[Event]:
        return {
            event
            for topic, publisher, first, last in ranges
            for event in self._history.published.get(publisher, [])
            if event.topic == topic and first <= event.seq <= last
        }

    # Verdicts of readers and groups

    def _check_verdict(
        self, who: str, row: Row, absent: list[Event], deletable: tuple[str, ...], earlier: Collection[Reader] = ()
    ) -> list[Event]:
        """Check a verdict against the events that its consumer lacks, and return those of them that were stored."""
        history, verdict = self._history, row["verdict"]
        is_restored = row["at"] > history.restore.at
        missing = [one for one in absent if one.stored < row["asked"]]
        is_revealed = row["asked"] > history.restore.revealed
        self._counts["verdicts after the restore was revealed"] += is_revealed
        if _claims_all(row):
            self._counts["complete verdicts"] += 1
            saves = [one.saves[-1] for one in earlier]
            reported = self._in_ranges(one for save in saves for one in save["ranges"])
            unreported = [one for one in missing if one not in reported]
            if any(save.get("why") for save in saves):  # the program was told before it saved its positions
                unreported = [one for one in unreported if one.family not in deletable and not history.is_at_risk(one)]
            is_hidden = history.restore.is_hidden
            if is_hidden(row["asked"], row["at"]) or any(is_hidden(save["at"]) for save in saves):
                unreported = [one for one in unreported if not history.is_at_risk(one)]
            if len(unreported) > sum(save["lost"] for save in saves if not save["ranges"]):
                self._report(who, "false complete", unreported)
            elif is_revealed and not any(save["at"] > history.restore.at for save in saves):
                self._faults.append(f"{who}: {verdict} although the restore was revealed")
        if not row["calm"]:
            return missing
        is_unknown = verdict == "unknown" or row.get("why")
        has_restarted = any(at < row["at"] for at in self._hub_kills)
        may_be_unknown = is_restored or any(
            missing or (has_restarted and any(f"{family}.*" in one.patterns for family in deletable))
            for one in earlier
            if not one.is_log
        )
        if verdict == "pending" or (is_unknown and not may_be_unknown):
            self._faults.append(f"{who}: {verdict} after the faults have ended: {row.get('why', '')}")
        gone = {one for one in absent if is_restored and history.is_at_risk(one)} - self._in_restored_log
        due = [one for one in absent if one.stored < row["at"] and one not in gone]
        self._report(who, "missing though retention keeps them", [one for one in due if one.family not in deletable])
        return [one for one in due if one.family in deletable]

    def _maybe_stored(self, absent: list[Event], row: Row) -> int:
        """Return how many of the ``absent`` events may have been stored and deleted without anybody seeing them.

        A publisher's events are stored in order, so these come before its first order that no log reader has found.
        """
        unseen: set[Event] = set()
        for events in self._history.published.values():
            tail = (one for one in events if one.published < row["at"] <= one.stored)
            unseen.update(takewhile(lambda one: one.family != "orders", tail))
        return len(unseen.intersection(absent))

    def _check_count(self, who: str, kind: str, reported: tuple[int, int], missing: int, doubtful: int) -> None:
        """Check a loss count, given as a range, against ``missing`` events and up to ``doubtful`` more."""
        self._counts[f"{kind} loss counts"] += bool(missing)
        self._counts[f"{kind} loss counts without tolerance"] += bool(
            missing and not doubtful and len({*reported}) == 1
        )
        if reported[1] < missing or reported[0] > missing + doubtful:
            self._faults.append(f"{who}: wrong loss count: {reported} for {missing} events and {doubtful} in doubt")

    # Consumer groups

    def _rows_of(self, group: str, what: str) -> list[tuple[Row, Event]]:
        rows = (row for row in self._history.rows[what] if row["group"] == group)
        return [(row, event) for row in rows if (event := self._history.event(row))]

    def _check_group(self, group: str) -> None:
        history, who = self._history, f"group {group}"
        finished = {event: row["at"] for row, event in reversed(self._rows_of(group, "finished"))}
        acked = {event: row["at"] for row, event in reversed(self._rows_of(group, "acked"))}
        self._check_starts(who, self._rows_of(group, "started"), finished)
        self._counts["overdue jobs finished"] += sum(
            event.family == "jobs" and at > event.stored + OVERDUE for event, at in finished.items()
        )
        events = history.matching(history.groups[group])
        for row in history.rows["group verdict"]:
            if row["group"] != group:
                continue
            lost = int(row["verdict"][5:-1]) if row["verdict"].startswith("lost") else 0
            if lost and all(event.family not in DELETABLE_FOR_GROUPS for event in events):
                self._faults.append(f"{who}: {row['verdict']} in spite of until_acked")
            if not (row["calm"] or _claims_all(row)):
                continue
            absent = [event for event in events if finished.get(event, math.inf) > row["at"]]
            missing = self._check_verdict(who, row, absent, DELETABLE_FOR_GROUPS)
            if row["calm"] and row["at"] < history.restore.at:
                deletable = [event for event in events if event.family in DELETABLE_FOR_GROUPS]
                unacked = sum(finished.get(one, math.inf) < row["at"] < acked.get(one, math.inf) for one in deletable)
                doubtful = unacked + self._held_at_hub_kills(group, deletable, acked)
                doubtful += self._maybe_stored([one for one in deletable if one not in finished], row)
                self._check_count(who, "group", (lost, lost), len(missing), doubtful)

    def _held_at_hub_kills(self, group: str, events: list[Event], acked: dict[Event, float]) -> int:
        """Return how many of the ``events`` a member was working on when the hub was killed. The restarted hub does not
        know that, and counts those that retention has deleted as lost."""
        started = {event: row["at"] for row, event in reversed(self._rows_of(group, "started"))}
        return sum(any(started[one] < at < acked[one] for at in self._hub_kills) for one in events if one in acked)

    def _check_starts(self, who: str, starts: list[tuple[Row, Event]], finished: dict[Event, float]) -> None:
        """Check that each key's events first start in publish order and one at a time, and that repeats are marked."""
        restored = self._history.restore.at
        newest: dict[tuple[str, str], Event] = {}
        seen: set[Event] = set()
        unmarked: set[Event] = set()
        wrong: dict[str, list[Event]] = defaultdict(list)
        for row, event in starts:
            is_rolled_back = event.published < restored < row["at"]
            if not (row["redelivered"] or is_rolled_back):
                if event in unmarked:  # a frozen member may start its unmarked copy after the marked one
                    wrong["started again without redelivered"].append(event)
                unmarked.add(event)
            if event in seen:
                self._counts["redeliveries"] += 1
                continue
            seen.add(event)
            last = newest.setdefault((event.publisher, event.key), event)
            if last.number > event.number:
                if not (is_rolled_back and event.family in DELETABLE_FOR_GROUPS and last.published < restored):
                    wrong["started out of key order"].append(event)
            elif last is not event:
                newest[event.publisher, event.key] = event
                self._counts["key successions across topics"] += last.topic != event.topic
                may_be_gone = last.family in DELETABLE_FOR_GROUPS or (is_rolled_back and self._history.is_at_risk(last))
                if finished.get(last, math.inf) > row["at"] and not may_be_gone:
                    wrong["started before its key's previous event had finished"].append(event)
        for what, events in wrong.items():
            self._report(who, what, events)


def _claims_all(row: Row) -> bool:
    """Return whether a verdict says that no event is missing."""
    return bool(row["verdict"].startswith(("complete", "repaired")))


def _overtaken(events: Iterable[Event], scope: str = "publisher") -> list[Event]:
    """Return the events that follow a later one of their publisher; with the ``scope`` "topic", on the same topic."""
    newest: dict[tuple[str, str], int] = {}
    overtaken = []
    for event in events:
        key = event.publisher, event.topic if scope == "topic" else ""
        if event.number < newest.get(key, 0):
            overtaken.append(event)
        else:
            newest[key] = event.number
    return overtaken
