"""What the hub's line takes of one topic's streams, read from the connections of a few subscribers.

Rules:
1. The streams are given `AHEAD` more than the middle one of those has sent, and what it sends in `SPAN`. So what is
   given doubles with each round trip while the line takes it. The quickest would not do: it has the share of four.
2. The line is full when half of them have been behind for `SPAN` and have lost packets meanwhile. Loss alone is a bad
   path, and being behind alone a busy subscriber: gossip helps neither.

Not here: what waits meanwhile, and what follows from a full line (hub/gossip/valve.py).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

__all__ = ["AHEAD", "PROOF", "QUICK", "Line", "Reading"]

AHEAD: Final = 16_384
"""Bytes for each subscriber: about what QUIC sends before it knows anything of a path."""
SPAN: Final = 0.25
"""Seconds: more than a round trip."""
PROOF: Final = 2.0
"""Seconds in which a full line loses packets, also one with a long queue. What was lost earlier says nothing."""
QUICK: Final = 2_000_000.0
"""Bytes a second for each subscriber from which a swarm would be no quicker."""
QUIET: Final = 1.0
"""Seconds without a look, and so with hardly an event, after which the next events may begin a burst."""
PACED: Final = 0.025
"""Seconds' worth of bytes that paced streams are given at once."""
LEAST_SHARE: Final = 0.05
"""Of what a full line carries, below which a topic is not what fills it."""


class Reading(NamedTuple):
    """Of one connection: bytes sent and packets lost so far, and bytes that QUIC has not taken yet."""

    sent: int
    lost: int
    queued: int


@dataclass(slots=True)
class _Probe:
    """``unsent``: of the topic's bytes, at least; ``carried``: of all, in the last `SPAN`; ``first``: the reading when
    the streams fell behind."""

    first: Reading
    last: Reading
    unsent: int = 0
    carried: float = 0.0

    @property
    def hurt(self) -> bool:
        return self.last.lost > self.first.lost

    @property
    def room(self) -> float:
        """After a loss little: invitations to a swarm would wait behind it."""
        return self.carried / (8 if self.hurt else 1) - self.unsent


class Line:
    """See the module. All bytes are those of one subscriber."""

    __slots__ = ("_at", "_given", "_paced_at", "_probes", "_since", "_tokens", "busy_since", "index")

    def __init__(self) -> None:
        self._probes: dict[int, _Probe] = {}
        self._at = self._since = -math.inf
        self._given = 0
        self._tokens, self._paced_at = 0.0, -math.inf
        self.busy_since = -math.inf
        """The first look after `QUIET`."""
        self.index = 0
        """For whoever looks: how far the topic's ring was the last time."""

    @property
    def room(self) -> int:
        """Bytes that the streams may be given now."""
        rooms = sorted(one.room for one in self._probes.values()) or [0.0]
        return AHEAD + round(rooms[len(rooms) // 2])

    @property
    def rate(self) -> float:
        """Bytes a second, of late."""
        return sum(one.carried for one in self._probes.values()) / max(len(self._probes), 1) / SPAN

    def look(self, readings: Mapping[int, Reading], given: int, now: float) -> bool:
        """The streams were ``given`` so many bytes since the last look. True: the line is full."""
        if now - self._at > QUIET:
            self.busy_since = now
        spans, self._at = (now - self._at) / SPAN, now
        known = self._probes
        self._probes = {peer: known.get(peer) or _Probe(one, one) for peer, one in readings.items()}
        for peer in readings.keys() & known.keys():
            probe, sent = known[peer], readings[peer].sent - known[peer].last.sent
            probe.unsent = max(0, probe.unsent + given - sent)
            probe.carried = probe.carried * math.exp(-spans) + sent / max(spans, 1.0)
            probe.last = readings[peer]
        self._given += given
        self._tokens -= given if known else 0
        return self._is_full(now)

    def pace(self, rate: float, now: float) -> int:
        """Returns the bytes that the streams may be given now at ``rate`` bytes a second. Call it after `look`."""
        self._tokens = min(self._tokens + (now - self._paced_at) * rate, PACED * rate)
        self._paced_at = now
        return math.ceil(self._tokens)

    def _is_full(self, now: float) -> bool:
        probes = self._probes.values()
        behind = [one for one in probes if 2 * (one.unsent + one.last.queued) > AHEAD]
        if not behind or 2 * len(behind) < len(probes):
            self._since = -math.inf
            return False
        if now - self._since > PROOF:
            self._since, self._given = now, 0
            for one in probes:
                one.first = one.last
        hurt = sum(one.hurt for one in behind)
        sent = sum(one.last.sent - one.first.sent for one in probes) / len(probes)
        seconds = now - self._since
        narrow = seconds >= SPAN and 2 * hurt >= len(probes) and sent < QUICK * seconds
        return narrow and self._given >= LEAST_SHARE * sent
