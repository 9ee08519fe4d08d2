"""Flow control for publishers in one topic's gossip swarm: how far they may run ahead of the hub and of the swarm's
members.

Rules:
1. A publisher may be one window ahead of the hub. When members are overrun the window halves, at most once in
   `OVERRUN_COOLDOWN`. It grows by about an eighth for each window that is acknowledged without an overrun. Repair
   requests do not affect it, since a swarm that is building its tree delivers some messages late at any rate.
2. A publisher may lead the slowest member by what nearly all members receive in `MAX_QUEUE_DELAY`: from `MIN_LEAD` to
   `MAX_WINDOW` events, or `REPORT_EVENTS` plus three windows if that is less. Members report their position every
   `REPORT_EVENTS` events, and one that has never reported is not waited for. This keeps queues short all along the
   path, which the hub cannot observe itself because it is usually the first to receive. An event's queueing delay is
   how much later than the hub a member reports it, less that member's shortest such delay. One late report proves
   nothing, as the member may have had to request a message that its tree missed; one in `LATE_REPORT_DIVISOR` does.
3. A member may block a publisher for its backpressure budget (``max_block``). The budget is spent while the publisher
   is blocked and the member is the slowest or would be next, so many members that stall together block it no longer
   than one. It is refilled as the member advances, fully by `BUDGET_REFILL_EVENTS` events. A member that has spent it
   is left behind until it is close to the hub's newest event again, and requests repairs for what it misses.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from operator import itemgetter
from typing import Final

from broker.protocol.gossip.progress import REPORT_EVENTS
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
    "Key",
    "Pacing",
]  # fmt: skip

INITIAL_WINDOW: Final = 512
"""A gossip publisher's initial send window: how many events it may send ahead of the hub's acknowledgement.

At 256 B each that is 35 messages of 4 KiB or 5 of 32 KiB, well within the 256 slots of a gossip topic.
"""
MIN_WINDOW: Final = 64
"""A gossip publisher's smallest send window, in unacknowledged events. With a round trip of 10 ms it still allows some
thousand a second."""
MAX_WINDOW: Final = 4_096
"""A gossip publisher's largest window: the most unacknowledged events that it keeps
(protocol/topics/publication.py)."""
OVERRUN_COOLDOWN: Final = 0.2
"""Seconds for which gossip publishers' send window stays fixed after a member's receive queue overflowed, so that one
wave of overflows counts once."""
GROWTH_FACTOR: Final = 1.12
"""The factor by which the hub adjusts a gossip publisher's flow control limits in one step.

The send window grows by it. The number of events by which the publisher may be ahead of the slowest member grows or
shrinks by it.
"""
MAX_QUEUE_DELAY: Final = 0.1
"""The most seconds that events should spend in a gossip swarm's queues.

It is less than iroh-gossip waits before it requests a message (gossip_ext/src/wire/tree.rs), which would otherwise
request what is merely queued.
"""
LATE_REPORT_DIVISOR: Final = 4
"""The threshold for slowing a gossip publisher down: one in this many of the swarm members' progress reports is late.

A report is late if it shows that events were queued for more than `MAX_QUEUE_DELAY`. With one in two, members requested
queued messages and received a quarter of all messages twice in some floods.
"""
MIN_LEAD: Final = 2 * REPORT_EVENTS
"""The initial limit on how many events a gossip publisher may be ahead of the slowest swarm member.

Late progress reports never reduce the limit below this. It spans two of a member's progress reports, so that the
publisher need not wait while one is in transit.
"""
MAX_ACK_TIMES: Final = 64
"""The most acknowledgement times that the hub remembers for one gossip publisher, to measure how late swarm members
receive its events.

A member behind all of them is measured against the oldest.
"""
BUDGET_REFILL_EVENTS: Final = 4_096
"""The number of events that a gossip swarm member must receive to fully refill its backpressure budget (the time for
which it may block a publisher).

A member that receives fewer within its budget is left behind.
"""
CHECK_INTERVAL: Final = 0.25
"""Seconds between the hub's checks of the slow gossip swarm members that are blocking a publisher."""
MAX_SEQUENCES: Final = 64
"""The most publishers of one gossip topic that the hub slows down for the sake of slow swarm members.

A restarted publisher counts as a new one. The hub keeps those on which members have reported most recently.
"""

Key = tuple[str, str]
"""A publisher's NodeId and epoch, which identify its numbered sequence of events on a topic."""


class _PacedMember:
    """The hub's record of how far one gossip swarm member has received one publisher's events.

    Attributes:
        spent: The seconds that it has used of the time for which it may block the publisher (``max_block``).
        path_delay: The shortest time seen between the hub receiving an event and this member reporting it.
    """

    __slots__ = ("left_behind", "max_block", "path_delay", "seq", "spent")

    def __init__(self, seq: int, max_block: float) -> None:
        self.seq = seq
        self.max_block = max_block
        self.spent = 0.0
        self.left_behind = False
        self.path_delay = math.inf


class _PacedSequence:
    """How far each gossip swarm member has received one publisher's events, and how far the publisher may run ahead of
    them.

    Attributes:
        slowest_seq: The position of the slowest member, which ``slowest_count`` members share.
        blocked_since: The time since which those members have blocked the publisher.
        max_lead: The number of events by which the publisher may lead them.
        ack_times: Pairs of sequence number and the time when the hub had it, from ``slowest_seq`` on.
        reports: The number of member reports since ``max_lead`` was last reconsidered.
        late_reports: How many of those showed a queueing delay above `MAX_QUEUE_DELAY`.
    """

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
        """Record the time at which the hub had the publisher's events up to the sequence number ``acked``."""
        self.newest = max(self.newest, acked)
        if not self.ack_times or acked > self.ack_times[-1][0]:
            self.ack_times.append((acked, now))

    def find_slowest(self) -> None:
        positions = [member.seq for member in self.members.values() if not member.left_behind]
        self.slowest_seq = min(positions, default=None)
        self.slowest_count = positions.count(self.slowest_seq) if self.slowest_seq is not None else 0

    def on_report(self, peer: Peer, seq: int, max_block: float, now: float) -> bool:
        """Record that a gossip swarm member has the publisher's events up to the sequence number ``seq``.

        Return whether the lowest sequence number among the members has thereby risen.
        """
        member = self.members.get(peer)
        if member is None:
            self.members[peer] = _PacedMember(seq, max_block)
            if self.slowest_seq is None or seq < self.slowest_seq:
                self.slowest_seq = seq
                self.slowest_count = 0
            self.slowest_count += seq == self.slowest_seq
            return False
        before = member.seq
        member.max_block = max_block
        if seq <= before:
            return False
        if self.blocked_since is not None and before == self.slowest_seq and not member.left_behind:
            member.spent += now - self.blocked_since
        member.spent = max(0.0, member.spent - max_block * (seq - before) / BUDGET_REFILL_EVENTS)
        member.seq = seq
        if member.left_behind:
            if seq < self.newest - REPORT_EVENTS:
                return False
            member.left_behind = False
            member.spent = 0.0
            self.find_slowest()
            return False
        self._adjust_lead(member, now)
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

    def _adjust_lead(self, member: _PacedMember, now: float) -> None:
        """Adjust how many events a gossip publisher may be ahead of the swarm's members, using one member's progress
        report.

        The limit shrinks if the reports show long queues, and otherwise grows if it is blocking the publisher. It
        changes after as many reports as there are members.
        """
        index = bisect_left(self.ack_times, member.seq, key=itemgetter(0))
        if index == len(self.ack_times):  # the hub does not have this event yet
            return
        delay = now - self.ack_times[index][1]
        member.path_delay = min(member.path_delay, delay)
        self.reports += 1
        self.late_reports += delay - member.path_delay > MAX_QUEUE_DELAY
        if self.reports < len(self.members):
            return
        if LATE_REPORT_DIVISOR * self.late_reports >= self.reports:
            self.max_lead = max(float(MIN_LEAD), self.max_lead / GROWTH_FACTOR)
        elif self.blocked_since is not None:
            self.max_lead = min(float(MAX_WINDOW), self.max_lead * GROWTH_FACTOR)
        self.reports = self.late_reports = 0

    def leave_behind(self, now: float) -> list[Peer]:
        """Stop holding the publisher back for the slow gossip swarm members that have spent their backpressure budget,
        and return them."""
        assert self.blocked_since is not None
        blocked_for = now - self.blocked_since
        behind = max(self.slowest_seq or 0, self.newest - REPORT_EVENTS)
        exhausted = [
            peer
            for peer, member in self.members.items()
            if not member.left_behind and member.seq <= behind and member.spent + blocked_for >= member.max_block
        ]
        for peer in exhausted:
            self.members[peer].left_behind = True
        if exhausted:
            self.blocked_since = now
            self.find_slowest()
        return exhausted


class Pacing:
    """Computes the send window of each publisher in one topic's gossip swarm, from the hub's and the members' progress.

    ``left_behind`` counts how often a member has spent its backpressure budget.
    """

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
        """The number of unacknowledged events that each gossip publisher may send, before slow swarm members limit it
        further."""
        return int(self._size)

    def on_overrun(self, now: float) -> None:
        """Halve the gossip publishers' send window because a swarm member's receive queue overflowed and
        lost messages."""
        self._overrun_at = now
        if now - self._shrunk_at >= OVERRUN_COOLDOWN:
            self._shrunk_at = now
            self._size = max(float(MIN_WINDOW), self._size / 2)
            self._acknowledged = 0

    def on_ack(self, events: int, now: float) -> None:
        """Grow the gossip publishers' send window now that the hub has received ``events`` more events."""
        if now - self._overrun_at < OVERRUN_COOLDOWN:
            return
        self._acknowledged += events
        while self._acknowledged >= self._size:
            self._acknowledged -= int(self._size)
            self._size = min(float(MAX_WINDOW), self._size * GROWTH_FACTOR)

    def window(self, key: Key, acked: int, now: float) -> int:
        """Return how many unacknowledged events a gossip publisher may send, counted from the sequence number
        ``acked``.

        The result is below the normal window (`size`) while slow swarm members hold the publisher back.
        """
        size = self.size
        sequence = self._sequences.get(key)
        if sequence is None:
            return size
        sequence.on_ack(acked, now)
        capacity = size if sequence.slowest_seq is None else max(0, sequence.slowest_seq + self.max_lead(key) - acked)
        if capacity >= size:
            sequence.blocked_since = None
            self._blocked.discard(key)
            return size
        if sequence.blocked_since is None:
            sequence.blocked_since = now
        if not self._blocked:
            self._due = now + CHECK_INTERVAL
        self._blocked.add(key)
        return capacity

    def max_lead(self, key: Key) -> int:
        """Return the number of events by which a publisher may be ahead of the slowest member of the gossip swarm."""
        sequence = self._sequences.get(key)
        return min(MIN_LEAD if sequence is None else int(sequence.max_lead), REPORT_EVENTS + 3 * self.size)

    # -- members

    def on_report(self, key: Key, peer: Peer, seq: int, max_block: float, now: float) -> bool:
        """Record that a gossip swarm member has a publisher's events up to the sequence number ``seq``.

        Return whether that lets a blocked publisher continue, in which case it should be sent its new `window`. ``seq``
        can exceed what the hub itself has if the hub was disconnected.
        """
        sequence = self._sequences.pop(key, None) or _PacedSequence()
        while len(self._sequences) >= MAX_SEQUENCES:
            del self._sequences[next(iter(self._sequences))]
        self._sequences[key] = sequence  # most recently reported last
        return sequence.on_report(peer, seq, max_block, now) and key in self._blocked

    def forget(self, key: Key) -> None:
        """Discard what the gossip swarm's members have reported about a publisher's events, because that publisher has
        reconnected.

        The publisher continued in the swarm without the hub, which did not record the members' reports meanwhile. They
        will not repeat those, and would be waited for in vain.
        """
        self._sequences.pop(key, None)

    def remove_member(self, peer: Peer) -> None:
        """Stop holding publishers back for a member that has left the gossip swarm. Publishers that it blocked continue
        at the next `check`."""
        for sequence in self._sequences.values():
            member = sequence.members.pop(peer, None)
            if member is not None and member.seq == sequence.slowest_seq and not member.left_behind:
                sequence.slowest_count -= 1
                if not sequence.slowest_count:
                    sequence.find_slowest()

    def next_due(self) -> float | None:
        """Return when `check` is due, or None while no member blocks a publisher."""
        return self._due if self._blocked else None

    def check(self, now: float) -> list[Key]:
        """Stop waiting for the gossip swarm members that have blocked a publisher for as long as they may.

        Call this at `next_due`. Return the (NodeId, epoch) of each blocked publisher, which should be sent its `window`
        again.
        """
        if not self._blocked or now < self._due:
            return []
        self._due = now + CHECK_INTERVAL
        for key in self._blocked:
            sequence = self._sequences.get(key)
            if sequence is not None and sequence.blocked_since is not None:
                self.left_behind += len(sequence.leave_behind(now))
        blocked = list(self._blocked)
        self._blocked = {key for key in blocked if key in self._sequences}
        return blocked
