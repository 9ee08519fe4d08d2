"""Logs refused connections. The log is rate-limited, because anybody who can reach the hub can cause a refusal."""

from __future__ import annotations

from typing import Final

from broker.hub.log_limit import LimitedLog
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock

__all__ = ["RefusalLog"]

REASONS: Final[dict[int, str]] = {
    CloseCode.NOT_ADMITTED: "it is not admitted; to admit it, use `broker invite` or add it to admission.allow",
    CloseCode.BANNED: "it is banned",
}
"""The log text that explains a refused connection, by close code. Other refusals, such as those of a draining hub, say
nothing about the peer and are not logged."""
RELAY_REASONS: Final = {
    2: REASONS[CloseCode.BANNED],
    3: "another NodeId has redeemed its invite, or the invite was withdrawn",
    4: "its invite has expired",
    6: REASONS[CloseCode.NOT_ADMITTED],
}
"""The log text for a NodeId that the hub has turned away at a relay, by the code of its answer. An unknown invite is
not logged, because in a cluster it is usually another hub's."""


class RefusalLog:
    """Logs which NodeIds the hub refused, and why."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._log = LimitedLog(
            "refused more than %d NodeIds; no more are logged for %d s, but broker_refused_total counts them"
        )

    def add(self, node_id: str, code: int, reason: str | None = None) -> None:
        """Log that the hub refused a NodeId's connection, unless the rate limit forbids it. ``reason`` replaces the
        usual text for the close code."""
        if code not in REASONS:
            return
        self._log.warn(
            self._clock.monotonic(), node_id, "refused a connection from %s: %s", node_id, reason or REASONS[code]
        )

    def add_at_relay(self, node_id: str, answer: int) -> None:
        """Log that the hub has declined to vouch for a NodeId at a relay, unless the rate limit forbids it."""
        if (reason := RELAY_REASONS.get(answer)) is not None:
            self._log.warn(self._clock.monotonic(), node_id, "did not vouch for %s at a relay: %s", node_id, reason)
