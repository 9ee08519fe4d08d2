"""Checks what a subscription gets after it resumes from saved positions, at a hub with a store or at any on Redis.

These checks hold whatever the verdict is: ``unknown`` excuses no skipped event that the store still has.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from broker.protocol.topics.handshake import UNKNOWN_HISTORY_REASONS
from broker.protocol.topics.positions import WATERMARKS_KEY
from broker.protocol.topics.retention import matching_rule
from tests.sim.verdict_checker import VerdictChecker
from tests.sim.world import Failure

if TYPE_CHECKING:
    from tests.sim.checker import Key, SubscriptionRecord

__all__ = ["ResumeChecker"]


class ResumeChecker:
    """Compares what a subscription reads with what its predecessors have read. ``rules`` is ``topics.retention``."""

    def __init__(self, verdicts: VerdictChecker, rules: Mapping[str, Any], forgotten: set[Key]) -> None:
        self._verdicts, self._rules, self._forgotten = verdicts, rules, forgotten

    def on_read(self, record: SubscriptionRecord, key: Key, seq: int) -> None:
        """Check that no predecessor has read an event, unless docs/reference/guarantees.md allows that: the hub lost it
        in a crash and was sent it again, or the subscription had it before it was stored and then saved a watermark,
        or it had to guess where a forgotten sequence continues."""
        earlier = _predecessors(record)
        if not any(seq in one.read.get(key, ()) for one in earlier):
            return
        if key in self._forgotten and any(one.sub.handshake.unknown_reason for one in earlier):
            return
        saved = [number for one in (record, *earlier) for _, number in _watermarks(one).values()]
        if not any(
            (key, seq) in events
            for history in self._verdicts.histories.values()
            for events in (history.accepted_twice, *(history.overtaken.get(number, ()) for number in saved))
        ):
            raise Failure(f"{record.name}: {key[0]} {seq} of s{int(key[1], 16)} was read before the resume")

    def check_final(self, record: SubscriptionRecord) -> None:
        """Check that every due event of a topic that keeps all its events was read, and that no event which was read
        is reported as lost."""
        if record.reply is None:
            return
        history, earlier = self._verdicts.histories[record.reply.incarnation], _predecessors(record)
        first = earlier[-1] if earlier else record
        for at, (key, seq) in enumerate(history.log):
            what = f"{record.name}: {key[0]} {seq} of s{int(key[1], 16)}"
            if any(seq in one.read.get(key, ()) for one in earlier):
                if seq in record.lost.get(key, ()) and self._is_durable(key) and _has_watermark(record):
                    raise Failure(f"{what} is reported as lost, but was read before the resume")
            elif (
                matching_rule(self._rules, key[0]) is None
                and seq not in record.read.get(key, ())
                and self._verdicts.is_due(first, history, at)
            ):
                raise Failure(f"{what} is stored, but was skipped")
            elif (
                _claims_all_losses(record, key)
                and not record.settled(key, seq)
                and self._verdicts.is_due(record, history, at)
                and not any(one.sub.handshake.unknown_reason for one in earlier)
            ):
                raise Failure(f"{what} was removed, and is missing from {record.sub.verdict}")

    def _is_durable(self, key: Key) -> bool:
        return (rule := matching_rule(self._rules, key[0])) is None or bool(self._rules[rule])


def _claims_all_losses(record: SubscriptionRecord, key: Key) -> bool:
    """Return whether a subscription's verdicts claim to list every lost event of a sequence."""
    if record.sub.handshake.unknown_reason == UNKNOWN_HISTORY_REASONS["trimmed"]:
        verdict = record.sequences.verdict(*key)
        is_admitted = record.sub.verdict.endswith(("unknown", "perhaps more)"))
        return verdict is not None and not (verdict.unsure and is_admitted)
    return not record.sub.handshake.unknown_reason


def _watermarks(record: SubscriptionRecord) -> Mapping[str, tuple[str, int]]:
    return record.since[WATERMARKS_KEY] if _has_watermark(record) else {}


def _has_watermark(record: SubscriptionRecord) -> bool:
    return isinstance(record.since, Mapping) and WATERMARKS_KEY in record.since


def _predecessors(record: SubscriptionRecord) -> list[SubscriptionRecord]:
    """Return the subscriptions from whose positions this one descends, newest first."""
    return [record.before, *_predecessors(record.before)] if record.before else []
