"""A sans-I/O state machine that detects a stalled QUIC connection: packets flow, but the stream does not advance.

QUIC retransmits a lost packet only when a later packet on the same path is acknowledged, or when it abandons the path.
Data that was sent on a path that has died therefore blocks the whole stream meanwhile, although another path is alive.

Rules:
1. A connection whose stream advances, because bytes arrive or are acknowledged, is never given up, as long as it has
   a path to send on. Rule 6 has the one exception.
2. There are three signs of stuck data: written bytes stay unacknowledged; stream frames arrive but cannot be read,
   because earlier ones are missing; or the path changes soon after a write that nothing has answered. Without a sign,
   nothing is sent. On a connection that has only ever had one path, they mean packet loss and are ignored.
3. When a sign has lasted, the spoke sends a probe request. It disconnects only if QUIC acknowledges packets but not the
   stream, or if further frames arrive that cannot be read. A hub that is busy, or does not read, causes neither.
4. A connection can also work in one direction only, as when the hub's address has changed: its packets arrive, but it
   acknowledges none. That may be an outage, so it is given twice the timeout.
5. Time counts only while packets arrive. After an outage, QUIC and the relay's TCP may take as long again to
   retransmit, so that time does not count either.
6. If the outage made QUIC abandon a direct path, what was lost there may be resent only after 3.4 times the outage's
   length (gossip_ext/src/net/congestion.rs). After a short outage that is waited for, because calls can still succeed.
   After a long one they would time out first, so once a direct path works again, the check resumes early. It
   then sends a probe in any case, and counts only acknowledged bytes as progress, since one direction may be stuck.
7. The relay's packets can hide the silence that ends a direct path. So the check also starts again, after a short
   grace period, when a direct path is lost without an outage.

Times are seconds on a monotonic clock; link_health.py polls it as a part of `LinkHealth`.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

__all__ = ["POLL_INTERVAL", "PROBE_PADDING", "Effect", "Progress", "StallDetector"]

POLL_INTERVAL: Final = 1.0
"""Seconds between two checks of a QUIC connection for a stall."""
MAX_COUNTED_INTERVAL: Final = 2 * POLL_INTERVAL
"""Maximum seconds that the connection stall detector counts between two polls, so that a pause of this process is not
mistaken for a stall."""
MIN_OUTAGE: Final = 3.0
"""Seconds without a packet that count as an outage, if one is due."""
MAX_OUTAGE_GRACE: Final = 30.0
"""Maximum seconds after an outage in which a connection is not checked for a stall."""
MAX_SHORT_OUTAGE: Final = 7.0
"""Seconds of outage, rounded up to polls, after which QUIC's slowest retransmission still precedes the default timeout
of a call."""
SHORT_OUTAGE_GRACE_FACTOR: Final = 4
"""The grace period after a short outage that cost a direct path, in lengths of the outage."""
DIRECT_PATH_GRACE: Final = 3.0
"""Seconds of grace for a direct path lost without an outage, and the most for a new one after a long outage."""
RECENT_WRITE: Final = 10.0
"""Seconds after an unanswered write in which a change of the network path suggests that the write is stuck."""
ROUND_TRIPS: Final = 3
"""The number of round trips that a stream may stand still before and after a stall probe: enough to resend a lost
packet twice."""
PROBE_PADDING: Final = " " * 1_453
"""Text that makes a stall probe large enough for the extension to see its acknowledgement (``MIN_TRACKED_BYTES`` in
gossip_ext/src/wire/window.rs)."""

Effect = Literal["ask", "leave"]


class Progress(NamedTuple):
    """A reading of a connection's counters.

    Attributes:
        read: The bytes read from the stream.
        acknowledged: The stream offset up to which the peer is known to have acknowledged everything.
        awaits_acknowledgement: Whether QUIC has accepted bytes that are known to be unacknowledged. Small writes are
            not tracked, and neither are bytes that wait for the peer to read.
        unanswered: The bytes written to the stream, or 0 if something was read after the last write.
        stream_frames: The number of QUIC STREAM frames received, in any order.
        packets: The number of packets received on all paths.
        packet_acks: The number of QUIC ACK frames received on all paths.
        path: A number that identifies the path in use; 0 if there is no path to send on.
        rtt: The round-trip time of that path in seconds.
        is_only_path: Whether the connection has never had another path.
    """

    read: int = 0
    acknowledged: int = 0
    awaits_acknowledgement: bool = False
    unanswered: int = 0
    stream_frames: int = 0
    packets: int = 0
    packet_acks: int = 0
    path: int = 0
    rtt: float = 0.0
    is_only_path: bool = False


class StallDetector:
    """Detects that a QUIC connection exchanges packets but delivers no stream data, because data is stuck on a dead
    path.

    The probe is sent after half of ``timeout`` and gets the other half, or `ROUND_TRIPS` each if those take longer.
    """

    def __init__(self, timeout: float) -> None:
        self._half_timeout = timeout / 2
        self._last: tuple[float, Progress] | None = None
        self._silence = self._grace = 0.0
        self._was_direct = False
        self._lost_direct_path = False
        """Whether the current silence has cost a direct path."""
        self._awaits_direct_path = False
        """Whether a direct path will shorten the current grace period."""
        self._doubts_sending = False
        """Whether written bytes may still be stuck on a direct path that an outage has cost."""
        self._write_age = RECENT_WRITE
        self._unreadable = self._moved = False
        self._waited = 0.0
        """Seconds for which there has been a sign of stuck data, or since the probe if one was sent."""
        self._at_probe: Progress | None = None
        self._unheard: float | None = None
        self.unacknowledged = 0.0
        """The seconds for which packets have arrived since a write without an acknowledgement, even if stream data
        has. That proves no fault, because the acknowledgement may wait behind the data."""

    @property
    def unheard(self) -> float:
        """The seconds for which packets have arrived since a write, without an acknowledgement or stream data."""
        return self._unheard or 0.0

    @property
    def is_settled(self) -> bool:
        """Whether polls change nothing until the stream carries data, a path is lost or an answer is overdue."""
        if self._last is None or self._last[1].awaits_acknowledgement or self._write_age < RECENT_WRITE:
            return False
        has_sign = self._unreadable or self._moved or self._doubts_sending or self._at_probe
        follows_outage = self._grace or self._lost_direct_path or self._silence >= MIN_OUTAGE
        return not (has_sign or follows_outage) and self._unheard is None

    def resume(self, now: float, packets: int, acks: int) -> None:
        """Go on after a pause in the polls, as if the last had been on time and had read these totals."""
        assert self._last is not None
        self._last = now - POLL_INTERVAL, self._last[1]._replace(packets=packets, packet_acks=acks)
        self._silence = MIN_OUTAGE - POLL_INTERVAL  # as in any wait for a keep-alive

    def poll(self, now: float, progress: Progress, *, is_direct: bool = False, is_idle: bool = False) -> Effect | None:
        """Check the connection for a stall, and return ``"ask"`` to send a probe, ``"leave"`` to disconnect, or None.

        Call this every POLL_INTERVAL seconds until it returns ``"leave"``. ``is_direct`` says whether the path in use
        bypasses relays, and ``is_idle`` that no packet is due, so that the wait for a keep-alive is no outage.
        """
        then, last = self._last or (now, progress)
        self._last = now, progress
        flowing = progress.packets > last.packets
        if self._was_direct and progress.path != last.path:
            self._on_direct_path_lost(in_outage=bool(self._silence) or not flowing)
        self._was_direct = is_direct
        counted = self._count_time(min(now - then, MAX_COUNTED_INTERVAL), flowing, is_idle)
        if self._awaits_direct_path and is_direct:  # the check resumes early (rule 6)
            self._grace = min(self._grace, DIRECT_PATH_GRACE)
            self._awaits_direct_path = False
        self._note_signs(last, progress, counted)
        self._note_acks(last, progress, counted)

        wait = max(self._half_timeout, ROUND_TRIPS * progress.rtt)
        timeout = 2 * wait  # once before the probe, and once after it
        if flowing and self.unheard >= 2 * timeout:  # it works in one direction only (rule 4)
            return "leave"
        has_sign = progress.awaits_acknowledgement or self._unreadable or self._moved or self._at_probe
        may_be_stuck = self._doubts_sending or (has_sign and not self._has_advanced(last, progress))
        if progress.is_only_path or not may_be_stuck:  # rules 1 and 2
            self._restart_check()
            return None
        self._waited += counted
        if not flowing or self._grace or self._waited < wait:
            return None
        return self._on_sign_lasted(progress)

    def _on_direct_path_lost(self, *, in_outage: bool) -> None:
        if in_outage:
            self._lost_direct_path = True  # `_end_outage` applies rule 6
        else:  # a probe may have been lost with the path (rule 7)
            self._grace = max(self._grace, DIRECT_PATH_GRACE)
            self._restart_check()

    def _restart_check(self) -> None:
        self._waited = 0.0
        self._at_probe = None

    def _on_sign_lasted(self, progress: Progress) -> Effect | None:
        """Ask for a probe or, if one has had its time, judge what has happened since (rule 3)."""
        if self._at_probe is None:
            self._at_probe = progress
            self._waited = 0.0
            self._unreadable = self._moved = False
            return "ask"
        are_packets_acknowledged = progress.packet_acks > self._at_probe.packet_acks
        is_sending_stuck = progress.awaits_acknowledgement and are_packets_acknowledged
        if self._unreadable or is_sending_stuck:
            return "leave"
        if not progress.awaits_acknowledgement:
            self._restart_check()  # the hub is slow to answer, but nothing is stuck
        return None

    def _count_time(self, passed: float, flowing: bool, is_idle: bool) -> float:
        """Return the part of ``passed`` seconds that lies neither in an outage nor in the grace period after one."""
        if not flowing:
            self._silence += passed
            if is_idle:
                self._silence = min(self._silence, MIN_OUTAGE - POLL_INTERVAL)
        elif self._silence >= MIN_OUTAGE or self._lost_direct_path:
            self._end_outage(self._silence + passed)
            return 0.0
        else:
            self._silence = 0.0
        if self._silence >= MIN_OUTAGE:
            return 0.0
        excused = min(passed, self._grace)
        self._grace -= excused
        return passed - excused

    def _end_outage(self, seconds: float) -> None:
        is_short = seconds <= MAX_SHORT_OUTAGE
        factor = SHORT_OUTAGE_GRACE_FACTOR if self._lost_direct_path and is_short else 1
        self._grace = min(self._grace + factor * seconds, MAX_OUTAGE_GRACE)
        self._doubts_sending |= self._lost_direct_path
        self._awaits_direct_path = self._lost_direct_path and not is_short
        self._lost_direct_path = False
        self._silence = 0.0
        self._waited = 0.0
        self._at_probe = None
        self._unheard = None if self._unheard is None else 0.0

    def _note_signs(self, last: Progress, progress: Progress, counted: float) -> None:
        """Update the signs of stuck data (rule 2) from two successive readings, ``counted`` seconds apart."""
        if progress.read > last.read:
            self._unreadable = self._moved = False
        elif progress.stream_frames > last.stream_frames:
            self._unreadable = True
        is_probe_through = self._at_probe is not None and not progress.awaits_acknowledgement
        # Rule 6: during the grace period, only the probe proves that sending works.
        if is_probe_through or (progress.acknowledged > last.acknowledged and not self._grace):
            self._doubts_sending = False
        self._write_age = 0.0 if progress.unanswered != last.unanswered else self._write_age + counted
        if progress.unanswered <= progress.acknowledged:  # nothing that was written can be stuck
            self._moved = False
        elif progress.path != last.path and self._write_age < RECENT_WRITE:
            self._moved = True

    def _note_acks(self, last: Progress, progress: Progress, counted: float) -> None:
        if progress.packet_acks > last.packet_acks:
            if self.unheard >= MIN_OUTAGE:
                self._grace = max(self._grace, min(self.unheard, MAX_OUTAGE_GRACE))
            self._unheard = None
            self.unacknowledged = 0.0
        elif self._unheard is not None:
            self.unacknowledged += counted
            self._unheard = 0.0 if progress.read > last.read and progress.path else self._unheard + counted
        elif progress.unanswered > last.unanswered:
            self._unheard = 0.0

    def _has_advanced(self, last: Progress, progress: Progress) -> bool:
        if progress.read > last.read:
            return True
        # The probe's own acknowledgement says nothing about the direction from the hub.
        probe = self._at_probe
        only_probe = probe is not None and not probe.awaits_acknowledgement and last.acknowledged == probe.acknowledged
        return progress.acknowledged > last.acknowledged and (progress.awaits_acknowledgement or not only_probe)
