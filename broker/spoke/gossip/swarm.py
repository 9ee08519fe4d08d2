"""The state that a spoke keeps for one topic that is delivered by gossip. It is driven by swarms.py."""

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
"""The most event sequences (one per publisher and epoch) that a spoke tracks for one gossip topic. An evicted one
counts as new if it is received again."""


class GossipedSequence:
    """A spoke's progress in one publisher's events on a gossip topic: the ``newest`` sequence number seen, and the last
    one ``reported`` to the hub."""

    __slots__ = ("newest", "reported")

    def __init__(self) -> None:
        self.newest = self.reported = 0


class SwarmTopic:
    """A spoke's state for one gossip topic: its swarm membership, the Rust extension's swarm handles by id, and the
    newest sequence number seen from each publisher."""

    def __init__(self, name: str, counts: Counter[str], rng: random.Random) -> None:
        self.name, self._counts = name, counts
        self.membership = Membership(rng.random)
        self.swarms: dict[str, ext.Swarm] = {}
        self.hubs: tuple[str, ...] = ()
        self.publishers: frozenset[str] | None = None
        self.sequences: dict[tuple[str, str], GossipedSequence] = {}
        self.waiters: list[asyncio.Future[None]] = []
        self.heads = HeadSchedule()
        self.is_hub_fed = False
        """Whether the hub has fed the swarm. It marks large events too then, so their hashes are not the originals'."""
        self.join_finished = False
        """Whether the attempt to join the topic's gossip swarm is over: this spoke has joined it, or the hub sends it
        the events instead."""
        self.hub_answered = False
        """Whether the hub has sent an invitation or a dismissal since the program last began to wait for the swarm."""
        self.published_at: float | None = None
        """When the program last published with ``carrier="gossip"``, or None if that no longer asks for the swarm."""
        self.unreported: dict[tuple[str, str], GossipedSequence] = {}
        """The progress that this spoke has yet to report to the hub for a gossip topic. It holds the newest sequence
        number seen from each publisher, keyed by NodeId and epoch (the id of one run of its numbering)."""
        self.unreported_since = 0.0
        self.unreported_bytes = 0
        """The bytes of this topic's events that have arrived by gossip and have not been reported to the hub yet."""

    def record(self, publisher: str, epoch: str, newest: int) -> GossipedSequence:
        """Record that the gossip swarm has carried a publisher's events up to sequence number ``newest``, and return
        the progress record for that publisher and epoch."""
        sequence = self.sequences.pop((publisher, epoch), None) or GossipedSequence()
        while len(self.sequences) >= MAX_SEQUENCES:
            del self.sequences[next(iter(self.sequences))]
            self._counts["sources_forgotten"] += 1
        self.sequences[publisher, epoch] = sequence  # most recently active last
        sequence.newest = max(sequence.newest, newest)
        return sequence

    def next_due(self) -> float | None:
        """Return the time of this gossip topic's next timed action, or None: a swarm membership timeout, an
        announcement of this spoke's newest sequence number, or a progress report to the hub."""
        return min(
            [due for due in (self.membership.next_due(), self.heads.due, self.report_due) if due is not None],
            default=None,
        )

    @property
    def report_due(self) -> float | None:
        """The time at which to tell the hub which events have arrived by gossip, or None if there is
        nothing to report."""
        return report_due(self.unreported_since, self.unreported_bytes) if self.unreported else None
