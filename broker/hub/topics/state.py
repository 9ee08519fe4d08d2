"""The hub's state for one topic, the interface for handlers of its incoming events, and encoders for the control
messages about its publishers' sequence numbers.

A sequence is the events of one publisher and epoch on one topic, numbered from 1.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from broker import _gossip_ext as ext
from broker.hub.metrics.metrics import TopicCounters
from broker.hub.store.stored_topic import REPLACED, StoredTopic
from broker.protocol.codec import encode
from broker.protocol.files import Searched
from broker.protocol.messages import HeadMessage, LostMessage, RepairedMessage
from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.positions import Origin, RingSince, SequenceStart
from broker.protocol.topics.ring import MAX_LAGGING, Ring
from broker.transport import FanOutSet

__all__ = [
    "IngressHandler",
    "RangeResult",
    "ReadBatch",
    "Resend",
    "TopicState",
    "begin_frame",
    "head_frames",
    "lost_frame",
]


class ReadBatch(NamedTuple):
    """Frames read for a lagging subscriber. ``events`` counts those that are events rather than ``topic.lost``."""

    frames: list[bytes] | ext.Frames
    events: int


RangeResult = tuple[list[bytes], list[tuple[int, int]], int]
"""The result of reading a publisher's events by a range of sequence numbers: the frames found, the ranges that are
lost, and the sequence number at which to continue."""


@dataclass(slots=True, kw_only=True)
class Resend:
    """The events ``first..last`` that a reconnected publisher has announced it can resend over the connection ``peer``
    (see resends.py)."""

    peer: int
    first: int
    last: int
    acked: int
    """The sequence number up to which the hub acknowledged a reconnected publisher's events. The publisher resends only
    later ones."""
    gossiped: int
    """The newest sequence number that the publisher has sent by gossip."""
    only_source: bool
    """Whether the reconnected publisher is the only possible source of the events that the hub lacks: no other hub or
    store can have them.

    If so, those that are older than what it can resend are lost.
    """
    received: int
    """The newest sequence number that the hub had from the resending publisher when ``deadline`` was set, used to
    detect progress."""
    deadline: float


class IngressHandler:
    """The interface for receiving a topic's incoming events. The default appends them to the topic's ring buffer
    (ingress.py); `Topics.set_ingress` installs a gossip swarm in front of it."""

    name = "stream"
    """The topic's delivery mode, as shown in metrics and listings."""
    is_direct = False
    """Whether this handler appends a topic's incoming events straight to its ring buffer, with no gossip swarm in
    between."""

    def ingest(self, state: TopicState, peer: int, publisher: str, epoch: str, seq: int, frame: bytes) -> None:
        """Accept an event that arrived on its publisher's connection, or refuse it by raising TopicError."""
        raise NotImplementedError

    def ingest_run(
        self, state: TopicState, peer: int, publisher: str, epoch: str, first: int, frames: list[bytes]
    ) -> None:
        """Accept consecutive events that continue the one which `ingest` has just taken."""
        for seq, frame in enumerate(frames, first):
            self.ingest(state, peer, publisher, epoch, seq, frame)

    def on_publisher_announced(self, peer: int, publisher: str, epoch: str, first: int) -> None:
        """Handle a (re)connected publisher's announcement that it can resend its events from sequence number ``first``
        on."""

    def on_accepted_earlier(self, key: tuple[str, str], seq: int) -> None:
        """Handle the news that the topic has had a sequence's events up to ``seq``, so they are not missing."""

    def on_events_expected(self, key: tuple[str, str], seq: int) -> None:
        """Handle the announcement that the (publisher, epoch) ``key`` has published up to sequence number ``seq``,
        which the hub has not received yet."""

    def fetch(self, key: tuple[str, str], seq: int) -> bool:
        """Request a sequence's announced events up to ``seq`` because a subscriber lacks them, and return whether the
        hub now waits for them."""
        return False

    def on_relayed(self, publisher: str, epoch: str, first: int, frames: list[bytes]) -> None:
        """Handle a sequence's events from the number ``first`` on, which come from another hub or a shared log. No
        earlier ones will come."""

    def on_settled(self) -> None:
        """Handle the news that more of the topic's events are committed, or that the store is too late to wait for."""

    def heads_beyond_ring(self) -> dict[tuple[str, str], int]:
        """Return the newest known sequence number of each (publisher, epoch) that has events which are not in the
        topic's ring buffer yet."""
        return {}

    def lost_beyond_ring(self, key: tuple[str, str], first: int, last: int) -> list[tuple[int, int]]:
        """Return the ranges of a sequence's events ``first`` to ``last`` that this handler has given up on."""
        return []

    def holds_behind_gap(self, key: tuple[str, str], first: int, last: int) -> bool:
        """Return whether any of those events waits for an earlier one. It has no place in the hub's order yet."""
        return False

    def is_under_way(self, key: tuple[str, str], first: int, last: int) -> bool:
        """Return whether gossip is probably about to bring a swarm member the events that it requests."""
        return False

    def on_repair_requested(self) -> None:
        """Count a subscriber's request for missing events."""

    def on_repair_sent(self, peer: int, size: int) -> None:
        """Count ``size`` bytes of missing events that were sent to a subscriber."""

    def on_repair_cache_hit(self) -> None:
        """Count a subscriber's request for missing events that was answered from the cache of recent replies."""


class TopicState:
    """The hub's state for one topic: its ring buffer of recent events, its subscribers and its publishers.

    The fan-out set holds the subscribers that receive events live by stream. The other modules of this package change
    the fields.
    """

    __slots__ = (
        "accounted_bytes",
        "accounted_forgotten",
        "acks_withheld",
        "announced",
        "changed_sequences",
        "counters",
        "credit",
        "durable",
        "fan_out_set",
        "file_search",
        "forgotten",
        "gossip_bytes",
        "gossip_subscribers",
        "held_back",
        "ingress",
        "lagging",
        "paused",
        "pending",
        "published",
        "published_bytes",
        "publishers",
        "queued",
        "replicated",
        "resends",
        "ring",
        "stored",
        "swarm_first",
        "sweep_index",
        "throttled",
        "topic",
        "unacked",
        "withheld_from",
    )

    def __init__(
        self, topic: str, ring: Ring, fan_out_set: FanOutSet, counters: TopicCounters, ingress: IngressHandler
    ) -> None:
        self.topic = topic
        self.ring = ring
        self.fan_out_set = fan_out_set
        self.counters = counters
        self.accounted_bytes = 0
        """The size in bytes of the topic's ring buffer, as last added to the hub's memory total."""
        self.accounted_forgotten = 0
        """How many publishers the topic had stopped tracking when the hub last updated its memory totals. The metrics
        count only the increase since then."""
        self.published = self.published_bytes = 0
        self.gossip_bytes = 0
        """Bytes that subscribers report as received by gossip alone."""
        self.replicated = 0
        """How many of the topic's events that wait to be sent to subscribers were published at another hub."""
        self.unacked = 0
        """Number of events received since acknowledgements were last sent."""
        self.withheld_from: int | None = None
        """The log position from which the live subscribers' events wait for their commit (commits.py)."""
        self.pending: list[bytes] = []
        """The topic's new events, as frames, that are in its ring buffer and have not been sent to subscribers yet."""
        self.lagging: dict[int, ReadBatch | None] = {}
        """The lagging subscribers, each with the batch that was read for it and did not fit in its queue, if any."""
        self.paused: set[int] = set()
        self.publishers: dict[tuple[str, str], int] = {}
        """By (publisher, epoch), the connection that last published those events, and so gets their
        acknowledgements."""
        self.forgotten: dict[tuple[str, str], int] = {}
        """The newest stored number of those in ``publishers`` whose sequence is forgotten, and may yet continue."""
        self.announced: dict[tuple[str, str], tuple[int, int, int]] = {}
        """The sequence numbers of each reconnected publisher that has announced events which the hub has not all
        received yet, by (publisher, epoch).

        Each value is (assumed, acked, newest). Existing subscribers are assumed to have the events up to ``assumed``.
        Some hub has acknowledged those up to ``acked``. The publisher has published up to ``newest``.
        """
        self.resends: dict[tuple[str, str], Resend] = {}
        """By (publisher, epoch), the range of events that a reconnected publisher is resending to the hub. An entry is
        valid only while its key is in ``announced``."""
        self.ingress = ingress
        self.stored: StoredTopic | None = None
        self.changed_sequences: dict[RingSequence, None] = {}
        """The sequences of a stored topic whose rows the next commit must write or delete."""
        self.file_search = Searched()
        """The result of the last search for the topic's newest file (hub/files.py)."""
        self.sweep_index = 0
        """The index that retention must reach before the hub next looks for expired sequences (expired.py)."""
        self.durable = False
        """Whether the topic's acknowledged events are in a store that survives a restart."""
        self.credit = 0
        """Bytes of incoming events that the topic may still accept before the hub checks whether to throttle it for
        lack of outgoing bandwidth (gossip/throttle.py)."""
        self.throttled: dict[tuple[str, str], set[int]] = {}
        """The sequence numbers of the events that wait in the ingress throttle, by (publisher, epoch)."""
        self.queued: dict[tuple[str, str], set[int]] = {}
        """The sequence numbers of the events that wait behind their publisher's throttled events on another topic."""
        self.gossip_subscribers: set[int] = set()
        """The subscribers that receive the topic by gossip, so that the hub does not send them each event directly."""
        self.swarm_first = False
        """Whether the topic's delivery by stream, including catch-up and resends, is paused so that its gossip swarm
        gets all of the hub's outgoing bandwidth. See `LaggingSubscribers.hold_back`."""
        self.held_back: set[int] = set()
        """The subscribers that lag only because the hub paused their stream in favour of the topic's gossip swarm. What
        they read is not counted as repaired."""
        self.acks_withheld = False
        """Whether the hub has stopped acknowledging the topic's events, to slow its publishers down while the queue
        into its gossip swarm is full."""

    def remember_publisher(self, key: tuple[str, str], peer: int) -> None:
        """Record the connection to which acknowledgements for the (publisher, epoch) ``key`` are sent. The table is
        large enough for every connection that a hub can have, because a publisher without an entry would wait in vain.
        """
        if len(self.publishers) >= MAX_LAGGING and key not in self.publishers:
            del self.publishers[oldest := next(iter(self.publishers))]
            self.forgotten.pop(oldest, None)
        self.publishers[key] = peer

    def forget_sequence(self, sequence: RingSequence) -> None:
        """Drop all records of a stored sequence whose events are gone. The caller tells subscribers and the store."""
        key = (sequence.publisher, sequence.epoch)
        watermarks = self.ring.watermarks
        watermarks.floor = max(watermarks.floor, (sequence.watermark + 1, sequence.newest_index + 1))
        self.ring.sequences.evict(key)
        for table in (self.publishers, self.forgotten, self.resends):
            table.pop(key, None)

    @property
    def forgot_only_expired(self) -> bool:
        """Whether the topic has forgotten expired sequences, and no others. A table that has overflowed stays large."""
        table = self.ring.sequences
        first = self.stored.first if self.stored and self.durable else 0
        return 0 <= table.newest_evicted_index < first and len(table) < table.limits.idle

    def without_returned(self, positions: dict[str, tuple[str, int]]) -> dict[str, tuple[str, int]]:
        """Drop the positions in forgotten sequences that have returned, which are listed after newer epochs."""
        if not self.forgot_only_expired:
            return positions
        get = self.ring.sequences.get
        return {name: at for name, at in positions.items() if (one := get(name, at[0])) and one.first == 1}

    def is_past_forgotten(self, since: RingSince) -> bool:
        """Return whether the topic has forgotten sequences, and positions name a later epoch than each of them."""
        if not (isinstance(since, dict) and self.forgot_only_expired):
            return False
        table = self.ring.sequences
        named = ((table.get(name, epoch), seq) for name, (epoch, seq) in self.without_returned(since).items())
        passed = {one.publisher for one, seq in named if one and seq >= one.removed}
        return all(one.publisher in passed for one in table.all() if one.removed)

    def expire(self, now: float) -> None:
        """Drop the stored events from the ring if the ttl of any may have passed, so that the store serves them.

        Call this before reading the ring, which does not check expiry.
        """
        if self.stored and self.stored.expiring <= now:
            self.stored.expiring = math.inf
            self.ring.leave_to_store(self.ring.stored)

    @property
    def is_replaced(self) -> bool:
        """Whether the newest event is stored as `REPLACED`, and so is no last value."""
        stored = self.stored
        return bool(stored and stored.expires == REPLACED and stored.stored == self.ring.next_index)

    def has_last(self, now: float) -> bool:
        """Return whether the topic has a last value."""
        return not self.is_replaced and (self.stored.has_last(now) if self.stored else self.ring.next_index > 0)

    def expected_ranges(self) -> list[SequenceStart]:
        """Return the ranges of sequence numbers that reconnected publishers have announced but not fully resent yet.

        Ranges that have arrived completely are forgotten. Each range starts after the events that existing subscribers
        are assumed to have, which is where a subscriber that does not know the publisher begins.
        """
        self.forget_arrived()
        return [SequenceStart(*key, received + 1, seq) for key, (received, _, seq) in self.announced.items()]

    def forget_arrived(self) -> None:
        """Drop the announcements whose events have all arrived."""
        newest = self.ring.newest
        for key in [key for key, (*_, seq) in self.announced.items() if newest(*key) >= seq]:
            del self.announced[key]

    @property
    def live_index(self) -> int:
        """The log position of the next event that the live subscribers get."""
        return self.ring.next_index - len(self.pending) if self.withheld_from is None else self.withheld_from

    def is_sent_to(self, peer: int) -> bool:
        """Return whether a connection gets the topic's events, by stream or by gossip."""
        return peer in self.fan_out_set or peer in self.lagging or peer in self.gossip_subscribers

    def streams_to(self, peer: int) -> bool:
        """Return whether a connection is sent all of the topic's events by stream, live or lagging."""
        return peer not in self.gossip_subscribers and (peer in self.fan_out_set or peer in self.lagging)

    def beginnings(
        self,
        since: RingSince,
        after: int | None = None,
        *,
        changed_only: bool = False,
        among: Sequence[RingSequence] | None = None,
    ) -> list[SequenceStart]:
        """Return the range of sequence numbers that a subscriber should expect from each publisher and epoch on the
        topic.

        Each range runs from the subscriber's first event to the newest one.

        Args:
            since: Where the subscriber asked to start.
            after: A position in the topic's log before which the subscriber has all events. It does not apply to the
                publishers and epochs that ``since`` lists.
            changed_only: Omit the publishers and epochs that have had no event since ``after``.
            among: Omit the sequences that are neither among these nor still expected to send events.
        """
        ring = self.ring
        rows = dict[tuple[str, str], SequenceStart]()
        heads = self.ingress.heads_beyond_ring()
        received = ring.received_up_to(since) if isinstance(since, dict) else {}
        if among is None and changed_only and after is not None and since is None:
            self.forget_arrived()
            among = list(ring.sequences_from(after))
        for sequence in ring.sequences.all() if among is None else among:
            key = sequence.publisher, sequence.epoch
            if isinstance(since, dict) and (after is None or since.get(sequence.publisher, ("",))[0] == sequence.epoch):
                first = received.get(sequence, sequence.newest) + 1
                if first == 1 < sequence.first and self.forgot_only_expired:  # `is_past_forgotten` judges the rest
                    first = sequence.first
            elif after is not None:
                if changed_only and sequence.newest_index < after:
                    continue
                first = ring.first_seq_from(sequence, after) if sequence.newest_index >= after else sequence.newest + 1
            else:
                first = sequence.newest + 1 if since is None else max(sequence.first, _first_seq(since))
            rows[key] = SequenceStart(*key, first, sequence.newest)
        for key, (assumed, acked, seq) in self.announced.items():
            newest = ring.newest(*key)
            if since is None and after is None:
                first = max(newest, acked) + 1
            else:
                first = rows[key].first if key in rows else max(assumed + 1, _first_seq(since))
            rows[key] = SequenceStart(*key, first, max(seq, newest))
        for key, known in heads.items():
            begins, newest = rows[key][2:] if key in rows else (_first_seq(since), 0)
            rows[key] = SequenceStart(*key, begins, max(known, newest))
        return list(rows.values())

    def repaired_frame(self, publisher: str, epoch: str, first: int, last: int, previous: Origin | None) -> bytes:
        """Encode the ``topic.repaired`` that precedes some events, and names the topic's event before them."""
        is_forgotten = previous is not None and not self.ring.sequences.get(previous.publisher, previous.epoch)
        notice = RepairedMessage(self.topic, publisher, epoch, first, last, previous, forgotten=is_forgotten or None)
        return notice.frame()

    def is_held(self, key: tuple[str, str], seq: int) -> bool:
        """Return whether an event waits in the ingress throttle."""
        return seq in self.throttled.get(key, ()) or seq in self.queued.get(key, ())

    def with_held(self, rows: Iterable[SequenceStart], *, is_shared: bool) -> list[SequenceStart]:
        """Extend publishers' ranges of sequence numbers by the events that wait in the ingress throttle.

        ``is_shared`` means that other hubs may still bring a new sequence's earlier events.
        """
        extended = {(row.publisher, row.epoch): row for row in rows}
        for key, seqs in (*self.throttled.items(), *self.queued.items()):
            if (last := max(seqs)) > (newest := self.ring.newest(*key)):
                first = newest + 1 if newest or is_shared or not self.ingress.is_direct else min(seqs)
                row = extended.get(key) or SequenceStart(*key, first, last)
                extended[key] = row._replace(newest=max(row.newest, last))
        return list(extended.values())

    def awaited(self) -> dict[tuple[str, str], int]:
        """Return the newest number of each sequence that has events in the ingress throttle, or in or behind a gap."""
        heads = dict(self.ingress.heads_beyond_ring())
        for key, seqs in (*self.throttled.items(), *self.queued.items()):
            heads[key] = max(heads.get(key, 0), max(seqs))
        return heads

    def without_unsent(self, rows: Sequence[SequenceStart]) -> Sequence[SequenceStart]:
        """Shorten publishers' ranges of sequence numbers to exclude the events that a publisher has announced but never
        sent to anyone."""
        if not (self.resends and self.announced):
            return rows
        ahead = self.ingress.heads_beyond_ring()
        shortened = []
        for row in rows:
            key = (row.publisher, row.epoch)
            newest = row.newest
            if key in self.announced and (resend := self.resends.get(key)):
                _, acked, _ = self.announced[key]
                newest = min(newest, max(self.ring.newest(*key), acked, resend.gossiped, ahead.get(key, 0)))
            shortened.append(row._replace(newest=newest))
        return shortened

    def beginnings_from_last(self, index: int, among: Sequence[RingSequence] | None = None) -> list[SequenceStart]:
        """Return each publisher's first and newest sequence number for a subscriber that starts with the topic's last
        value (``since="last"``), which is the event at the log position ``index`` or one of those after it."""
        ring = self.ring
        last = {
            (one.publisher, one.epoch): ring.first_buffered_seq(one, index) if one.indexes else one.newest
            for one in (ring.sequences.all() if among is None else among)
            if one.newest_index >= index
        }
        return [row._replace(first=last.get(row[:2], row.first)) for row in self.beginnings(None, among=among)]


def _first_seq(since: object) -> int:
    return since if isinstance(since, int) else 1


def begin_frame(topic: str, rows: Iterable[SequenceStart], **more: Any) -> bytes:
    """Encode a ``topic.begin`` message, which tells a subscriber the first and newest sequence number of each listed
    publisher on a topic."""
    return encode("topic.begin", {"at": [[topic, *row] for row in rows], **more})


def head_frames(
    topic: str, rows: Iterable[SequenceStart], *, with_baseline: bool, with_newest: bool, tag: str | None = None
) -> list[bytes]:
    """Encode publishers' first and newest sequence numbers as ``topic.head`` messages, for clients that do not
    understand ``topic.begin``.

    ``with_baseline`` says where to begin in a sequence that the spoke does not know. ``with_newest`` says how far each
    sequence extends, so that the spoke sees what it lacks as a gap.
    """
    frames: list[bytes] = []
    for publisher, epoch, first, newest in rows:
        if with_baseline:
            frames.append(HeadMessage(topic, publisher, epoch, first - 1, True, tag).frame())
        if with_newest and newest >= (first if with_baseline else 0):
            frames.append(HeadMessage(topic, publisher, epoch, newest, False, tag).frame())
    return frames


def lost_frame(topic: str, publisher: str, epoch: str, first: int, last: int, reason: str = "") -> bytes:
    """Encode a ``topic.lost`` message for the events ``first..last``. Send it in order with the events."""
    return LostMessage(topic, publisher, epoch, first, last, reason or None).frame()
