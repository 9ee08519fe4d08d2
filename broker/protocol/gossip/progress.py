"""How far the members of one swarm have received what the swarm carries, as the hub sees it.

The hub records the swarm's events in checkpoints, and each member reports the newest sequence number that the swarm has
brought it of each publisher. From that follow:

1. The window: the hub puts no more than `WINDOW` bytes into the swarm ahead of its slowest member.
2. Lagging members, which go back to the stream. A member is *slow* when it has not confirmed a checkpoint `MAX_LAG`
   after half of the members did, or twice the time that those needed. It is *cut off* when neither it nor another
   member has confirmed the checkpoint for `MAX_SILENCE`, plus the time that its bytes take at `MIN_RATE`. A checkpoint
   that is still spreading shows a slow swarm, which 3 judges as a whole.
3. Whether gossip helps. It does not when half of the members are later than streams would be, unless the hub's own
   neighbours are late too, which shows that the hub's uplink is the limit. Nor does it when half of the members fetch
   most bytes from the hub as repairs. One member among several cannot decide either.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from typing import Final, NamedTuple

__all__ = ["REPORT_BYTES", "REPORT_DELAY", "WINDOW_BYTES", "Lagging", "SwarmProgress", "report_due"]

Key = tuple[str, str]
"""A publisher's NodeId and epoch."""

WINDOW_BYTES: Final = 2 * 1024 * 1024
"""Bytes; what a member can queue for one neighbour (gossip_ext/src/gossip/link.rs)."""
REPORT_BYTES: Final = WINDOW_BYTES // 4
"""A member reports at once when it has received so many bytes since its last report."""
REPORT_DELAY: Final = 0.25
"""Seconds after which a member reports `BURST_BYTES` or more; also the time between the hub's checks."""
QUIET_REPORT_DELAY: Final = 1.0
"""Seconds after which a member reports less than that."""
BURST_BYTES: Final = 16_384
CHECKPOINT_BYTES: Final = 65_536
MAX_CHECKPOINTS: Final = 4_096
"""Beyond it the newest checkpoint grows."""
MAX_SEQUENCES: Final = 1_024
"""Positions of one member that match no checkpoint yet. One that is forgotten makes the member look late."""
MAX_LAG: Final = 3.0
"""Seconds. Programs that pause for 2 s are usual."""
MAX_SILENCE: Final = 5.0
MIN_RATE: Final = 25_000.0
"""Bytes a second."""
LEADERS: Final = 2
"""The first so many members to confirm a checkpoint stand for the hub's neighbours."""
SLACK: Final = 1.5
"""Seconds that gossip may fall further behind streams than it was at the beginning of a burst."""
BACKLOG_SLACK_SHARE: Final = 0.15
"""The part of what streams would still need that is added to that: the more there is, the more a wrong verdict
costs."""
SLACK_FACTOR: Final = 1.5
"""How many times as long as the leaders half of the members may need where the hub's uplink is the limit."""


def report_due(since: float, unreported_bytes: int) -> float:
    """Returns when a member reports what it has been receiving since the time ``since``."""
    return since + (REPORT_DELAY if unreported_bytes >= BURST_BYTES else QUIET_REPORT_DELAY)


class Lagging(NamedTuple):
    """A member that goes back to the stream: it is slower than the others (``slow``), or receives nothing."""

    peer: int
    slow: bool


@dataclass(slots=True)
class _Checkpoint:
    """Events that entered the swarm at about the time ``at``, after ``offset`` bytes of earlier ones.

    ``streams_at`` is when streams would have delivered them. ``leaders_at`` and ``half_at`` are when so many members
    had confirmed them, and ``spread_at`` is the last confirmation."""

    at: float
    offset: int
    streams_at: float
    size: int = 0
    newest: dict[Key, int] = field(default_factory=dict)
    waiting: int = 0
    confirmed: int = 0
    spread_at: float = -math.inf
    leaders_at: float | None = None
    half_at: float | None = None

    def update_times(self, now: float) -> None:
        """Notes the times at which enough members have confirmed."""
        if self.leaders_at is None and (self.confirmed >= LEADERS or not self.waiting):
            self.leaders_at = now
        if self.half_at is None and self.confirmed >= self.waiting:
            self.half_at = now


@dataclass(slots=True)
class _MemberProgress:
    """``next`` is the number of the first checkpoint that the member has not confirmed, ``moved_at`` when it last
    confirmed one, and ``repaired`` the bytes that it fetched as repairs since the swarm was last idle."""

    node_id: str
    next: int
    moved_at: float
    positions: dict[Key, int] = field(default_factory=dict)
    repaired: int = 0


class SwarmProgress:
    """The progress of the members of one swarm. ``uplink`` is the hub's, in bytes a second."""

    def __init__(self, uplink: float) -> None:
        self.uplink = uplink
        self._members: dict[int, _MemberProgress] = {}
        self._early: dict[int, dict[Key, int]] = {}
        """Positions reported by members that are not followed yet. They do not report the same number again."""
        self._closed: deque[_Checkpoint] = deque()
        self._first = 0
        """The number of the first of ``_closed``."""
        self._open: _Checkpoint | None = None
        self._bytes = 0
        self._busy_offset = 0
        self._busy_since = 0.0
        """``_bytes`` and the time when the swarm was last idle."""
        self._path_delay: float | None = None
        """How late the beginning of the present burst was. Every hop starts slowly, which says nothing of the rate."""
        self._streams_at = 0.0
        self._due = 0.0

    # -- what is known

    @property
    def idle(self) -> bool:
        """Whether every member has confirmed everything."""
        return self._open is None and not self._closed

    @property
    def capacity(self) -> int:
        """Bytes that may enter the swarm now."""
        oldest = self._closed[0] if self._closed else self._open
        return WINDOW_BYTES if oldest is None else WINDOW_BYTES - (self._bytes - oldest.offset)

    @property
    def unsent(self) -> int:
        """Bytes that the leading members have not confirmed, and that may still be crossing the hub's uplink."""
        oldest = next((one for one in self._closed if one.leaders_at is None), self._open)
        return 0 if oldest is None else self._bytes - oldest.offset

    @property
    def mostly_repairs(self) -> bool:
        """Whether most members have fetched most of the present burst from the hub."""
        carried = self._bytes - self._busy_offset
        return 2 * sum(2 * member.repaired > carried for member in self._members.values()) > len(self._members)

    def next_due(self) -> float | None:
        """When `check` has something to do."""
        return None if self.idle else self._due

    # -- members

    def follow(self, peer: int, node_id: str, now: float) -> None:
        """Expects a member to receive everything that enters the swarm from now on."""
        if peer not in self._members:
            self._close()
            self._members[peer] = _MemberProgress(
                node_id, self._first + len(self._closed), now, self._early.pop(peer, {})
            )

    def unfollow(self, peer: int, now: float) -> None:
        """Expects nothing more of a member."""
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
        """Records the newest number of a sequence that the swarm has brought a member. It is kept until `unfollow`."""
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
        """Records that the hub has sent a member so many bytes as a repair."""
        if (member := self._members.get(peer)) is not None:
            member.repaired += size

    # -- events

    def add(self, key: Key, seq: int, size: int, now: float) -> None:
        """Records that the events of a sequence up to ``seq``, of ``size`` bytes together, have entered the swarm."""
        if not self._members:
            return
        if self.idle:
            self._due, self._busy_offset = now + REPORT_DELAY, self._bytes
            self._streams_at = self._busy_since = now
            self._path_delay = None
        if self._open is None:
            self._open = _Checkpoint(now, self._bytes, now)
        self._streams_at = max(self._streams_at, now) + size * len(self._members) / self.uplink
        self._open.streams_at, self._open.newest[key] = self._streams_at, seq
        self._open.size += size
        self._bytes += size
        if self._open.size >= CHECKPOINT_BYTES:
            self._close()

    def set_uplink(self, uplink: float) -> None:
        """Corrects the uplink, and with it when streams would have delivered the present burst."""
        scale, self.uplink = self.uplink / uplink, uplink
        for checkpoint in (*self._closed, *filter(None, [self._open])):
            checkpoint.streams_at = self._busy_since + (checkpoint.streams_at - self._busy_since) * scale
        self._streams_at = self._busy_since + (self._streams_at - self._busy_since) * scale

    # -- time

    def check(self, now: float) -> list[Lagging]:
        """Returns the members that lag. The caller unfollows them."""
        if self.idle or now < self._due:
            return []
        self._due = now + REPORT_DELAY
        self._close()
        for member in self._members.values():
            self._advance(member, now)
        self._forget_confirmed()
        return [found for peer, member in self._members.items() if (found := self._lag(peer, member, now))]

    def failing_rate(self, now: float) -> float | None:
        """Returns the bytes a second that gossip achieves if it does not help, else None."""
        late = next((one for one in self._closed if one.half_at is None), None)
        if late is None or self._bytes - late.offset < CHECKPOINT_BYTES:
            return None
        expected = self._expected(late)
        at_stake = BACKLOG_SLACK_SHARE * max(self._streams_at - now, 0.0)
        deadline = expected + at_stake + (MAX_SILENCE if self._path_delay is None else self._path_delay + SLACK)
        if now < deadline and not self.mostly_repairs:
            return None
        return (late.offset + late.size - self._busy_offset) / max(now - self._busy_since, REPORT_DELAY)

    # -- inside

    def _expected(self, checkpoint: _Checkpoint) -> float:
        """When streams would have delivered a checkpoint, or later if the hub's uplink is narrower than assumed."""
        if checkpoint.leaders_at is None:
            uplink_at = checkpoint.at + (checkpoint.offset + checkpoint.size - self._busy_offset) / MIN_RATE
        else:
            uplink_at = checkpoint.at + SLACK_FACTOR * (checkpoint.leaders_at - checkpoint.at)
        return max(checkpoint.streams_at, uplink_at)

    def _close(self) -> None:
        if self._open is not None and len(self._closed) < MAX_CHECKPOINTS:
            self._open.waiting = len(self._members)
            self._closed.append(self._open)
            self._open = None

    def _advance(self, member: _MemberProgress, now: float) -> None:
        """Confirms the checkpoints that a member's positions cover. The swarm does not bring it its own events."""
        while (index := member.next - self._first) < len(self._closed):
            checkpoint = self._closed[index]
            for key, seq in checkpoint.newest.items():
                if member.positions.get(key, 0) < seq and key[0] != member.node_id:
                    return
            for key, seq in checkpoint.newest.items():
                if member.positions.get(key) == seq:
                    del member.positions[key]
            member.next, member.moved_at = member.next + 1, now
            checkpoint.waiting -= 1
            checkpoint.confirmed, checkpoint.spread_at = checkpoint.confirmed + 1, now
            checkpoint.update_times(now)
            if self._path_delay is None and checkpoint.half_at is not None and checkpoint.size >= BURST_BYTES:
                self._path_delay = max(now - self._expected(checkpoint), 0.0)

    def _forget_confirmed(self) -> None:
        if not self._closed or self._closed[0].waiting:
            return
        while self._closed and not self._closed[0].waiting:
            self._closed.popleft()
            self._first += 1
        if self.idle:
            for member in self._members.values():
                member.repaired = 0

    def _lag(self, peer: int, member: _MemberProgress, now: float) -> Lagging | None:
        if (index := member.next - self._first) >= len(self._closed):
            return None
        checkpoint = self._closed[index]
        half_at = checkpoint.half_at
        if half_at is not None and now > half_at + max(MAX_LAG, half_at - checkpoint.at):
            return Lagging(peer, slow=member.moved_at > half_at)
        if now > max(checkpoint.at, checkpoint.spread_at, member.moved_at) + MAX_SILENCE + checkpoint.size / MIN_RATE:
            return Lagging(peer, slow=False)
        return None
