"""Warnings about the events that a subscription has lost, or may have missed.

Not every program checks its verdict, and a listener has none, so ``lost`` and ``unknown`` are also logged.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from broker.protocol.topics.verdict import Summary
from broker.runtime.clock import Clock, Timer

__all__ = ["FIRST_LOSS_LOG_DELAY", "LOSS_LOG_INTERVAL", "LossLog"]

log = logging.getLogger("broker.spoke")

FIRST_LOSS_LOG_DELAY: Final = 1.0
"""Seconds for which a subscription's first lost events are collected into one log warning."""
LOSS_LOG_INTERVAL: Final = 60.0
"""Seconds for which a subscription's lost events are collected into one log warning, after the first warning."""
MAX_LISTED_PATTERNS: Final = 5


class LossLog:
    """Logs rate-limited warnings about the events that one subscription has lost.

    Args:
        patterns: The subscription's patterns, to name in the warning.
        summary: Returns the subscription's current totals.
        drops_by_choice: The policy is ``drop_oldest``, so the program has chosen to miss events when it is slow. Only
            an event that is too large then triggers a warning.
    """

    def __init__(self, patterns: tuple[str, ...], summary: Callable[[], Summary], *, drops_by_choice: bool) -> None:
        self._patterns = patterns
        self._summary = summary
        self._drops_by_choice = drops_by_choice
        self._timer: Timer | None = None
        self._logged = 0
        """The number of lost events that earlier warnings have covered."""
        self._fell_behind = False
        """Whether the subscription's queue has been full since the last warning."""
        self._too_large = 0
        """The number of events skipped since the last warning because they exceed the spoke's frame limit."""
        self._hub_reason = ""
        """The hub's reason code for the events that it most recently reported as lost, if it gave one."""
        self._is_unknown = False

    def on_unknown(self, why: str) -> None:
        """Warn once that the subscription may have missed events, unless ``why`` is empty."""
        if why and not self._is_unknown:
            self._is_unknown = True
            patterns = ", ".join(self._patterns[:MAX_LISTED_PATTERNS])
            log.warning("the subscription to %s may have missed events (verdict unknown): %s", patterns, why)

    def on_paused(self) -> None:
        """Record that the subscription's queue is full, which is the likely cause of any loss that follows."""
        self._fell_behind = True

    def on_too_large(self) -> None:
        """Count an event that was skipped because it exceeds the spoke's frame limit."""
        self._too_large += 1

    def on_lost(self, reason: str) -> None:
        """Record the hub's reason code for lost events, to quote in the next warning; it may be empty."""
        self._hub_reason = reason

    def schedule(self, clock: Clock) -> None:
        """Start the timer for the next log warning about lost events, because the subscription may have lost some."""
        if self._timer is None and (not self._drops_by_choice or self._too_large):
            self._timer = clock.call_later(LOSS_LOG_INTERVAL if self._logged else FIRST_LOSS_LOG_DELAY, self._warn)

    def flush(self) -> None:
        """Log the scheduled warning about lost events immediately, if there is one."""
        if self._timer is not None:
            self._timer.cancel()
            self._warn()

    def _warn(self) -> None:
        self._timer = None
        lost = self._summary().lost
        if (count := lost - self._logged) > 0:
            reason = "the consumer was too slow" if self._fell_behind else "the hub no longer has them"
            reason += f" ({self._hub_reason})" if self._hub_reason else ""
            if self._too_large:
                skipped = "this spoke skips events larger than its SpokeOptions.max_frame_bytes"
                reason = skipped if self._too_large >= count else f"{skipped}; of the others, {reason}"
            noun, verb = ("event", "is") if count == 1 else ("events", "are")
            patterns = ", ".join(self._patterns[:MAX_LISTED_PATTERNS])
            log.warning("%d %s of %s %s lost: %s", count, noun, patterns, verb, reason)
            self._logged = lost
            self._fell_behind = False
        self._too_large = 0
