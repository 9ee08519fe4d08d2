"""How far an author may be ahead in the swarm of one topic: of what the hub has, and of what its members have heard.

Rules:
1. Ahead of the hub by a window. It falls to half at most once in `CALM`, when members were overrun, and grows by an
   eighth for each window that was acknowledged in quiet. That members ask for repairs says nothing of the pace: a swarm
   that looks for its tree brings some messages late at any.
2. Ahead of the slowest member by what all but a few hear in `QUEUE` seconds, between `LEAST_AHEAD` and `MOST`; by
   `REPORT` and three windows where those are less. Members say each `REPORT` events how far they have heard a sequence.
   Who has never said so is not waited for. So queues stay short, wherever on the way they are; the hub alone knows
   nothing of them, since it is mostly the first to hear. How long an event was in them is how much later than the hub a
   member said to have heard it, less the least that this ever took with it, which is the way. One word of a member that
   is late says nothing of queues: it may have had to ask for a message that its tree did not bring. One in `FEW` does.
3. A member is waited for as long as its patience. Time counts while an author is held up and the member is the slowest,
   or would be next: many that hang together hold it up no longer than one. It is given back as it hears more, all of it
   for `QUANTUM` events. Who has spent it is waited for no more until it is in sight of the newest that the hub has
   again; what it misses it asks for.

Not here: who asks for repairs, who reports, and what a publisher does with its window.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from typing import Final

from broker.protocol.topics.patterns import Peer

__all__ = [
    "BUDGET_REFILL_EVENTS",
    "CHECK_INTERVAL",
    "INITIAL_WINDOW",
    "LATE_REPORT_DIVISOR",
    "MAX_ACK_TIMES",
    "MAX_QUEUE_DELAY",
    "MAX_SEQUENCES",
    "MAX_WINDOW",
    "MIN_LEAD",
    "MIN_WINDOW",
    "REPORT_EVENTS",
    "Key",
    "Pacing",
]  # fmt: skip

INITIAL_WINDOW: Final = 512
"""Events: at 256 B, 35 messages of 4 KiB or 5 of 32, well within the 256 slots of a gossip topic."""
MIN_WINDOW: Final = 64
"""A few messages: enough that a round trip of 10 ms still allows some thousand events a second."""
MAX_WINDOW: Final = 4_096
"""What an author keeps unacknowledged at most (protocol/topics/publication.py)."""
OVERRUN_COOLDOWN: Final = 0.2
"""Seconds after an overrun in which the window does not grow; all of one wave count as one."""
GROWTH_FACTOR: Final = 1.12
REPORT_EVENTS: Final = 512
"""Events between two words of a member: some 0.1 us of the hub's an event and member, where a stream costs it 1."""
MAX_QUEUE_DELAY: Final = 0.1
"""Seconds: less than iroh-gossip waits before it asks for a message (wire/tree.rs), or it would ask for
what is in a queue."""
LATE_REPORT_DIVISOR: Final = 4
"""With one in two, members heard a quarter of the messages twice in some floods: they asked for what was in queues."""
MIN_LEAD: Final = 2 * REPORT_EVENTS
"""Events: one report is always on its way, so nobody waits for one to be heard before the next is due."""
MAX_ACK_TIMES: Final = 64
"""Times at which the hub had so much of a sequence. Who is behind all of them counts as late as the oldest."""
BUDGET_REFILL_EVENTS: Final = 4_096
"""Events that give all patience back: who hears fewer than so many in its patience is left behind."""
CHECK_INTERVAL: Final = 0.25
"""Seconds between looks at who holds an author up."""
MAX_SEQUENCES: Final = 64
"""Of one topic, those that were reported last. Authors beyond them are not held up by members."""

Key = tuple[str, str]
"""Author and epoch."""


class _PacedMember:
    """What one member has heard of a sequence. ``way``: seconds, the least that it was later than the hub."""

    __slots__ = ("left_behind", "max_block", "path_delay", "seq", "spent")

    def __init__(self, seq: int, max_block: float) -> None:
        self.seq, self.max_block = seq, max_block
        self.spent = 0.0
        self.left_behind = False
        self.path_delay = math.inf


class _PacedSequence:
    """One author's, and who follows it. ``least`` is the slowest's number, which ``count`` members have in common;
    ``held_at``: since when they hold the author up; ``ahead``: how many events it may be ahead of them; ``marks``: when
    the hub had how much, from ``least`` on; ``words``: how often members came on since ``ahead`` was looked at, and
    ``late``: how often after more than `QUEUE`."""

    __slots__ = (
        "ack_times",
        "blocked_since",
        "late_reports",
        "max_lead",
        "members",
        "newest",
        "reports",
        "slowest_count",
        "slowest_seq",
    )

    def __init__(self) -> None:
        self.members: dict[Peer, _PacedMember] = {}
        self.slowest_seq: int | None = None
        self.slowest_count = 0
        self.newest = 0
        self.blocked_since: float | None = None
        self.max_lead = float(MIN_LEAD)
        self.ack_times: deque[tuple[int, float]] = deque(maxlen=MAX_ACK_TIMES)
        self.reports = self.late_reports = 0

    def on_ack(self, acked: int, now: float) -> None:
        """The hub has so much of it."""
        self.newest = max(self.newest, acked)
        if not self.ack_times or acked > self.ack_times[-1][0]:
            self.ack_times.append((acked, now))

    def find_slowest(self) -> None:
        followed = [one.seq for one in self.members.values() if not one.left_behind]
        self.slowest_seq = min(followed, default=None)
        self.slowest_count = followed.count(self.slowest_seq) if self.slowest_seq is not None else 0

    def on_report(self, peer: Peer, seq: int, max_block: float, now: float) -> bool:
        """Whether the slowest is another one now."""
        one = self.members.get(peer)
        if one is None:
            self.members[peer] = _PacedMember(seq, max_block)
            self.find_slowest()
            return False
        before, one.max_block = one.seq, max_block
        if seq <= before:
            return False
        if self.blocked_since is not None and before == self.slowest_seq and not one.left_behind:
            one.spent += now - self.blocked_since
        one.spent = max(0.0, one.spent - max_block * (seq - before) / BUDGET_REFILL_EVENTS)
        one.seq = seq
        if one.left_behind:
            if seq < self.newest - REPORT_EVENTS:
                return False
            one.left_behind, one.spent = False, 0.0
            self.find_slowest()
            return False
        self._adjust_lead(one, now)
        return before == self.slowest_seq and self._on_slowest_advanced(now)

    def _on_slowest_advanced(self, now: float) -> bool:
        self.slowest_count -= 1
        if self.slowest_count:
            return False
        self.find_slowest()
        while self.slowest_seq is not None and self.ack_times and self.ack_times[0][0] < self.slowest_seq:
            self.ack_times.popleft()
        if self.blocked_since is not None:
            self.blocked_since = now
        return True

    def _adjust_lead(self, one: _PacedMember, now: float) -> None:
        """A member has come on. When as many have as there are members, their words together say what is next."""
        at = bisect_left(self.ack_times, one.seq, key=_acked)
        if at == len(self.ack_times):  # the hub has not heard it
            return
        took = now - self.ack_times[at][1]
        one.path_delay = min(one.path_delay, took)
        self.reports += 1
        self.late_reports += took - one.path_delay > MAX_QUEUE_DELAY
        if self.reports < len(self.members):
            return
        if LATE_REPORT_DIVISOR * self.late_reports >= self.reports:
            self.max_lead = max(float(MIN_LEAD), self.max_lead / GROWTH_FACTOR)
        elif self.blocked_since is not None:
            self.max_lead = min(float(MAX_WINDOW), self.max_lead * GROWTH_FACTOR)
        self.reports = self.late_reports = 0

    def leave_behind(self, now: float) -> list[Peer]:
        """Those who are behind and whose patience is spent, from now on not waited for."""
        assert self.blocked_since is not None
        held = now - self.blocked_since
        behind = max(self.slowest_seq or 0, self.newest - REPORT_EVENTS)
        gone = [
            peer
            for peer, one in self.members.items()
            if not one.left_behind and one.seq <= behind and one.spent + held >= one.max_block
        ]
        for peer in gone:
            self.members[peer].left_behind = True
        if gone:
            self.blocked_since = now
            self.find_slowest()
        return gone


class Pacing:
    """See the module. ``left_behind`` only grows: so often was a member's patience spent."""

    def __init__(self) -> None:
        self._size = float(INITIAL_WINDOW)
        self._acknowledged = 0
        self._overrun_at = self._shrunk_at = float("-inf")
        self._sequences: dict[Key, _PacedSequence] = {}
        self._blocked: set[Key] = set()
        self._due = 0.0
        self.left_behind = 0

    @property
    def size(self) -> int:
        """The window in events, members left out of account."""
        return int(self._size)

    def on_overrun(self, now: float) -> None:
        """A member was: its queue was full, and what came is gone there."""
        self._overrun_at = now
        if now - self._shrunk_at >= OVERRUN_COOLDOWN:
            self._shrunk_at = now
            self._size = max(float(MIN_WINDOW), self._size / 2)
            self._acknowledged = 0

    def on_ack(self, events: int, now: float) -> None:
        """So many events more are with the hub."""
        if now - self._overrun_at < OVERRUN_COOLDOWN:
            return
        self._acknowledged += events
        while self._acknowledged >= self._size:
            self._acknowledged -= int(self._size)
            self._size = min(float(MAX_WINDOW), self._size * GROWTH_FACTOR)

    def window(self, key: Key, acked: int, now: float) -> int:
        """How many events after ``acked`` an author may have sent. With less than `size` it waits for members."""
        size, one = self.size, self._sequences.get(key)
        if one is None:
            return size
        one.on_ack(acked, now)
        room = size if one.slowest_seq is None else max(0, one.slowest_seq + self.max_lead(key) - acked)
        if room >= size:
            one.blocked_since = None
            self._blocked.discard(key)
            return size
        if one.blocked_since is None:
            one.blocked_since = now
        if not self._blocked:
            self._due = now + CHECK_INTERVAL
        self._blocked.add(key)
        return room

    def max_lead(self, key: Key) -> int:
        """By how many events an author may be ahead of its slowest member."""
        one = self._sequences.get(key)
        return min(MIN_LEAD if one is None else int(one.max_lead), REPORT_EVENTS + 3 * self.size)

    # -- members

    def on_report(self, key: Key, peer: Peer, seq: int, max_block: float, now: float) -> bool:
        """A member says how far it has heard a sequence: beyond what the hub has of it, if the hub was away. True: its
        author waits, and may go on (`window`)."""
        one = self._sequences.pop(key, None) or _PacedSequence()
        while len(self._sequences) >= MAX_SEQUENCES:
            del self._sequences[next(iter(self._sequences))]
        self._sequences[key] = one  # in the order of the last word
        return one.on_report(peer, seq, max_block, now) and key in self._blocked

    def member_positions(self, key: Key) -> dict[Peer, int]:
        """How far those have heard it that are waited for."""
        one = self._sequences.get(key)
        return (
            {} if one is None else {peer: member.seq for peer, member in one.members.items() if not member.left_behind}
        )

    def forget(self, key: Key) -> None:
        """Its author comes back. It went on in the swarm without the hub, which took no member's word on that: they
        have said all that they had to say, and would be waited for in vain."""
        self._sequences.pop(key, None)

    def remove_member(self, peer: Peer) -> None:
        """It is no member any more. Whom it held up may go on at the next `look`."""
        for one in self._sequences.values():
            if one.members.pop(peer, None) is not None:
                one.find_slowest()

    def next_due(self) -> float | None:
        return self._due if self._blocked else None

    def check(self, now: float) -> list[Key]:
        """At `next_due`: leaves behind whose patience is spent. Returns the sequences whose authors wait: each is to
        be told its `window` again."""
        if not self._blocked or now < self._due:
            return []
        self._due = now + CHECK_INTERVAL
        for key in self._blocked:
            one = self._sequences.get(key)
            if one is not None and one.blocked_since is not None:
                self.left_behind += len(one.leave_behind(now))
        found = list(self._blocked)
        self._blocked = {key for key in found if key in self._sequences}
        return found


def _acked(mark: tuple[int, float]) -> int:
    return mark[0]
