"""Logs refused connections. The log is rate-limited, because anybody who can reach the hub can cause a refusal."""

from __future__ import annotations

import logging
import math
from typing import Final

from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock

__all__ = ["RefusalLog"]

log = logging.getLogger("broker.hub")

WINDOW_SECONDS: Final = 60.0
MAX_LINES: Final = 10
"""Maximum number of refused NodeIds that are logged in one time window. Each is logged once."""
REASONS: Final[dict[int, str]] = {
    CloseCode.NOT_ADMITTED: "it is not admitted; to admit it, use `broker invite` or add it to admission.allow",
    CloseCode.BANNED: "it is banned",
}
"""The log text that explains a refused connection, by close code. Other refusals, such as those of a draining hub, say
nothing about the peer and are not logged."""


class RefusalLog:
    """Logs which NodeIds the hub refused, and why."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._window_end = -math.inf
        self._logged: set[str] = set()

    def add(self, node_id: str, code: int, reason: str | None = None) -> None:
        """Log that the hub refused a NodeId's connection, unless the rate limit forbids it. ``reason`` replaces the
        usual text for the close code."""
        if code not in REASONS:
            return
        if (now := self._clock.monotonic()) >= self._window_end:
            self._window_end, self._logged = now + WINDOW_SECONDS, set()
        if node_id in self._logged or len(self._logged) > MAX_LINES:
            return
        self._logged.add(node_id)
        if len(self._logged) <= MAX_LINES:
            log.warning("refused a connection from %s: %s", node_id, reason or REASONS[code])
        else:
            log.warning(
                "refused more than %d NodeIds; no more are logged for %d s, but broker_refused_total counts them",
                MAX_LINES,
                math.ceil(self._window_end - now),
            )
