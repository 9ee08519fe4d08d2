"""A sans-I/O state machine that detects a stalled QUIC connection: one that stays open but delivers no stream data.

QUIC retransmits a lost packet only when a later packet on the same path is acknowledged, or when it abandons the path.
For a relay path that takes 30 s or more (see decision 0008 in docs/decisions). Data that was sent on it before the
connection moved to a direct path blocks the whole stream meanwhile, although the direct path is alive.

So when a relay path falls silent while another path is active, the spoke sends the hub a probe request over the stream,
and disconnects if there is no reply. If all paths are silent, QUIC ends the connection itself. Times are seconds on a
monotonic clock; spoke/link/stall.py carries out the effects.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal

__all__ = ["POLL_INTERVAL", "Effect", "Path", "StallDetector"]

POLL_INTERVAL: Final = 0.25
"""Seconds between two checks of a QUIC connection's network paths for a stall."""
MAX_COUNTED_INTERVAL: Final = 2 * POLL_INTERVAL
"""Maximum seconds that the connection stall detector counts between two polls, so that a pause of this process is not
mistaken for the peer's silence."""

Path = tuple[str, bool, int]
"""A network path of a connection: its name, whether it uses a relay, and the number of packets received on it."""
Effect = Literal["ask", "leave"]


class StallDetector:
    """Detects that a QUIC connection is open but delivers no stream data, because data is stuck on a dead relay path.

    A live path delivers a packet every third of ``timeout``. A path counts as silent after half of ``timeout``, and the
    probe gets the other half, so a stall is detected as quickly as a dead connection.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout, self._half_timeout = timeout, timeout / 2
        self._last_poll: float | None = None
        self._clock = 0.0
        self._activity: dict[str, tuple[int, float]] = {}
        self._waited: float | None = None
        """Seconds for which the hub has not answered a request that tests whether the connection has stalled; None if
        no test is running.

        Waiting for capacity to send the request counts too. Time counts only while another network path is active.
        """
        self._probe_sent = True
        self._answered_at: float | None = None
        """The time at which the hub last answered a test of whether the connection has stalled, since the relay path
        fell silent; None if it has not."""

    def poll(self, now: float, paths: Iterable[Path]) -> Effect | None:
        """Check the connection's network paths for a stall, and return ``"ask"`` to send a probe, ``"leave"`` to
        disconnect, or None.

        Call this every POLL_INTERVAL seconds until it returns ``"leave"``.
        """
        passed = 0.0 if self._last_poll is None else min(now - self._last_poll, MAX_COUNTED_INTERVAL)
        self._last_poll = now
        self._clock += passed
        silent = active = False
        activity: dict[str, tuple[int, float]] = {}
        for name, by_relay, count in paths:
            before = self._activity.get(name)
            _, since = activity[name] = before if before is not None and before[0] == count else (count, self._clock)
            quiet = self._clock - since >= self._half_timeout
            silent |= quiet and by_relay
            active |= not quiet
        self._activity = activity
        if not silent:
            self._waited = self._answered_at = None
        elif active:
            return self._check_stall(passed)
        return None

    def on_probe_sent(self, sent: bool) -> None:
        """Record whether the probe (a request that tests whether the connection has stalled) fitted into the send
        queue.

        An unsent probe cannot be answered, so `poll` requests it again. The connection is then given up only if the
        queue stays full for the whole timeout.
        """
        if sent and not self._probe_sent:
            self._waited = 0.0
        self._probe_sent = sent

    def on_probe_answered(self) -> None:
        """Record that the hub has answered the stall probe, which shows that no stream data is stuck on the silent
        relay path."""
        self._waited, self._answered_at = None, self._clock

    def _check_stall(self, passed: float) -> Effect | None:
        if self._waited is not None:
            self._waited += passed
            if self._waited >= (self._half_timeout if self._probe_sent else self._timeout):
                return "leave"
            return None if self._probe_sent else "ask"
        if self._answered_at is None or self._clock - self._answered_at >= self._timeout:
            self._waited, self._probe_sent = 0.0, True
            return "ask"
        return None
