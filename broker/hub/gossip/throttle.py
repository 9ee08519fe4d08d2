"""The ingress throttle, which holds a topic's incoming events for as long as bursts.py says.

What a stream has been given cannot be taken back. A burst therefore waits here, before the ring, unacknowledged, as
if it were still in transit. Only a subscriber that settles is told of it. It is released as fast as the streams or the
topic's swarm take it. Events from other hubs wait here too. Nothing is dropped.

The store's log keeps each publisher's order across topics. So while events of a stored topic are held, the publisher's
later events on other stored topics wait behind them.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from broker.errors import TopicError
from broker.hub.component import AccessChange, Component, Scheduler
from broker.hub.gossip.bursts import POLL_INTERVAL, UNTHROTTLED_BYTES, BurstChooser
from broker.hub.gossip.swarms import SwarmManager
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.topics.resends import has_left
from broker.hub.topics.state import IngressHandler, TopicState
from broker.protocol.topics.positions import Origin

__all__ = ["IngressThrottle"]

MAX_BACKLOG_BYTES: Final = 64 * 1024 * 1024
"""The most bytes of incoming events that the hub delays, over all topics, to fit its outgoing bandwidth: the full send
windows of eight publishers. The backlog of a topic that exceeds it is released unthrottled."""
SWARM_POLL_INTERVAL: Final = 0.02
"""Seconds between attempts to release a topic's throttled events while they wait for its gossip swarm."""
MAX_ORDER_WAIT: Final = 20.0
"""The most seconds for which a publisher's events wait behind its throttled events on another stored topic. Those are
then released unthrottled, so the order still holds."""
RELAYED: Final = ""
"""The one queue of a topic's events from other hubs, whose order no shared log would restore."""

_Accept = Callable[[], None] | None


class _Event(NamedTuple):
    """An incoming event. ``accept`` delivers one that another hub has sent."""

    peer: int
    publisher: str
    epoch: str
    seq: int
    frame: bytes
    accept: _Accept


@dataclass(slots=True)
class _Backlog:
    """One topic's incoming events that the hub is delaying, queued by publisher."""

    state: TopicState
    queues: dict[str, deque[_Event]] = field(default_factory=dict)


@dataclass(slots=True)
class _Waiting:
    """The stored topic on which a publisher's events are throttled, and its later events that must not overtake them,
    as (deadline, topic, event)."""

    topic: str
    behind: deque[tuple[float, str, _Event]] = field(default_factory=deque)
    counts: Counter[str] = field(default_factory=Counter)
    """The number of those events on each topic."""


class IngressThrottle(Component, IngressHandler):
    """Delays a topic's incoming events while the hub's outgoing bandwidth or the topic's gossip swarm is saturated.

    Events bypass it until the topic has used up its allowance of unchecked bytes (`TopicState.credit`), unless their
    publisher is in `waiting`.
    """

    def __init__(self, swarms: SwarmManager, bursts: BurstChooser, metrics: HubMetrics, scheduler: Scheduler) -> None:
        context = swarms.context
        self._swarms = swarms
        self._bursts = bursts
        self._metrics = metrics
        self._scheduler = scheduler
        self._sessions = context.sessions
        self._topics = context.topics
        self._clock = context.clock
        self._backlogs: dict[str, _Backlog] = {}
        self.waiting: dict[str, _Waiting] = {}
        """The publishers that have throttled events on a stored topic."""
        self.bytes = 0
        """The total size in bytes of the incoming events that are being throttled, over all topics."""

    def relay(self, state: TopicState, hub: int, origin: Origin, frame: bytes, accept: Callable[[], None]) -> None:
        """Call ``accept`` as soon as an event from another hub may enter its topic."""
        state.credit -= len(frame)
        if state.credit >= 0 and origin.publisher not in self.waiting:
            accept()
        elif origin.seq not in state.throttled.get(origin[:2], ()):
            self.ingest(state, hub, *origin, frame, accept)

    def ingest(
        self, state: TopicState, peer: int, publisher: str, epoch: str, seq: int, frame: bytes, accept: _Accept = None
    ) -> None:
        """Hold an event, or pass it on if its topic has capacity. ``accept`` replaces the usual way into the topic."""
        event = _Event(peer, publisher, epoch, seq, frame, accept)
        waiting = self.waiting.get(publisher)
        # It must not overtake its publisher's throttled events on another stored topic.
        if waiting is not None and state.stored and (waiting.behind or waiting.topic != state.topic):
            waiting.behind.append((self._clock.monotonic() + MAX_ORDER_WAIT, state.topic, event))
            waiting.counts[state.topic] += 1
            state.queued.setdefault((publisher, epoch), set()).add(seq)
            self.bytes += len(frame)
            self._bursts.on_held(state, peer, frame)
        elif not self._admit(state, event, [frame]):
            return
        if self.bytes > MAX_BACKLOG_BYTES:  # nothing is dropped, so at the limit the events pass
            self._metrics.record_limit("line")
            if (backlog := self._backlogs.get(state.topic)) is not None:
                self._close_backlog(backlog, UNTHROTTLED_BYTES)
            self._advance(publisher, math.inf)

    def _admit(self, state: TopicState, event: _Event, uncounted: list[bytes]) -> bool:
        """Pass an event on to its topic, or add it to the topic's backlog. Return whether it is held."""
        backlog = self._backlogs.get(state.topic)
        publisher = event.publisher
        frame = event.frame
        if backlog is not None:  # it queues behind the topic's earlier events
            for one in uncounted:
                self._bursts.on_held(state, event.peer, one)
        elif state.credit < 0:  # the chooser grants new credit, or none if the topic must wait
            if (credit := self._bursts.credit(state, event.peer, uncounted, len(frame))) > 0:
                state.credit = credit - len(frame)
            else:
                backlog = self._backlogs[state.topic] = _Backlog(state)
                self._scheduler.schedule_flush(self)
        if backlog is None:
            self._deliver(state, event)
            return False
        is_relayed = event.accept is not None and not state.stored
        backlog.queues.setdefault(RELAYED if is_relayed else publisher, deque()).append(event)
        backlog.state.throttled.setdefault((publisher, event.epoch), set()).add(event.seq)
        self.bytes += len(frame)
        if state.stored and not is_relayed:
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
            waiting.counts[topic] -= 1
            self.bytes -= len(event.frame)
            state = self._topics.get_or_open_internal(topic)
            _discard(state.queued, event)
            state.credit -= len(event.frame)
            self._admit(state, event, [])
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
        is_orderly = has_left(code, reason)
        node_id = session.node_id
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

    def on_access_changed(self, change: AccessChange) -> None:
        self._release_matching(lambda publisher, topic: not self._swarms.directory.may_publish(publisher, topic))

    def retune(self) -> Iterator[int]:
        """Stop throttling the topics that now use streams, whose backlogs a fast publisher would keep filled."""
        for topic in list(self._backlogs):
            if (backlog := self._backlogs.get(topic)) is not None and self._swarms.setting_for(topic) == "stream":
                self._close_backlog(backlog, 0)
                yield 1 + len(backlog.state.fan_out_set)

    def stop(self) -> None:
        self._release_matching(lambda publisher, _topic: publisher not in self._sessions.by_node)  # nobody resends them

    def flush(self, now: float) -> float | None:
        """Return when to ask again for the capacity of the topics that have a backlog."""
        if not self._backlogs:
            return now if self.waiting else None
        if all(backlog.state.ingress.name == "gossip" for backlog in self._backlogs.values()):
            return now + SWARM_POLL_INTERVAL
        return now + POLL_INTERVAL

    def tick(self, now: float) -> None:
        for topic, backlog in list(self._backlogs.items()):
            is_open = self._topics.by_name.get(topic) is backlog.state
            if is_open:
                self._release_fairly(backlog, list(backlog.queues), self._bursts.capacity(backlog.state, now))
            if not (is_open and backlog.queues):
                self._close_backlog(backlog, 0)
        for publisher, waiting in list(self.waiting.items()):
            self._advance(publisher, now)
            waiting.counts = +waiting.counts
            for state in filter(None, map(self._topics.by_name.get, waiting.counts)):
                self._bursts.capacity(state, now)  # so that the swarms of a burst form side by side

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
        queue = backlog.queues.pop(publisher)
        released = 0
        while queue and released < capacity:
            event = queue.popleft()
            released += len(event.frame)
            _discard(backlog.state.throttled, event)
            self._deliver(backlog.state, event)
        if queue:
            backlog.queues[publisher] = queue
        self._bursts.on_released(backlog.state, released)
        self.bytes -= released
        self._topics.schedule_flush()
        return released

    def _deliver(self, state: TopicState, event: _Event) -> None:
        topic = state.topic
        peer, publisher, epoch, seq, frame, accept = event
        if state.swarm_first:
            self._bursts.before_release(state, (publisher, epoch), seq)
        try:
            if accept is None:
                self._topics.publish(peer, topic, publisher, epoch, seq, frame)
            else:
                accept()
        except TopicError as error:
            self._sessions.send_error(peer, error.code, str(error), topic)

    def _release_matching(self, matches: Callable[[str, str], bool]) -> None:
        for publisher, waiting in list(self.waiting.items()):
            if any(matches(publisher, topic) for topic in {topic for _, topic, *_ in waiting.behind}):
                self._advance(publisher, math.inf)
        for topic, backlog in self._backlogs.items():
            matching = {name for name in backlog.queues if name != RELAYED and matches(name, topic)}
            if any(name not in backlog.queues and matches(name, topic) for name, _ in backlog.state.throttled):
                matching.add(RELAYED)
            self._release_fairly(backlog, [name for name in backlog.queues if name in matching], math.inf)

    def _close_backlog(self, backlog: _Backlog, credit: int) -> None:
        """Release all of a topic's throttled events, and let ``credit`` more bytes pass unexamined."""
        del self._backlogs[backlog.state.topic]
        self._release_fairly(backlog, list(backlog.queues), math.inf)
        backlog.state.credit = credit


def _discard(held: dict[tuple[str, str], set[int]], event: _Event) -> None:
    if seqs := held.get(key := (event.publisher, event.epoch)):
        seqs.discard(event.seq)
        if not seqs:
            del held[key]
