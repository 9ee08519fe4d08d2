"""Sends a topic's new events to the subscribers that keep up, and acknowledges the events to their publishers.

The work in Python does not depend on the number of subscribers: one call to the extension queues a shared buffer for
every member of the topic's fan-out set, and returns the members whose queue was full. lagging.py takes over those.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from broker.hub.component import earliest
from broker.hub.sessions import Sessions
from broker.hub.topics.registry import TopicRegistry
from broker.hub.topics.state import TopicState
from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.ring import Demoted, Disconnect
from broker.runtime.clock import Clock

__all__ = ["FanOut"]

MAX_UNACKED_EVENTS: Final = 256
"""Number of unacknowledged events on a topic from which the hub acknowledges them to their publishers without waiting
for `ACK_DELAY`."""

ACK_DELAY: Final = 0.003
"""Seconds that the hub delays an acknowledgement to a publisher to wait for more events, so that a slow trickle does
not cost one message per event."""


class FanOut:
    """Sends each topic's new events to its live subscribers (the fan-out set), and sends or withholds the publishers'
    acknowledgements.

    Withholding acknowledgements is how a slow subscriber applies backpressure. ``send`` sends one control message to a
    connection, and may delay it to enforce a rate limit.
    """

    def __init__(
        self, registry: TopicRegistry, sessions: Sessions, clock: Clock, send: Callable[[int, str, Any], None]
    ) -> None:
        self._registry = registry
        self._sessions = sessions
        self._clock = clock
        self._send = send
        self._acks_due: dict[str, TopicState] = {}
        """The topics, by name, whose publishers get their delayed acknowledgements when the timer next fires."""
        self._blocked: dict[TopicState, None] = {}
        """The topics whose publishers are currently being delayed by a slow subscriber."""
        self._listeners: list[Callable[[TopicState, list[bytes]], None]] = []

    def add_listener(self, listener: Callable[[TopicState, list[bytes]], None]) -> None:
        """Have a function called when a topic's new events are sent, with those that were published at this hub."""
        self._listeners.append(listener)

    def take_pending(self, state: TopicState) -> list[bytes]:
        """Count a topic's new events as published, and return them for `send`."""
        pending = state.pending
        counters = state.counters
        state.pending = []
        self._registry.on_fanned_out(state)
        count = len(pending)
        size = sum(map(len, pending))
        state.published += count
        state.published_bytes += size
        counters.published += count
        counters.originated += count - state.replicated
        if self._listeners:
            for listener in self._listeners:
                listener(state, pending[state.replicated :])
        state.replicated = 0
        counters.totals.events += count
        counters.totals.bytes += size
        return pending

    def send(self, state: TopicState, frames: list[bytes]) -> Sequence[int]:
        """Send events to a topic's live subscribers, and return those that had a full queue and got none.

        Call this through `LaggingSubscribers`, which first sends the messages that must precede the events.
        """
        if not (members := len(state.fan_out_set)):
            return ()
        fell_behind = state.fan_out_set.send(frames)
        state.counters.delivered += len(frames) * (members - len(fell_behind))
        return fell_behind

    def schedule_acks(self, state: TopicState) -> None:
        """Acknowledge a topic's new events: immediately if there are many, otherwise after `ACK_DELAY`."""
        if state.unacked >= MAX_UNACKED_EVENTS:
            self._send_acks(state)
        elif state.unacked:
            self._acks_due[state.topic] = state

    def cancel_acks(self, state: TopicState) -> None:
        """Cancel the delayed acknowledgements of a topic."""
        self._acks_due.pop(state.topic, None)

    def _send_acks(self, state: TopicState) -> None:
        """Send each publisher of a topic its newest acknowledgement, unless backpressure withholds them."""
        self._acks_due.pop(state.topic, None)
        if state.ring.blocked or state.acks_withheld:
            return
        state.unacked = 0
        for publisher, epoch, seq in state.ring.newly_ackable():
            self.ack(state, publisher, epoch, seq)

    def ack(self, state: TopicState, publisher: str, epoch: str, seq: int) -> None:
        """Acknowledge a publisher's events up to ``seq``, by sending ``topic.ack`` to the connection that last
        published under that epoch, if it is known."""
        if (peer := state.publishers.get((publisher, epoch))) is not None:
            self._send(peer, "topic.ack", self._ack_detail(state, epoch, seq))

    def ack_now(self, state: TopicState, peer: int, sequence: RingSequence) -> None:
        """Acknowledge a sequence's events regardless of backpressure and rate limits."""
        seq = state.ring.ack_limit(sequence)
        self._sessions.acknowledge(peer, self._ack_detail(state, sequence.epoch, seq))

    def _ack_detail(self, state: TopicState, epoch: str, seq: int) -> dict[str, Any]:
        detail = {"topic": state.topic, "epoch": epoch, "seq": seq}
        if state.durable:
            detail["durable"] = True
        return detail

    def check_lagging(self, state: TopicState) -> None:
        """Apply the slow-consumer policies of a topic's lagging subscribers after its ring buffer has changed, and
        update the hub's memory total."""
        for effect in state.ring.tick(self._clock.monotonic()):
            match effect:
                case Demoted(peer):
                    self._sessions.log_demoted(peer, state.topic, state.ring.lag_of(peer))
                case Disconnect(peer, pending):
                    self._sessions.close_slow_consumer(peer, f"{pending} events behind on {state.topic}")
        if state.ring.blocked:
            self._blocked[state] = None
        else:
            self._blocked.pop(state, None)
        self._registry.account(state)

    def release_acks(self, state: TopicState) -> None:
        """Send a topic's publishers the acknowledgements that the hub held back to slow them down, if that is no longer
        necessary.

        That is the case, for example, when a slow subscriber has read on or left.
        """
        if state.unacked:
            self.check_lagging(state)
            self._send_acks(state)

    def on_topic_evicted(self, state: TopicState) -> None:
        """Stop tracking whether slow subscribers delay the publishers of a topic that was evicted."""
        self._blocked.pop(state, None)

    def next_deadline(self, now: float, idle_deadline: Callable[[], float | None]) -> float | None:
        """Return the next time at which delayed acknowledgements must be sent, or publishers must stop waiting for a
        slow subscriber.

        If no delayed acknowledgement is pending, the caller's own deadline ``idle_deadline()`` is returned if it is
        earlier. None means that nothing is due.
        """
        due = now + ACK_DELAY if self._acks_due else idle_deadline()
        for state in self._blocked:
            due = earliest(due, state.ring.next_deadline())
        return due

    def tick(self, lagging_topics: dict[TopicState, None]) -> None:
        """Stop waiting for slow subscribers that have delayed publishers for as long as they may, and send the delayed
        acknowledgements."""
        for state in lagging_topics | self._blocked:
            self.check_lagging(state)
            self.release_acks(state)
        self.send_delayed_acks()

    def send_delayed_acks(self) -> None:
        """Send the acknowledgements that wait for `ACK_DELAY` to pass."""
        for state in list(self._acks_due.values()):
            self._send_acks(state)
