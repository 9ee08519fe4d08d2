"""`LogSubscription`: a `Subscription` whose events come from the hub's log, already in order and without gaps.

It shares the queue and the ways to read it with its base class. protocol/log/progress.py replaces the trackers.
"""

from __future__ import annotations

from typing import Any, Final

from broker.events import Event
from broker.protocol.log.messages import LogBatch
from broker.protocol.log.progress import LogProgress
from broker.protocol.topics.sequence import Summary
from broker.spoke.topics.foreign_subscription import ForeignSubscription
from broker.spoke.topics.loss_log import LossLog
from broker.spoke.topics.subscription import Subscription, SubscriptionOwner
from broker.spoke.topics.unread import Interleaved

__all__ = ["ForeignLogSubscription", "LogSubscription"]

DEFAULT_WINDOW: Final = 8 * 1024 * 1024
"""The bytes of unread events at which the hub stops sending, unless ``SpokeOptions.subscription_bytes`` is set."""


class LogSubscription(Subscription):
    """A subscription with ``carrier="log"``. It tracks no publishers, so :attr:`verdicts` is empty, and a
    :attr:`verdict` of ``lost(n)`` gives the number of lost events."""

    def __init__(
        self, patterns: tuple[str, ...], *, since: Any, owner: SubscriptionOwner, max_bytes: int | None
    ) -> None:
        super().__init__(patterns, since=None, policy="block", patience=None, bound=1, owner=owner, gap_patience={})
        self.progress = LogProgress(since, max_bytes or DEFAULT_WINDOW, Event)
        self.since = since
        self._loss_log = LossLog(self.patterns, lambda: self.summary, drops_by_choice=False)

    @property
    def summary(self) -> Summary:
        progress = self.progress
        return Summary(0, progress.received, 0, 0, 0, progress.lost, progress.waiting, 0)

    @property
    def verdict(self) -> str:
        if self._ended:
            return self._last_verdict
        if self.progress.unknown_reason:  # never hidden by `pending`, because positions() has passed it already
            return "unknown"
        if self.progress.lost:
            return f"lost({self.progress.lost})"
        if not (self._is_settled() or self.handshake.unknown_reason):  # that is set if the hub has ended it
            return "pending"
        return "unknown" if self.why else "complete"

    @property
    def why(self) -> str:
        return self.progress.unknown_reason or super().why

    @property
    def paused(self) -> bool:
        return self.progress.used_credit >= self.progress.window

    def positions(self) -> dict[str, Any]:
        return self.progress.positions(self.progress.received - len(self._unread))

    # Everything below is for the spoke, not for programs.

    @property
    def begun(self) -> bool:
        return self.progress.answered >= 0

    def _is_registered(self) -> bool:
        return self.begun

    def _is_settled(self) -> bool:
        progress = self.progress
        is_answered = self._owner.connected and progress.answered >= progress.asked
        return is_answered and progress.has_reached_head and not self.paused

    def losses(self) -> tuple[int, int]:
        return self.progress.lost - self.progress.lost_history, 0

    def on_batch(self, batch: LogBatch) -> int:
        """Queue the events of a message from the hub, and return their number."""
        progress = self.progress
        progress.on_read(progress.received - len(self._unread))
        self._unread.add(events := Interleaved(progress.on_batch(batch)), batch.size)
        if batch.lost:
            self._loss_log.on_lost(batch.why[:16])
            self._loss_log.schedule(self._owner.clock)
        self._resume_if_drained()
        self.wake()
        return len(events)

    def take_credit(self) -> int:
        """Return the bytes that have been read since the hub was last given credit, and count them as given."""
        progress = self.progress
        freed, progress.used_credit = progress.used_credit - self._unread.bytes, self._unread.bytes
        return freed

    def _resume_if_drained(self) -> None:
        """Give the hub new credit once a quarter of the window has been read. While ``_paused`` is set, the base class
        calls this after each read."""
        progress = self.progress
        if progress.used_credit - self._unread.bytes > progress.window // 4 and not self._ended:
            self._owner.resume(self, again=False)
            self.wake()
        self._paused = progress.used_credit >= progress.window // 2


class ForeignLogSubscription(ForeignSubscription, LogSubscription):
    """A subscription to the log for a reader on another event loop."""
