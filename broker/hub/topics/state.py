"""One concrete topic in the hub: its ring, its group and what is between them. Values only; fan_out.py, readers.py and
topics.py change them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from broker import _gossip_ext as ext
from broker.hub.metrics.metrics import TopicCounters
from broker.hub.store.stored_topic import StoredTopic
from broker.protocol.codec import encode
from broker.protocol.gossip.uplink import UplinkEstimator
from broker.protocol.messages import HeadMessage, LostMessage
from broker.protocol.topics.positions import RingSince, SequenceStart
from broker.protocol.topics.ring import MAX_LAGGING, Ring
from broker.transport import Group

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
    """What was read for a reader. ``events`` of the frames are no ``topic.lost``."""

    frames: list[bytes] | ext.Frames
    events: int


RangeResult = tuple[list[bytes], list[tuple[int, int]], int]
"""Events of a range, what of it is gone, and where to go on."""


@dataclass(slots=True, kw_only=True)
class Resend:
    """The events ``first..last`` that a publisher has announced over the connection ``peer`` (resends.py)."""

    peer: int
    first: int
    last: int
    acked: int
    """The hub's answer to the announcement. The publisher sends only later events."""
    gossiped: int
    """The newest sequence number that the publisher has given to a swarm."""
    only_source: bool
    """Whether nobody else can supply the events before ``first``."""
    received: int
    """The hub's newest sequence number when ``deadline`` was set."""
    deadline: float


class IngressHandler:
    """Who takes the events of a topic: its ring (fan_out.py), unless `Topics.install` has put another before it."""

    name = "stream"
    """The carrier, as metrics and listings call it."""
    is_direct = False
    """Whether events go straight to the ring, with no swarm in between."""

    def ingest(self, state: TopicState, peer: int, publisher: str, epoch: str, seq: int, frame: bytes) -> None:
        """An event that came over its publisher's connection. TopicError refuses it."""
        raise NotImplementedError

    def on_publisher_announced(self, peer: int, publisher: str, epoch: str, first: int, gossiped: int) -> None:
        """Handle a (re)connected publisher that holds its events from ``first`` on, and has sent those up to
        ``gossiped`` to a swarm."""

    def on_events_expected(self, key: tuple[str, str], seq: int) -> None:
        """A sequence goes further than the ring has it."""

    def heads_beyond_ring(self) -> dict[tuple[str, str], int]:
        """The newest numbers of sequences of which it knows more than the ring."""
        return {}

    def read_beyond_ring(self, publisher: str, epoch: str, first: int, last: int) -> RangeResult:
        """What it has of a range that has not come to the ring."""
        return [], [], first

    def on_acknowledged(self, events: int) -> None:
        """So many are about to be."""

    def window(self, key: tuple[str, str], seq: int) -> int | None:
        """How far an publisher may go beyond what it is acknowledged; None: as far as it can."""
        return None

    def on_repair_requested(self) -> None:
        """Somebody has asked for a repair."""

    def on_repair_sent(self, peer: int, size: int) -> None:
        """A subscriber was sent so many bytes as a repair."""

    def on_repair_cache_hit(self) -> None:
        """The answer was there, since somebody had asked for the same."""


class TopicState:
    """One concrete topic."""

    __slots__ = (
        "accounted_bytes",
        "accounted_forgotten",
        "acks_withheld",
        "announced",
        "counters",
        "credit",
        "durable",
        "fan_out_set",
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
        "replicated",
        "resends",
        "ring",
        "stored",
        "swarm_first",
        "topic",
        "unacked",
        "uplink",
    )

    def __init__(
        self, topic: str, ring: Ring, fan_out_set: Group, counters: TopicCounters, ingress: IngressHandler
    ) -> None:
        self.topic, self.ring, self.fan_out_set, self.counters = topic, ring, fan_out_set, counters
        self.accounted_bytes = 0
        """Bytes of the ring that the hub's total has."""
        self.accounted_forgotten = 0
        """Authors of the ring, of those that the hub's count has."""
        self.published = self.published_bytes = 0
        self.gossip_bytes = 0
        """Bytes that subscribers report as received by gossip alone."""
        self.replicated = 0
        """Pending events whose publisher is connected to another hub."""
        self.unacked = 0
        """Events since the last acknowledgements."""
        self.pending: list[bytes] = []
        """Appended to the ring and not yet fanned out."""
        self.lagging: dict[int, ReadBatch | None] = {}
        """Readers, and what was read for each that its queue did not take."""
        self.paused: set[int] = set()
        self.publishers: dict[tuple[str, str], int] = {}
        """(publisher, epoch) -> the peer that last published under it: where acknowledgements go."""
        self.announced: dict[tuple[str, str], tuple[int, int, int]] = {}
        """(publisher, epoch) -> (had, acked, newest) of authors that came back and have not sent it all again. ``had``:
        what subscribers that were here may be taken to have had."""
        self.resends: dict[tuple[str, str], Resend] = {}
        """By (publisher, epoch). An entry counts only while its key is in ``announced``."""
        self.ingress = ingress
        self.stored: StoredTopic | None = None
        self.durable = False
        """Whether acknowledged events are in a store that survives a restart."""
        self.credit = 0
        """Bytes that the intake is given before somebody looks at the hub's ``line`` (gossip/valve.py)."""
        self.uplink: UplinkEstimator | None = None
        self.gossip_subscribers: set[int] = set()
        """Subscribers that hear the swarm: the group leaves them out."""
        self.swarm_first = False
        """The hub's uplink serves the swarm: lagging subscribers and repairs wait (`Readers.hold_back`)."""
        self.held_back: set[int] = set()
        """Subscribers that lag only because the swarm came first. What they read is not counted as repaired."""
        self.acks_withheld = False
        """Gossip is full: no acknowledgements until it has room."""

    def remember_publisher(self, key: tuple[str, str], peer: int) -> None:
        """Record the connection to which a sequence's acknowledgements go. The table has an entry for every connection
        that a hub allows, because a publisher without one would wait in vain."""
        if len(self.publishers) >= MAX_LAGGING and key not in self.publishers:
            self.publishers.pop(next(iter(self.publishers)))
        self.publishers[key] = peer

    def expected_ranges(self) -> list[SequenceStart]:
        """Of authors that came back, what is still to come. Of one that the hub knows nothing of, subscribers that do
        not know it either begin after what they have had."""
        newest = self.ring.newest
        for key in [key for key, (*_, seq) in self.announced.items() if newest(*key) >= seq]:
            del self.announced[key]
        return [SequenceStart(*key, had + 1, seq) for key, (had, _, seq) in self.announced.items()]

    def beginnings(
        self, since: RingSince, after: int | None = None, *, changed_only: bool = False
    ) -> list[SequenceStart]:
        """Where a subscriber begins in each sequence. It knew all before the place ``after`` of the ring, except for
        what ``since`` names; ``moved``: of sequences silent since then it need not hear again."""
        ring, found = self.ring, dict[tuple[str, str], SequenceStart]()
        ahead = self.ingress.heads_beyond_ring()
        had = ring.received_up_to(since) if isinstance(since, dict) else {}
        for source in ring.sequences.all():
            key = source.publisher, source.epoch
            if isinstance(since, dict) and (after is None or since.get(source.publisher, ("",))[0] == source.epoch):
                first = had.get(source, source.newest) + 1
            elif after is not None:
                if changed_only and source.newest_index < after:
                    continue
                first = ring.first_seq_from(source, after) if source.newest_index >= after else source.newest + 1
            else:
                first = source.newest + 1 if since is None else max(source.first, _first_seq(since))
            found[key] = SequenceStart(*key, first, source.newest)
        for key, (held, acked, seq) in self.announced.items():
            newest = ring.newest(*key)
            if since is None and after is None:
                first = max(newest, acked) + 1
            else:
                first = found[key].first if key in found else max(held + 1, _first_seq(since))
            found[key] = SequenceStart(*key, first, max(seq, newest))
        for key, known in ahead.items():
            begins, newest = found[key][2:] if key in found else (_first_seq(since), 0)
            found[key] = SequenceStart(*key, begins, max(known, newest))
        return list(found.values())

    def without_unsent(self, rows: Sequence[SequenceStart]) -> Sequence[SequenceStart]:
        """Shorten rows by the announced events that have never left their publisher."""
        if not (self.resends and self.announced):
            return rows
        ahead, shortened = self.ingress.heads_beyond_ring(), []
        for row in rows:
            key, newest = (row.publisher, row.epoch), row.newest
            if key in self.announced and (resend := self.resends.get(key)):
                _, acked, _ = self.announced[key]
                newest = min(newest, max(self.ring.newest(*key), acked, resend.gossiped, ahead.get(key, 0)))
            shortened.append(row._replace(newest=newest))
        return shortened

    def beginnings_from_last(self) -> list[SequenceStart]:
        """The same for who begins with the topic's newest event."""
        ring = self.ring
        last = {
            (one.publisher, one.epoch): one.newest
            for one in ring.sequences.all()
            if one.newest_index == ring.next_index - 1
        }
        return [row._replace(first=last.get(row[:2], row.first)) for row in self.beginnings(None)]


def _first_seq(since: object) -> int:
    return since if isinstance(since, int) else 1


def begin_frame(topic: str, rows: Iterable[SequenceStart], **more: Any) -> bytes:
    """A ``topic.begin`` about one topic."""
    return encode("topic.begin", {"at": [[topic, *row] for row in rows], **more})


def head_frames(
    topic: str, rows: Iterable[SequenceStart], *, with_baseline: bool, with_newest: bool, tag: str | None = None
) -> list[bytes]:
    """The same for spokes that know heads alone: where they begin if they do not know a sequence (``begins``), and how
    far it is, so that what they do not have is a hole (``comes``)."""
    frames: list[bytes] = []
    for publisher, epoch, first, newest in rows:
        for seq, baseline in [(first - 1, True)] * with_baseline + [(newest, False)] * (
            with_newest and newest >= first * with_baseline
        ):
            frames.append(HeadMessage(topic, publisher, epoch, seq, baseline, tag).frame())
    return frames


def lost_frame(topic: str, publisher: str, epoch: str, first: int, last: int, reason: str = "") -> bytes:
    """A ``topic.lost`` to be sent in order with the events."""
    return LostMessage(topic, publisher, epoch, first, last, reason or None).frame()
