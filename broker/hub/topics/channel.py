"""One concrete topic in the hub: its ring, its group and what is between them. Values only; fan_out.py, readers.py and
topics.py change them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from broker import _gossip_ext as ext
from broker.hub.metrics.metrics import TopicCounters
from broker.hub.store.topic import KeptTopic
from broker.protocol.codec import encode
from broker.protocol.gossip.line import Line
from broker.protocol.messages import Head, Lost
from broker.protocol.topics.positions import Beginning, RingSince
from broker.protocol.topics.ring import MAX_READERS, Ring
from broker.transport import Group

__all__ = ["Channel", "Feed", "Found", "Intake", "Resend", "begin_frame", "head_frames", "lost_frame"]


class Feed(NamedTuple):
    """What was read for a reader. ``events`` of the frames are no ``topic.lost``."""

    frames: list[bytes] | ext.Frames
    events: int


Found = tuple[list[bytes], list[tuple[int, int]], int]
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


class Intake:
    """Who takes the events of a topic: its ring (fan_out.py), unless `Topics.install` has put another before it."""

    name = "stream"
    """The carrier, as metrics and listings call it."""

    def take(self, channel: Channel, peer: int, author: str, epoch: str, seq: int, frame: bytes) -> None:
        """An event that came over its author's connection. TopicError refuses it."""
        raise NotImplementedError

    def announced(self, peer: int, author: str, epoch: str, first: int, gossiped: int) -> None:
        """An author that (re)connects holds its events from ``first`` on. Gossip has had those up to ``gossiped``."""

    def coming(self, key: tuple[str, str], seq: int) -> None:
        """A sequence goes further than the ring has it."""

    def ahead(self) -> dict[tuple[str, str], int]:
        """The newest numbers of sequences of which it knows more than the ring."""
        return {}

    def beyond(self, author: str, epoch: str, first: int, last: int) -> Found:
        """What it has of a range that has not come to the ring."""
        return [], [], first

    def acknowledged(self, events: int) -> None:
        """So many are about to be."""

    def window(self, key: tuple[str, str], seq: int) -> int | None:
        """How far an author may go beyond what it is acknowledged; None: as far as it can."""
        return None

    def served(self) -> None:
        """Somebody has asked for a repair."""

    def repaired(self, peer: int, size: int) -> None:
        """A subscriber was sent so many bytes as a repair."""

    def merged(self) -> None:
        """The answer was there, since somebody had asked for the same."""


class Channel:
    """One concrete topic."""

    __slots__ = (
        "accounted",
        "announced",
        "authors",
        "by_gossip",
        "counters",
        "credit",
        "durable",
        "forgotten",
        "gossip_bytes",
        "group",
        "held_back",
        "intake",
        "kept",
        "leftover",
        "line",
        "paused",
        "pending",
        "published",
        "published_bytes",
        "replicated",
        "resends",
        "ring",
        "swarm_first",
        "topic",
        "unacked",
        "withheld",
    )

    def __init__(self, topic: str, ring: Ring, group: Group, counters: TopicCounters, intake: Intake) -> None:
        self.topic, self.ring, self.group, self.counters = topic, ring, group, counters
        self.accounted = 0
        """Bytes of the ring that the hub's total has."""
        self.forgotten = 0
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
        self.leftover: dict[int, Feed | None] = {}
        """Readers, and what was read for each that its queue did not take."""
        self.paused: set[int] = set()
        self.authors: dict[tuple[str, str], int] = {}
        """(author, epoch) -> the peer that last published under it: where acknowledgements go."""
        self.announced: dict[tuple[str, str], tuple[int, int, int]] = {}
        """(author, epoch) -> (had, acked, newest) of authors that came back and have not sent it all again. ``had``:
        what subscribers that were here may be taken to have had."""
        self.resends: dict[tuple[str, str], Resend] = {}
        """By (author, epoch). An entry counts only while its key is in ``announced``."""
        self.intake = intake
        self.kept: KeptTopic | None = None
        self.durable = False
        """Whether acknowledged events are in a store that survives a restart."""
        self.credit = 0
        """Bytes that the intake is given before somebody looks at the hub's ``line`` (gossip/valve.py)."""
        self.line: Line | None = None
        self.by_gossip: set[int] = set()
        """Subscribers that hear the swarm: the group leaves them out."""
        self.swarm_first = False
        """The hub's uplink serves the swarm: lagging subscribers and repairs wait (`Readers.hold_back`)."""
        self.held_back: set[int] = set()
        """Subscribers that lag only because the swarm came first. What they read is not counted as repaired."""
        self.withheld = False
        """Gossip is full: no acknowledgements until it has room."""

    def remember_author(self, key: tuple[str, str], peer: int) -> None:
        """Where this author's acknowledgements go. Each that is connected has room: it would wait for them in vain."""
        if len(self.authors) >= MAX_READERS and key not in self.authors:
            self.authors.pop(next(iter(self.authors)))
        self.authors[key] = peer

    def coming(self) -> list[Beginning]:
        """Of authors that came back, what is still to come. Of one that the hub knows nothing of, subscribers that do
        not know it either begin after what they have had."""
        newest = self.ring.newest
        for key in [key for key, (*_, seq) in self.announced.items() if newest(*key) >= seq]:
            del self.announced[key]
        return [Beginning(*key, had + 1, seq) for key, (had, _, seq) in self.announced.items()]

    def beginnings(self, since: RingSince, after: int | None = None, *, moved: bool = False) -> list[Beginning]:
        """Where a subscriber begins in each sequence. It knew all before the place ``after`` of the ring, except for
        what ``since`` names; ``moved``: of sequences silent since then it need not hear again."""
        ring, found = self.ring, dict[tuple[str, str], Beginning]()
        ahead = self.intake.ahead()
        had = ring.had(since) if isinstance(since, dict) else {}
        for source in ring.authors.all():
            key = source.author, source.epoch
            if isinstance(since, dict) and (after is None or since.get(source.author, ("",))[0] == source.epoch):
                first = had.get(source, source.newest) + 1
            elif after is not None:
                if moved and source.newest_index < after:
                    continue
                first = ring.first_after(source, after) if source.newest_index >= after else source.newest + 1
            else:
                first = source.newest + 1 if since is None else max(source.first, _number(since))
            found[key] = Beginning(*key, first, source.newest)
        for key, (held, acked, seq) in self.announced.items():
            newest = ring.newest(*key)
            if since is None and after is None:
                first = max(newest, acked) + 1
            else:
                first = found[key].first if key in found else max(held + 1, _number(since))
            found[key] = Beginning(*key, first, max(seq, newest))
        for key, known in ahead.items():
            begins, newest = found[key][2:] if key in found else (_number(since), 0)
            found[key] = Beginning(*key, begins, max(known, newest))
        return list(found.values())

    def without_unsent(self, rows: Sequence[Beginning]) -> Sequence[Beginning]:
        """Shorten rows by the announced events that have never left their publisher."""
        if not (self.resends and self.announced):
            return rows
        ahead, shortened = self.intake.ahead(), []
        for row in rows:
            key, newest = (row.author, row.epoch), row.newest
            if key in self.announced and (resend := self.resends.get(key)):
                _, acked, _ = self.announced[key]
                newest = min(newest, max(self.ring.newest(*key), acked, resend.gossiped, ahead.get(key, 0)))
            shortened.append(row._replace(newest=newest))
        return shortened

    def from_last(self) -> list[Beginning]:
        """The same for who begins with the topic's newest event."""
        ring = self.ring
        last = {
            (one.author, one.epoch): one.newest for one in ring.authors.all() if one.newest_index == ring.next_index - 1
        }
        return [row._replace(first=last.get(row[:2], row.first)) for row in self.beginnings(None)]


def _number(since: object) -> int:
    return since if isinstance(since, int) else 1


def begin_frame(topic: str, rows: Iterable[Beginning], **more: Any) -> bytes:
    """A ``topic.begin`` about one topic."""
    return encode("topic.begin", {"at": [[topic, *row] for row in rows], **more})


def head_frames(
    topic: str, rows: Iterable[Beginning], *, begins: bool, comes: bool, tag: str | None = None
) -> list[bytes]:
    """The same for spokes that know heads alone: where they begin if they do not know a sequence (``begins``), and how
    far it is, so that what they do not have is a hole (``comes``)."""
    frames: list[bytes] = []
    for author, epoch, first, newest in rows:
        for seq, baseline in [(first - 1, True)] * begins + [(newest, False)] * (comes and newest >= first * begins):
            frames.append(Head(topic, author, epoch, seq, baseline, tag).frame())
    return frames


def lost_frame(topic: str, author: str, epoch: str, first: int, last: int, why: str = "") -> bytes:
    """A ``topic.lost`` to be sent in order with the events."""
    return Lost(topic, author, epoch, first, last, why or None).frame()
