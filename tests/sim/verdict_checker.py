"""Checks a subscription's overall verdict (`Subscription.verdict`) and its starting point in a simulated run.

It logs the events that each hub accepted, in order, and how much of that log each watermark covers. A subscription that
has received a watermark and reports ``complete`` must have every event that was due up to it. A hub that restarts
cleanly continues its watermarks and its log. A hub that is killed without a disk gets a new incarnation id, and its
subscriptions must report an unknown history. The hubs of a cluster have one log, that of their Redis. The verdicts of
single sequences are checked in checker.py.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Container, Mapping
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from broker.protocol.topics.positions import WATERMARKS_KEY
from tests.sim.world import Failure, World

if TYPE_CHECKING:
    from tests.sim.checker import Key, SubscriptionRecord

__all__ = ["HubHistory", "LogHistory", "SubscribeReply", "VerdictChecker"]


class SentBounds(NamedTuple):
    """Lower and upper bound on how many entries of a hub's log had been fanned out at some moment."""

    min: int
    max: int


class SubscribeReply(NamedTuple):
    """The state of a hub when it replied to a subscribe request."""

    incarnation: str
    sent: SentBounds
    at: float
    known: int
    """Index of the first log entry that the replying hub process accepted itself."""
    tentative: Container[tuple[Key, int]]
    """The events that a hub on a shared log had accepted, and that were not committed yet."""


class HubHistory:
    """The log of events that one incarnation of a hub accepted, and what each of its watermarks covers."""

    def __init__(self) -> None:
        self.log: list[tuple[Key, int]] = []
        self.index: dict[tuple[Key, int], int] = {}
        self.watermarks: dict[int, SentBounds] = {}
        self.accepted_twice: set[tuple[Key, int]] = set()
        """Events that the hub accepted a second time, because it had forgotten them."""
        self.overtaken: dict[int, set[tuple[Key, int]]] = {}
        """By watermark, the events that a hub on a shared log had accepted before it, and that lie after it."""
        self.uncommitted_at_crashes: set[tuple[Key, int]] = set()
        """The events that a hub on a shared log had accepted, and that the log lacked when that hub was killed."""
        self.unstored: set[int] = set()
        """Indexes of the log entries that a crash lost before they were stored, and thus before they were
        acknowledged."""
        self._sent = 0
        self.known = 0
        """Index of the first log entry that the current hub process accepted itself."""

    def on_accepted(self, key: Key, seq: int) -> None:
        if (key, seq) in self.index:
            self.accepted_twice.add((key, seq))
        if (key, seq) not in self.index or self.index[key, seq] in self.unstored:
            self.index[key, seq] = len(self.log)
            self.log.append((key, seq))

    def on_restored(self, stored: Container[tuple[Key, int]], is_durable: Callable[[str], object]) -> None:
        self.unstored |= {at for at, event in enumerate(self.log) if is_durable(event[0][0]) and event not in stored}

    def on_watermark(self, number: int, *, waiting: bool) -> SentBounds:
        """Record what a new watermark covers. ``waiting`` means that some accepted events are not fanned out yet."""
        if not waiting:
            self._sent = len(self.log)
        found = self.watermarks[number] = SentBounds(self._sent, len(self.log))
        return found

    def covered_by(self, watermark: int) -> SentBounds:
        return self.watermarks[watermark]


class LogHistory(HubHistory):
    """The history that all hubs on one Redis have: its events as they were committed. A watermark is a version."""

    def __init__(self) -> None:
        super().__init__()
        self._versions: list[int] = []
        """For each entry, the log's version before its commit."""

    def on_accepted(self, key: Key, seq: int) -> None:
        """Do nothing: an event enters this history when it is committed."""

    def on_committed(self, key: Key, seq: int, version: int) -> None:
        super().on_accepted(key, seq)
        self._versions += [version] * (len(self.log) - len(self._versions))

    def covered_by(self, watermark: int) -> SentBounds:
        return SentBounds(count := bisect_left(self._versions, watermark), count)


class VerdictChecker:
    """Derives from the hubs' histories which events are due to a subscription, and checks its overall verdict."""

    def __init__(
        self, world: World, published_at: dict[tuple[Key, int], float], accepted: dict[Key, dict[int, float]]
    ) -> None:
        self.world, self._published_at, self._accepted = world, published_at, accepted
        self.histories: dict[str, HubHistory] = {}
        self.by_process: dict[str, HubHistory] = {}
        """The history that each hub process continues, by process name."""
        self.keeps_last_values = False
        """Whether there is one hub, whose store never removes a topic's newest event."""
        self.banned_at: dict[str, float] = {}
        self.copy_restored_at = -inf
        """When the store was last restored from an unmarked copy. Its hub may issue the same watermarks again, so
        log_checker.py judges the subscriptions that began earlier."""

    def on_hub_started(self, hub: str, incarnation: str) -> None:
        found = self.by_process[hub] = self.histories.setdefault(incarnation, HubHistory())
        found.known = len(found.log)

    def reply(self, incarnation: str, number: int, tentative: Container[tuple[Key, int]]) -> SubscribeReply:
        found = self.histories[incarnation]
        return SubscribeReply(incarnation, found.covered_by(number), self.world.now, found.known, tentative)

    # -- what is due

    def is_due(self, record: SubscriptionRecord, history: HubHistory, at: int) -> bool:
        """Return whether entry ``at`` of a hub's log is due to a subscription that started at this hub."""
        key, seq = history.log[at]
        if not record.covers(key[0]) or record.reply is None or at in history.unstored:
            return False
        if record.before is not None:
            told, is_covered = record.before.sub.handshake, at < self._resumed_from(record, history)
            is_doubted = told.lasting_reason and seq < _unsure_start(record.before, key)
            clean = (told.unknown_reason and is_covered) or (is_doubted and (is_covered or seq < record.first(key)))
            return not clean and not record.before.settled(key, seq) and self.is_due(record.before, history, at)
        if record.since == "start":
            return True
        if isinstance(record.since, int):
            return seq >= record.since or (at >= record.reply.sent.max and self._began_later(record.reply, key))
        if record.since == "last" and self.keeps_last_values and at < record.reply.sent.min:
            return all(other[0] != key[0] for other, _ in history.log[at + 1 : record.reply.sent.max])
        if self.predates_by_ban(record, key, seq):
            return False
        is_early = (key, seq) in record.reply.tentative
        # Also compare times: a hub that was killed since may have accepted the event before the subscription started.
        return at >= record.reply.sent.max and self._accepted[key][seq] >= record.reply.at and not is_early

    def predates_by_ban(self, record: SubscriptionRecord, key: Key, seq: int) -> bool:
        """Return whether an event was published, and its publisher banned, before a subscription to new events.

        The hub may accept it much later, if it waits behind a gap that the ban left.
        """
        if record.reply is None or record.since is not None:
            return False
        return max(self._published_at[key, seq], self.banned_at.get(key[1], inf)) < record.reply.at

    def _resumed_from(self, record: SubscriptionRecord, history: HubHistory) -> int:
        """Return the log index that a subscription's saved watermark covers.

        A resumed subscription starts with a clean verdict for earlier events, even if its predecessor reported an
        unknown history.
        """
        marks = record.since.get(WATERMARKS_KEY, {}) if isinstance(record.since, Mapping) else {}
        return max(
            (history.covered_by(number).min for name, number in marks.values() if self.histories.get(name) is history),
            default=0,
        )

    def _began_later(self, reply: SubscribeReply, key: Key) -> bool:
        """Return whether a sequence started after the reply. A numeric ``since`` applies only to older sequences."""
        return self._published_at[key, 1] > reply.at

    def is_history(self, record: SubscriptionRecord, key: Key, seq: int) -> bool:
        """Return whether the hub fanned out an event before it confirmed a subscription that asked only for
        new events, or for last values of which this is none."""
        is_last = record.since == "last" and self.keeps_last_values
        if not (record.since is None or is_last) or record.first_reply is None or record.sub.handshake.unknown_reason:
            return False
        history = self.histories[record.first_reply.incarnation]
        index = -1 if (key, seq) in history.accepted_twice else history.index.get((key, seq), -1)
        if is_last:
            later = set(range(index + 1, record.first_reply.sent.min)) - history.unstored
            return index >= 0 and any(history.log[at][0][0] == key[0] for at in later)
        return record.first_reply.known <= index < record.first_reply.sent.min

    # -- the overall verdict

    def check(self, record: SubscriptionRecord, *, end: bool = False) -> None:
        """Check that a complete or repaired subscription has all its due events. ``end`` means that the run has
        settled."""
        if record.reply is None or not record.sub.handshake.has_start or self._spans_restore(record):
            return
        history = self.histories[record.reply.incarnation]
        watermarks = record.sub.handshake.watermarks.values()
        known = max((number for name, number in watermarks if name == record.reply.incarnation), default=0)
        sent = len(history.log) if end else history.covered_by(known).min if known else 0
        if sent <= record.checked_up_to or not (status := record.sub.verdict).startswith(("complete", "repaired")):
            return
        for at in range(record.checked_up_to, sent):
            key, seq = history.log[at]
            if seq not in record.arrived.get(key, ()) and self.is_due(record, history, at):
                raise Failure(f"{record.name}: is {status}, but {key[0]} {seq} of s{int(key[1], 16)} never arrived")
        record.checked_up_to = sent

    def _spans_restore(self, record: SubscriptionRecord) -> bool:
        is_older = record.reply is not None and record.reply.at <= self.copy_restored_at
        return is_older or (record.before is not None and self._spans_restore(record.before))


def _unsure_start(record: SubscriptionRecord, key: Key) -> int:
    """Return the number before which a subscription has said that it may have lost events of a sequence, or 0."""
    verdict = record.sequences.verdict(*key)
    return verdict.start if verdict is not None and verdict.unsure else 0
