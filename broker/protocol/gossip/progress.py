"""Tracks, at the hub, how much of a gossip swarm's traffic each member has received.

The hub groups the swarm's events into checkpoints, and each member reports the newest sequence number that it has
received from the swarm for each publisher. This yields:

1. The window. The hub sends at most `WINDOW_BYTES` into the swarm ahead of its slowest member, and publishers wait
   meanwhile. A member that has kept them waiting for its ``max_block`` gets its stream.
2. Late members, measured from the time when half of the members had confirmed a checkpoint. One whose progress so far
   predicts that the hub's spare uplink would serve it sooner gets its stream. Any other gets a remedy only once it is
   *overdue*. If most members lack a checkpoint, they get their streams only when it has stopped spreading for as long
   as those would need.
3. Whether gossip helps. It does not if half of the members are later than streams would be, unless the hub's own
   neighbours are late too, which shows that the hub's uplink is the limit. Nor does it if half of the members fetch
   most bytes from the hub as repairs. One member among several cannot decide either case.

The thresholds are in policy.py.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, Literal, NamedTuple

from broker.protocol.gossip.policy import (
    HOP_TIME,
    LATE_DELAY,
    MARGIN,
    MAX_LAG,
    MAX_PAUSE,
    MAX_SILENCE,
    MAX_STALL,
    MIN_RATE,
    PATIENCE_SHARE,
    SWITCH_TIME,
    TRAIL_FACTOR,
)
from broker.protocol.gossip.topology import CHILDREN

__all__ = [
    "BURST_BYTES",
    "CHECKPOINT_BYTES",
    "REPORT_BYTES",
    "REPORT_DELAY",
    "REPORT_EVENTS",
    "WINDOW_BYTES",
    "Lagging",
    "SwarmProgress",
    "report_due",
]

Key = tuple[str, str]
"""A publisher's NodeId and epoch, which identify its numbered sequence of events on a topic."""

WINDOW_BYTES: Final = 2 * 1024 * 1024
"""The most bytes that the hub sends into a gossip swarm ahead of its slowest member.

It equals what a member can queue for one neighbour (gossip_ext/src/gossip/link.rs).
"""
REPORT_BYTES: Final = WINDOW_BYTES // 4
"""The bytes that a gossip swarm member may receive since its last progress report before it reports to the hub
immediately."""
REPORT_EVENTS: Final = 512
"""The number of events that a gossip swarm member receives between its progress reports to the hub.

They cost the hub about 0.1 us for each event and member, where a stream costs 1 us.
"""
REPORT_DELAY: Final = 0.25
"""Seconds after which a gossip swarm member reports its progress to the hub during a burst, and between the hub's
checks of that progress."""
QUIET_REPORT_DELAY: Final = 1.0
"""Seconds after which a gossip swarm member reports its progress to the hub if it has received less than
`BURST_BYTES`."""
BURST_BYTES: Final = 16_384
"""The bytes of unreported gossip traffic that count as a burst, in which a swarm member reports its progress sooner."""
CHECKPOINT_BYTES: Final = 65_536
"""The size of the groups of gossip events (checkpoints) by which the hub tracks each swarm member's progress."""
MAX_CHECKPOINTS: Final = 4_096
"""The most groups of events (checkpoints) that the hub tracks for one gossip swarm until all members have confirmed
them.

Beyond that, the newest checkpoint keeps growing.
"""
MAX_SEQUENCES: Final = 1_024
"""The most publishers for which the hub remembers what one gossip swarm member has reported as received.

A report is kept until the hub has matched it with the events that entered the swarm. Evicting one makes the member look
late.
"""
LEADERS: Final = 2
"""The number of fastest gossip swarm members that the hub assumes to be its direct neighbours.

If even they receive events late, the hub's own bandwidth is the limit, and not gossip.
"""


def report_due(since: float, unreported_bytes: int) -> float:
    """Return the time at which a gossip swarm member should report to the hub the bytes that it has been receiving
    since the time ``since``."""
    return since + (REPORT_DELAY if unreported_bytes >= BURST_BYTES else QUIET_REPORT_DELAY)


class Lagging(NamedTuple):
    """A member that is late, because it is ``slow`` or else receives nothing.

    The remedy is its "stream", another "place" for it or for its parent, or to "wait".
    """

    peer: int
    slow: bool
    remedy: Literal["stream", "place", "wait"] = "stream"


@dataclass(slots=True)
class _Checkpoint:
    """A group of gossip events whose receipt the hub tracks as one unit. They entered the swarm at about the time
    ``at``, after ``offset`` bytes of earlier events.

    ``first_at``, ``leaders_at`` and ``half_at`` are when one member, `LEADERS` members and half of the members had
    confirmed them, and ``spread_at`` is the time of the last confirmation.
    """

    at: float
    offset: int
    size: int = 0
    newest: dict[Key, int] = field(default_factory=dict)
    waiting: int = 0
    confirmed: int = 0
    spread_at: float = -math.inf
    first_at: float | None = None
    leaders_at: float | None = None
    half_at: float | None = None

    def update_times(self, now: float) -> None:
        """Record the time at which enough gossip swarm members have first confirmed this group of events.

        There are two thresholds: the first `LEADERS` members (``leaders_at``), and half of the swarm (``half_at``).
        """
        if self.first_at is None and self.confirmed:
            self.first_at = now
        if self.leaders_at is None and (self.confirmed >= LEADERS or not self.waiting):
            self.leaders_at = now
        if self.half_at is None and self.confirmed >= self.waiting:
            self.half_at = now


@dataclass(slots=True)
class _MemberProgress:
    """The hub's record of which events one gossip swarm member has confirmed as received.

    Attributes:
        next: The serial number of the first group of events (checkpoint) that it has not confirmed.
        moved_at: The time at which it last confirmed a group.
        repaired: The bytes that it has asked the hub to resend since the swarm was last idle.
        overdue_at: The time at which it was last found to be overdue.
    """

    node_id: str
    next: int
    moved_at: float
    positions: dict[Key, int] = field(default_factory=dict)
    repaired: int = 0
    overdue_at: float = -math.inf


class SwarmProgress:
    """Tracks which events the members of one gossip swarm have confirmed to the hub, to detect lagging members and a
    slow swarm.

    ``uplink`` is the hub's bandwidth in bytes a second.
    """

    def __init__(self, uplink: float) -> None:
        self.uplink = uplink
        self._members: dict[int, _MemberProgress] = {}
        self._early: dict[int, dict[Key, int]] = {}
        """The progress reports of gossip swarm members that arrived before the hub began to track those members.

        They are kept because members never repeat a report.
        """
        self._closed: deque[_Checkpoint] = deque()
        """The checkpoints that take no more events and that some member has yet to confirm, oldest first."""
        self._first = 0
        """The serial number of the oldest group of gossip events (checkpoint) that some swarm member has yet to
        confirm."""
        self._open: _Checkpoint | None = None
        """The checkpoint to which new events are added."""
        self._bytes = 0
        """The bytes of all events that have entered the swarm."""
        self._busy_offset = 0
        self._busy_since = 0.0
        """The time at which the current burst of gossip events began.

        ``_busy_offset`` is the total number of bytes that had entered the swarm by then.
        """
        self._streams_until = -math.inf
        """The time until which the topic's streams keep the hub's uplink busy."""
        self._due = 0.0
        self._awake_at = -math.inf

    # -- queries

    @property
    def idle(self) -> bool:
        """Whether every member has confirmed every event that entered the gossip swarm."""
        return self._open is None and not self._closed

    @property
    def capacity(self) -> int:
        """The bytes that the hub may still send ahead of the swarm's slowest member; negative if it has overshot."""
        oldest = self._closed[0] if self._closed else self._open
        return WINDOW_BYTES if oldest is None else WINDOW_BYTES - (self._bytes - oldest.offset)

    @property
    def unsent(self) -> int:
        """The bytes of gossip events that even the fastest swarm members have not confirmed, and that may still be
        crossing the hub's uplink."""
        oldest = next((checkpoint for checkpoint in self._closed if checkpoint.leaders_at is None), self._open)
        return 0 if oldest is None else self._bytes - oldest.offset

    @property
    def mostly_repairs(self) -> bool:
        """Whether most gossip swarm members got most of the current burst by asking the hub to resend it, rather than
        by gossip."""
        carried = self._bytes - self._busy_offset
        return 2 * sum(2 * member.repaired > carried for member in self._members.values()) > len(self._members)

    @property
    def entered(self) -> int:
        """The bytes of all events that have entered the swarm."""
        return self._bytes

    def received(self, peer: int) -> int | None:
        """Return the bytes of the swarm's events that a member has confirmed, or None if it is not followed."""
        if (member := self._members.get(peer)) is None:
            return None
        index = member.next - self._first
        lacking = self._closed[index] if index < len(self._closed) else self._open
        return self._bytes if lacking is None else lacking.offset

    def held_up_at(self, now: float, *, is_narrow: bool) -> int | None:
        """Return where the events begin that most members lack, if more sources would bring them clearly sooner.

        Args:
            is_narrow: Whether the hub feeds so few members, all fast, that their silence indicates a failure.
        """
        late = self._first_lacked_by_most()
        if late is None:
            return None
        if late.first_at is None:
            # The check before this one may yet replace a slow parent, which costs the hub no copy.
            is_overdue = now > report_due(max(late.at, self._awake_at), late.size) + LATE_DELAY + REPORT_DELAY
            return late.offset if is_narrow and is_overdue else None
        remaining = (self._bytes - late.offset) / self._rate(late, now)
        is_overdue = now > max(late.first_at, self._awake_at) + LATE_DELAY
        return late.offset if is_overdue and remaining > LATE_DELAY else None

    def next_due(self) -> float | None:
        """Return when `check` should next look for lagging gossip swarm members, or None if all events are
        confirmed."""
        return None if self.idle else self._due

    # -- members

    def follow(self, peer: int, node_id: str, now: float, *, lacks_burst: bool = False) -> None:
        """Start tracking a gossip swarm member, which must confirm all events that enter the swarm from now on.

        With ``lacks_burst`` it must also confirm those that are under way, because its stream will not bring them.
        """
        if peer in self._members:
            return
        self._close()
        first = self._first if lacks_burst else self._first + len(self._closed)
        for checkpoint in islice(self._closed, first - self._first, None):
            checkpoint.waiting += 1
        self._members[peer] = _MemberProgress(node_id, first, now, self._early.pop(peer, {}))

    def unfollow(self, peer: int, now: float) -> None:
        """Stop tracking a gossip swarm member, and no longer wait for it to confirm events."""
        self._early.pop(peer, None)
        if (member := self._members.pop(peer, None)) is None:
            return
        for index in range(member.next - self._first, len(self._closed)):
            self._closed[index].waiting -= 1
            self._closed[index].update_times(now)
        if not self._members:
            self._open = None
        self._forget_confirmed()

    def on_report(self, peer: int, key: Key, seq: int, now: float) -> None:
        """Record the newest sequence number that a member has received from one publisher by gossip, even if the hub
        does not `follow` it yet."""
        member = self._members.get(peer)
        positions = self._early.setdefault(peer, {}) if member is None else member.positions
        positions.pop(key, None)
        if len(positions) >= MAX_SEQUENCES:
            del positions[next(iter(positions))]
        positions[key] = seq
        if member is not None:
            self._advance(member, now)
            self._forget_confirmed()

    def on_repair(self, peer: int, size: int) -> None:
        """Record that the hub has resent ``size`` bytes of missed events to a gossip swarm member."""
        if (member := self._members.get(peer)) is not None:
            member.repaired += size

    # -- events

    def add(self, key: Key, seq: int, size: int, now: float) -> None:
        """Record that a publisher's events up to ``seq``, of ``size`` bytes in total, have entered the gossip swarm."""
        if not self._members:
            return
        if self.idle:  # a burst begins
            self._due = now + REPORT_DELAY
            self._busy_offset = self._bytes
            self._busy_since = now
        if self._open is None:
            self._open = _Checkpoint(now, self._bytes)
        self._open.newest[key] = seq
        self._open.size += size
        self._bytes += size
        if self._open.size >= CHECKPOINT_BYTES:
            self._close()

    def on_streamed(self, size: int, now: float) -> None:
        """Record that the hub has begun to send ``size`` bytes of the topic to subscribers outside the swarm."""
        self._streams_until = max(self._streams_until, now) + size / self.uplink

    # -- time

    def check(
        self,
        now: float,
        has_room: bool,
        queued: int = 0,
        shares_line: Callable[[int], bool] = lambda _peer: False,
        max_block: Callable[[int], float] = lambda _peer: math.inf,
    ) -> list[Lagging]:
        """Return the members that are late. The caller must `unfollow` those that it moves to their streams.

        Args:
            has_room: Whether the hub's uplink is mostly idle.
            queued: The bytes that have yet to enter the swarm.
            shares_line: Whether a stream would slow a member further. It may then trail until the window is used up.
            max_block: The seconds for which a member may keep the window closed.
        """
        if self.idle or now < self._due:
            return []
        if now > self._due + LATE_DELAY:  # the hub itself has paused, and reports may be waiting
            self._awake_at = now
        self._due = now + REPORT_DELAY
        self._close()
        for member in self._members.values():
            self._advance(member, now)
        self._forget_confirmed()
        found = []
        late = []
        for peer, member in self._members.items():
            if (index := member.next - self._first) >= len(self._closed):
                continue
            checkpoint = self._closed[index]
            missing = self._bytes - checkpoint.offset + queued
            if self.capacity <= 0 and self._has_blocked_for(member, checkpoint, max_block(peer), now):
                found.append(Lagging(peer, slow=member.moved_at > checkpoint.at))
            elif checkpoint.half_at is None or (self.capacity > 0 and shares_line(peer)):
                found += [Lagging(peer, slow=False)] * self._has_stalled(member, checkpoint, now)
            elif now > self._late_at(checkpoint, checkpoint.half_at):
                late.append((missing / self._rate(checkpoint, now), missing, peer, checkpoint, checkpoint.half_at))
        for remaining, missing, peer, checkpoint, half_at in sorted(late, key=lambda one: -one[0]):
            member = self._members[peer]
            done_at = max(self._streams_until, now) + missing / self.uplink
            usual = (half_at - checkpoint.at) * (TRAIL_FACTOR if self.capacity > 0 else 1)
            lagging = Lagging(peer, member.moved_at > half_at, "wait")
            if has_room and done_at + SWITCH_TIME < now + remaining:
                self._streams_until = done_at
                lagging = lagging._replace(remedy="stream")
            elif now > max(half_at + usual, max(half_at, member.overdue_at, self._awake_at) + MAX_LAG):
                member.overdue_at = now
                lagging = lagging._replace(remedy="place")
            found.append(lagging)
        return found

    def failing_rate(self, now: float) -> float | None:
        """Return gossip's throughput in bytes a second if streams would be clearly faster, else None."""
        late = self._first_lacked_by_most()
        if late is None or self._bytes - late.offset < CHECKPOINT_BYTES:
            return None
        rate = self._rate(late, now)
        members = len(self._members)
        if self.mostly_repairs:
            return rate
        # If even the hub's neighbours are late, its uplink is slower than estimated. Streams may fill it too.
        leaders_at = late.leaders_at or late.at + (late.offset + late.size - self._busy_offset) / MIN_RATE
        expected = self._busy_since + MARGIN * (late.offset + late.size - self._busy_offset) * members / self.uplink
        expected = max(expected, late.at + MARGIN * (leaders_at - late.at), self._awake_at, self._streams_until)
        expected += min(PATIENCE_SHARE * (self._bytes - late.offset) * members / self.uplink, MAX_STALL)
        return rate if now > expected + 2 * HOP_TIME * math.log(1 + members / CHILDREN, CHILDREN) else None

    # -- internals

    def _first_lacked_by_most(self) -> _Checkpoint | None:
        return next((checkpoint for checkpoint in self._closed if checkpoint.half_at is None), None)

    def _rate(self, checkpoint: _Checkpoint, now: float) -> float:
        """Return the bytes a second that a member has had in this burst, if it is about to confirm a checkpoint."""
        return (checkpoint.offset + checkpoint.size - self._busy_offset) / max(now - self._busy_since, REPORT_DELAY)

    def _late_at(self, checkpoint: _Checkpoint, half_at: float) -> float:
        due = report_due(max(half_at, self._awake_at), checkpoint.size)
        return due + max(LATE_DELAY, (half_at - checkpoint.at) / 2)

    def _has_blocked_for(self, member: _MemberProgress, checkpoint: _Checkpoint, seconds: float, now: float) -> bool:
        """Return whether a member would, by the next check, have been behind the swarm for over ``seconds``.

        What most members lack is late for another reason, and moving them all to streams would be slower still.
        """
        since = max(checkpoint.at, member.moved_at) if len(self._members) == 1 else checkpoint.half_at
        return since is not None and now > max(since, self._awake_at) + max(seconds - REPORT_DELAY, 2 * REPORT_DELAY)

    def _has_stalled(self, member: _MemberProgress, checkpoint: _Checkpoint, now: float) -> bool:
        by_stream = min(checkpoint.waiting * (self._bytes - checkpoint.offset) / self.uplink, MAX_STALL)
        silence = (MAX_SILENCE if checkpoint.confirmed else MAX_PAUSE) + checkpoint.size / MIN_RATE + by_stream
        return now > max(checkpoint.at, checkpoint.spread_at, member.moved_at, self._awake_at) + silence

    def _close(self) -> None:
        if self._open is not None and len(self._closed) < MAX_CHECKPOINTS:
            self._open.waiting = len(self._members)
            self._closed.append(self._open)
            self._open = None

    def _advance(self, member: _MemberProgress, now: float) -> None:
        """Apply a gossip swarm member's reports: mark each group of events that it has completely received as confirmed
        by it.

        Events that the member published itself need no confirmation.
        """
        while (index := member.next - self._first) < len(self._closed):
            checkpoint = self._closed[index]
            for key, seq in checkpoint.newest.items():
                if member.positions.get(key, 0) < seq and key[0] != member.node_id:
                    return
            for key, seq in checkpoint.newest.items():
                if member.positions.get(key) == seq:
                    del member.positions[key]
            member.next = member.next + 1
            member.moved_at = now
            checkpoint.waiting -= 1
            checkpoint.confirmed = checkpoint.confirmed + 1
            checkpoint.spread_at = now
            checkpoint.update_times(now)

    def _forget_confirmed(self) -> None:
        if not self._closed or self._closed[0].waiting:
            return
        while self._closed and not self._closed[0].waiting:
            self._closed.popleft()
            self._first += 1
        if self.idle:
            for member in self._members.values():
                member.repaired = 0
