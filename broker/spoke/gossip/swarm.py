"""The state that a spoke keeps for one gossip topic. It is driven by swarms.py."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from typing import Final

from broker import _gossip_ext as ext
from broker.protocol.gossip.heartbeat import HeadSchedule
from broker.protocol.gossip.membership import Membership
from broker.protocol.gossip.progress import report_due

__all__ = ["MAX_SEQUENCES", "GossipedSequence", "SwarmTopic"]

MAX_SEQUENCES: Final = 4_096
"""The most sequences that a spoke tracks for one gossip topic. An evicted one counts as new if it is received again."""


class GossipedSequence:
    """The ``newest`` sequence number that gossip has delivered of one publisher, and the last one ``reported`` to the
    hub."""

    __slots__ = ("newest", "reported")

    def __init__(self) -> None:
        self.newest = self.reported = 0


class SwarmTopic:
    """A spoke's state for one gossip topic: its membership, the extension's swarm handles by id, and its progress."""

    def __init__(self, name: str, counts: Counter[str], rng: random.Random) -> None:
        self.name, self._counts = name, counts
        self.membership = Membership(rng.random)
        self.swarms: dict[str, ext.Swarm] = {}
        self.hubs: tuple[str, ...] = ()
        self.publishers: frozenset[str] | None = None
        self.sequences: dict[tuple[str, str], GossipedSequence] = {}
        self.waiters: list[asyncio.Future[None]] = []
        self.heads = HeadSchedule()
        self.join_finished = False
        """Whether the wait for the swarm is over: this spoke has joined it, or is served by stream instead."""
        self.unreported: dict[tuple[str, str], GossipedSequence] = {}
        """The sequences with progress that has not been reported to the hub."""
        self.unreported_since = 0.0
        self.unreported_bytes = 0
        """The bytes received from the swarm since ``unreported_since`` that have not been reported to the hub."""

    def record(self, publisher: str, epoch: str, newest: int) -> GossipedSequence:
        """Record that the swarm has carried a publisher's events up to ``newest``, and return that sequence's state."""
        sequence = self.sequences.pop((publisher, epoch), None) or GossipedSequence()
        while len(self.sequences) >= MAX_SEQUENCES:
            del self.sequences[next(iter(self.sequences))]
            self._counts["sources_forgotten"] += 1
        self.sequences[publisher, epoch] = sequence  # most recently active last
        sequence.newest = max(sequence.newest, newest)
        return sequence

    def next_due(self) -> float | None:
        """Return the next time at which a membership timer, a head or a progress report is due, or None."""
        return min(
            [due for due in (self.membership.next_due(), self.heads.due, self.report_due) if due is not None],
            default=None,
        )

    @property
    def report_due(self) -> float | None:
        """The time at which the progress should be reported to the hub, or None if there is nothing to report."""
        return report_due(self.unreported_since, self.unreported_bytes) if self.unreported else None
