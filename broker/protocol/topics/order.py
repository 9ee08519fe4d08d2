"""Puts the events that reach a subscription by different paths into the hub's order across publishers.

The rule is one: an event is delivered only after its *predecessor*, the topic's event before it at the hub.

- In a swarm, the hub *marks* each event that follows one of another sequence with that predecessor.
- It names the predecessors of the events that it repairs (``topic.repaired``).
- On the stream, an event follows the one before. Where the stream resumes, the hub names that (``topic.follows``).
- What a publisher without a hub has sent into the swarm has no predecessor. It waits for the hub's copy, unless this
  spoke has no hub either.

An event that waits here counts as missing, and so does its predecessor. The usual repairs therefore end the wait.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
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

__all__ = ["MARK_TEXT", "Arrival", "HubOrder", "split_at_marks", "with_mark"]

MARK: Final = "follows"
"""The key in an event's meta under which the hub names the topic's previous event."""
MARK_TEXT: Final = b'"follows":'
PATIENT_REQUESTS: Final = 2
"""The number of a gap's requests that leave out the events which wait here. Later ones ask for the first of those too,
since a hub that has restarted may have given it another predecessor."""
MAX_REQUESTS: Final = 4
"""The number of unanswered requests, 15 s in all, after which events stop waiting for the hub's order."""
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


class Arrival(NamedTuple):
    """Consecutive events of a sequence from the number ``first`` on.

    Attributes:
        previous: Their predecessor, unless that is of the same sequence or unknown.
        is_ordered: Whether they come from the hub.
        only_waits: Whether they were not missing when they came, and so do not count as repaired.
    """

    key: Key
    first: int
    events: Sequence[Any]
    size: int
    previous: Origin | None
    is_ordered: bool = True
    only_waits: bool = False

    @property
    def last(self) -> int:
        return self.first + len(self.events) - 1

    @property
    def cost(self) -> int:
        return self.size + EVENT_OVERHEAD * len(self.events)

    def contains(self, other: Arrival) -> bool:
        """Return whether another arrival of the sequence brings no further event, and no other predecessor."""
        is_alike = (self.first, self.previous, self.is_ordered) == (other.first, other.previous, other.is_ordered)
        return is_alike and self.last >= other.last


class HubOrder:
    """Holds one subscription's events, up to ``max_bytes``, until they are next in the hub's order.

    Args:
        has_hub: Returns whether the spoke is connected to a hub.
    """

    def __init__(self, sequences: Sequences[Any], max_bytes: int, has_hub: Callable[[], bool]) -> None:
        self._sequences = sequences
        self._bytes_left = max_bytes
        self._has_hub = has_hub
        self._serials = count()
        self.held: dict[Key, list[tuple[int, int, Arrival]]] = {}
        """By sequence, a heap of the waiting events, each entry with its first number and its place in arrival."""
        self._turns: list[tuple[int, Key]] = []
        """A heap of the sequences whose waiting events may be next, by the arrival of their first."""
        self._has_turn: set[Key] = set()
        self._waiters: dict[Key, tuple[int, dict[Key, None]]] = {}
        """For each sequence that the others wait for, its next number at that time, and those sequences."""
        self._had_hub = True
        self.streams: dict[str, Origin | None] = {}
        """The topics whose next event on the stream may have to wait, each with its predecessor. None means that the
        stream has a hole, and is of no use until the hub has rewound it."""
        self._streamed: dict[str, dict[Key, int]] = {}
        """For those topics, the newest number of each sequence that the stream has brought since it began to wait."""
        self._lacked: dict[Key, int] = {}
        """For sequences with waiting events, the highest number of which the hub has said that it will send no copy."""
        self._rewinds: dict[str, Sequence[str]] = {}
        """By tag, the patterns of the unanswered requests that rewind the stream to the subscription's positions."""

    # The stream.

    def on_rewind_requested(self, tag: str, patterns: Sequence[str]) -> None:
        self._rewinds[tag] = patterns

    def on_reply(self, tag: str) -> None:
        """Record that the hub has answered a request. After a rewind, the stream is in order again."""
        patterns = self._rewinds.pop(tag, ())
        for topic in [topic for topic in self.streams if any(matches(pattern, topic) for pattern in patterns)]:
            self.on_stream_caught_up(topic)

    def on_disconnected(self) -> None:
        self._rewinds.clear()

    def on_stream_resumed(self, topic: str, previous: Origin) -> None:
        """Record that a topic's next event on the stream comes after ``previous``."""
        if self.streams.get(topic, previous) is not None:
            self.streams[topic] = previous
            self._streamed.pop(topic, None)

    def on_stream_waits(self, key: Key, seq: int) -> None:
        """Record that a topic's stream has brought an event which must wait, so that its next one must too."""
        self.streams[key[0]] = Origin(*key[1:], seq)
        self._streamed.setdefault(key[0], {})[key] = seq

    def on_stream_caught_up(self, topic: str) -> None:
        del self.streams[topic]
        self._streamed.pop(topic, None)

    def is_late(self, arrival: Arrival) -> bool:
        """Return whether the stream has brought later events of the same sequence. These cannot follow those."""
        return arrival.last <= self._streamed.get(arrival.key[0], {}).get(arrival.key, 0)

    def has(self, topic: str, origin: Origin) -> bool:
        """Return whether an event has been delivered, or reported as lost."""
        return self._sequences.next_seq((topic, origin.publisher, origin.epoch)) > origin.seq

    # Waiting events.

    def awaited_by(self, arrival: Arrival) -> Key | None:
        """Return the sequence for which some events must wait, or None if they are next."""
        key = arrival.key
        expected = self._sequences.next_seq(key)
        if arrival.last < expected:
            return None
        expects_copy = not arrival.is_ordered and self._has_hub() and expected > self._lacked.get(key, 0)
        if arrival.first > expected or expects_copy:
            return key
        previous = arrival.previous
        if previous is None or arrival.first < expected or self.has(key[0], previous):
            return None
        return key[0], previous.publisher, previous.epoch

    def hold(self, arrival: Arrival) -> None:
        """Keep events until `take_next` yields them, if there is room. Otherwise they are repaired like any others."""
        if arrival.cost > self._bytes_left:
            return
        held = self.held.setdefault(arrival.key, [])
        if not (held and held[0][2].contains(arrival)):  # as when the hub has answered a request for them
            self._bytes_left -= arrival.cost
            heappush(held, (arrival.first, next(self._serials), arrival))
            self._give_turns([arrival.key])

    def take_next(self) -> Iterator[Arrival]:
        """Remove and yield the waiting events as they become next. Deliver each before taking another.

        After a loss, several can be next. They most likely arrived in the hub's order.
        """
        if self._had_hub != self._has_hub():
            self._had_hub = not self._had_hub
            self._give_turns(self.held)
        next_seq = self._sequences.next_seq
        for key in [key for key, (seq, _) in self._waiters.items() if next_seq(key) != seq]:
            self._give_turns(self._waiters.pop(key)[1])
        while self._turns:
            _, key = heappop(self._turns)
            self._has_turn.remove(key)
            if key in self.held and (arrival := self._take_if_next(key)):
                yield arrival
                self._give_turns([key, *self._waiters.pop(key, (0, ()))[1]])
        if not self.held:
            self._waiters.clear()

    def _give_turns(self, keys: Iterable[Key]) -> None:
        for key in keys:
            if key in self.held and key not in self._has_turn:
                self._has_turn.add(key)
                heappush(self._turns, (self.held[key][0][1], key))

    def _wait_for(self, awaited: Key, key: Key) -> None:
        self._waiters.setdefault(awaited, (self._sequences.next_seq(awaited), {}))[1][key] = None

    def _take_if_next(self, key: Key) -> Arrival | None:
        """Take a sequence's next events, or else note for which sequences they wait. Copies may differ in that."""
        held = self.held[key]
        expected = self._sequences.next_seq(key)
        passed = []
        found = None
        while held and held[0][0] <= expected and not found:
            entry = heappop(held)
            if (awaited := self.awaited_by(entry[2])) is None:
                found = entry[2]
                self._bytes_left += found.cost
            else:
                passed.append(entry)
                self._wait_for(awaited, key)
        for entry in passed:
            heappush(held, entry)
        self._wait_for(key, key)
        self._drop_if_empty(key)
        return found

    def _drop_if_empty(self, key: Key) -> None:
        if not self.held[key]:
            del self.held[key]
            self._lacked.pop(key, None)

    def take_overdue(self) -> Iterator[Arrival]:
        """Remove and yield the first waiting events of each sequence for which the hub has failed to answer."""
        for key in [key for key in self.held if self._sequences.requests(key) > MAX_REQUESTS]:
            if key in self.held:
                self._lacked[key] = max(one.last for *_, one in self.held[key])  # the others await no copy either
                *_, arrival = heappop(self.held[key])
                self._bytes_left += arrival.cost
                self._drop_if_empty(key)
                self._give_turns([key])
                yield arrival._replace(is_ordered=False)

    # Repairs.

    def on_lost(self, lost: Repair) -> list[Repair]:
        """Record that the hub no longer has some events, and return the ranges of them that do not wait here."""
        if (key := lost[:3]) in self.held:
            self._lacked[key] = max(lost.last, self._lacked.get(key, 0))
            self._give_turns([key])
        return list(self._without_held(lost, lambda _arrival: True))

    def to_request(self, repair: Repair) -> Iterator[Repair]:
        """Split a request for missing events around those that only wait here, and not for the hub's copy."""
        after = 0 if self._sequences.requests(repair[:3]) <= PATIENT_REQUESTS else repair.first
        return self._without_held(repair, lambda one: one.first > after and (one.is_ordered or not self._has_hub()))

    def _without_held(self, events: Repair, counts: Callable[[Arrival], bool]) -> Iterator[Repair]:
        """Yield the parts of a range that are in no waiting run for which ``counts`` is true."""
        first = events.first
        for *_, held in sorted(self.held.get(events[:3], ())):
            if held.first <= events.last and counts(held):
                if first < held.first:
                    yield events._replace(first=first, last=held.first - 1)
                first = max(first, held.last + 1)
        if first <= events.last:
            yield events._replace(first=first)
