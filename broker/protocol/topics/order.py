"""Keeps the events that reach a ``since="last"`` subscription by gossip in the hub's order across publishers.

A stream has that order by itself. In a swarm, the hub marks each event that follows one of another sequence, and a
subscription takes an event only after its predecessor. Publishers that send into the swarm themselves add no mark, so
their events only wait while the subscription catches up by stream (docs/decisions/0046-last-value-order.md).

An event that waits here counts as missing, so the usual repairs also end the wait.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final, NamedTuple

import orjson

from broker.errors import FrameError
from broker.protocol.codec import decode, encode
from broker.protocol.topics.patterns import matches
from broker.protocol.topics.positions import Origin, parse_origin
from broker.protocol.topics.sequence import Key, Sequences
from broker.protocol.topics.verdict import Repair

__all__ = ["MARK_TEXT", "GossipOrder", "GossipRun", "split_at_marks", "with_mark"]

MARK: Final = "follows"
"""The key in an event's meta under which the hub names the topic's previous event."""
MARK_TEXT: Final = b'"follows":'
REPLAY_REQUESTS: Final = 2
"""The number of a gap's requests that the hub may answer with a replay. Later ones get what a replay leaves out."""
MAX_REQUESTS: Final = 3
"""The number of unanswered requests, 7 s in all, after which events stop waiting for the hub's order."""
EVENT_OVERHEAD: Final = 128
"""The bytes that a waiting event counts for, besides its size on the wire."""


def with_mark(frame: bytes, previous: Origin) -> bytes:
    """Return an encoded event with the mark that names the event before it."""
    topic, detail, meta = decode(frame)
    mark = {"author": previous.publisher, "epoch": previous.epoch, "seq": previous.seq}
    meta = (meta or {}) | {MARK: mark}
    with suppress(FrameError):
        if decode(marked := b"%s,%s%s}}" % (frame[:-2], MARK_TEXT, orjson.dumps(mark))) == (topic, detail, meta):
            return marked  # meta came last, so the payload keeps its exact text
    return encode(topic, detail, meta)


def split_at_marks(first: int, events: Sequence[Any]) -> Iterator[tuple[int, Sequence[Any], Origin | None]]:
    """Remove the marks from consecutive events. Yield each part between marks with its first number and predecessor."""
    begin = 0
    previous = None
    for at, event in enumerate(events):
        with suppress(FrameError):
            if isinstance(mark := event.meta.get(MARK), dict) and (origin := parse_origin(mark)):
                del event.meta[MARK]
                if at:
                    yield first + begin, events[begin:at], previous
                begin = at
                previous = origin
    yield first + begin, events[begin:], previous


class GossipRun(NamedTuple):
    """Consecutive events of a sequence from the number ``first`` on, and their predecessor if the hub has named it."""

    key: Key
    first: int
    events: Sequence[Any]
    size: int
    previous: Origin | None

    @property
    def last(self) -> int:
        return self.first + len(self.events) - 1

    @property
    def cost(self) -> int:
        return self.size + EVENT_OVERHEAD * len(self.events)


class GossipOrder:
    """Holds one subscription's gossiped events, up to ``max_bytes``, until they are next in the hub's order."""

    def __init__(self, sequences: Sequences[Any], max_bytes: int) -> None:
        self._sequences = sequences
        self._bytes_left = max_bytes
        self._serials = count()
        self._held: dict[Key, list[tuple[int, int, GossipRun]]] = {}
        """By sequence, a heap of the waiting runs."""
        self.awaited: dict[str, str] = {}
        """The topics that take no event until the hub replays them, each with the request's tag once it is sent."""
        self._listed: dict[str, dict[Key, int]] = {}
        """By topic, the newest number of each sequence that the hub is replaying."""
        self._gone: dict[Key, int] = {}
        """For sequences with waiting runs, the highest number that the hub has reported as lost."""

    def on_request(self, tag: str, patterns: Sequence[str]) -> None:
        """Record that a request to replay some patterns from the subscription's positions was sent."""
        for topic in self.awaited:
            if any(matches(pattern, topic) for pattern in patterns):
                self.awaited[topic] = tag

    def on_reply(self, tag: str) -> None:
        """Record that the hub has answered a request, so that what follows on the stream is the replay."""
        for topic in [topic for topic, awaited in self.awaited.items() if awaited == tag]:
            del self.awaited[topic]

    def on_listed(self, key: Key, newest: int) -> None:
        """Record that the hub's reply lists a sequence up to ``newest``. It sends what is missing of that by stream."""
        if self._sequences.is_gapless:
            self._listed.clear()
        elif newest >= self._sequences.next_seq(key):
            self._listed.setdefault(key[0], {})[key] = newest

    def on_lost(self, lost: Repair) -> list[Repair]:
        """Record that the hub no longer has some events, and return the ranges of them that do not wait here.

        The hub reports one sequence at a time, so those that are here go on waiting for their predecessors.
        """
        if (key := lost[:3]) in self._held:
            self._gone[key] = max(lost.last, self._gone.get(key, 0))
        return list(self._split_around_held(lost, after=0))

    def is_next(self, run: GossipRun) -> bool:
        """Return whether the subscription has all that is known to come before a run."""
        topic = run.key[0]
        next_seq = self._sequences.next_seq
        if run.first > next_seq(run.key) or topic in self.awaited:
            return run.last < next_seq(run.key)
        if run.previous is not None and next_seq((topic, *run.previous[:2])) <= run.previous.seq:
            return False
        return (
            all(key == run.key or next_seq(key) > seq for key, seq in self._listed.get(topic, {}).items())
            or run.first <= self._gone.get(run.key, 0)  # the replay leaves it out
        )

    def hold(self, run: GossipRun) -> None:
        """Keep a run that is not next, if there is room. Otherwise it is repaired like any missing event."""
        if run.cost <= self._bytes_left:
            self._bytes_left -= run.cost
            heappush(self._held.setdefault(run.key, []), (run.first, next(self._serials), run))

    def take_next(self) -> GossipRun | None:
        """Remove and return a waiting run that has become next, if there is one."""
        return next((self._take(key) for key, runs in self._held.items() if self.is_next(runs[0][2])), None)

    def take_through(self, key: Key, last: float) -> Iterator[GossipRun]:
        """Remove and yield a sequence's waiting runs that begin at or before the number ``last``, next or not."""
        while key in self._held and self._held[key][0][0] <= last:
            yield self._take(key)

    def take_overdue(self, *, connected: bool) -> Iterator[GossipRun]:
        """Remove and yield the runs whose order the hub has failed to supply, before they are given up as lost.

        Without a hub nothing is given up, so a run goes on waiting for a predecessor that it names.
        """
        for key in [key for key in self._held if self._sequences.requests(key) > MAX_REQUESTS]:
            self.awaited.pop(key[0], None)
            self._listed.pop(key[0], None)
            yield from self.take_through(key, math.inf) if connected else ()

    def _take(self, key: Key) -> GossipRun:
        *_, run = heappop(self._held[key])
        if not self._held[key]:
            del self._held[key]
            self._gone.pop(key, None)
        self._bytes_left += run.cost
        return run

    def without_held(self, repair: Repair) -> Iterator[Repair]:
        """Split a request for missing events around the runs that only wait for those."""
        return self._split_around_held(repair, after=repair.first)

    def _split_around_held(self, repair: Repair, after: int) -> Iterator[Repair]:
        """Yield the parts of a range that are in no waiting run which begins after the number ``after``."""
        first = repair.first
        for *_, run in sorted(self._held.get(repair[:3], ())):
            if after < run.first <= repair.last:
                if first < run.first:
                    yield repair._replace(first=first, last=run.first - 1)
                first = max(first, run.last + 1)
        if first <= repair.last:
            yield repair._replace(first=first)

    def wants_replay(self, repair: Repair) -> bool:
        """Return whether the hub should answer a request with a replay if the order across publishers is at stake."""
        return 0 < self._sequences.requests(repair[:3]) <= REPLAY_REQUESTS
