"""Bugs that are planted in the real code on purpose, to prove that the simulator finds them.

Each function in `MUTATIONS` takes pytest's MonkeyPatch and plants one bug (test_mutations.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import orjson
import pytest

from broker.hub.gossip.forwarding import HeadTimers
from broker.hub.history import losses
from broker.hub.store.shared_store import SharedStore
from broker.hub.topics import watermarks
from broker.hub.topics.backlog import Backlog
from broker.hub.topics.lagging import LaggingSubscribers
from broker.hub.topics.omissions import Omissions
from broker.protocol.calls.answering import IncomingCalls
from broker.protocol.calls.caller import OutgoingCalls
from broker.protocol.calls.table import CallTable
from broker.protocol.gossip.heartbeat import HeadSchedule
from broker.protocol.gossip.progress import SwarmProgress
from broker.protocol.topics.checkpoints import Checkpoints
from broker.protocol.topics.cursor import AppendOutcome, RepairResult, RingSequence, SequenceHead
from broker.protocol.topics.publication import Publication, ResumeResult
from broker.protocol.topics.ring import Ring
from broker.protocol.topics.sequence import Sequences
from broker.protocol.topics.shared_ring import SharedRing
from broker.protocol.topics.tracker import Tracker

__all__ = ["CLUSTER_BUGS", "MUTATIONS", "RESUME_BUGS", "STORE_BUGS", "rely_on_heads"]

Patch = Callable[[pytest.MonkeyPatch], None]


def the_ring_forgets_a_number(patch: pytest.MonkeyPatch) -> None:
    append = Ring.append

    def forgetful(self: Ring, publisher: str, epoch: str, seq: int, frame: bytes) -> AppendOutcome:
        if seq % 7 == 3 and seq > self.newest(publisher, epoch):
            (self.sequences.active.get((publisher, epoch)) or self.sequences.admit(publisher, epoch, seq)).newest = seq
            return AppendOutcome.DUPLICATE
        return append(self, publisher, epoch, seq, frame)

    patch.setattr(Ring, "append", forgetful)


def the_tracker_does_not_hold_back(patch: pytest.MonkeyPatch) -> None:
    on_event = Tracker.on_event

    def eager(self: Tracker, seq: int, item: Any, now: float) -> list[Any]:
        out = on_event(self, seq, item, now)
        return out or ([self.held[seq]] if seq in self.held else [])

    patch.setattr(Tracker, "on_event", eager)


def acknowledged_before_the_ring_has_it(patch: pytest.MonkeyPatch) -> None:
    newly = Ring.newly_ackable

    def early(self: Ring) -> list[SequenceHead]:
        return [head for one in newly(self) for head in (one._replace(seq=one.seq + 1), one)]

    patch.setattr(Ring, "newly_ackable", early)


def duplicates_by_content(patch: pytest.MonkeyPatch) -> None:
    append = Ring.append

    def by_content(self: Ring, publisher: str, epoch: str, seq: int, frame: bytes) -> AppendOutcome:
        if len(self):
            last = self.next_index - 1
            if orjson.loads(self._entries.frame(last))["detail"] == orjson.loads(frame)["detail"]:
                source, _ = self._entries.origin_at(last)
                source.newest = seq
                return AppendOutcome.DUPLICATE
        return append(self, publisher, epoch, seq, frame)

    patch.setattr(Ring, "append", by_content)


def a_lost_range_is_not_reported(patch: pytest.MonkeyPatch) -> None:
    find = Ring.read_range

    def silent(self: Ring, publisher: str, epoch: str, a: int, b: int, max_events: int = 10_000) -> RepairResult:
        return RepairResult(find(self, publisher, epoch, a, b, max_events).frames, [])

    patch.setattr(Ring, "read_range", silent)


def a_buffered_event_is_reported_lost(patch: pytest.MonkeyPatch) -> None:
    find = Ring.read_range

    def lazy(self: Ring, publisher: str, epoch: str, a: int, b: int, max_events: int = 10_000) -> RepairResult:
        frames, missing = find(self, publisher, epoch, a, b, max_events)
        return RepairResult(frames[:-1], [*missing, (b, b)]) if frames else RepairResult(frames, missing)

    patch.setattr(Ring, "read_range", lazy)


def the_newest_numbers_are_ignored(patch: pytest.MonkeyPatch) -> None:
    """Ignore how far the hub says that a sequence goes, so that a verdict is complete without its last events."""
    on_start = Sequences.on_start

    def ignoring(self, topic, publisher, epoch, first, newest, now, **options):
        return on_start(self, topic, publisher, epoch, first, min(newest, first - 1), now, **options)

    patch.setattr(Sequences, "on_start", ignoring)


def gaps_are_not_listed_as_missing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Tracker, "missing", lambda self: ())


def duplicates_are_counted_as_received(patch: pytest.MonkeyPatch) -> None:
    def again(self: Tracker, seq: int) -> None:
        self.received += 1

    patch.setattr(Tracker, "_count_repeat", again)


def the_ring_grows_without_bound(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("broker.protocol.topics.ring.MAX_GROWTH_FACTOR", 1_000)


def acknowledged_events_are_sent_again_as_new(patch: pytest.MonkeyPatch) -> None:
    resume = Publication.resume

    def from_the_middle(self: Publication, acked_seq: int) -> ResumeResult:
        found = resume(self, acked_seq)
        return found._replace(frames=found.frames[len(found.frames) // 2 :])

    patch.setattr(Publication, "resume", from_the_middle)


def duplicates_are_delivered(patch: pytest.MonkeyPatch) -> None:
    on_event = Tracker.on_event

    def again(self: Tracker, seq: int, item: Any, now: float) -> list[Any]:
        return on_event(self, seq, item, now) or ([item] if seq < self.next else [])

    patch.setattr(Tracker, "on_event", again)


def a_call_is_answered_twice(patch: pytest.MonkeyPatch) -> None:
    def last(self: OutgoingCalls, call: Any) -> None:
        if call.multi_response:
            call.live = False
            del self._calls[call.request_id]

    patch.setattr(OutgoingCalls, "_end", last)


def calls_to_a_disconnected_peer_stay_open(patch: pytest.MonkeyPatch) -> None:
    gone = CallTable.on_disconnected

    def lazy(self: CallTable, peer: int, now: float) -> Any:
        if (spoke := self._peers.get(peer)) is not None and spoke.legs:
            return []
        return gone(self, peer, now)

    patch.setattr(CallTable, "on_disconnected", lazy)


def streams_send_without_credit(patch: pytest.MonkeyPatch) -> None:
    init = IncomingCalls.__init__

    def uncredited(self: IncomingCalls, **options: Any) -> None:
        init(self, **options)
        self.peer_gives_credit = False

    patch.setattr(IncomingCalls, "__init__", uncredited)


def a_response_goes_to_the_wrong_call(patch: pytest.MonkeyPatch) -> None:
    """Deliver a response to a different call of the same caller."""
    on = OutgoingCalls.on_message

    def crossed(self: OutgoingCalls, type: str, detail: Any, now: float) -> Any:
        others: Iterable[str] = [id for id in self._calls if id != detail.get("requestId")]
        other = next(iter(others), None)
        return on(self, type, {**detail, "requestId": other} if other and type == "call.responded" else detail, now)

    patch.setattr(OutgoingCalls, "on_message", crossed)


def rely_on_heads(patch: pytest.MonkeyPatch) -> None:
    """Take away watermarks, and the return to the stream of a member that lags. Both would also reveal that gossip
    has lost the last event of a sequence."""
    patch.setattr(watermarks.Watermarks, "broadcast", lambda self, **_: self.checkpoint())
    patch.setattr(SwarmProgress, "follow", lambda *_, **__: None)


def no_heads_are_sent(patch: pytest.MonkeyPatch) -> None:
    rely_on_heads(patch)
    patch.setattr(HeadSchedule, "on_publish", lambda self, now: None)
    patch.setattr(HeadTimers, "on_event", lambda self, key, seq, now: [])


def swarm_heads_are_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Sequences, "on_swarm_head", lambda self, topic, publisher, epoch, seq, now: None)


STORE_BUGS = {
    "acknowledged before the commit": (Ring, "ack_limit", lambda _ring, source: source.newest),
    "repairs ignore the store": (Backlog, "_repair", LaggingSubscribers._repair),
    "watermarks are reused after a kill": (losses, "RESTART_INCREMENT", 0),
    "history that is not durable counts as known": (losses, "all_durable", lambda _rules, _pattern: True),
}
"""Bugs in a hub with a store, as arguments for ``MonkeyPatch.setattr`` (test_disks.py)."""

CLUSTER_BUGS = {
    "acknowledged before the commit": (SharedRing, "ack_limit", lambda _ring, source: source.newest),
    "a watermark covers tentative events": (SharedRing, "add_watermark", Ring.add_watermark),
    "a hub never polls the log": (SharedStore, "_poll", lambda _store: None),
}
"""Bugs in a hub on a shared log, as arguments for ``MonkeyPatch.setattr`` (test_late_hubs.py)."""

RESUME_BUGS = {
    "the hub does not look up where sequences continue": (watermarks.Watermarks, "compact_watermark", lambda *_: None),
    "a repeated watermark covers new events": (
        Checkpoints,
        "note",
        lambda self, _watermark, now: setattr(self, "_newest_at", now),
    ),
    "a forgotten publisher that returns starts late": (watermarks, "_may_have_returned", lambda *_: False),
    "a departed publisher that returns is not named": (Omissions, "name_returned", lambda *_: None),
    "removed events count as read": (RingSequence, "first_after_removed", lambda self, _watermark: self.removed + 1),
}
"""Bugs in resuming from saved positions, as arguments for ``MonkeyPatch.setattr`` (test_resumes.py)."""

MUTATIONS: dict[str, Patch] = {
    one.__name__: one
    for one in (
        the_ring_forgets_a_number,
        the_tracker_does_not_hold_back,
        acknowledged_before_the_ring_has_it,
        duplicates_by_content,
        a_lost_range_is_not_reported,
        a_buffered_event_is_reported_lost,
        the_newest_numbers_are_ignored,
        gaps_are_not_listed_as_missing,
        duplicates_are_counted_as_received,
        the_ring_grows_without_bound,
        acknowledged_events_are_sent_again_as_new,
        duplicates_are_delivered,
        a_call_is_answered_twice,
        calls_to_a_disconnected_peer_stay_open,
        streams_send_without_credit,
        a_response_goes_to_the_wrong_call,
        no_heads_are_sent,
        swarm_heads_are_ignored,
    )
}


@contextmanager
def small_limits(limits: Iterable[tuple[str, float]]) -> Iterator[None]:
    """Give some constants, by full name, other values during a run."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in limits:
            patch.setattr(name, value)
        yield
