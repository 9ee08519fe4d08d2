"""The ingress throttle of ``auto`` topics: holds a burst until it is known which way it should take.

What a stream has been given cannot be taken back, so a burst waits here, before the ring: not acknowledged and known to
nobody, as if it were still on its way. It goes to the streams as fast as the hub's uplink takes it
(protocol/gossip/uplink.py). The topic moves to gossip when the uplink is full, or when the size of the burst shows that
it will be. From then on the burst goes in as fast as the swarm takes it. Nothing is dropped here.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from broker.errors import TopicError
from broker.hub.component import Component, Scheduler
from broker.hub.gossip.swarm import TopicSwarm
from broker.hub.gossip.swarms import SwarmManager
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.topics.state import IngressHandler, TopicState
from broker.protocol.gossip.mode import MIN_SUBSCRIBERS
from broker.protocol.gossip.uplink import (
    FAST_STREAM_RATE,
    HEADROOM_BYTES,
    LOSS_WINDOW,
    ConnectionReading,
    UplinkEstimator,
)
from broker.runtime.clock import Clock
from broker.transport import Transport

__all__ = ["IngressThrottle"]

MAX_BACKLOG_BYTES: Final = 64 * 1024 * 1024
"""Bytes that wait, of all topics: the full windows of eight publishers. A topic that brings more is let in."""
UNTHROTTLED_BYTES: Final = 4 * 1024 * 1024
"""Bytes until the next look where the uplink is not the limit: a slow subscriber reads from the ring by then."""
STREAM_POLL_INTERVAL: Final = 0.004
SWARM_POLL_INTERVAL: Final = 0.02
"""Seconds between looks while something waits for streams, and for a swarm."""
JOIN_WAIT: Final = 3.0
MAX_JOIN_WAIT: Final = 20.0
"""Seconds that subscribers have to join a swarm: once the uplink is free, and in all. The others stay on the stream."""
MIN_BURST_TO_MOVE: Final = 0.25
MIN_BURST_TO_FORM: Final = 1.0
"""Seconds that streams must need for a burst for it to go to a swarm that is ready, and to wait for one that is not."""
BURST_DETECTION_TIME: Final = 0.3
"""Seconds after a quiet time in which only the first events go by stream, while a swarm is ready to take a burst."""


@dataclass(slots=True)
class _Backlog:
    """One topic's waiting events, queued by publisher as (peer, epoch, seq, frame).

    It waits for the streams, or from ``gathering_since`` on for subscribers to join the swarm; either ``until`` a time.
    ``probes`` are the connections that are watched, and ``distant`` is whether a wide-area network leads to them."""

    state: TopicState
    sampled_peers: list[int]
    distant: bool
    until: float
    queues: dict[str, deque[tuple[int, str, int, bytes]]] = field(default_factory=dict)
    bytes: int = 0
    forming_since: float | None = None


class IngressThrottle(Component, IngressHandler):
    """Takes the events of a topic whose `Channel.credit` is spent."""

    def __init__(
        self,
        transport: Transport,
        sessions: Sessions,
        swarms: SwarmManager,
        metrics: HubMetrics,
        scheduler: Scheduler,
        clock: Clock,
    ) -> None:
        self._transport, self._sessions, self._swarms, self._topics = transport, sessions, swarms, swarms.topics
        self._metrics, self._scheduler, self._clock = metrics, scheduler, clock
        self._backlogs: dict[str, _Backlog] = {}
        self.bytes = 0
        """Of all that waits."""

    def ingest(self, state: TopicState, peer: int, publisher: str, epoch: str, seq: int, frame: bytes) -> None:
        backlog = self._backlogs.get(state.topic) or self._renew_credit(state, len(frame))
        if backlog is None:
            state.credit -= len(frame)
            state.ingress.ingest(state, peer, publisher, epoch, seq, frame)
            return
        backlog.queues.setdefault(publisher, deque()).append((peer, epoch, seq, frame))
        backlog.bytes += len(frame)
        self.bytes += len(frame)
        if self.bytes > MAX_BACKLOG_BYTES:
            self._metrics.record_limit("line")
            self._close_backlog(backlog, UNTHROTTLED_BYTES)

    # -- Part. What a publisher has sent is taken before anything else becomes of it.

    def on_connected(self, session: Session) -> None:
        self._release_matching(lambda publisher, _topic: publisher == session.node_id)

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        self.on_connected(session)

    def on_access_changed(self, sessions: Sequence[Session]) -> None:
        self._release_matching(lambda publisher, topic: not self._swarms.directory.may_publish(publisher, topic))

    def flush(self, now: float) -> float | None:
        return min(
            (
                now + (STREAM_POLL_INTERVAL if one.state.uplink else SWARM_POLL_INTERVAL)
                for one in self._backlogs.values()
            ),
            default=None,
        )

    def tick(self, now: float) -> None:
        for topic, backlog in list(self._backlogs.items()):
            if self._topics.by_name.get(topic) is not backlog.state:
                self._close_backlog(backlog, 0)
                continue
            room = self._capacity(backlog, backlog.bytes, now)
            room -= self._release_fairly(backlog, list(backlog.queues), room)
            if not backlog.queues:
                self._close_backlog(backlog, room)

    # -- which way

    def _renew_credit(self, state: TopicState, size: int) -> _Backlog | None:
        """Gives a topic new credit, or a backlog. An event of ``size`` bytes has arrived."""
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
        """Returns the bytes that may be let in now, and moves the topic to gossip if it is time."""
        swarms, state = self._swarms, backlog.state
        swarm = swarms.by_topic.get(state.topic)
        if swarm is not None and swarm.membership.active:
            state.uplink, backlog.forming_since, backlog.until = None, None, now + LOSS_WINDOW
            return swarm.capacity if swarm.overlay.mode == "hub" else UNTHROTTLED_BYTES
        if backlog.forming_since is not None and swarm is not None:
            return self._wait_for_swarm(backlog, swarm, backlog.forming_since, now)
        ending = swarm is not None and swarm.overlay.ending and swarms.uplink.may_try_gossip(state, now)
        if ending:  # another swarm can be formed when this one is over
            backlog.until = now + LOSS_WINDOW
        if not backlog.sampled_peers or now >= backlog.until or (swarm and not ending and not swarm.may_help(now)):
            state.uplink = None
            return UNTHROTTLED_BYTES
        line, full = self._measure_uplink(backlog, now)
        if full:
            swarms.uplink.record(line.rate * len(state.fan_out_set), now)
        predictable = backlog.distant or swarms.uplink.is_measured(
            now
        )  # on a local network it is cheap to try the streams
        if ending or not predictable or not swarms.uplink.may_try_gossip(state, now, measured=full):
            return line.capacity if line.rate < FAST_STREAM_RATE else UNTHROTTLED_BYTES
        ready = swarm is not None and not swarm.overlay.is_forming(now)
        rate = swarms.uplink.bandwidth(now) / max(len(state.fan_out_set), 1)
        if full or waiting > rate * (MIN_BURST_TO_MOVE if ready else MIN_BURST_TO_FORM):
            return self._start_forming(backlog, now)
        # A burst arrives piece by piece. If its beginning filled the uplink, the publisher's acknowledgements would be
        # lost and the rest would not arrive for seconds.
        if ready and line.busy_since < now < line.busy_since + BURST_DETECTION_TIME:
            return 0
        return min(line.capacity, line.pace(rate, now))

    def _start_forming(self, backlog: _Backlog, now: float) -> int:
        if (swarm := self._swarms.open(backlog.state, standby=True)) is None:
            backlog.sampled_peers.clear()
            return UNTHROTTLED_BYTES
        backlog.forming_since, backlog.until = now, now + JOIN_WAIT
        return self._wait_for_swarm(backlog, swarm, now, now)

    def _measure_uplink(self, backlog: _Backlog, now: float) -> tuple[UplinkEstimator, bool]:
        """The topic's line, and whether it is full."""
        state = backlog.state
        line = state.uplink = state.uplink or UplinkEstimator()
        stats = ((peer, self._transport.stats(peer)) for peer in backlog.sampled_peers if peer in state.fan_out_set)
        readings = {
            peer: ConnectionReading(one.bytes_sent, one.lost_packets, one.queued_bytes) for peer, one in stats if one
        }
        given, line.ring_index = state.ring.bytes_from(line.ring_index), state.ring.next_index
        return line, line.update(readings, given, now)

    def _wait_for_swarm(self, backlog: _Backlog, swarm: TopicSwarm, since: float, now: float) -> int:
        """Waits for the swarm to form, and moves the topic there if enough subscribers have joined."""
        state = backlog.state
        line, _ = self._measure_uplink(backlog, now)
        busy = 2 * line.rate * len(state.fan_out_set) > self._swarms.uplink.bandwidth(
            now
        )  # invitations wait behind the streams
        if busy or swarm.overlay.is_converging(now):
            backlog.until = max(
                backlog.until, min(now + (JOIN_WAIT if busy else SWARM_POLL_INTERVAL), since + MAX_JOIN_WAIT)
            )
        if swarm.overlay.is_forming(now) and now < backlog.until:
            return 0
        backlog.forming_since, state.uplink = None, None
        if len(swarm.overlay.joined()) < MIN_SUBSCRIBERS:
            backlog.sampled_peers.clear()
            return UNTHROTTLED_BYTES
        self._swarms.move_to_gossip(swarm, now)
        return swarm.capacity

    # -- what waits

    def _release_fairly(self, backlog: _Backlog, authors: list[str], room: float) -> int:
        """Publishers take turns at the room. Returns the bytes that were let in."""
        taken = 0
        for turn, publisher in enumerate(authors):
            if taken >= room:
                break
            taken += self._release(backlog, publisher, (room - taken) / (len(authors) - turn))
        return taken

    def _release(self, backlog: _Backlog, publisher: str, room: float) -> int:
        """Events of one publisher until they are ``room`` bytes or more; its next turn is the last."""
        queue, topic, taken = backlog.queues.pop(publisher), backlog.state.topic, 0
        while queue and taken < room:
            peer, epoch, seq, frame = queue.popleft()
            taken += len(frame)
            try:
                self._topics.publish(peer, topic, publisher, epoch, seq, frame)
            except TopicError as error:
                self._sessions.send_error(peer, error.code, str(error), topic)
        if queue:
            backlog.queues[publisher] = queue
        backlog.bytes -= taken
        self.bytes -= taken
        self._topics.schedule_flush()
        return taken

    def _release_matching(self, of: Callable[[str, str], bool]) -> None:
        for topic, backlog in self._backlogs.items():
            self._release_fairly(backlog, [publisher for publisher in backlog.queues if of(publisher, topic)], math.inf)

    def _close_backlog(self, backlog: _Backlog, credit: int) -> None:
        del self._backlogs[backlog.state.topic]
        self._release_fairly(backlog, list(backlog.queues), math.inf)
        backlog.state.credit = credit
