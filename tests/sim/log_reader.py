"""A simulated application that reads with ``carrier="log"``, and saves its positions after each event."""

from broker.spoke.log.subscription import LogSubscription, LogSubscriptions
from tests.sim.loop import run_now
from tests.sim.world import Failure

__all__ = ["LogReader"]


class LogReader:
    """Reads the log on one host, whose every process resumes from the positions of the one before.

    ``consumer`` is its record at the `LogChecker`, and ``window`` its limit on unread bytes.
    """

    def __init__(self, checker, count, consumer, window):
        self._checker, self._count, self.consumer, self._window = checker, count, consumer, window
        self.spoke = self.subscription = None
        self._positions, self._lost_before, self._has_resumed = "start", 0, False
        self._known_restores, self._was_unknown = 0, False

    def start(self, spoke):
        if self.subscription is not None:
            self._lost_before += self.subscription.summary.lost
            self._has_resumed, self.consumer.known_restores = True, self._known_restores
            self._was_unknown |= bool(self.subscription.why)
            self._count("log resumed")
        spoke.add_component(owner := LogSubscriptions(spoke.link))
        self.spoke = spoke
        self.subscription = LogSubscription(
            self.consumer.patterns, since=self._positions, owner=owner, max_bytes=self._window
        )
        spoke.run(owner.begin, self.subscription)
        spoke.later(spoke.pause, self._read)

    def _read(self):
        subscription, consumer = self.subscription, self.consumer
        for _ in range(min(self.spoke.speed, subscription.queued)):
            event = run_now(subscription.__anext__())
            if event.detail in consumer.started and not self._checker.restores:
                raise Failure(f"{consumer.name} reads event {event.detail} twice")
            self._checker.on_started(consumer, event.type, event.detail)
            consumer.finished.add(event.detail)
            self._positions = subscription.positions()
            if subscription.why:
                self._known_restores = self._checker.restores
            self._count("log events read")
        self.spoke.later(self.spoke.pause if subscription.queued else 0.1, self._read)

    @property
    def busy(self):
        subscription = self.subscription
        is_busy = subscription.queued or subscription.verdict == "pending"
        return f"{self.consumer.name} is {subscription.verdict}, with {subscription.queued} queued" if is_busy else None

    def check_final(self):
        """Check the count of lost events. A loss after the saved positions is counted again by the next process."""
        subscription, restores = self.subscription, self._checker.restores
        lost = self._lost_before + subscription.summary.lost
        self._was_unknown |= bool(subscription.why)
        self._checker.check_finished(
            self.consumer,
            None if self._was_unknown else lost,
            exact=not self._has_resumed and not restores,
            passed=lost,
        )
        if self._was_unknown and not restores:
            raise Failure(f"false verdict: {self.consumer.name} reported an unknown history without a restore")
