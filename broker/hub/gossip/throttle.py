"""The ingress throttle, which holds a burst of incoming events on a topic in delivery mode ``auto`` until it is known
whether streams or gossip should carry it.

What a stream has been given cannot be taken back. A burst therefore waits here, before the ring, unacknowledged and
invisible to subscribers, as if it were still in transit. It is released to the streams as fast as the hub's uplink
carries it (protocol/gossip/uplink.py). The topic moves to gossip when the uplink is saturated, or when the size of the
burst shows that it will be. From then on the burst is released as fast as the swarm takes it. Nothing is dropped here.

The store's log keeps each publisher's order across topics. So while events of a stored topic are held, the publisher's
later events on other stored topics wait behind them.

Events from other hubs wait here too. Those that a shared log already has cannot: while a swarm forms, they enter the
ring and the streams are paused instead.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from broker.errors import TopicError
from broker.hub.component import Component, Scheduler
from broker.hub.gossip.swarm import TopicSwarm
from broker.hub.gossip.swarms import SwarmManager
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.store import StoredRun
from broker.hub.topics.resends import has_left
from broker.hub.topics.state import IngressHandler, TopicState
from broker.hub.topics.topics import TopicListener
from broker.protocol.gossip.mode import MIN_SUBSCRIBERS
from broker.protocol.gossip.uplink import (
    FAST_STREAM_RATE,
    HEADROOM_BYTES,
    LOSS_WINDOW,
    ConnectionReading,
    UplinkEstimator,
)
from broker.protocol.topics.positions import Origin
from broker.transport import Transport

__all__ = ["IngressThrottle"]

MAX_BACKLOG_BYTES: Final = 64 * 1024 * 1024
"""The most bytes of incoming events that the hub delays, over all topics, to fit its outgoing bandwidth: the full send
windows of eight publishers. The backlog of a topic that exceeds it is released unthrottled."""
UNTHROTTLED_BYTES: Final = 4 * 1024 * 1024
"""The bytes of incoming events that a topic may accept before the hub checks again whether to throttle it. This applies
while the hub's outgoing bandwidth is not the bottleneck.

After that many bytes, a slow subscriber is already catching up from the topic's ring buffer.
"""
STREAM_POLL_INTERVAL: Final = 0.004
"""Seconds between attempts to release a topic's throttled events while they wait for bandwidth on the subscribers'
streams."""
SWARM_POLL_INTERVAL: Final = 0.02
"""Seconds between attempts to release a topic's throttled events while they wait for its gossip swarm."""
MAX_ORDER_WAIT: Final = 20.0
"""The most seconds for which a publisher's events wait behind its throttled events on another stored topic. Those are
then released unthrottled, so the order still holds."""
MIN_BURST_TO_MOVE: Final = 0.25
"""The seconds of the hub's uplink from which a burst is sent by gossip, if its swarm stands by or subscribers share
lines."""
MIN_BURST_TO_FORM: Final = 1.0
"""The size from which a burst of events is held until a new gossip swarm has formed to carry it. It is measured in the
seconds that delivery by stream would take."""
BURST_DETECTION_TIME: Final = 0.3
"""Seconds for which the hub holds events after an idle period, to see whether they start a burst: those that reach
`MIN_BURST_TO_MOVE` and, while a swarm stands by, all but the first."""


class _Event(NamedTuple):
    """An incoming event. ``accept`` delivers one that another hub has sent."""

    peer: int
    publisher: str
    epoch: str
    seq: int
    frame: bytes
    accept: Callable[[], None] | None = None


@dataclass(slots=True)
class _Backlog:
    """One topic's incoming events that the hub is delaying to fit its outgoing bandwidth, queued by publisher.

    The backlog waits for the streams up to the time ``until`` or, with ``awaits_swarm``, for subscribers to join the
    swarm. ``sampled_peers`` are the connections used to measure the uplink, and ``distant`` is whether
    they are across a wide-area network.
    """

    state: TopicState
    sampled_peers: list[int]
    distant: bool
    until: float
    queues: dict[str, deque[_Event]] = field(default_factory=dict)
    bytes: int = 0
    awaits_swarm: bool = False
    logged: dict[tuple[str, str], range] = field(default_factory=dict)
    """The sequence numbers that a shared log has put into the ring while the streams are paused."""


@dataclass(slots=True)
class _Waiting:
    """The stored topic on which a publisher's events are throttled, and its later events that must not overtake them,
    as (deadline, topic, event)."""

    topic: str
    behind: deque[tuple[float, str, _Event]] = field(default_factory=deque)


class IngressThrottle(Component, IngressHandler, TopicListener):
    """Delays a topic's incoming events while the hub's outgoing bandwidth or the topic's gossip swarm is saturated.

    Events bypass it until the topic has used up its allowance of unchecked bytes (`TopicState.credit`), unless their
    publisher is in `waiting`.
    """

    def __init__(self, swarms: SwarmManager, transport: Transport, metrics: HubMetrics, scheduler: Scheduler) -> None:
        context = swarms.context
        self._swarms, self._transport, self._metrics, self._scheduler = swarms, transport, metrics, scheduler
        self._sessions, self._topics, self._lagging = context.sessions, context.topics, context.lagging
        self._clock = context.clock
        self._backlogs: dict[str, _Backlog] = {}
        self.waiting: dict[str, _Waiting] = {}
        """The publishers that have throttled events on a stored topic."""
        self.bytes = 0
        """The total size in bytes of the incoming events that are being throttled, over all topics."""

    def ingest(self, state: TopicState, peer: int, publisher: str, epoch: str, seq: int, frame: bytes) -> None:
        self._take(state, _Event(peer, publisher, epoch, seq, frame))

    def relay(self, state: TopicState, hub: int, origin: Origin, frame: bytes, accept: Callable[[], None]) -> None:
        """Call ``accept`` as soon as an event from another hub may enter its topic."""
        state.credit -= len(frame)
        if state.credit >= 0 and origin.publisher not in self.waiting:
            accept()
        elif origin.seq not in state.throttled.get(origin[:2], ()):
            self._take(state, _Event(hub, *origin, frame, accept))

    def before_logged(self, state: TopicState, runs: list[StoredRun]) -> None:
        """Choose the delivery mode for events that a shared log is about to put into a topic's ring."""
        size, backlog = sum(run.size for run in runs), self._backlogs.get(state.topic)
        state.credit -= size
        if backlog is None and state.credit < 0:
            backlog = self._renew_credit(state, size)
        elif backlog is not None and not backlog.awaits_swarm:
            self._capacity(backlog, max(size, backlog.bytes), self._clock.monotonic())
        if backlog is not None and backlog.awaits_swarm:
            self._lagging.hold_back(state)
            for run in runs:
                known = backlog.logged.get(key := (run.publisher, run.epoch))
                first = known.start if known else max(run.first, state.ring.newest(*key) + 1)
                backlog.logged[key] = range(first, run.last + 1)

    def _take(self, state: TopicState, event: _Event) -> None:
        waiting = self.waiting.get(publisher := event.publisher)
        if waiting is not None and state.stored and (waiting.behind or waiting.topic != state.topic):
            waiting.behind.append((self._clock.monotonic() + MAX_ORDER_WAIT, state.topic, event))
            self.bytes += len(event.frame)
        elif not self._admit(state, event):
            return
        if self.bytes > MAX_BACKLOG_BYTES:
            self._metrics.record_limit("line")
            if (backlog := self._backlogs.get(state.topic)) is not None:
                self._close_backlog(backlog, UNTHROTTLED_BYTES)
            self._advance(publisher, math.inf)

    def _admit(self, state: TopicState, event: _Event) -> bool:
        """Pass an event on to its topic, or add it to the topic's backlog. Return whether it is held."""
        backlog, publisher, frame = self._backlogs.get(state.topic), event.publisher, event.frame
        if backlog is None and state.credit < 0 and (backlog := self._renew_credit(state, len(frame))) is None:
            state.credit -= len(frame)
        if backlog is None:
            self._deliver(state.topic, event)
            return False
        backlog.queues.setdefault(publisher, deque()).append(event)
        backlog.state.throttled.setdefault((publisher, event.epoch), set()).add(event.seq)
        backlog.bytes += len(frame)
        self.bytes += len(frame)
        if state.stored:
            self.waiting.setdefault(publisher, _Waiting(state.topic)).topic = state.topic
        return True

    def _advance(self, publisher: str, now: float) -> None:
        """Admit the events that wait behind a publisher's throttled ones, as far as that keeps their order. Those that
        are overdue at ``now`` force out the ones ahead of them."""
        if (waiting := self.waiting.get(publisher)) is None:
            return
        behind = waiting.behind
        while behind:
            deadline, topic, event = behind[0]
            if topic != waiting.topic and (ahead := self._backlog_of(publisher, waiting.topic)) is not None:
                if now < deadline:
                    return
                self._release(ahead, publisher, math.inf)
            behind.popleft()
            self.bytes -= len(event.frame)
            self._admit(self._topics.get_or_open_internal(topic), event)
            self._topics.schedule_flush()
        if self._backlog_of(publisher, waiting.topic) is None:
            del self.waiting[publisher]

    def _backlog_of(self, publisher: str, topic: str) -> _Backlog | None:
        """Return a topic's backlog if it holds events of the publisher."""
        backlog = self._backlogs.get(topic)
        return backlog if backlog is not None and publisher in backlog.queues else None

    # -- Component. A publisher's held events are released before its connection or access changes take effect.

    def on_connected(self, session: Session) -> None:
        self._release_matching(lambda publisher, _topic: publisher == session.node_id)

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        # Subscribers expect what a closing spoke has announced, so that can go on waiting.
        is_orderly, node_id = has_left(code, reason), session.node_id
        self._release_matching(
            lambda publisher, topic: publisher == node_id and not (is_orderly and self._is_announced(session, topic))
        )

    def _is_announced(self, session: Session, topic: str) -> bool:
        """Return whether a connection has announced its events on a topic, including all that are held."""
        if (state := self._topics.by_name.get(topic)) is None:
            return False
        ends = {key: resend.last for key, resend in state.resends.items() if resend.peer == session.peer}
        held = [key for key in state.throttled if key[0] == session.node_id]
        return bool(ends) and all(max(state.throttled[key]) <= ends.get(key, 0) for key in held)

    def on_access_changed(self, sessions: Sequence[Session]) -> None:
        self._release_matching(lambda publisher, topic: not self._swarms.directory.may_publish(publisher, topic))

    def stop(self) -> None:
        self._release_matching(lambda publisher, _topic: publisher not in self._sessions.by_node)  # nobody resends them

    def flush(self, now: float) -> float | None:
        backlogs = self._backlogs.values()
        intervals = (STREAM_POLL_INTERVAL if backlog.state.uplink else SWARM_POLL_INTERVAL for backlog in backlogs)
        return min((now + interval for interval in intervals), default=now if self.waiting else None)

    def tick(self, now: float) -> None:
        for topic, backlog in list(self._backlogs.items()):
            if self._topics.by_name.get(topic) is not backlog.state:
                self._close_backlog(backlog, 0)
                continue
            capacity = self._capacity(backlog, backlog.bytes, now)
            if not backlog.awaits_swarm or capacity > 0:
                self._release_logged(backlog)
            capacity -= self._release_fairly(backlog, list(backlog.queues), capacity)
            if not (backlog.queues or backlog.logged):
                self._close_backlog(backlog, capacity)
        for publisher in list(self.waiting):
            self._advance(publisher, now)

    # -- choosing between stream and gossip

    def _renew_credit(self, state: TopicState, size: int) -> _Backlog | None:
        """Decide whether a topic's incoming event of ``size`` bytes must be throttled. If so, return a new queue for
        the topic's held events; otherwise renew the topic's byte allowance and return None."""
        swarms, now = self._swarms, self._clock.monotonic()
        swarm = swarms.by_topic.get(state.topic)
        state.credit = HEADROOM_BYTES
        if swarm is not None and swarm.membership.active:
            backlog = _Backlog(state, [], False, now + LOSS_WINDOW)
        elif len(state.fan_out_set) < MIN_SUBSCRIBERS or swarms.setting_for(state.topic) != "auto":
            state.uplink = None
            return None
        else:
            backlog = _Backlog(state, *swarms.uplink.remote_sample(state), now + LOSS_WINDOW)
        state.credit = self._capacity(backlog, size, now)
        if state.credit > 0:
            return None
        self._backlogs[state.topic] = backlog
        self._scheduler.schedule_flush(self)
        return backlog

    def _capacity(self, backlog: _Backlog, waiting: int, now: float) -> int:
        """Return how many bytes of a topic's throttled events may be released now, and move the topic to gossip if that
        is warranted."""
        swarms, state = self._swarms, backlog.state
        swarm = swarms.by_topic.get(state.topic)
        if swarm is not None and swarm.membership.active:
            state.uplink, backlog.awaits_swarm, backlog.until = None, False, now + LOSS_WINDOW
            return swarm.capacity if swarm.overlay.mode == "hub" else UNTHROTTLED_BYTES
        if backlog.awaits_swarm:
            return self._wait_for_swarm(backlog, swarm, now)
        ending = swarm is not None and swarm.overlay.ending and swarms.uplink.may_try_gossip(state, now)
        if ending:  # another swarm can be formed when this one is over
            backlog.until = now + LOSS_WINDOW
        if not backlog.sampled_peers or now >= backlog.until or (swarm and not ending and not swarm.may_help(now)):
            state.uplink = None
            return UNTHROTTLED_BYTES
        estimator, saturated = self._measure_uplink(backlog, now)
        if saturated:
            swarms.uplink.record(estimator.rate * len(state.fan_out_set), now)
        # On a local network it is cheap to try the streams.
        predictable = backlog.distant or swarms.uplink.is_measured(now)
        if ending or not predictable or not swarms.uplink.may_try_gossip(state, now, measured=saturated):
            return estimator.capacity if estimator.rate < FAST_STREAM_RATE else UNTHROTTLED_BYTES
        ready = swarm is not None and not swarm.overlay.is_forming(now)
        rate = swarms.uplink.bandwidth(now) / max(len(state.fan_out_set), 1)
        is_large = waiting > rate * MIN_BURST_TO_MOVE
        is_burst = is_large and (ready or swarms.uplink.share_lines(backlog.sampled_peers))
        if saturated or is_burst or waiting > rate * MIN_BURST_TO_FORM:
            return self._wait_for_swarm(backlog, swarms.open(state, standby=True), now)
        # A burst arrives piece by piece. If its beginning filled the uplink, the publisher's acknowledgements would be
        # lost and the rest would not arrive for seconds.
        since = estimator.busy_since
        if (is_large or (ready and since < now)) and now < since + BURST_DETECTION_TIME:
            return 0
        return min(estimator.capacity, estimator.pace(rate, now))

    def _measure_uplink(self, backlog: _Backlog, now: float) -> tuple[UplinkEstimator, bool]:
        """Update a topic's estimate of the hub's outgoing bandwidth from a sample of its subscribers' connections.
        Return the estimator, and whether that bandwidth is saturated."""
        state = backlog.state
        estimator = state.uplink = state.uplink or UplinkEstimator()
        sampled = ((peer, self._transport.stats(peer)) for peer in backlog.sampled_peers if peer in state.fan_out_set)
        readings = {
            peer: ConnectionReading(stats.bytes_sent, stats.lost_packets, stats.queued_bytes)
            for peer, stats in sampled
            if stats
        }
        queued_bytes, estimator.ring_index = state.ring.bytes_from(estimator.ring_index), state.ring.next_index
        return estimator, estimator.update(readings, queued_bytes, now)

    def _wait_for_swarm(self, backlog: _Backlog, swarm: TopicSwarm | None, now: float) -> int:
        """Hold a burst while its swarm forms, and then move it there if that may help. Return the bytes to release."""
        backlog.awaits_swarm, backlog.state.uplink = swarm is not None and swarm.overlay.is_forming(now), None
        if backlog.awaits_swarm:
            return 0
        if swarm is None or not swarm.may_help(now):
            backlog.sampled_peers.clear()
            return UNTHROTTLED_BYTES
        self._swarms.move_to_gossip(swarm, now)
        return swarm.capacity

    # -- releasing held events

    def _release_fairly(self, backlog: _Backlog, publishers: list[str], capacity: float) -> int:
        """Release about ``capacity`` bytes of a topic's throttled events, shared equally among the publishers; return
        the bytes released."""
        released = 0
        for turn, publisher in enumerate(publishers):
            if released >= capacity:
                break
            released += self._release(backlog, publisher, (capacity - released) / (len(publishers) - turn))
        return released

    def _release(self, backlog: _Backlog, publisher: str, capacity: float) -> int:
        """Release one publisher's throttled events until they reach ``capacity`` bytes, move that publisher to the back
        of the queue, and return the bytes released."""
        queue, topic, released = backlog.queues.pop(publisher), backlog.state.topic, 0
        while queue and released < capacity:
            event = queue.popleft()
            released += len(event.frame)
            seqs = backlog.state.throttled.get(key := (publisher, event.epoch), set())
            seqs.discard(event.seq)
            if not seqs:
                backlog.state.throttled.pop(key, None)
            self._deliver(topic, event)
        if queue:
            backlog.queues[publisher] = queue
        backlog.bytes -= released
        self.bytes -= released
        self._topics.schedule_flush()
        return released

    def _deliver(self, topic: str, event: _Event) -> None:
        peer, publisher, epoch, seq, frame, accept = event
        try:
            if accept is None:
                self._topics.publish(peer, topic, publisher, epoch, seq, frame)
            else:
                accept()
        except TopicError as error:
            self._sessions.send_error(peer, error.code, str(error), topic)

    def _release_logged(self, backlog: _Backlog) -> None:
        state, logged, backlog.logged = backlog.state, backlog.logged, {}
        if not logged or self._topics.by_name.get(state.topic) is not state:
            return
        if isinstance(swarm := state.ingress, TopicSwarm) and swarm.membership.active:
            swarm.take_over(logged)
        else:
            self._lagging.end_hold_back(state)
        self._topics.schedule_flush()

    def _release_matching(self, matches: Callable[[str, str], bool]) -> None:
        for publisher, waiting in list(self.waiting.items()):
            if any(matches(publisher, topic) for topic in {topic for _, topic, *_ in waiting.behind}):
                self._advance(publisher, math.inf)
        for topic, backlog in self._backlogs.items():
            self._release_fairly(
                backlog, [publisher for publisher in backlog.queues if matches(publisher, topic)], math.inf
            )

    def _close_backlog(self, backlog: _Backlog, credit: int) -> None:
        del self._backlogs[backlog.state.topic]
        self._release_logged(backlog)
        self._release_fairly(backlog, list(backlog.queues), math.inf)
        backlog.state.credit = credit
