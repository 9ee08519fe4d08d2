"""Decides how many Redis replicas a commit waits for, and which commits the hub keeps for a failover. It does no I/O.

A failover can promote a replica that lacks confirmed commits: in a planned one, the old primary goes on confirming
writes through its other replicas. So the hub keeps a *tail* of the commits that are not on every replica yet, and
redis.py writes them again. A replica that has just disconnected still counts, because that is all that the old
primary sees of a promotion.
"""

from __future__ import annotations

import logging
import math
import re
from collections import deque
from typing import Final, NamedTuple, Protocol

from broker.redis.server import Command

__all__ = ["Commit", "Replicas", "ReplicationStatus", "Tail"]

log = logging.getLogger("broker.hub")

FAILOVER_TIME: Final = 10.0
"""Seconds for which a missing replica is taken as the sign of a failover in progress, which may delay commits."""
FORGET_TIME: Final = 60.0
"""Seconds after which a disconnected replica no longer counts, so that the tail is not kept for it."""
ENDORSEMENT_TIME: Final = 2.0
"""Seconds for which the sentinels' word counts that the primary is not being replaced."""
WORD_OVERHEAD: Final = 48
"""Approximate bytes of memory that each word of a kept command takes beyond its bytes. Its strings are shared."""

_FIELDS: Final = re.compile(rb"^(master_replid2?|master_repl_offset):(\w+)", re.MULTILINE)
_ONLINE: Final = re.compile(rb"state=online,offset=(\d+)")


class ReplicationStatus(NamedTuple):
    """The replication status of a Redis primary, from ``INFO replication``.

    Attributes:
        id: The id of its replication stream, to which the offsets refer.
        former_id: The id of the stream that it followed before it was promoted.
        offset: The end of its stream.
        replicas: The offset that each online replica has confirmed.
        needs_replica: Whether it has a ``min-replicas-to-write``.
    """

    id: bytes
    former_id: bytes
    offset: int
    replicas: list[int]
    needs_replica: bool = False

    @classmethod
    def parse(cls, info: bytes) -> ReplicationStatus:
        fields = dict(_FIELDS.findall(info))
        return cls(
            fields.get(b"master_replid", b""),
            fields.get(b"master_replid2", b""),
            int(fields.get(b"master_repl_offset", 0)),
            [int(offset) for offset in _ONLINE.findall(info)],
            b"min_slaves_good_slaves:" in info,
        )


class _Sentinels(Protocol):
    """The sentinels' knowledge of a possible failover, as `broker.redis.sentinel.Sentinels` provides it."""

    priorities: list[int]

    @property
    def endorsed_at(self) -> float: ...
    @property
    def unlisted(self) -> int: ...


class Replicas:
    """Tracks how many replicas a Redis primary should have.

    Args:
        configured: The setting ``store.replicas``.
        sentinels: Those of the hub's URL, if it has any.
    """

    def __init__(self, configured: int | None, sentinels: _Sentinels | None = None) -> None:
        self.configured = configured
        self._sentinels = sentinels
        self._primary: bytes | None = None
        self._online = 0
        self._needs_replica = False
        self.expected = 0
        """The number of replicas that a failover may choose from, including recently disconnected ones."""
        self.ever_seen = False
        self.was_promoted = False
        """Whether the primary has been a replica."""
        self._has_confirmed = False
        """Whether a replica of this primary has confirmed a commit, as a client that only takes a backup never does."""
        self._fewer_since = self._unconfirmed_since = math.inf
        self._disconnected_at = -math.inf

    def observe(self, status: ReplicationStatus, now: float) -> None:
        """Update the counts from the primary's status."""
        if status.id != self._primary and status.former_id == self._primary:  # a replica has become the primary
            self.expected = max(0, self.expected - 1)
            self._fewer_since = self._unconfirmed_since = math.inf
            self._has_confirmed &= self.expected > 0
        if len(status.replicas) < self._online:
            self._disconnected_at = now
        self._primary = status.id
        self.was_promoted = bool(status.former_id.strip(b"0"))
        self._online = len(status.replicas)
        self._needs_replica = status.needs_replica
        self.ever_seen |= self._online > 0
        if self._online >= self.expected or (now - self._fewer_since >= FORGET_TIME and not self.is_in_doubt(now)):
            self.expected = self._online
            self._fewer_since = math.inf
        else:
            self._fewer_since = min(self._fewer_since, now)

    def is_in_doubt(self, now: float) -> bool:
        """Return whether the sentinels may be replacing the primary, or may have done so."""
        endorsed_at = self._sentinels.endorsed_at if self._sentinels else math.inf
        return endorsed_at < max(now - ENDORSEMENT_TIME, self._disconnected_at)

    @property
    def has_all_sentinels(self) -> bool:
        """Whether the hub asks every sentinel, and so can rule out a failover."""
        return self._sentinels is not None and not self._sentinels.unlisted

    @property
    def unequal(self) -> list[int]:
        """The replicas' priorities if they differ, so that Sentinel may promote one that is behind; otherwise empty."""
        priorities = self._sentinels.priorities if self._sentinels else []
        return priorities if len(set(priorities)) > 1 else []

    def on_waited(self, confirmed: int, now: float) -> None:
        """Record how many replicas had confirmed a commit when a wait for them ended."""
        self._has_confirmed |= confirmed > 0
        self._unconfirmed_since = math.inf if confirmed else min(self._unconfirmed_since, now)

    def required(self, now: float) -> int:
        """Return the number of replicas that must confirm a commit.

        By default it is 1, unless the primary has no replica and none is expected, or none has confirmed anything for
        `FAILOVER_TIME`. But a replica that is gone may have been promoted, so the hub goes on without its last one only
        if the sentinels rule that out. While the primary is in doubt it is all of them, because only that shows that
        none has been promoted. So it is with unequal priorities.
        """
        if self.configured is not None:
            return self.configured
        if self.is_in_doubt(now):
            return max(1, self.expected, len(self.unequal))
        is_awaited = self.expected > 0 and now - self._unconfirmed_since < FAILOVER_TIME
        may_be_replaced = self._has_confirmed and not self.has_all_sentinels
        return len(self.unequal) or int(self._online > 0 or self._needs_replica or is_awaited or may_be_replaced)

    def may_be_failing_over(self, now: float) -> bool:
        """Return whether a replica has disconnected so recently that it may be the next primary."""
        return 0 <= now - self._fewer_since < FAILOVER_TIME


class Commit(NamedTuple):
    """One transaction: the version of the log that it made, and the command that runs it again."""

    version: int
    command: Command


class _Entry(NamedTuple):
    commit: Commit
    size: int
    offset: int


class Tail:
    """The newest confirmed commits, from the first that some replica may lack."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._entries: deque[_Entry] = deque()
        self._stream: bytes | None = None
        """The id of the replication stream to which the entries' offsets refer."""
        self._size = 0
        self.dropped = 0
        """Number of commits that were dropped for lack of space since all replicas last kept up."""
        self.total_dropped = 0

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def is_full(self) -> bool:
        """Whether the tail exceeds its size limit."""
        return self._size > self._max_bytes

    def add(self, commit: Commit, status: ReplicationStatus | None = None) -> None:
        """Keep a commit, unless it is kept already. ``status`` is the primary's just after it, if that has it."""
        if self._entries and self._entries[-1].commit.version >= commit.version:
            return
        size = sum(WORD_OVERHEAD + (len(word) if isinstance(word, bytes) else 0) for word in commit.command)
        self._entries.append(_Entry(commit, size, status.offset if status else 0))
        self._size += size

    def release(self, status: ReplicationStatus, expected: int) -> None:
        """Forget the commits that are on all ``expected`` replicas. The primary of ``status`` must have them all."""
        if status.id != self._stream:
            self._stream = status.id
            self._entries = deque(entry._replace(offset=status.offset) for entry in self._entries)
        if len(status.replicas) < expected:
            return
        everywhere = min(status.replicas, default=math.inf)
        while self._entries and self._entries[0].offset <= everywhere:
            self._size -= self._entries.popleft().size
            if self.dropped:
                log.info("all Redis replicas have the %d commit(s) that the hub could not keep", self.dropped)
                self.dropped = 0

    def trim(self) -> None:
        """Drop the oldest commits that exceed the size limit. The newest is always kept."""
        while self.is_full and len(self._entries) > 1:
            if not self.dropped:
                log.warning(
                    "a Redis replica is more than %d bytes behind: a failover to it would lose acknowledged events",
                    self._max_bytes,
                )
            self._size -= self._entries.popleft().size
            self.dropped += 1
            self.total_dropped += 1

    def after(self, version: int) -> list[Commit]:
        """Return the commits that a primary lacks whose log has this version. They stay in the tail."""
        if missing := [entry.commit for entry in self._entries if entry.commit.version > version]:
            self._stream = None  # they get new offsets
        return missing

    def consecutive_after(self, version: int) -> list[Commit]:
        """Return those of the commits `after` a version that follow it with no other hub's commit in between."""
        return [commit for at, commit in enumerate(self.after(version), version + 1) if commit.version == at]

    def discard_after(self, version: float) -> None:
        """Forget the commits beyond a version, from which the log has gone on without them."""
        while self._entries and self._entries[-1].commit.version > version:
            self._size -= self._entries.pop().size
