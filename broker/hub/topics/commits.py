"""Makes a stored topic's subscribers wait until its events are committed, where they could otherwise end on the wrong
value.

- A subscriber that began with the last value must not keep one that a crash then takes from the store.
- On a log with several hubs, another hub may commit an event before those that this one has accepted.

The topic's whole fan-out waits, so the work still does not depend on the number of subscribers. If the store fails or
hangs, here or at the hub that is to commit the topic's next event, only the subscribers of last values go on waiting.
Other topics never wait for the disk.
"""

from __future__ import annotations

import math
from typing import Any, Final, NamedTuple

from broker.hub.log_limit import LimitedLog
from broker.hub.topics.backlog import Backlog
from broker.hub.topics.lagging import MAX_READ_BYTES, MAX_READ_EVENTS
from broker.hub.topics.state import TopicState
from broker.protocol.topics.positions import Origin
from broker.runtime.clock import Alarm

__all__ = ["CommittedDelivery"]

COMMIT_TIMEOUT: Final = 1.0
"""Seconds after which a commit that has not ended counts as hanging."""
SHARED_COMMIT_TIMEOUT: Final = 5.0
"""Seconds after which a commit counts as hanging on a log with several hubs. Delivering without it gives up the
common order of the hubs, so a Redis that is only overloaded must not cause that."""


class _Wait(NamedTuple):
    """The oldest uncommitted event of a topic, as of the last check, and since when it has been that."""

    event: Origin | None = None
    since: float = math.inf


class CommittedDelivery(Backlog):
    """Extends `Backlog` with the wait for commits."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._waiting: dict[TopicState, _Wait] = {}
        """The topics on which somebody may be waiting for a commit."""
        self._alarm = Alarm(self._clock, self._check_waiting)
        self._order_warnings = LimitedLog("more than %d warnings of lost order; the next are omitted for %d s")

    def stop(self) -> None:
        self._alarm.cancel()

    # Who waits.

    def _is_prompt(self, state: TopicState) -> bool:
        """Return whether the commits of a topic that waits for them can be expected soon."""
        started = self._store.commit_started
        now = self._clock.monotonic()
        timeout = SHARED_COMMIT_TIMEOUT if self._store.has_other_hubs() else COMMIT_TIMEOUT
        hangs = (started is not None and now >= started + timeout) or now >= self._waiting[state].since + timeout
        return not (self._store.failure or hangs)

    def _needs_commit(self, state: TopicState) -> bool:
        """Return whether somebody must wait for a topic's commits. If so, `on_committed` will serve them."""
        if not (state.durable and (self._store.has_other_hubs() or self.from_last.has_match(state.topic))):
            return False
        if state not in self._waiting:
            self._waiting[state] = _Wait()
            self._alarm.set(self._clock.monotonic() + COMMIT_TIMEOUT)
        return True

    def awaits_commit(self, state: TopicState, peer: int | None = None) -> bool:
        if not self._needs_commit(state):
            return False
        wants_last = (
            self.from_last.has_match(state.topic) if peer is None else self.from_last.matches(peer, state.topic)
        )
        return wants_last or self._is_prompt(state)

    # Live subscribers.

    def _withhold(self, state: TopicState, index: int) -> bool:
        if state.withheld_from is None and self._needs_commit(state):
            if self._is_prompt(state):
                state.withheld_from = index
                self.withholding[state] = None
            else:
                self._hold_subscribers_of_last_values(state, index)
        return state.withheld_from is not None

    def _hold_subscribers_of_last_values(self, state: TopicState, index: int) -> None:
        if self._store.has_other_hubs():
            self._metrics.record_limit("commit_wait")
            warning = "Redis does not commit, so subscribers at other hubs may get %s in another order"
            self._order_warnings.warn(self._clock.monotonic(), "Redis", warning, state.topic)
        self._hold(state, [peer for peer in self.from_last.match(state.topic) if peer in state.fan_out_set], index)

    def send_withheld(self, state: TopicState, end: int) -> None:
        """Send a topic's live subscribers the withheld events before the log position ``end``."""
        self.flush_topic(state)
        if (index := state.withheld_from) is None:
            return
        ring = state.ring
        if index < ring.first_index:  # the ring has had no room for them, so each subscriber reads the store
            self.send_from(state, index)
            index = max(end, ring.first_index)
        while index < end:
            frames = ring.batch(index, end, MAX_READ_EVENTS, MAX_READ_BYTES)
            self.on_fell_behind(state, self._fan_out.send(state, frames), index)
            index += len(frames)
        state.withheld_from = index if index < ring.next_index else None
        if state.withheld_from is None:
            del self.withholding[state]

    def on_committed(self, state: TopicState) -> bool:
        """Serve the live subscribers and the swarm after a topic's commit. Return whether others may be waiting."""
        if state not in self._waiting:
            return False
        if (event := self._waiting[state].event) is not None and event != _oldest_uncommitted(state):
            self._waiting[state] = _Wait()
        self.send_withheld(state, state.ring.stored)
        if state.withheld_from is not None and not (self._needs_commit(state) and self._is_prompt(state)):
            self._hold_subscribers_of_last_values(state, state.withheld_from)
            self.send_withheld(state, state.ring.next_index)
        state.ingress.on_settled()
        return True

    def _check_waiting(self) -> None:
        """Serve those that need wait no longer, because the store is away or their reason has gone."""
        for state, wait in list(self._waiting.items()):
            if wait.event is None and self._store.has_other_hubs() and (event := _oldest_uncommitted(state)):
                self._waiting[state] = _Wait(event, self._clock.monotonic())
            self.on_committed(state)
            self.feed_all(state)
            if state.ring.stored == state.ring.next_index or not self._needs_commit(state):
                self._waiting.pop(state, None)
        if self._waiting:
            self._alarm.set(self._clock.monotonic() + COMMIT_TIMEOUT)
        self._schedule_flush()

    def on_topic_evicted(self, state: TopicState) -> None:
        self._waiting.pop(state, None)
        self.withholding.pop(state, None)
        super().on_topic_evicted(state)


def _oldest_uncommitted(state: TopicState) -> Origin | None:
    ring = state.ring
    return ring.origin_before(ring.stored + 1) if ring.first_index <= ring.stored < ring.next_index else None
