"""Subclasses of the real state machines that report their inputs and outputs to the checker (checker.py).

They wrap `Sequences` (in subscriptions, and in a hub for topics on gossip), a publisher's `Publication` and a hub's
`Ring`, and do not change their behaviour.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import orjson

from broker.protocol.topics.cursor import AppendOutcome, ReadResult, RepairResult, RingSequence
from broker.protocol.topics.patterns import Peer
from broker.protocol.topics.publication import Publication, ResumeResult
from broker.protocol.topics.ring import Ring
from broker.protocol.topics.sequence import Sequences
from broker.protocol.topics.shared_ring import SharedRing, Tentative
from tests.sim.checker import Checker, Event, Key, SubscriptionRecord
from tests.sim.world import Failure, World

__all__ = ["recorders"]


def recorders(world: World, run_checker: Checker) -> dict[str, type[Any]]:
    """Return recording subclasses that are bound to one run's checker, by the name of their base class."""

    class BoundSequences(RecordedSequences):
        checker = run_checker

    class BoundRing(RecordedRing):
        checker, process = run_checker, staticmethod(lambda: world.current.name if world.current is not None else "")

    class BoundSharedRing(RecordedSharedRing, BoundRing):
        pass

    class BoundPublication(RecordedPublication):
        checker = run_checker

    return {
        "Sequences": BoundSequences,
        "Ring": BoundRing,
        "SharedRing": BoundSharedRing,
        "Publication": BoundPublication,
    }


class RecordedSequences(Sequences[Any]):
    """`Sequences` that report to the checker. ``record`` is None when they belong to a hub."""

    checker: Checker
    record: SubscriptionRecord | None = None
    known_at_hub: Callable[[], Iterable[tuple[Key, int]]] = staticmethod(tuple)
    """Callback that lists the events for which the spoke's hub could have answered a repair request."""
    has_hub: Callable[[], bool] = staticmethod(lambda: True)
    _inside = False

    def on_resubscribe(self, now: float, *, reconnected: bool = True) -> None:
        if self.record is not None:
            self.record.has_reconnected |= reconnected
        super().on_resubscribe(now, reconnected=reconnected)

    def on_event(
        self, topic: str, publisher: str, epoch: str, seq: int, item: Any, now: float, **options: Any
    ) -> list[Any]:
        if not self._inside:
            self._record_arrival((topic, publisher, epoch), range(seq, seq + 1))
        return super().on_event(topic, publisher, epoch, seq, item, now, **options)

    def on_run(
        self, topic: str, publisher: str, epoch: str, first_seq: int, items: Sequence[Any], now: float, **options: Any
    ) -> Sequence[Any]:
        self._record_arrival((topic, publisher, epoch), range(first_seq, first_seq + len(items)))
        self._inside = True
        try:
            return super().on_run(topic, publisher, epoch, first_seq, items, now, **options)
        finally:
            self._inside = False

    def on_head(self, topic: str, publisher: str, epoch: str, seq: int, now: float, **options: Any) -> None:
        super().on_head(topic, publisher, epoch, seq, now, **options)
        self._record_head((topic, publisher, epoch), seq)

    def on_start(
        self, topic: str, publisher: str, epoch: str, first: int, newest: int, now: float, **options: Any
    ) -> list[Any]:
        ready = super().on_start(topic, publisher, epoch, first, newest, now, **options)
        self._record_head((topic, publisher, epoch), newest)
        return ready

    def on_swarm_head(self, topic: str, publisher: str, epoch: str, seq: int, now: float, **options: Any) -> None:
        super().on_swarm_head(topic, publisher, epoch, seq, now, **options)
        if self.verdict(topic, publisher, epoch) is not None:
            self._record_head((topic, publisher, epoch), seq)

    def on_overflow(self, topic: str, publisher: str, epoch: str, seq: int, now: float, **options: Any) -> None:
        super().on_overflow(topic, publisher, epoch, seq, now, **options)
        self._record_head((topic, publisher, epoch), seq)

    def on_lost(self, topic: str, publisher: str, epoch: str, a: int, b: int, now: float) -> list[Any]:
        if self.record is not None:
            self.checker.on_lost(self.record, (topic, publisher, epoch), a, b)
        else:
            self.checker.on_given_up((topic, publisher, epoch), range(a, b + 1))
        return super().on_lost(topic, publisher, epoch, a, b, now)

    def on_dropped(self, topic: str, publisher: str, epoch: str, seq: int) -> None:
        if self.record is not None:
            self.checker.on_dropped(self.record, Event(topic, publisher, epoch, seq, None))
        super().on_dropped(topic, publisher, epoch, seq)

    def expire(self, now: float) -> list[Any]:
        before = self.summary().lost if self._with_gaps else 0
        ready = super().expire(now)
        if self.summary().lost != before:
            if self.record is not None:
                self.checker.on_expired(self.record, self.known_at_hub())
            else:
                for one in self.verdicts():
                    for a, b in one.lost:
                        self.checker.on_given_up((one.topic, one.author, one.epoch), range(a, b + 1))
        return ready

    def _record_arrival(self, key: Key, numbers: range) -> None:
        if self.record is None:
            self.checker.on_received(key, numbers)
        else:
            for seq in numbers:
                self.checker.on_arrived(self.record, key, seq)
                if seq >= self.next_seq(key) and not self.has_hub():
                    self.record.read_without_hub.add((key, seq))

    def _record_head(self, key: Key, seq: int) -> None:
        if self.record is not None:
            self.checker.on_head(self.record, key, seq)


class RecordedPublication(Publication):
    """A `Publication` that reports published, acknowledged and evicted events to the checker."""

    checker: Checker

    def publish(self, detail: Any, *args: Any, **extra_meta: Any) -> bytes:
        seq, frame = self.next_seq, super().publish(detail, *args, **extra_meta)
        self.checker.on_published((self.topic, self.publisher, self.epoch), seq, detail)
        self.checker.order.on_published((self.topic, self.publisher, self.epoch), seq)
        return frame

    def ack(self, seq: int) -> int:
        before = self.acked
        settled = super().ack(seq)
        if settled:
            key = self.topic, self.publisher, self.epoch
            self.checker.on_acknowledged(key, self.acked, before)
            self.checker.order.on_acknowledged(key, range(before + 1, self.acked + 1))
        return settled

    def resume(self, acked_seq: int) -> ResumeResult:
        found = super().resume(acked_seq)
        self.check()
        return found

    def _evict_gossiped(self) -> None:
        first = self.first
        super()._evict_gossiped()
        self.checker.on_publisher_evicted(
            (self.topic, self.publisher, self.epoch), range(max(first, self.acked + 1), self.first)
        )

    def check(self) -> None:
        limits = self._limits
        if len(self._frames) > limits.unacked_events + limits.retained_events + 1:
            raise Failure(f"the publication of {self.topic} holds {len(self._frames)} events")


class RecordedRing(Ring):
    """A `Ring` that reports accepted events to the checker, and checks its size and the losses that it reports."""

    checker: Checker
    process: Callable[[], str]

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.log: dict[tuple[str, str, int], int] = {}
        self.topic = ""
        self._skips: dict[tuple[str, str], list[tuple[float, range]]] = {}
        self._newest: dict[tuple[str, str], int] = {}

    def append(self, publisher: str, epoch: str, seq: int, frame: bytes) -> AppendOutcome:
        at = self.next_index
        outcome = super().append(publisher, epoch, seq, frame)
        if outcome is AppendOutcome.ACCEPTED:
            self._record_accepted(publisher, epoch, seq, frame, at)
        return outcome

    def extend(self, publisher: str, epoch: str, first_seq: int, frames: list[bytes]) -> int:
        new = super().extend(publisher, epoch, first_seq, frames)
        rest = range(len(frames) - new + 1, len(frames))  # `append` has recorded the first new event
        for at in rest:
            self._record_accepted(publisher, epoch, first_seq + at, frames[at], self.next_index - len(frames) + at)
        return new

    def _record_accepted(self, publisher: str, epoch: str, seq: int, frame: bytes, at: int) -> None:
        self.topic = self.topic or orjson.loads(frame)["type"]
        self.log[publisher, epoch, seq] = at
        if skipped := range(self._newest.get((publisher, epoch), 0) + 1, seq):
            self._skips.setdefault((publisher, epoch), []).append((self.checker.world.now, skipped))
        self._newest[publisher, epoch] = seq
        self.checker.on_accepted(self.process(), self.topic, publisher, epoch, seq)

    def has_just_skipped(self, publisher: str, epoch: str, seq: int) -> bool:
        """Return whether the hub gave up on an event only after a subscriber that does so now last asked for it."""
        skips = self._skips.get((publisher, epoch), ())
        return any(at >= self.checker.last_request_time and seq in skipped for at, skipped in skips)

    def read_range(self, publisher: str, epoch: str, a: int, b: int, max_events: int = 10_000) -> RepairResult:
        found = super().read_range(publisher, epoch, a, b, max_events)
        for first, last in found.missing:
            self._check_gone(publisher, epoch, first, last)
        return found

    def read(self, reader: Peer, max_events: int, max_bytes: int, now: float, end: int = 2**63) -> ReadResult:
        found = super().read(reader, max_events, max_bytes, now, end)
        for publisher, epoch, a, b in found.lost:
            self._check_gone(publisher, epoch, a, b)
        return found

    def _check_gone(self, publisher: str, epoch: str, a: int, b: int) -> None:
        """Check that the ring holds none of the events ``a`` to ``b``, which it reports as lost."""
        still = [seq for seq in range(a, b + 1) if self.log.get((publisher, epoch, seq), -1) >= self.first_index]
        if still:
            raise Failure(f"{self.process()} reports {self.topic} {a}..{b} lost, but has {still[:5]}")

    def check(self) -> None:
        events, size = 2 * self._capacity_events, 2 * self._capacity_bytes
        if self.first_index < self.stored and (len(self) > max(1, events) or (self.bytes > size and len(self) > 1)):
            held = f"{len(self)} events, {self.bytes} B"
            raise Failure(f"the ring of {self.topic} holds {held}; its bounds are {events}, {size}")


class RecordedSharedRing(RecordedRing, SharedRing):
    """A `RecordedRing` whose tentative events can move."""

    def take_tentative(self) -> list[Tentative]:
        taken = super().take_tentative()
        for sequence, seq, *_ in taken:
            del self.log[sequence.publisher, sequence.epoch, seq]
        return taken

    def _put(self, sequence: RingSequence, seq: int, frame: bytes, arrival: int) -> None:
        self.log[sequence.publisher, sequence.epoch, seq] = self.next_index
        super()._put(sequence, seq, frame, arrival)
