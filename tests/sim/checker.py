"""Checks the guarantees for events in a simulated run against an independent record of what happened.

The record is made where events enter and leave the state machines (recorders.py), never from their state:

* for each event, whether it was published, accepted by a hub, and acknowledged to its publisher;
* for each subscription, what arrived, what the application read, what was reported lost, and what was due.

A violation raises `Failure`. Wrong order, duplicates, false verdicts and acknowledgements of events that no hub has are
detected immediately, and the rest by `Checker.check_final`. Calls are checked in call_checker.py.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from broker.protocol.topics.handshake import CONFIRMED, Handshake
from broker.protocol.topics.patterns import matches
from broker.protocol.topics.sequence import Sequences, Since, Verdict
from broker.protocol.topics.tracker import REPAIR_WAITS
from tests.sim.order_checker import OrderChecker
from tests.sim.resume_checker import ResumeChecker
from tests.sim.verdict_checker import SubscribeReply, VerdictChecker
from tests.sim.world import Failure, World

__all__ = ["Checker", "Event", "FinalState", "Key", "SubscriptionRecord", "lost_numbers"]

TIMER_SLACK = 1.05
"""Factor by which a timer may be late: clocks drift by 1 %, and code runs a moment after it is due."""
BAN_DELAY = 1.0
"""Seconds within which every process must know of a ban, in addition to the network delay."""
Key = tuple[str, str, str]
"""Identifies a sequence of events by topic, publisher and epoch."""


@dataclass(frozen=True, slots=True)
class Event:
    """An event as the subscribing application receives it."""

    topic: str
    publisher: str
    epoch: str
    seq: int
    detail: Any

    @property
    def key(self) -> Key:
        return self.topic, self.publisher, self.epoch


class FinalState(Protocol):
    """Tells the checker which processes survived the run, and what they still know."""

    def publisher_is_alive(self, key: Key) -> bool: ...
    def hub_knows(self, key: Key, seq: int) -> bool: ...
    def nothing_forgotten(self) -> bool: ...
    def no_topic_evicted(self) -> bool: ...
    def nothing_evicted(self) -> bool: ...


class SubscriptionView(Protocol):
    """The attributes of a `Subscription` that the checker reads."""

    handshake: Handshake[Any]
    why: str

    @property
    def verdict(self) -> str: ...


@dataclass(eq=False)
class SubscriptionRecord:
    """The checker's record of one subscription in one process."""

    name: str
    patterns: tuple[str, ...]
    since: Since
    policy: str
    sequences: Sequences[Event]
    sub: SubscriptionView
    before: SubscriptionRecord | None = None
    """The subscription in the previous process from whose saved positions this one resumes."""
    first_reply: SubscribeReply | None = None
    """The first of the hub's replies to the subscribe request. The subscription accepts events from then on."""
    first_reply_conn: int | None = None
    """The connection on which ``first_reply`` was sent."""
    reply: SubscribeReply | None = None
    """The hub's latest reply before the start was confirmed. Events that a hub accepts after it are due."""
    replied_on: int = 0
    """The connection on which the subscription last received a reply."""
    small_table: bool = False
    """Whether the subscription tracks only a few sequences at a time, and has no verdict for the others."""
    interrupted: bool = False
    """Whether the connection broke between the replies to the first subscribe, so it resumed without a watermark."""
    checked_up_to: int = 0
    """Number of entries of the hub's log against which the overall verdict has been checked."""
    ended: bool = False
    """Whether the subscription ended before the run did, so that no more events are due to it."""
    arrivals: int = 0
    arrived: dict[Key, set[int]] = field(default_factory=dict)
    read: dict[Key, list[int]] = field(default_factory=dict)
    in_order_read: list[tuple[Key, int]] = field(default_factory=list)
    ended_on: dict[str, tuple[Key, int]] = field(default_factory=dict)
    read_without_hub: set[tuple[Key, int]] = field(default_factory=set)
    """The events that reached the subscription by gossip while its spoke had no hub."""
    has_reconnected: bool = False
    dropped: dict[Key, set[int]] = field(default_factory=dict)
    reported_lost: dict[Key, set[int]] = field(default_factory=dict)
    expired: dict[Key, set[int]] = field(default_factory=dict)
    unanswerable: dict[Key, set[int]] = field(default_factory=dict)
    """The subset of ``expired`` that no hub had when a repair was last requested."""
    newest_reported: dict[Key, int] = field(default_factory=dict)
    """The highest sequence number that the subscription has learned of, for each sequence."""
    due: set[tuple[Key, int]] = field(default_factory=set)

    @property
    def host(self) -> str:
        return self.name.partition("/")[0].partition("r")[0]

    @property
    def lost(self) -> dict[Key, set[int]]:
        """Return the sequence numbers that the subscription's verdicts report as lost."""
        return lost_numbers(self.sequences.verdicts())

    def settled(self, key: Key, seq: int) -> bool:
        """Return whether the application has read an event or was told that it is lost.

        A subscription with a small table has no verdict for evicted sequences, so the checker's own record counts too.
        """
        explained = (self.reported_lost, self.dropped, self.expired) if self.small_table else ()
        return any(seq in numbers.get(key, ()) for numbers in (self.read, self.lost, *explained))

    def covers(self, topic: str) -> bool:
        return any(matches(pattern, topic) for pattern in self.patterns)

    def first(self, key: Key) -> int:
        """Return the first sequence number that the subscription asked for in a sequence."""
        if isinstance(self.since, Mapping):
            publishers = self.since.get(key[0], {})
            epoch, seq = publishers.get(f"{key[1]}/{key[2]}") or publishers.get(key[1], ("", 0))
            return seq + 1 if epoch == key[2] else 1
        return self.since if isinstance(self.since, int) else 1

    def forgotten(self) -> int:
        """Return how many events were discarded behind a gap for lack of space. No public counter includes them."""
        return sum(tracker.overflowed for tracker in self.sequences._trackers.values())


class Checker:
    """Records what happens to every event in a run, and raises `Failure` when a guarantee is violated."""

    def __init__(self, world: World, gossiped: Mapping[Key, int]) -> None:
        """Start an empty record. ``gossiped`` is the highest number of each sequence that a swarm has accepted."""
        self.world, self._gossiped = world, gossiped
        self.newest: dict[Key, int] = {}
        self.content: dict[tuple[Key, int], Any] = {}
        self.published_at: dict[tuple[Key, int], float] = {}
        self.banned_at: dict[str, float] = {}
        """Time at which each host was banned. Set only in runs in which no fault can delay the ban."""
        self.accepted: dict[Key, dict[int, float]] = {}
        """Time at which any hub first accepted each event."""
        self.accepted_by: dict[str, list[tuple[Key, int]]] = {}
        """The events that each hub process has accepted, in order."""
        self.stored: dict[Key, set[int]] = {}
        self.forgotten_sequences: set[Key] = set()
        """Sequences that the hub forgot while their events were still stored. Such events reach all subscriptions of a
        spoke (docs/reference/guarantees.md)."""
        self.stores_all = False
        """Whether every topic is durable and no topic is evicted."""
        self.acked: dict[Key, int] = {}
        self.gone: dict[Key, set[int]] = {}
        """Events lost before any hub had them: they were gossiped while no hub was there, and then the publisher
        evicted them or the hub's repair requests failed."""
        self.waiting: dict[Key, set[int]] = {}
        """Events that reached a hub and may be held there behind a gap."""
        self.verdicts = VerdictChecker(world, self.published_at, self.accepted)
        self.resumes: ResumeChecker | None = None
        self.order = OrderChecker()
        self.records: list[SubscriptionRecord] = []
        self.by_tag: dict[tuple[str, str], SubscriptionRecord] = {}
        self.may_be_late = False
        """Whether repair requests may go unanswered, because the run has freezes, partitions or heavy loss."""
        self.counts: dict[str, int] = {}

    def count(self, what: str, more: int = 1) -> None:
        self.counts[what] = self.counts.get(what, 0) + more

    # -- events

    def on_published(self, key: Key, seq: int, detail: Any) -> None:
        if seq != self.newest.get(key, 0) + 1:
            raise Failure(f"{_describe(key)}: number {seq} was assigned after {self.newest.get(key, 0)}")
        self.newest[key] = seq
        self.content[key, seq] = detail
        self.published_at[key, seq] = self.world.now
        self.count("published")

    def on_accepted(self, hub: str, topic: str, publisher: str, epoch: str, seq: int) -> None:
        """Record that a hub accepted an event that was new to it, which makes it due to matching subscriptions."""
        key = (topic, publisher, epoch)
        if seq > self.newest.get(key, 0):
            raise Failure(f"{hub} accepted {_describe(key)} {seq}, which was never published")
        self.accepted_by.setdefault(hub, []).append((key, seq))
        self.verdicts.by_process[hub].on_accepted(key, seq)
        accepted = self.accepted.setdefault(key, {})
        self.count("taken")
        if seq in accepted:
            return
        accepted[seq] = self.world.now
        for record in self.records:
            if record.reply is not None and not record.ended and record.covers(topic) and seq >= record.first(key):
                record.due.add((key, seq))

    def on_acknowledged(self, key: Key, seq: int, before: int) -> None:
        """Check that a hub really has the events ``before + 1`` to ``seq``, which a publisher now considers
        acknowledged."""
        missing = set(range(before + 1, seq + 1)) - self.accepted.get(key, {}).keys() - self.gone.get(key, set())
        missing -= self.waiting.get(key, set())
        if missing:
            raise Failure(f"{_describe(key)}: acknowledged up to {seq}, and no hub ever had {sorted(missing)[:5]}")
        unstored = set(range(before + 1, seq + 1)) - self.stored.get(key, set()) - self.gone.get(key, set())
        if self.stores_all and unstored:
            raise Failure(f"{_describe(key)}: acknowledged up to {seq}, and no disk has {sorted(unstored)[:5]}")
        self.acked[key] = max(seq, self.acked.get(key, 0))

    def on_received(self, key: Key, numbers: Iterable[int]) -> None:
        """Record that events reached a hub, where they may have to wait for earlier ones."""
        self.waiting.setdefault(key, set()).update(numbers)

    def on_publisher_evicted(self, key: Key, numbers: range) -> None:
        """Record that a publisher evicted unacknowledged events, and check that it had gossiped them."""
        if numbers and numbers[-1] > self._gossiped.get(key, 0):
            raise Failure(f"{_describe(key)}: its publisher evicted {numbers[-1]}, which it never sent")
        self.on_given_up(key, numbers)

    def on_given_up(self, key: Key, numbers: Iterable[int]) -> None:
        self.gone.setdefault(key, set()).update(numbers)

    # -- subscriptions

    def add_subscription(self, record: SubscriptionRecord) -> SubscriptionRecord:
        self.records.append(record)
        spoke, _, tag = record.name.partition("/")
        self.by_tag[spoke, tag] = record
        return record

    def on_subscribe_reply(self, spoke: str, tag: str, reply: SubscribeReply, conn: int) -> None:
        """Record that a hub replies to a subscribe request.

        The spoke repeats the request until a reply arrives, and starts from the reply that it receives.
        """
        if (record := self.by_tag.get((spoke, tag))) is None:
            return
        if record.sub.handshake.phase is not CONFIRMED:
            record.reply = reply
            record.due.clear()
            if not record.sub.handshake.has_start and record.first_reply_conn != conn:
                record.first_reply, record.first_reply_conn = record.reply, conn

    def on_arrived(self, record: SubscriptionRecord, key: Key, seq: int) -> None:
        """Record that an event was passed to a subscription's `Sequences`."""
        if (banned := self.banned_at.get(record.host)) is not None and self.published_at[key, seq] > banned + BAN_DELAY:
            raise Failure(
                f"{record.name} was banned at {banned:.3f} s and gets {_describe(key)} {seq}, published later"
            )
        record.arrivals += 1
        record.arrived.setdefault(key, set()).add(seq)
        record.newest_reported[key] = max(seq, record.newest_reported.get(key, 0))

    def on_head(self, record: SubscriptionRecord, key: Key, seq: int) -> None:
        record.newest_reported[key] = max(seq, record.newest_reported.get(key, 0))

    def on_lost(self, record: SubscriptionRecord, key: Key, a: int, b: int) -> None:
        record.reported_lost.setdefault(key, set()).update(range(a, b + 1))
        record.newest_reported[key] = max(b, record.newest_reported.get(key, 0))

    @property
    def last_request_time(self) -> float:
        """When a subscription that gives up a gap now sent its last repair request."""
        return self.world.now - REPAIR_WAITS[-1] * TIMER_SLACK

    def on_expired(self, record: SubscriptionRecord, known_at_hub: Iterable[tuple[Key, int]]) -> None:
        """Record the gaps that a subscription gave up because its repair requests went unanswered.

        ``known_at_hub`` lists the events that its hub knows of. Giving up one of those is a failure, unless no hub had
        it yet at the time of the last request.
        """
        asked = self.last_request_time
        known_at_hub = set(known_at_hub)
        for key, lost in lost_numbers(record.sequences.verdicts()).items():
            explained = (
                record.reported_lost.get(key, set()) | record.dropped.get(key, set()) | record.expired.get(key, set())
            )
            new = lost - explained - record.arrived.get(key, set())
            record.expired.setdefault(key, set()).update(new)
            accepted = self.accepted.get(key, {})
            in_time = {seq for seq in new if accepted.get(seq, asked) < asked}
            record.unanswerable.setdefault(key, set()).update(new - in_time)
            wrong = sorted(seq for seq in in_time if (key, seq) in known_at_hub)
            if wrong and not self.may_be_late:
                raise Failure(f"{record.name}: gave up {_describe(key)} {wrong[:5]}, which its hub could have repaired")

    def on_read(self, record: SubscriptionRecord, event: Event) -> None:
        """Record that the application has read an event, and check its order and content."""
        read = record.read.setdefault(event.key, [])
        record.ended_on[event.key[0]] = event.key, event.seq
        if read and event.seq <= read[-1]:
            what = "again" if event.seq in read else "late"
            raise Failure(f"{record.name}: {_describe(event.key)} {event.seq} {what}, after {read[-1]}")
        if event.seq not in record.arrived.get(event.key, ()):
            raise Failure(f"{record.name}: {_describe(event.key)} {event.seq} was delivered but never arrived")
        if self.content[event.key, event.seq] != event.detail:
            raise Failure(f"{record.name}: {_describe(event.key)} {event.seq} differs from what was published")
        shared = event.key in self.forgotten_sequences and any(
            it.host == record.host and it is not record for it in self.records
        )
        if self.verdicts.is_history(record, event.key, event.seq) and not shared:
            raise Failure(
                f"{record.name}: {_describe(event.key)} {event.seq} is older than a subscription to new events"
            )
        if self.resumes:
            self.resumes.on_read(record, event.key, event.seq)
        read.append(event.seq)
        record.in_order_read.append((event.key, event.seq))

    def on_read_again(self, record: SubscriptionRecord, event: Event) -> None:
        """Record that the application has read the hub's last value a second time, and check that it had to."""
        topic = event.key[0]
        key, seq = record.ended_on.get(topic, (event.key, event.seq))
        is_unknown_to_hub = seq not in self.accepted.get(key, ())
        may_doubt = record.since == "last" and (
            record.has_reconnected or any(record.lost.values()) or is_unknown_to_hub
        )
        if not may_doubt or record.ended_on.get(topic) == (event.key, event.seq):
            raise Failure(f"{record.name}: {_describe(event.key)} {event.seq} again, without a reason")
        record.ended_on[topic] = event.key, event.seq
        self.count("last values read again")

    def on_dropped(self, record: SubscriptionRecord, event: Event) -> None:
        record.dropped.setdefault(event.key, set()).add(event.seq)

    def check(self, record: SubscriptionRecord) -> None:
        """Check that a subscription's current verdicts are true."""
        if not record.small_table:
            for verdict in record.sequences.verdicts():
                self._check_verdict(record, verdict)
        self.verdicts.check(record)

    def _check_verdict(self, record: SubscriptionRecord, verdict: Verdict) -> None:
        key = (verdict.topic, verdict.author, verdict.epoch)
        reported = record.newest_reported.get(key, 0)
        if verdict.known < reported:
            raise Failure(f"{record.name}: {_describe(key)} knows of {verdict.known} but was told of {reported}")
        if verdict.known > max(self.newest.get(key, 0), verdict.start - 1):
            raise Failure(f"{record.name}: {_describe(key)} knows of {verdict.known}, which was never published")
        status = verdict.status
        if status != "complete" and not status.startswith("repaired"):
            return
        arrived = record.arrived.get(key, set())
        missing = [seq for seq in range(verdict.start, verdict.known + 1) if seq not in arrived]
        if missing:
            raise Failure(f"{record.name}: {_describe(key)} is {status}, but {missing[:5]} never arrived")
        self.count("verdicts held")

    # -- final checks

    def check_final(self, final: FinalState) -> None:
        """Check every subscription after the run has settled."""
        for record in self.records:
            self.check(record)
            if self.resumes and not record.ended:
                self.resumes.check_final(record)
            if not record.ended and record.small_table:
                self._check_status(record, final)
            elif not record.ended:
                self._check_settled(record)
                self._check_due(record, final)
                self._check_counters(record)
                self._check_status(record, final)

    def doubts_only_unstored(self, record: SubscriptionRecord) -> bool:
        """Return whether a subscription's only doubt is the start of sequences of which no hub has stored anything.

        Gossip can announce events whose publisher then dies, and no hub can say whether they were due.
        """
        if record.sub.handshake.unknown_reason or record.sequences.doubt != "start":
            return False
        unsure = [(v.topic, v.author, v.epoch) for v in record.sequences.verdicts() if v.unsure]
        return bool(unsure) and not any(map(self.stored.get, unsure))

    def _check_settled(self, record: SubscriptionRecord) -> None:
        """Check that each event was either delivered or reported lost, never both, and that every loss has a cause."""
        verdicts = {(v.topic, v.author, v.epoch): v for v in record.sequences.verdicts()}
        for key in record.read:
            if key not in verdicts:
                raise Failure(f"{record.name}: read {_describe(key)} and has no verdict on it")
        for key, verdict in verdicts.items():
            lost, read = _lost_set(verdict), set(record.read.get(key, ()))
            expected = set(range(verdict.start, verdict.known + 1))
            if verdict.missing:
                raise Failure(f"{record.name}: {_describe(key)} is still missing {verdict.missing[:5]} at the end")
            if wrong := sorted(lost & read):
                raise Failure(f"{record.name}: {_describe(key)} {wrong[:5]} are lost and were delivered")
            if wrong := sorted(expected - lost - read):
                raise Failure(f"{record.name}: {_describe(key)} {wrong[:5]} are neither delivered nor reported lost")
            explained = (
                record.reported_lost.get(key, set()) | record.dropped.get(key, set()) | record.expired.get(key, set())
            )
            if wrong := sorted(lost - explained):
                raise Failure(f"{record.name}: {_describe(key)} {wrong[:5]} are reported lost without a cause")

    def _check_status(self, record: SubscriptionRecord, final: FinalState) -> None:
        """Check a subscription's overall verdict at the end of the run."""
        self.verdicts.check(record, end=True)
        status = record.sub.verdict
        self.count(f"subscriptions {status.partition('(')[0]}")
        if status == "pending":
            raise Failure(f"{record.name}: the verdict is still pending at the end")
        if status == "unknown" and final.nothing_forgotten():
            raise Failure(f"{record.name}: the verdict is unknown ({record.sub.why}), but nothing was forgotten")
        if final.no_topic_evicted():
            for key, numbers in record.lost.items():
                if wrong := [seq for seq in sorted(numbers) if self.verdicts.is_history(record, key, seq)]:
                    raise Failure(
                        f"{record.name}: {_describe(key)} {wrong[:5]} are lost, but older than the subscription"
                    )

    def _check_due(self, record: SubscriptionRecord, final: FinalState) -> None:
        """Check that the verdicts cover every event accepted during the subscription, unless no survivor
        knows of it."""
        verdicts = {(v.topic, v.author, v.epoch): v for v in record.sequences.verdicts()}
        for key, seq in record.due:
            verdict = verdicts.get(key)
            if self.verdicts.predates_by_ban(record, key, seq):
                continue
            if verdict is not None and seq < verdict.start and verdict.unsure:
                continue
            if verdict is not None and seq < verdict.start:
                raise Failure(f"{record.name}: {_describe(key)} {seq} was due, its verdict begins at {verdict.start}")
            if verdict is not None and seq <= verdict.known:
                continue
            if record.sub.why and not final.nothing_evicted():
                continue  # the subscription reports an unknown history
            if final.publisher_is_alive(key) or final.hub_knows(key, seq):
                known = verdict.known if verdict is not None else "nothing"
                raise Failure(f"{record.name}: {_describe(key)} {seq} was due, and it knows of {known}")

    def _check_counters(self, record: SubscriptionRecord) -> None:
        """Check that a subscription's counters agree with the checker's record."""
        verdicts = record.sequences.verdicts()
        for verdict in verdicts:
            key = (verdict.topic, verdict.author, verdict.epoch)
            read = len(record.read.get(key, ()))
            if verdict.received != read:
                raise Failure(f"{record.name}: {_describe(key)} counts {verdict.received} received, but read {read}")
        summary = record.sequences.summary()
        dropped = sum(map(len, record.dropped.values()))
        settled = summary.received + dropped + summary.duplicates + summary.late
        if settled + record.forgotten() != record.arrivals:
            raise Failure(f"{record.name}: counts {summary} and {dropped} dropped, and {record.arrivals} arrived")
        lost = sum(len(_lost_set(verdict)) - verdict.merged for verdict in verdicts)
        if summary.lost != lost or summary.received != sum(map(len, record.read.values())):
            raise Failure(f"{record.name}: counts {summary.lost} lost, but its verdicts list {lost}")
        self.count("delivered", summary.received)
        self.count("repaired", summary.repaired)
        self.count("lost", summary.lost)
        self.count("duplicates", summary.duplicates)


def _lost_set(verdict: Verdict) -> set[int]:
    return {seq for a, b in verdict.lost for seq in range(a, b + 1)}


def lost_numbers(verdicts: list[Verdict]) -> dict[Key, set[int]]:
    return {(v.topic, v.author, v.epoch): _lost_set(v) for v in verdicts if v.lost}


def _describe(key: Key) -> str:
    topic, publisher, epoch = key
    return f"{topic} of s{int(publisher, 16)} (epoch {epoch[:4]})"
