"""The queue of events that the hub forwards into a gossip swarm, and the timers for
announcing each publisher's newest sequence number (its *head*).

Events wait in the queue while the swarm is full. The topic's acknowledgements are then withheld, which slows the
publishers down. If the queue overflows, its oldest events are discarded: members see a gap and request a repair from
the hub, whose ring has them. Both classes are used by feed.py.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from broker import _gossip_ext as ext
from broker.protocol.topics.sequence_table import MAX_CURRENT_SEQUENCES

__all__ = ["ForwardQueue", "HeadTimers"]

MAX_RUN_EVENTS: Final = 256
"""The most events of one publisher that the hub forwards into a gossip swarm in one call to the Rust extension."""
MAX_RUN_BYTES: Final = 65_536
"""The most bytes that the hub forwards into a gossip swarm in one call to the Rust extension, so that any queue that is
not full accepts them."""
MAX_WAITING_EVENTS: Final = 8_192
"""The most events that wait at the hub to be forwarded into one gossip swarm: the full send windows of two
publishers."""
MAX_WAITING_BYTES: Final = 8 * 1024 * 1024
"""The most bytes that wait at the hub to be forwarded into one gossip swarm: `MAX_WAITING_EVENTS` events of 1 KB."""

HEAD_DELAYS: Final = (1.0, 2.0, 4.0, 8.0, 10.0, 10.0, 10.0, 10.0)
"""Seconds between the hub's repeated announcements of a publisher's newest sequence number after its last event."""

Key = tuple[str, str]


class _Run:
    """Consecutive events of one publisher and epoch, starting at the sequence number ``first``."""

    __slots__ = ("first", "frames", "key", "size")

    def __init__(self, key: Key, first: int) -> None:
        self.key = key
        self.first = first
        self.size = 0
        self.frames: list[bytes] = []


class ForwardQueue:
    """A bounded queue of the events that the hub forwards into one topic's gossip swarm.

    ``size`` is their total size in bytes, and ``left_out`` counts those discarded.
    """

    def __init__(self) -> None:
        self._runs: deque[_Run] = deque()
        self._waiting = self.size = 0
        self.left_out = 0

    def __len__(self) -> int:
        return self._waiting

    def clear(self) -> None:
        """Discard all events that wait to be forwarded into the gossip swarm."""
        self._runs.clear()
        self._waiting = self.size = 0

    def add(self, key: Key, first: int, frames: list[bytes]) -> None:
        """Queue consecutive events, and discard the oldest ones if the queue overflows."""
        run = self._runs[-1] if self._runs else None
        if run is not None and (run.key != key or run.first + len(run.frames) != first):
            run = None
        for seq, frame in enumerate(frames, first):
            if run is None or len(run.frames) >= MAX_RUN_EVENTS or run.size + len(frame) > MAX_RUN_BYTES:
                self._runs.append(run := _Run(key, seq))
            run.frames.append(frame)
            run.size += len(frame)
        self._waiting += len(frames)
        self.size += sum(map(len, frames))
        while self._waiting > MAX_WAITING_EVENTS or self.size > MAX_WAITING_BYTES:
            self.left_out += self._pop_oldest()

    def _pop_oldest(self) -> int:
        """Remove the oldest group of consecutive events from the queue, and return how many events it had."""
        run = self._runs.popleft()
        self._waiting -= len(run.frames)
        self.size -= run.size
        return len(run.frames)

    def flush(
        self,
        swarm: ext.Swarm,
        others: Iterable[ext.Swarm] = (),
        on_sent: Callable[[Key, int, int], bool] = lambda _key, _last, _size: True,
    ) -> bool:
        """Send queued events into the gossip swarm, and return whether the queue is now empty.

        Args:
            others: Older generations of the swarm, which get the events too if they have capacity.
            on_sent: Called with the sequence, last number and size of each run; returns whether to send another.
        """
        while self._runs:
            run = self._runs[0]
            publisher, epoch = run.key
            if not swarm.publish(epoch, run.first, run.frames, author=publisher):
                return False
            for other in others:
                other.publish(epoch, run.first, run.frames, author=publisher)
            self._pop_oldest()
            if not on_sent(run.key, run.first + len(run.frames) - 1, run.size):
                break
        return not self._runs


class HeadTimers:
    """Schedules the hub's repeated announcements of each publisher's newest sequence number in a gossip swarm."""

    def __init__(self, max_sequences: int = MAX_CURRENT_SEQUENCES) -> None:
        self._max_sequences = max_sequences
        self._known: dict[Key, _Head] = {}

    def on_event(self, key: Key, seq: int, now: float) -> list[tuple[Key, int]]:
        """Schedule the announcements of a publisher's newest sequence number, which is now ``seq``.

        Returns:
            The (publisher, epoch) and sequence number of any timer that was evicted to make room. The caller must
            announce that number now.
        """
        evicted: list[tuple[Key, int]] = []
        head = self._known.get(key)
        if head is None:
            if len(self._known) >= self._max_sequences:
                oldest = next(iter(self._known))
                evicted.append((oldest, self._known.pop(oldest).seq))
            head = self._known[key] = _Head()
        head.seq = seq
        head.sent = 0
        head.due = min(head.due, now + HEAD_DELAYS[0])  # a member that receives nothing must not wait for a pause
        return evicted

    def pop_due(self, now: float) -> list[tuple[Key, int]]:
        """Return each (publisher, epoch) whose newest sequence number is due to be announced, with that number, and
        schedule the next announcements."""
        due: list[tuple[Key, int]] = []
        for key, head in list(self._known.items()):
            if head.due > now:
                continue
            due.append((key, head.seq))
            head.sent += 1
            if head.sent < len(HEAD_DELAYS):
                head.due = now + HEAD_DELAYS[head.sent]
            else:
                del self._known[key]
        return due

    def next_due(self) -> float | None:
        return min((head.due for head in self._known.values()), default=None)


class _Head:
    __slots__ = ("due", "sent", "seq")

    def __init__(self) -> None:
        self.seq = self.sent = 0
        self.due = math.inf
