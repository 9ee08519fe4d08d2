"""Decides when a hub is overloaded, so that it does not blame its spokes for that.

A hub that does not keep up with its socket loses or delays the packets of live spokes, which then look silent. A hub
that turns dials away keeps live spokes disconnected. Being busy is no overload: a fast publisher takes all the CPU time
that there is, and a few lost packets are how QUIC finds its pace.

Times are seconds on a monotonic clock; hub/spokes/overload.py takes the readings.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final, NamedTuple

from broker.protocol.timeouts import RECONNECT_TIME

__all__ = ["MAX_POSTPONEMENT", "Load", "Overload"]

MAX_POSTPONEMENT: Final = 300.0
"""Seconds by which overload may delay the judgement of a spoke. A dead one must be noticed in the end."""
MAX_DROPPED_SHARE: Final = 0.05
"""The dropped packets, as a share of those read, up to which QUIC's repetitions get through within a silence."""
MAX_QUEUE_TIME: Final = 0.5
"""Seconds that a packet may wait in the socket."""
MIN_QUEUED_PACKETS: Final = 64
"""Fewer packets are read in one go, however few came before them."""
PACKET_BYTES: Final = 2_304
"""The memory that Linux charges for a full packet."""
MAX_RECOVERY_TIME: Final = 10.0
"""Seconds for which an overload is followed by as much time again, since QUIC repeats lost packets ever more rarely."""
MAX_PERIODS: Final = 256
"""The most overloads that are remembered."""


class Load(NamedTuple):
    """A reading of a hub's input.

    Attributes:
        received: The packets that it has read so far.
        dropped: The packets that its full sockets have dropped so far.
        queued_bytes: The memory of the packets that wait in them now.
        turned_away: The dials that it has had no time for so far.
    """

    received: int = 0
    dropped: int = 0
    queued_bytes: int = 0
    turned_away: int = 0


class _Period(NamedTuple):
    """A time in which silence proves nothing."""

    start: float
    end: float


class Overload:
    """Remembers when a hub has been overloaded."""

    def __init__(self, now: float) -> None:
        self._last = now, Load()
        self._periods: deque[_Period] = deque(maxlen=MAX_PERIODS)
        self._began = self._ends = -math.inf
        self.seconds = 0.0
        """The total time for which the hub has been overloaded."""

    def on_reading(self, now: float, load: Load) -> float | None:
        """Take a reading. If it shows an overload, return the time before which no disconnected spoke may be given
        up."""
        then, last = self._last
        self._last = now, load
        received = load.received - last.received
        is_dropping = load.dropped - last.dropped > MAX_DROPPED_SHARE * received
        queued = load.queued_bytes // PACKET_BYTES
        is_late = queued >= MIN_QUEUED_PACKETS and queued * (now - then) > MAX_QUEUE_TIME * received
        until = -math.inf
        if is_dropping or is_late:
            start = self._periods.pop().start if self._periods and then <= self._periods[-1].end else then
            until = now + min(now - start, MAX_RECOVERY_TIME)
            self._periods.append(_Period(start, until))
        if load.turned_away > last.turned_away:
            until = now + RECONNECT_TIME
        if until < now:
            return None
        self.seconds += now - then
        if then > self._ends:
            self._began = then
        self._ends = max(self._ends, until)
        return self.postpones_until

    @property
    def postpones_until(self) -> float:
        """The time before which no disconnected spoke may be given up."""
        return min(self._ends, self._began + MAX_POSTPONEMENT)

    def counted(self, silence: float, now: float) -> float:
        """Return the part of a silence, which lasts until ``now``, that is not the hub's own fault."""
        excused = 0.0
        for start, end in reversed(self._periods):
            if end <= now - silence:
                break
            excused += min(end, now) - max(start, now - silence)
        return silence - min(excused, MAX_POSTPONEMENT)
