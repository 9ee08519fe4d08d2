"""Checks the records of a storm (records.py) against docs/reference/guarantees.md, using no product code.

An event is *due* to a subscription if it was acknowledged to its publisher, or precedes an event that the subscription
received. For a subscription to new events only, this starts with the first event published after the hub confirmed the
subscription. Events published between request and confirmation are optional, and events acknowledged before the request
must not arrive.

A restore from an unmarked copy (restores.py) excuses a ``complete`` without the events that it may have removed only if
no witness has returned. Nor are they due to a subscription that resumes from positions which were saved after the
restore. A subscription may report them as lost even if its predecessor had read them, unless its positions say so: they
leave out finished sequences, and the watermark that stood for those belongs to the lost history. A hub that has lost
nothing must not say that it was restored.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from tests.faults.storm.records import Row
from tests.faults.storm.restores import Restore

__all__ = ["Findings", "check_records"]

Key = tuple[str, str, str]
"""Identifies a sequence of events by topic, publisher and epoch."""
NEVER = float("inf")
REPLICATION_DELAY = 10.0
"""Seconds within which an event acknowledged by one hub reaches the other. Hub freezes are shorter."""
SHOWN = 4
COUNTED = ("published", "delivered", "cuts", "freezes", "kills", "hub kills", "restores", "revealed restores")
ALARM = "restored"
"""Part of the reason that a subscription gives if its hub has recorded a loss."""


@dataclass
class Sequence:
    """The events that one publisher published on one topic in one epoch."""

    newest: int = 0
    bursts: list[tuple[int, int, float]] = field(default_factory=list)
    """The first and last sequence number of each burst, and the time at which it started."""
    acked: list[tuple[int, float]] = field(default_factory=list)
    """The highest acknowledged sequence number after each flush, with the time of the flush."""

    @property
    def acknowledged(self) -> int:
        return self.acked[-1][0] if self.acked else 0

    def acknowledged_by(self, at: float) -> int:
        return max((seq for seq, when in self.acked if when < at), default=0)

    def commits(self) -> Iterator[tuple[float, float]]:
        """Yield for each acknowledged burst the time at which it started, and one by which it was stored."""
        for _, last, since in self.bursts:
            if last <= self.acknowledged:
                yield since, next(when for seq, when in self.acked if seq >= last)

    def first_after(self, at: float) -> float:
        """Return the first sequence number that was certainly published after the time ``at``."""
        return next((first for first, _, since in self.bursts if since > at), NEVER)

    def last_before(self, at: float) -> int:
        """Return the highest sequence number that may have been published before the time ``at``."""
        return max((last for _, last, since in self.bursts if since < at), default=0)


@dataclass
class SubscriptionRecord:
    """What one subscription requested, received and reported."""

    name: str
    patterns: list[str]
    policy: str
    start: str | None
    asked: float
    previous: SubscriptionRecord | None
    """The subscription from whose saved positions this one resumes."""
    confirmed: float = NEVER
    got: dict[Key, set[int]] = field(default_factory=dict)
    newest: dict[Key, int] = field(default_factory=dict)
    status: str = ""
    lost: dict[Key, set[int]] = field(default_factory=dict)
    merged: int = 0
    """Number of delivered events inside the lost ranges, which were merged because there were too many."""
    saved: tuple[dict[Key, int], dict[Key, set[int]]] = ({}, {})
    """The newest event read and the lost events of each sequence, when the positions were last saved."""
    passed: dict[Key, int] = field(default_factory=dict)
    """The highest saved position of each sequence."""
    named: dict[Key, int] = field(default_factory=dict)
    """The positions that were saved last."""
    unsure: float = 0.0
    """Time up to which events may be missing, because the verdict was ``unknown`` when the positions were saved."""
    saved_at: float = 0.0
    ended: Row | None = None

    @property
    def root(self) -> SubscriptionRecord:
        return self.previous.root if self.previous else self

    def covers(self, topic: str) -> bool:
        return any(matches(pattern.split("."), topic.split(".")) for pattern in self.patterns)

    def read_before(self, key: Key) -> set[int]:
        """Return the events of a sequence that the previous subscriptions read before they saved their positions."""
        if self.previous is None:
            return set()
        newest = self.previous.saved[0].get(key, 0)
        return {seq for seq in self.previous.got.get(key, ()) if seq <= newest} | self.previous.read_before(key)

    def lost_before(self, key: Key) -> set[int]:
        """Return the events of a sequence that the previous subscriptions reported as lost."""
        return self.previous.saved[1].get(key, set()) | self.previous.lost_before(key) if self.previous else set()

    def first_due(self, key: Key, one: Sequence) -> float:
        if self.root.start == "start":
            return 1
        seen = min(self.got.get(key, ()), default=NEVER)
        return min(seen, self.previous.first_due(key, one) if self.previous else one.first_after(self.confirmed))


def matches(pattern: list[str], topic: list[str]) -> bool:
    """Return whether a pattern matches a topic. ``*`` matches one token, and a final ``>`` one or more."""
    if pattern[-1] == ">":
        return len(topic) >= len(pattern) and matches([*pattern[:-1], *topic[len(pattern) - 1 :]], topic)
    return len(pattern) == len(topic) and all(a in ("*", b) for a, b in zip(pattern, topic, strict=True))


@dataclass
class Findings:
    """The violations and statistics of a storm."""

    faults: list[str] = field(default_factory=list)
    statuses: Counter[str] = field(default_factory=Counter)
    """Counts of the final verdicts of the subscriptions that waited until no more events came."""
    counts: Counter[str] = field(default_factory=Counter)

    def __str__(self) -> str:
        counts = [f"{self.counts[what]:,} {what}" for what in COUNTED]
        statuses = [f"{count} {status}" for status, count in self.statuses.most_common()]
        return "\n".join([", ".join(counts), f"final verdicts: {', '.join(statuses)}", *self.faults])


def check_records(files: Iterable[list[Row]]) -> Findings:
    """Check a storm, given the rows of each process in the order in which it wrote them."""
    one = _Checker()
    for row in heapq.merge(*files, key=lambda row: row["at"]):
        one.handlers.get(row["what"], lambda _row: None)(row)
    one.end()
    return one.findings


class _Checker:
    def __init__(self) -> None:
        self.findings = Findings()
        self.handlers = {
            "storm": self._on_storm,
            "killed": self._on_killed,
            "restore": self._on_restore,
            "answered": self._on_answered,
            "died": self._on_died,
            "fault": self._on_fault,
            "publishing": self._on_publishing,
            "published": self._on_published,
            "acknowledged": self._on_acknowledged,
            "unacknowledged": self._on_unacknowledged,
            "subscribe": self._on_subscribe,
            "confirmed": self._on_confirmed,
            "got": self._on_got,
            "status": self._on_status,
            "positions": self._on_positions,
            "ended": self._on_ended,
        }
        """The handler for each kind of row."""
        self._sequences: defaultdict[Key, Sequence] = defaultdict(Sequence)
        self._epochs: Counter[tuple[str, str]] = Counter()
        """Number of epochs for each topic and publisher."""
        self._by_publisher: defaultdict[tuple[str, str], list[Sequence]] = defaultdict(list)
        """The sequences of each process and publisher. An acknowledgement covers only the events of its own process."""
        self._unrecorded: Counter[tuple[str, str]] = Counter()
        """For each topic and publisher, how many events a killed process may have published without recording them."""
        self._records: dict[str, SubscriptionRecord] = {}
        self._last_kill = 0.0
        self._evicts_topics = self._two_hubs = self._keeps_history = False
        self._restore_row: Row | None = None
        self._answers: list[Row] = []
        self._restore = Restore()
        """Known once all rows are read."""
        self._ring_events = 0
        """Capacity of a hub's ring for each topic, in events."""
        self._topics: Counter[str] = Counter()
        """Number of events published on each topic."""

    def _report(self, who: str, what: str) -> None:
        self.findings.faults.append(f"{who}: {what}")

    # Handlers for rows.

    def _on_storm(self, row: Row) -> None:
        self._evicts_topics, self._two_hubs, self._ring_events = (
            row["evicts_topics"],
            row["hubs"] > 1,
            row["ring_events"],
        )
        self._keeps_history = row["keeps_history"]

    def _on_restore(self, row: Row) -> None:
        self._restore_row = row
        self.findings.counts["restores"] += 1

    def _on_answered(self, row: Row) -> None:
        self._answers.append(row)

    def _on_killed(self, row: Row) -> None:
        self._last_kill = row["at"]
        self.findings.counts["hub kills"] += 1

    def _on_fault(self, row: Row) -> None:
        self.findings.counts[f"{row['fault']}s"] += 1

    def _on_died(self, row: Row) -> None:
        self._report(row["process"], f"exited unexpectedly: {row['error']}")

    def _on_publishing(self, row: Row) -> None:
        self._unrecorded[row["topic"], row["author"]] += row["events"]

    def _on_published(self, row: Row) -> None:
        for topic, publisher, epoch, first, last, _count in row["runs"]:
            one = self._sequences[topic, publisher, epoch]
            if not one.newest:
                self._by_publisher[row["by"], publisher].append(one)
                self._epochs[topic, publisher] += 1
            if first != one.newest + 1:
                self._report(publisher[:8], f"was given number {first} on {topic} after {one.newest}")
            one.newest = last
            one.bursts.append((first, last, row["since"]))
            self._unrecorded[topic, publisher] -= last - first + 1
            self._topics[topic] += last - first + 1
            self.findings.counts["published"] += last - first + 1

    def _on_acknowledged(self, row: Row) -> None:
        for one in self._by_publisher[row["by"], row["author"]]:
            if one.newest > one.acknowledged:
                one.acked.append((one.newest, row["at"]))

    def _on_unacknowledged(self, row: Row) -> None:
        self._report(row["author"][:8], f"never got its acknowledgement: {row['error']}")

    def _on_subscribe(self, row: Row) -> None:
        name, previous = row["reader"], self._records[row["after"]] if row["after"] else None
        self._records[name] = SubscriptionRecord(
            name, row["patterns"], row["policy"], row["start"], row["at"], previous
        )

    def _on_confirmed(self, row: Row) -> None:
        self._records[row["reader"]].confirmed = row["at"]

    def _on_got(self, row: Row) -> None:
        record = self._records[row["reader"]]
        for topic, publisher, epoch, first, last, count in row["runs"]:
            key = topic, publisher, epoch
            had, newest = record.got.setdefault(key, set()), record.newest.get(key, 0)
            if first <= newest:
                self._report(record.name, f"{_at(key)} {first} came {'twice' if first in had else f'after {newest}'}")
            if first <= (passed := record.passed.pop(key, 0)):
                self._report(record.name, f"{_at(key)} {first} was unread when its positions said {passed}")
            if count != first:
                self._report(record.name, f"{_at(key)} {first} was published as {count}")
            had.update(range(first, last + 1))
            record.newest[key] = max(last, newest)
            self.findings.counts["delivered"] += last - first + 1

    def _on_status(self, row: Row) -> None:
        record = self._records[row["reader"]]
        if record.status.startswith("lost") and not row["status"].startswith("lost"):
            self._report(record.name, f"said {record.status:.60} and then retracted it: {row['status']}")
        if self._keeps_history and not self._restore_row and ALARM in row["why"]:
            self._report(record.name, f"false alarm: {row['why']}")
        record.status, record.lost, record.merged = row["status"], _numbers(row["lost"]), row["merged"]

    def _on_positions(self, row: Row) -> None:
        record = self._records[row["reader"]]
        record.saved, record.saved_at = (dict(record.newest), record.lost), row["at"]
        record.named = {}
        for topic, publishers in row["positions"].items():
            for publisher, (epoch, seq) in publishers.items():
                key = topic, publisher.partition("/")[0], epoch
                record.named[key], record.passed[key] = seq, max(seq, record.passed.get(key, 0))
        if record.status == "unknown":
            record.unsure = row["at"] if self._evicts_topics else self._last_kill

    def _on_ended(self, row: Row) -> None:
        self._records[row["reader"]].ended = row

    # Final checks.

    def end(self) -> None:
        commits = (times for one in self._sequences.values() for times in one.commits())
        self._restore = Restore.of(self._restore_row, self._answers, commits)
        self.findings.counts["revealed restores"] += self._restore.revealed < NEVER
        for record in self._records.values():
            found: defaultdict[str, dict[Key, set[int]]] = defaultdict(dict)
            for key in [*record.got, *(key for key in record.lost if key not in record.got)]:
                for what, numbers in self._violations(record, key, self._sequences[key]):
                    if numbers:
                        found[what][key] = numbers
            for what, where in found.items():
                self._report(record.name, f"{what}: {_describe(where)}")
            if record.ended is not None and record.ended["calm"]:
                self._check_final_status(record, record.ended)
        statuses = self.findings.statuses
        if not (statuses["complete"] + statuses["repaired"] or (self._restore_row and statuses["unknown"])):
            self._report("nobody", "ended complete or repaired, so the run proves nothing")

    def _violations(self, record: SubscriptionRecord, key: Key, one: Sequence) -> Iterator[tuple[str, set[int]]]:
        """Yield each rule for delivered and lost events, with the numbers in one sequence that violate it."""
        got, lost, root = record.got.get(key, set()), record.lost.get(key, set()), record.root
        newest = one.newest + self._unrecorded[key[:2]] if record.covers(key[0]) else 0
        yield "reports unpublished events", {seq for seq in got | lost if seq > newest}
        yield "reports delivered events as lost", both if len(both := got & lost) > record.merged else set()
        if record.previous and self._epochs[key[:2]] == 1:  # positions omit older epochs that a watermark covers
            unknowable = {seq for seq in self._removed_by_restore(one) if seq > record.previous.named.get(key, 0)}
            yield "reports events read before resuming as lost", (lost & record.read_before(key)) - unknowable
        if (
            record.policy == "block"
            and self._topics[key[0]] <= self._ring_events
            and not (self._last_kill or self._evicts_topics)
        ):
            yield "reports buffered events as lost", {seq for seq in lost if seq <= one.acknowledged}
        if root.start is None:
            # A restarted hub may recover older events from peers after this subscription has started.
            had = one.acknowledged_by(self._last_kill)
            before = set(range(had + 1, one.acknowledged_by(root.asked - REPLICATION_DELAY * self._two_hubs) + 1))
            yield "received events older than the subscription", got & before
            yield "reports events older than the subscription as lost", lost & before

    def _check_final_status(self, record: SubscriptionRecord, ended: Row) -> None:
        """Check that every event due to a subscription was delivered or reported lost."""
        status = ended["status"]
        kind = status.partition("(")[0]
        self.findings.statuses[kind] += 1
        if kind in ("pending", "unknown"):
            return
        # `lost` takes precedence, so other sequences may still be pending, or unknown after a hub was killed.
        open = {
            (one["topic"], one["author"], one["epoch"]) for one in ended["verdicts"] if one["missing"] or one["unsure"]
        }
        hidden = NEVER if self._evicts_topics else self._last_kill
        unreported: dict[Key, set[int]] = {}
        for key, one in self._sequences.items():
            if record.covers(key[0]) and (missing := self._missing(record, key, one)) and kind == "lost":
                missing = set() if key in open else {seq for seq in missing if seq > one.last_before(hidden)}
            elif not record.covers(key[0]):
                continue
            if missing:
                unreported[key] = missing
        if unreported:
            self._report(record.name, f"ends {status:.40}, and never received: {_describe(unreported)}")

    def _missing(self, record: SubscriptionRecord, key: Key, one: Sequence) -> set[int]:
        """Return the events of a sequence that were due, but neither delivered nor reported lost."""
        got, first = record.got.get(key, set()), record.first_due(key, one)
        last = max(one.acknowledged, max(got, default=0))
        if first > last:
            return set()
        previous, unsure = record.previous, 0
        while previous is not None:
            unsure, previous = max(unsure, one.last_before(previous.unsure)), previous.previous
        due = set(range(max(int(first), unsure + 1), last + 1))
        due -= self._excused_by_restore(record, one)
        return due - got - record.lost.get(key, set()) - record.read_before(key) - record.lost_before(key)

    def _excused_by_restore(self, record: SubscriptionRecord, one: Sequence) -> set[int]:
        restore = self._restore
        assert record.ended is not None
        if restore.is_hidden(record.ended["at"]) or (record.previous and record.previous.saved_at > restore.at):
            return self._removed_by_restore(one)
        return set()

    def _removed_by_restore(self, one: Sequence) -> set[int]:
        """Return the events of a sequence that the restored copy may lack."""
        restore = self._restore
        if restore.at == NEVER:
            return set()
        return set(range(one.acknowledged_by(restore.backed_up) + 1, one.last_before(restore.at) + 1))


def _numbers(ranges: list[list[Any]]) -> dict[Key, set[int]]:
    found: dict[Key, set[int]] = {}
    for topic, publisher, epoch, a, b in ranges:
        found.setdefault((topic, publisher, epoch), set()).update(range(a, b + 1))
    return found


def _at(key: Key) -> str:
    return f"{key[0]} of {key[1][:8]}/{key[2][:4]}"


def _describe(where: dict[Key, set[int]]) -> str:
    more = f", and of {len(where) - SHOWN} more sequences" if len(where) > SHOWN else ""
    return ", ".join(f"{_at(key)} {_ranges(numbers)}" for key, numbers in islice(where.items(), SHOWN)) + more


def _ranges(numbers: set[int]) -> str:
    """Format numbers as ranges, such as ``[1,3] [7,7]``."""
    found: list[list[int]] = []
    for one in sorted(numbers):
        if found and found[-1][1] == one - 1:
            found[-1][1] = one
        else:
            found.append([one, one])
    more = f" and {len(found) - SHOWN} more" if len(found) > SHOWN else ""
    return " ".join(f"[{a},{b}]" for a, b in found[:SHOWN]) + more
