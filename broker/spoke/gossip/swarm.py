"""One topic that travels by gossip, at a spoke: its machine, its swarms by id, and the sequences heard there.

Values and their bounds. Not here: what comes of them (swarms.py), what the machine decides
(protocol/gossip/membership.py).
"""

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
"""Sequences of one topic that were heard by gossip. One that is forgotten counts as new when it is heard again."""


class GossipedSequence:
    """A sequence heard by gossip: its newest number, and the one that the hub was ``told``."""

    __slots__ = ("newest", "reported")

    def __init__(self) -> None:
        self.newest = self.reported = 0


class SwarmTopic:
    """One topic, with its swarms by id."""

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
        """Whether a program that asked for gossip has had its answer: the swarm is heard, or the stream serves it."""
        self.unreported: dict[tuple[str, str], GossipedSequence] = {}
        self.unreported_since = 0.0
        self.unreported_bytes = 0
        """What the swarm has brought that the hub has not been told of, since when, and its size."""

    def record(self, publisher: str, epoch: str, newest: int) -> GossipedSequence:
        """Up to ``newest`` of a sequence was heard."""
        source = self.sequences.pop((publisher, epoch), None) or GossipedSequence()
        while len(self.sequences) >= MAX_SEQUENCES:
            del self.sequences[next(iter(self.sequences))]
            self._counts["sources_forgotten"] += 1
        self.sequences[publisher, epoch] = source  # in the order of the last word
        source.newest = max(source.newest, newest)
        return source

    def next_due(self) -> float | None:
        """When its machine has something to do, or its author's heartbeat or a report is due."""
        return min(
            [due for due in (self.membership.next_due(), self.heads.due, self.report_due) if due is not None],
            default=None,
        )

    @property
    def report_due(self) -> float | None:
        """When the hub is to be told what the swarm has brought."""
        return report_due(self.unreported_since, self.unreported_bytes) if self.unreported else None
