"""The hub's record of which events each subscriber has reported as received.

When a bound forces the table to forget, an event is never wrongly reported as received.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from itertools import islice
from sys import intern
from typing import Final, Literal, NamedTuple

from broker.protocol.access.policy import MAX_ADMITTED
from broker.protocol.reports.departures import MAX_PATTERNS
from broker.protocol.reports.files import FileReceipt
from broker.protocol.reports.message import MAX_LOST_RANGES, HandlerFailure, SequenceKey, SequenceReport
from broker.protocol.reports.steps import FileState
from broker.protocol.topics.tracker import Range, add_range

__all__ = [
    "MAX_AGE",
    "MAX_POSITIONS",
    "Outcome",
    "PositionTable",
    "Reading",
    "Received",
    "ReportedPosition",
    "program_record",
]

MAX_POSITIONS: Final = 250_000
"""The most records of what one subscriber has received from one publisher on one topic that the hub keeps for delivery
receipts."""
MAX_AGE: Final = 86_400.0
"""Seconds without a report after which a subscriber's positions are the first to be evicted from a full table."""
MAX_FILE_RECEIVERS: Final = MAX_ADMITTED
MAX_FILE_RECEIPTS: Final = 50 * MAX_ADMITTED
"""The most NodeIds with file receipts, and the most receipts of all. Each has up to `MAX_PATTERNS`. The oldest go."""
SEARCHED_SUBSCRIBERS = 4
"""How many further subscribers one eviction searches for a position that is not of a topic's newest event. The next
eviction goes on from there."""
SEARCHED_POSITIONS = 16
"""How many positions of each subscriber one eviction searches."""

Received = tuple[SequenceKey, tuple[Range, ...]]
"""The events of one sequence that a subscriber has."""
Outcome = Literal["received", "missed", "late"]


class Reading(NamedTuple):
    """The status of one of several programs with one key, and the record that it comes from."""

    record: str
    name: str
    status: str
    has_failed: bool


class _Failure(NamedTuple):
    """The first and the last event of a sequence for which a handler has raised, and the last one's error."""

    first: int
    last: int
    error: str


def program_record(node_id: str, connection: int) -> str:
    """Return the name under which a `PositionTable` keeps one connection's reports apart. Those are not saved."""
    return f"{node_id} {connection}"


class ReportedPosition(NamedTuple):
    """The events of one publisher on one topic that one subscriber has reported as received."""

    subscribed_from: int
    """The first sequence number that was published after the subscriber first subscribed."""
    settled: int
    """The sequence number up to which the subscriber's report is final: events that are not in ``received`` will not
    arrive."""
    received: tuple[Range, ...]
    failure: _Failure | None = None

    def merged(self, row: SequenceReport) -> ReportedPosition:
        """Return this record of a subscriber's received events, updated with a row of its newest report. What was once
        received stays received, unless a handler fails on it."""
        first = row.first
        last = row.last
        known = self.received
        if not row.lost and first <= last and (not known or (first <= known[0][0] and known[-1][1] <= last)):
            known = ((first, last),)  # the usual report, which includes all earlier ones
        else:
            received = list(known)
            start = first
            for a, b in (*sorted(row.lost), (last + 1, last + 1)):
                if start <= (end := min(a - 1, last)):
                    add_range(received, start, end)
                start = max(start, b + 1)
            known = tuple(received[-MAX_LOST_RANGES - 1 :])
        return ReportedPosition(min(self.subscribed_from, first), max(self.settled, last), known, self.failure)

    def failed(self, first: int, last: int, error: str) -> ReportedPosition:
        """Return this record without some events on which a handler has failed, as it may when it runs again."""
        parts = (part for a, b in self.received for part in ((a, min(b, first - 1)), (max(a, last + 1), b)))
        received = tuple((a, b) for a, b in parts if a <= b)[-MAX_LOST_RANGES - 1 :]
        failure = _Failure(min(first, self.failure.first) if self.failure else first, last, intern(error))
        return self._replace(received=received, failure=failure)

    def error(self, first: int, last: int) -> str | None:
        """Return a handler's error if that is why some of the events ``first`` to ``last`` are missing."""
        failure = self.failure
        is_cause = failure and failure.first <= last and first <= failure.last and self.outcome(first, last) == "missed"
        return failure.error if failure and is_cause else None

    def outcome(self, first: int, last: int) -> Outcome | None:
        """Return whether the subscriber ``received`` or ``missed`` the events ``first`` to ``last``, or subscribed too
        ``late`` for some; None if they may still arrive."""
        start = max(first, self.subscribed_from)
        lacks = next((b + 1 for a, b in self.received if a <= start <= b), start)
        if lacks > last:
            return "received" if start == first else "late"
        return "missed" if lacks <= self.settled else None


class _Subscriber:
    __slots__ = ("positions", "reported_at")

    def __init__(self) -> None:
        self.positions: OrderedDict[SequenceKey, ReportedPosition] = OrderedDict()
        self.reported_at = 0.0


class PositionTable:
    """Stores which events each subscriber has reported as received from each publisher.

    It evicts the least recently reported, and passes over the sequences for which ``is_newest`` returns that they have
    their topic's newest file or event.
    """

    def __init__(
        self, capacity: int = MAX_POSITIONS, is_newest: Callable[[SequenceKey], bool] = lambda _: False
    ) -> None:
        self._capacity = capacity
        self._size = 0
        self._is_newest = is_newest
        self._subscribers: OrderedDict[str, _Subscriber] = OrderedDict()
        self._files: OrderedDict[str, dict[str, FileState]] = OrderedDict()
        """The latest file receipts, by NodeId and topic. They overrule the positions."""
        self._file_count = 0

    def __len__(self) -> int:
        return self._size

    def get(self, node_id: str, key: SequenceKey) -> ReportedPosition | None:
        subscriber = self._subscribers.get(node_id)
        position = None if subscriber is None else subscriber.positions.get(key)
        if node_id not in self._files or (file := self.file(node_id, key[0])) is None:
            return position
        received = list(position.received if position else ())
        if file.key == key:
            received = [(a, min(b, file.first - 1)) for a, b in received if a < file.first]
            if file.is_installed and file.first <= file.last:
                add_range(received, file.first, file.last)
        return ReportedPosition(1, 0, tuple(received[-MAX_LOST_RANGES - 1 :]))  # a file may always still arrive

    def outcome(self, node_id: str, key: SequenceKey, first: int, last: int) -> Outcome | None:
        return position.outcome(first, last) if (position := self.get(node_id, key)) else None

    def has_failed(self, node_id: str, key: SequenceKey, first: int, last: int) -> bool:
        """Return whether a handler or a receiver has failed on some events."""
        if (file := self.file(node_id, key[0])) is not None:
            return file.step == "failed" and file.is_about((*key[1:], first, last))
        return (position := self.get(node_id, key)) is not None and position.error(first, last) is not None

    def file(self, node_id: str, topic: str) -> FileReceipt | None:
        return state.receipt if (state := self.file_state(node_id, topic)) else None

    def file_state(self, node_id: str, topic: str) -> FileState | None:
        return self._files[node_id].get(topic) if node_id in self._files else None

    def files(self, only: Iterable[str] | None) -> dict[str, tuple[FileReceipt, ...]]:
        """Return a copy of the file receipts by NodeId, of all subscribers or of ``only`` these."""
        held = self._files
        nodes = (one for one in held if " " not in one) if only is None else (one for one in only if one in held)
        return {one: tuple(state.receipt for state in held[one].values()) for one in nodes}

    def is_end_of_file(self, key: SequenceKey, seq: int) -> bool:
        """Return whether some receiver's receipt names this event as the last one of a file."""
        receipts = (self.file(node_id, key[0]) for node_id in self._files)
        return any(one is not None and one.key == key and one.last == seq for one in receipts)

    def forget_file(self, node_id: str, topic: str) -> None:
        files = self._files[node_id]
        del files[topic]
        self._file_count -= 1
        if not files:
            del self._files[node_id]

    def close_file(self, node_id: str, topic: str, now: float) -> int:
        """Let reports count again where a receiver has left. Its files stay received. Return the number evicted."""
        if (known := self.file(node_id, topic)) is None:
            return 0
        evicted = self._keep_position(node_id, known, now)
        self.forget_file(node_id, topic)
        return evicted

    def _keep_position(self, node_id: str, known: FileReceipt, now: float) -> int:
        position = self.get(node_id, known.key) if known.last else None
        return self._set(node_id, known.key, position, now) if position else 0

    def record_file(self, node_id: str, receipt: FileReceipt, now: float) -> int:
        """Store a file receipt if it replaces the known one, and return the number of records evicted."""
        known = self.file(node_id, receipt.topic)
        evicted = 0
        if known is not None and not receipt.replaces(known):
            if receipt.last:
                self._files[node_id][receipt.topic].copy = receipt
            return 0
        if known is None:
            self._file_count += 1
        else:
            evicted += self._keep_position(node_id, known, now)  # for the receipts of earlier files
        files = self._files[node_id] = self._files.pop(node_id, {})
        files.pop(receipt.topic, None)
        files[receipt.topic] = FileState(receipt.after(known) if known else receipt)
        while (
            len(files) > MAX_PATTERNS or len(self._files) > MAX_FILE_RECEIVERS or self._file_count > MAX_FILE_RECEIPTS
        ):
            victim = node_id if len(files) > MAX_PATTERNS else next(iter(self._files))
            self.forget_file(victim, next(iter(self._files[victim])))
            evicted += 1
        return evicted

    def record_failure(self, node_id: str, failure: HandlerFailure, now: float) -> int:
        """Store a handler's failure, and return the number of records evicted."""
        known = self.get(node_id, key := failure[:3])
        return self._set(node_id, key, known.failed(*failure[3:]), now) if known else 0

    def merge(self, record: str, node_id: str, topic: str, now: float) -> int:
        """Add what a program's record has of a topic to its NodeId's, and return the number of records evicted."""
        evicted = 0
        for key, own in self._of_topic(record, topic):
            evicted += self._add(node_id, key, own.received, now, own)
        if state := self.file_state(record, topic):
            evicted += self.record_file(node_id, state.receipt, now)
            known = self.file_state(node_id, topic)
            if known and state.progress and state.progress.replaces(known.receipt):
                known.progress = state.progress
        return evicted

    def discard(self, record: str, topic: str) -> None:
        """Remove what a program's record has of a topic."""
        for key, _ in self._of_topic(record, topic):
            self._subscribers[record].positions.move_to_end(key, last=False)
            self._evict(record)
        if self.file(record, topic):
            self.forget_file(record, topic)

    def _of_topic(self, record: str, topic: str) -> list[tuple[SequenceKey, ReportedPosition]]:
        positions = self._subscribers.get(record, _Subscriber()).positions
        return [(key, one) for key, one in positions.items() if key[0] == topic]

    def rank(self, node_id: str, key: SequenceKey, seq: int) -> float:
        """Return the weight of what this hub knows of an event, against what other hubs know.

        That is the time of a file receipt for the event, 1 for any other file receipt, and 0 without one.
        """
        if (file := self.file(node_id, key[0])) is None:
            return 0
        return file.at if file.key == key and file.first <= seq <= file.last else 1

    def record(
        self, node_id: str, row: SequenceReport, now: float, is_returning: Callable[[], bool]
    ) -> tuple[bool, bool]:
        """Store one row of a report, and return whether the position has advanced and whether another was evicted.

        Args:
            is_returning: Returns whether the NodeId has subscribed to the topic before. Events before ``row.first``
                may then have been published while it was offline, so they count as missed.
        """
        if (known := self.get(node_id, key := row[:3])) is None:
            known = ReportedPosition(1 if is_returning() else row.first, 0, ())
            key = intern(row.topic), intern(row.author), intern(row.epoch)  # all subscribers share one copy
        return row.last > known.settled, self._set(node_id, key, known.merged(row), now)

    def newest(self, node_id: str, count: int) -> tuple[Received, ...]:
        """Return what a subscriber has of the ``count`` sequences that it has reported last."""
        positions = self._subscribers.get(node_id, _Subscriber()).positions
        return tuple((key, positions[key].received) for key in islice(reversed(positions), count))

    def adopt(self, node_id: str, received: Iterable[Received], had_topic: Callable[[str], bool], now: float) -> int:
        """Add what a subscriber had received at another hub, and return the number of records evicted.

        It is no longer late for a topic that it had there.
        """
        here = self._subscribers.get(node_id, _Subscriber()).positions
        evicted = 0
        for key, ranges in [*((key, ()) for key in here if had_topic(key[0])), *received]:
            evicted += self._add(node_id, key, ranges, now)
        return evicted

    def _add(
        self, node_id: str, key: SequenceKey, ranges: Iterable[Range], now: float, own: ReportedPosition | None = None
    ) -> bool:
        """Add events that a NodeId has had elsewhere: at another hub, or in the position ``own`` of one program."""
        known = self.get(node_id, key) or ReportedPosition(1, 0, ())
        if own and own.failure:
            known = known.failed(*own.failure)
        received = list(known.received)
        for first, last in ranges:
            add_range(received, first, last)
        known = known._replace(received=tuple(received[-MAX_LOST_RANGES - 1 :]))
        known = known._replace(settled=max(known.settled, own.settled)) if own else known._replace(subscribed_from=1)
        return self._set(node_id, key, known, now)

    def _set(self, node_id: str, key: SequenceKey, position: ReportedPosition, now: float) -> bool:
        if (subscriber := self._subscribers.get(node_id)) is None:
            subscriber = self._subscribers[node_id] = _Subscriber()
        self._subscribers.move_to_end(node_id)
        subscriber.reported_at = now
        self._size += key not in subscriber.positions
        subscriber.positions[key] = position
        subscriber.positions.move_to_end(key)
        if self._size <= self._capacity:
            return False
        # A subscriber above its fair share evicts its own positions, so it cannot push out those of others.
        over_share = len(subscriber.positions) > max(1, self._capacity // len(self._subscribers))
        oldest = next(iter(self._subscribers))
        victim = node_id if over_share and self._subscribers[oldest].reported_at > now - MAX_AGE else oldest
        candidates = [victim, node_id, *islice(self._subscribers, SEARCHED_SUBSCRIBERS)]
        self._evict(next((one for one in candidates if self._skip_newest(one, (node_id, key))), victim))
        return True

    def _skip_newest(self, node_id: str, added: tuple[str, SequenceKey]) -> bool:
        """Move a subscriber's positions that should stay to the back, and return whether another is now in front."""
        positions = self._subscribers[node_id].positions
        for key in list(islice(positions, SEARCHED_POSITIONS)):
            if (node_id, key) != added and not self._is_newest(key):  # gossip can reach a subscriber before the hub
                return True
            positions.move_to_end(key)
        self._subscribers.move_to_end(node_id)
        return False

    def _evict(self, node_id: str) -> None:
        positions = self._subscribers[node_id].positions
        positions.popitem(last=False)
        self._size -= 1
        if not positions:
            del self._subscribers[node_id]
