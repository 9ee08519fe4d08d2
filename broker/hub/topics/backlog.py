"""Readers of kept topics: what has left the ring comes from the store, for those who lag, come back or ask for a hole.

The store works for each connection on one thing at a time, in turn, and only while its queue has room. Not here: all
that readers of any topic have (hub/topics/readers.py).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, TypeVar

from broker.hub.store import Reader, Run
from broker.hub.store.kept import Kept, first_place
from broker.hub.store.topic import RUN_BYTES, KeptTopic
from broker.hub.topics.channel import Channel, Feed, lost_frame
from broker.hub.topics.readers import Readers
from broker.protocol.topics.cursor import Cursor, Source
from broker.protocol.topics.positions import RingSince

__all__ = ["Backlog"]

T = TypeVar("T")

MAX_HOLES: Final = 8_192
"""Of one connection that wait for the store: one in each sequence of a topic. Further ones are asked for again."""


class _Hole(NamedTuple):
    channel: Channel
    source: Source
    last: int


@dataclass(slots=True)
class _Start:
    """Where a reader is to begin, in terms that only the store can turn into a place: the earliest counts."""

    mark: tuple[int, int] | None = None
    """After this mark, which is not before this place."""
    numbers: dict[tuple[str, str], int] = field(default_factory=dict)


@dataclass(slots=True)
class _Errands:
    """Of one connection."""

    turns: dict[Channel | _Hole, int] = field(default_factory=dict)
    """Topics to be read, and holes with their first number."""
    starts: dict[Channel, _Start] = field(default_factory=dict)
    seeking: Channel | None = None
    fed: Channel | None = None
    """The last that was read."""
    busy: bool = False
    refused: bool = False


class Backlog(Readers):
    """All readers of a hub."""

    def __init__(self, kept: Kept, *others: Any, **more: Any) -> None:
        super().__init__(*others, **more)
        self._kept = kept
        self._errands: dict[int, _Errands] = {}

    def begin(self, channel: Channel, peer: int, since: RingSince, after: int | None, mark: int | None) -> None:
        """A reader was placed in the ring by ``since``, or else at ``after``; it may have to begin before the ring.
        With a ``mark``, ``after`` is only the earliest that it can be."""
        ring = channel.ring
        if not ring.kept:
            return
        if since == "start" or (since is None and mark is None):
            ring.move(peer, after or 0, back=True)
        elif since is not None:
            for source, had in ring.had(since).items():
                if (first := max(had + 1, source.first)) <= source.removed:
                    ring.move(peer, 0, back=True)
                elif first < ring.oldest(source):
                    numbers, key = self._start(channel, peer).numbers, (source.author, source.epoch)
                    numbers[key] = min(first, numbers.get(key, first))
        elif mark is not None and after is not None and after < ring.first_index:
            start = self._start(channel, peer)
            start.mark = min((mark, after), start.mark or (mark, after))

    def _of(self, peer: int) -> _Errands:
        return self._errands.get(peer) or self._errands.setdefault(peer, _Errands())

    def _start(self, channel: Channel, peer: int) -> _Start:
        return self._of(peer).starts.setdefault(channel, _Start())

    # -- what readers do

    def feed(self, channel: Channel, peer: int) -> bool:
        if channel.kept is None or peer not in channel.leftover:
            return super().feed(channel, peer)
        channel.kept.expire(self._kept.now())
        errands = self._of(peer)
        unplaced = channel in errands.starts or channel is errands.seeking
        reads = unplaced or super().feed(channel, peer)
        if unplaced or channel.ring.past(peer):
            errands.turns.setdefault(channel, 0)
        self._go_on(peer)
        return reads

    def _repair(self, peer: int, topic: str, author: str, epoch: str, first: int, last: int) -> None:
        channel = self._fan_out.channels.get(topic)
        if channel and channel.kept and (source := channel.ring.authors.get(author, epoch)):
            channel.kept.expire(self._kept.now())
            if max(first, source.first) <= min(last, channel.ring.oldest(source) - 1):
                turns = self._of(peer).turns
                if len(turns) >= MAX_HOLES:
                    self._fan_out.limited("repairs")
                    return
                turns.setdefault(_Hole(channel, source, last), first)  # who asks again while it comes gets it once
                self._go_on(peer)
                return
        super()._repair(peer, topic, author, epoch, first, last)

    def _owes_repairs(self, peer: int) -> bool:
        turns = self._errands[peer].turns if peer in self._errands else ()
        return super()._owes_repairs(peer) or any(isinstance(turn, _Hole) for turn in turns)

    def drained(self, peer: int) -> None:
        super().drained(peer)
        if (errands := self._errands.get(peer)) is not None:
            errands.refused = False
            self._go_on(peer)

    def end(self, channel: Channel, peer: int) -> None:
        super().end(channel, peer)
        if (errands := self._errands.get(peer)) is not None:
            errands.starts.pop(channel, None)

    def gone(self, peer: int) -> None:
        self._errands.pop(peer, None)
        super().gone(peer)

    # -- errands

    def _go_on(self, peer: int) -> None:
        errands = self._errands[peer]
        while errands.turns and not (errands.busy or errands.refused or self._is_full(errands, peer)):
            turn = next(iter(errands.turns))
            channel = turn.channel if isinstance(turn, _Hole) else turn
            topic = self._topic(channel, peer)
            if topic and isinstance(turn, _Hole):
                self._find(errands, peer, topic, turn)
                return
            del errands.turns[turn]
            if topic and channel in errands.starts:
                self._seek(errands, peer, topic, channel)
            elif topic and (cursor := channel.ring.past(peer)) and channel.leftover[peer] is None:
                self._read(errands, peer, topic, channel, cursor)
        self._answer_sync(peer)

    def _topic(self, channel: Channel, peer: int) -> KeptTopic | None:
        """None if it has ended, or the peer has paused it: then it asks again when it goes on."""
        living = self._fan_out.channels.get(channel.topic) is channel
        return channel.kept if living and peer not in channel.paused else None

    def _is_full(self, errands: _Errands, peer: int) -> bool:
        fed = errands.fed
        return bool(fed and fed not in errands.starts and fed.leftover.get(peer) and self._topic(fed, peer))

    def _errand(self, errands: _Errands, peer: int, then: Callable[[T], None]) -> Callable[[T], None]:
        def done(answer: T) -> None:
            if self._errands.get(peer) is errands:
                then(answer)
                errands.busy = False
                self._go_on(peer)

        errands.busy = True
        return done

    def _seek(self, errands: _Errands, peer: int, topic: KeptTopic, channel: Channel) -> None:
        start, errands.seeking = errands.starts.pop(channel), channel
        name, end = topic.name, topic.stored

        def place(store: Reader) -> int:
            places = [end]
            if start.mark is not None:
                mark, low = start.mark
                places.append(first_place(store, name, low, end, lambda run: run.mark >= mark))
            for key, first in start.numbers.items():
                places += [run.place + max(0, first - run.first) for run in store.find(name, *key, first, 1)]
            return min(places)

        def found(index: int) -> None:
            errands.seeking = None
            if peer in channel.leftover and self._fan_out.channels.get(name) is channel:
                channel.ring.move(peer, index, back=True)
                self.feed(channel, peer)
            self.drained(peer)  # its other topics may have waited for this one

        self._kept.ask(place, self._errand(errands, peer, found))

    def _read(self, errands: _Errands, peer: int, topic: KeptTopic, channel: Channel, cursor: Cursor) -> None:
        index, end = cursor.index, channel.ring.first_index

        def found(runs: list[Run]) -> None:
            if not self._topic(channel, peer):
                return
            if channel.ring.past(peer) is cursor and cursor.index == index:
                following = runs[-1].end if runs else max(end, topic.first)
                if (feed := self._feed_from(channel, peer, topic, cursor, runs)).frames:
                    channel.leftover[peer], errands.fed = feed, channel
                channel.ring.move(peer, following)
                if following - max(index, topic.first) > sum(run.events for run in runs):
                    self.tell_heads(channel, peer)  # the engine has lost some: holes, which it asks for
            self.feed(channel, peer)

        self._kept.read(topic.name, index, self._errand(errands, peer, found))

    def _feed_from(self, channel: Channel, peer: int, topic: KeptTopic, cursor: Cursor, runs: list[Run]) -> Feed:
        """Of what was removed ahead of it more is named than it missed, in doubt: what a subscriber has, it keeps."""
        authors, now = channel.ring.authors, self._kept.now()
        frames: list[bytes] = []
        events = lost = 0
        if cursor.index < topic.first:
            for one in authors.all():
                first = max(one.first, cursor.skip.get(one, 0) + 1)
                if one.newest_index >= cursor.index and first <= one.removed:
                    frames.append(lost_frame(topic.name, one.author, one.epoch, first, one.removed, topic.why))
                    lost = min(lost + one.removed - first + 1, topic.first - cursor.index)
        for run in runs:
            source = authors.get(run.author, run.epoch)
            first = max(run.first, cursor.skip.get(source, 0) + 1) if source else run.first
            if first > run.last:
                continue
            if why := run.why(now):
                frames.append(lost_frame(topic.name, run.author, run.epoch, first, run.last, why))
                lost += run.last - first + 1
            else:
                some, too_large = _sendable(topic, run, first, run.last, self._kept.max_frame_bytes)
                frames += some
                events, lost = events + len(some) - too_large, lost + too_large
        self._count_lost(channel, peer, lost)
        return Feed(frames, events)

    def _find(self, errands: _Errands, peer: int, topic: KeptTopic, hole: _Hole) -> None:
        channel, source, _ = hole
        where, first = (topic.name, source.author, source.epoch), errands.turns[hole]
        begin, last = max(first, source.removed + 1), min(hole.last, channel.ring.oldest(source) - 1)

        def found(runs: list[Run]) -> None:
            until = min(last, runs[-1].last) if runs else last
            kept = self._kept
            frames, events = _span(topic, source, first, until, kept.checked(runs), kept.now(), kept.max_frame_bytes)
            if not self.tell(peer, [*self._begins(channel, source.author, source.epoch, first), *frames]):
                errands.refused = True
                return
            del errands.turns[hole]
            self._count_read(channel, events)
            self._count_lost(channel, peer, until - first + 1 - events)
            if until < hole.last:
                self._repair(peer, *where, until + 1, hole.last)

        self._kept.ask(lambda store: store.find(*where, begin, RUN_BYTES), self._errand(errands, peer, found))

    def _count_lost(self, channel: Channel, peer: int, count: int) -> None:
        channel.counters.lost += count
        self._dropped(peer, count)


def _sendable(topic: KeptTopic, run: Run, first: int, last: int, max_bytes: int) -> tuple[list[bytes], int]:
    """Return a range of a run's frames, with a ``topic.lost`` for each above ``max_bytes``, and the number of those."""
    frames = run.frames[first - run.first : last - run.first + 1]
    if max(map(len, frames), default=0) <= max_bytes:
        return frames, 0
    sendable = [
        frame if len(frame) <= max_bytes else lost_frame(topic.name, run.author, run.epoch, seq, seq, "frame_limit")
        for seq, frame in enumerate(frames, first)
    ]
    return sendable, sum(len(frame) > max_bytes for frame in frames)


def _span(
    topic: KeptTopic, source: Source, first: int, last: int, runs: list[Run], now: float, max_bytes: int
) -> tuple[list[bytes], int]:
    """Each number of a range as its event or named lost, in order; and how many are events."""
    frames: list[bytes] = []
    events = 0

    def lose(until: int, why: str) -> None:
        nonlocal first
        if first <= (until := min(until, last)):
            frames.append(lost_frame(topic.name, source.author, source.epoch, first, until, why))
            first = until + 1

    lose(source.removed, topic.why)
    for run in runs:
        lose(run.first - 1, "")
        if why := run.why(now):
            lose(run.last, why)
        elif first <= last:
            some, too_large = _sendable(topic, run, first, last, max_bytes)
            frames += some
            first, events = first + len(some), events + len(some) - too_large
    lose(last, "")
    return frames, events
