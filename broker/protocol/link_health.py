"""A sans-I/O state machine that decides when a spoke gives up its connection to the hub.

The connection to an only hub survives a long silence, so that calls outlast an outage. It is given up in three cases:

1. It has *stalled*: packets flow, but the stream does not advance (stall.py has the rules).
2. The spoke has somewhere else to go, and one of these states has lasted for its ``idle_timeout``:

   - The hub is *silent*: it sends nothing, or nothing but packets that acknowledge none of the spoke's. The spoke
     disconnects if a gossip swarm would go on without the hub, if it knows other hubs, or if the hub has moved.
   - The hub is *not acknowledging*, but its data arrives. That is also what a backlog on a slow link looks like, so the
     spoke disconnects only if the hub has moved.
3. A *way* to a silent hub has appeared, and the connection does not resume. TCP, QUIC and iroh's relay client each back
   off during an outage, and none can be told to try now. A connection may therefore stand still for 20 s after the
   network is back, where a new one takes a second. And a hub that has moved may be reachable only by a relay or address
   that it announced after the endpoint was bound. Reconnecting fails the calls in flight, so a short outage that ends
   on the same network is left to run its course.

Times are seconds on a monotonic clock; spoke/link/health.py takes the readings and carries out the effects.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple

from broker.protocol import stall
from broker.protocol.stall import Progress, StallDetector

__all__ = ["POLL_INTERVAL", "STALLED", "Action", "Disconnect", "LinkHealth", "Reading"]

POLL_INTERVAL: Final = 0.5
"""Seconds between two readings of the connection."""
MEASURING_DELAY: Final = 1.0
"""Seconds by which the silence that the extension reports is shorter than the real one, at most."""
LOOKUP_INTERVAL: Final = 2.0
"""Seconds between two searches for an alternative to a silent hub."""
MAX_AWAITED_OUTAGE: Final = 10.0
"""Seconds of silence up to which the backoffs are short enough to wait for."""
RESUME_TIME: Final = 3.0
"""Seconds that a connection has to advance once there is a way to the hub, besides `RESUME_ROUND_TRIPS`."""
RESUME_ROUND_TRIPS: Final = 8
"""The round trips that it takes to connect to a relay again and to hear from the hub through it."""
MIN_BACKLOG_BYTES: Final = 16_384
"""Bytes that the stream must carry in that time if the probe is not answered. Fewer prove nothing, because the rest may
have been sent on a path that has died."""


class Reading(NamedTuple):
    """The state of the connection to the hub, and the spoke's alternatives to it.

    Attributes:
        progress: The connection's counters, or None while it is not being read.
        is_direct: Whether the path in use bypasses relays.
        silence: The seconds for which the hub has sent nothing, or 0 if no answer is overdue.
        direct_bytes: The bytes received from all peers on direct paths. Only needed during a silence.
        has_swarm: Whether a gossip swarm would go on without the hub.
        has_other_hubs: Whether the spoke knows another hub.
        is_awaited: Whether the spoke must notice a silence early, and so probes a quiet hub.
        has_moved: The result of `Action.LOOK_UP_HUB` if that has just ended, and otherwise None.
        network_is_back: Whether the machine has gained a route since the previous reading.
        network_is_new: Whether it has slept, or the connection was made without that route.
        answers_elsewhere: Whether the hub has answered an endpoint with more sockets or relays.
        is_probe_answered: Whether the hub has answered the probe of `Action.PROBE_WAY`.
    """

    progress: Progress | None = None
    is_direct: bool = False
    silence: float = 0.0
    direct_bytes: int = 0
    has_swarm: bool = False
    has_other_hubs: bool = False
    is_awaited: bool = False
    has_moved: bool | None = None
    network_is_back: bool = False
    network_is_new: bool = False
    answers_elsewhere: bool = False
    is_probe_answered: bool = False


class Action(Enum):
    """An effect after which the connection goes on."""

    REPORT_SILENCE = auto()
    """Tell the spoke's components that a silence has begun."""
    LOOK_UP_HUB = auto()
    """Find out whether the hub has moved, and poll with the result."""
    SEEK_WAY = auto()
    """Start watching the network, and trying to reach the hub from another endpoint."""
    STOP_SEEKING = auto()
    PROBE_WAY = auto()
    """Send the hub a request, to see whether the connection takes the way that has appeared."""
    PROBE_STALL = auto()
    """Send the hub a request, to see whether QUIC delivers it."""


class Disconnect(NamedTuple):
    """Give up the connection. With ``afresh``, dial without backoff over new relay connections."""

    reason: str
    afresh: bool = False


Effect = Action | Disconnect
STALLED: Final = Disconnect("the connection stalled, although one of its paths was alive")


class _Way(Enum):
    """A sign that a silent hub can be reached again. The value is its wording in the reason for a disconnect."""

    NETWORK_IS_BACK = "the network is back"
    ANSWERS_ELSEWHERE = "the hub answers elsewhere"


@dataclass(slots=True)
class _Outage:
    """The time from `Action.SEEK_WAY` to `Action.STOP_SEEKING`."""

    longest_silence: float


class _WayProbe(NamedTuple):
    """The test of whether the connection takes a way. ``carried`` is the bytes that the stream had carried before."""

    way: _Way
    carried: int
    deadline: float


class LinkHealth:
    """Decides when to give up one connection to a hub.

    ``timeout`` is the spoke's ``idle_timeout``. A spoke that its hub dials (``can_dial`` is False) has nowhere to go,
    and gives up only a stalled connection.
    """

    def __init__(self, timeout: float, *, can_dial: bool = True) -> None:
        self._timeout = timeout
        self._can_dial = can_dial
        self._stall = StallDetector(timeout)
        self._next_stall_check = -math.inf
        self._next_search = -math.inf
        """When to look for an alternative to the hub again: never while `Action.LOOK_UP_HUB` is under way."""
        self._bytes_at_silence: int | None = None
        """`Reading.direct_bytes` when the present silence began, or None if the last poll found no silence."""
        # Case 3 has two phases, which never overlap: the spoke seeks a way, and then probes it.
        self._outage: _Outage | None = None
        self._probe: _WayProbe | None = None
        self._may_rest = False
        self.is_silent = False
        """Whether the hub had been silent for the timeout at the last poll."""

    def next_poll(self, now: float) -> float | None:
        """Return when `poll` is due next, or None if not before the connection carries data, loses a path or is silent.

        Polling an idle connection would take most of an idle device's CPU time.
        """
        if self._may_rest:
            return None
        regular = now + POLL_INTERVAL
        return regular if self._probe is None else min(regular, self._probe.deadline)

    def wake(self, now: float, packets: int, acks: int) -> None:
        """End a rest, with the totals of packets and acknowledgements that had arrived a second ago."""
        if self._may_rest:
            self._stall.resume(now, packets, acks)
            self._next_stall_check = now

    def poll(self, now: float, reading: Reading) -> list[Effect]:
        """Return what to do about ``reading``, in order. Nothing after a `Disconnect` counts."""
        is_stall_checked = now >= self._next_stall_check and reading.progress is not None
        effects = self._check_stall(now, reading) if is_stall_checked else []
        if self._can_dial:
            if self._probe is not None:
                effects += self._check_probe(now, reading, self._probe)
            elif self._outage is not None:
                effects += self._seek_way(now, reading, self._outage)
            effects += self._check_silence(now, reading)
        is_busy = reading.is_awaited or reading.silence or effects or self._outage or self._probe
        self._may_rest = is_stall_checked and self._stall.is_settled and not is_busy
        return effects

    def _check_stall(self, now: float, reading: Reading) -> list[Effect]:
        assert reading.progress is not None
        self._next_stall_check = now + stall.POLL_INTERVAL - POLL_INTERVAL / 2  # a timer may fire a little early
        is_idle = not (reading.silence or reading.progress.awaits_acknowledgement)
        verdict = self._stall.poll(now, reading.progress, is_direct=reading.is_direct, is_idle=is_idle)
        return [] if verdict is None else [Action.PROBE_STALL if verdict == "ask" else STALLED]

    def _seek_way(self, now: float, reading: Reading, outage: _Outage) -> list[Effect]:
        """Probe a way to the hub if one has appeared, and stop seeking then or when the silence is over."""
        way = _find_way(reading, outage)
        # One more poll follows the silence, since packets may arrive before the change of network is noticed.
        if way is None and (reading.silence or self._bytes_at_silence is not None):
            outage.longest_silence = max(outage.longest_silence, reading.silence)
            return []
        self._outage = None
        progress = reading.progress
        if way is None or progress is None:
            return [Action.STOP_SEEKING]
        self._probe = _WayProbe(way, _carried(progress), now + RESUME_TIME + RESUME_ROUND_TRIPS * progress.rtt)
        return [Action.STOP_SEEKING, Action.PROBE_WAY]

    def _check_probe(self, now: float, reading: Reading, probe: _WayProbe) -> list[Effect]:
        """At the probe's deadline, give up a connection that has not resumed."""
        if now < probe.deadline:
            return []
        self._probe = None
        if reading.is_probe_answered or reading.progress is None:  # without counters, nothing shows a standstill
            return []
        if _carried(reading.progress) - probe.carried >= MIN_BACKLOG_BYTES:  # the probe may be behind a backlog
            return []
        return [Disconnect(f"idle timeout: {probe.way.value}, and the connection does not resume", afresh=True)]

    def _check_silence(self, now: float, reading: Reading) -> list[Effect]:
        """Note when a silence begins or ends, and apply case 2 once it, or the lack of acknowledgements, has lasted."""
        effects: list[Effect] = []
        if not reading.silence:
            self._bytes_at_silence = None
        elif self._bytes_at_silence is None:
            self._bytes_at_silence = reading.direct_bytes
            effects.append(Action.REPORT_SILENCE)
            if self._outage is None and self._probe is None:
                self._outage = _Outage(reading.silence)
                effects.append(Action.SEEK_WAY)
        limit = max(self._timeout - MEASURING_DELAY, MEASURING_DELAY)
        self.is_silent = max(reading.silence, self._stall.unheard) >= limit
        if reading.has_moved is not None:  # a lookup has just ended
            self._next_search = now + LOOKUP_INTERVAL
        if (self.is_silent or self._stall.unacknowledged >= limit) and (reading.has_moved or now >= self._next_search):
            effects.append(self._search(reading))
        return effects

    def _search(self, reading: Reading) -> Effect:
        """Choose the alternative to a hub that is silent or not acknowledging, or else start looking for one."""
        if reading.has_moved:
            state = "is silent" if self.is_silent else "receives nothing"
            return Disconnect(f"idle timeout: the hub {state}, and has another address now")
        # Later, a packet from another peer would more likely mean that this spoke's own outage is ending.
        is_early = 0 < reading.silence <= self._timeout + MEASURING_DELAY
        if self.is_silent and reading.has_swarm and is_early and reading.direct_bytes != self._bytes_at_silence:
            return Disconnect("idle timeout: the hub is silent, and a swarm can go on without it")
        if self.is_silent and reading.has_other_hubs:
            return Disconnect("idle timeout: the hub is silent, and there are others")
        self._next_search = math.inf
        return Action.LOOK_UP_HUB


def _find_way(reading: Reading, outage: _Outage) -> _Way | None:
    """Return the way to the hub that has appeared, if any. The end of a short outage on the same network is none."""
    if reading.network_is_new or (reading.network_is_back and outage.longest_silence > MAX_AWAITED_OUTAGE):
        return _Way.NETWORK_IS_BACK
    if reading.answers_elsewhere and reading.silence:
        return _Way.ANSWERS_ELSEWHERE
    return None


def _carried(progress: Progress) -> int:
    """Return the bytes that the stream has carried, in both directions."""
    return progress.read + progress.acknowledged
