"""`Listener`: runs one ``@spoke.on`` handler that has no consumer group, on the events of its own subscription."""

from __future__ import annotations

from collections.abc import Callable

from broker.errors import BrokerError, Closed
from broker.protocol.topics.handshake import Phase
from broker.spoke.handlers.context import SerialRunner
from broker.spoke.handlers.declared import Declared
from broker.spoke.handlers.pipeline import Pipeline
from broker.spoke.topics.log_backlog import request_backlog
from broker.spoke.topics.subscription import Subscription

__all__ = ["Listener"]


class Listener:
    """One event handler outside a consumer group, during one run of its spoke. It processes one event at a time, each
    in a context of its own."""

    def __init__(self, declared: Declared, subscribe: Callable[..., Subscription], pipeline: Pipeline) -> None:
        self.declared = [declared]
        self._subscribe, self._pipeline = subscribe, pipeline
        self._events: Subscription | None = None
        self._runner = SerialRunner(declared.handler.run, self._on_error)
        self._since = declared.since
        self._is_stopped = False
        self._discarded = 0
        """The number of events that were lost during the drain, or had not arrived when the subscription ended."""
        self._draining: tuple[Subscription, int] | None = None
        """The subscription at the start of the drain, and the number of events that it had lost by then."""
        self.has_unknown_backlog = False
        """Whether the listener was stopped without learning from the hub which events were waiting for it."""

    def is_subscribed(self, _declared: Declared | None = None) -> bool:
        if (events := self._events) is None or events.handshake.is_refused:
            return False
        return events.begun or events.handshake.phase is Phase.ASSUMED

    def busy(self) -> list[Declared]:
        """Return the handler if it is running or an event is queued for it."""
        return self.declared if self._runner.is_waiting or (self._events is not None and self._events.queued) else []

    def count_unfinished(self, *, including_current: bool) -> int:
        """Count the events from before the stop that the handler has not finished."""
        queued = 0 if self._events is None else self._events.queued
        return self._discarded + queued + (self._runner.is_waiting and including_current)

    def on_drain_started(self) -> None:
        """Start counting lost events, and learn the size of the backlog in case `stop` gets no time to ask."""
        if (events := self._events) is not None and self._draining is None:
            self._draining = events, events.losses()[0]
            request_backlog(events)

    async def stop(self, deadline: float, *, is_caller: bool) -> None:
        """Receive the events that wait at the hub, and unsubscribe. `serve` returns when it has processed the queue.

        Args:
            deadline: The time of the event loop at which to give up on the hub's events.
            is_caller: The handler itself waits for this call, and so reads nothing meanwhile.
        """
        if (events := self._events) is not None and not self._is_stopped:
            drained, lost_before = self._draining or (None, 0)
            lost_before = lost_before if drained is events else events.losses()[0]
            backlog = request_backlog(events)
            await backlog.wait(deadline, is_read=not is_caller)
            if not self._is_stopped:  # by a concurrent drain
                self._discarded = backlog.count() + events.losses()[0] - lost_before
                self.has_unknown_backlog = not backlog.is_known
                await events.__aexit__(None, None, None)
        self._is_stopped = True

    def abandon(self) -> None:
        """Start no further event, even one that is queued."""
        self._runner.is_cancelled = True

    async def serve(self) -> bool:
        """Subscribe and process events. Return True if the spoke stops, and False if the hub has refused the
        subscription."""
        (declared,) = self.declared
        if self._is_stopped:
            return True
        try:
            async with self._subscribe(*declared.patterns, carrier=declared.carrier, since=self._since) as self._events:
                try:
                    with self._runner.teardown:
                        await self._runner.process(self._events)
                finally:
                    if declared.carrier == "log":  # after a refusal, it continues where it was
                        self._since = self._events.positions()
                    if self.is_subscribed():
                        declared.refusal = ""
        except Closed:
            pass
        except BrokerError as error:
            declared.on_refused(error)
            return self._is_stopped
        finally:
            self._events = None
        return True

    def _on_error(self, error: BaseException) -> None:
        self._pipeline.errors["listener"] += 1
        message = "the listener of %s failed on an event; it continues with the next one"
        self._pipeline.report(error, message, ", ".join(self.declared[0].patterns))
