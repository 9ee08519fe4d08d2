"""The ingress throttle of ``auto`` topics: holds a burst until it is known which way it should take.

What a stream has been given cannot be taken back, so a burst waits here, before the ring: not acknowledged and known to
nobody, as if it were still on its way. It goes to the streams as fast as the hub's uplink takes it
(protocol/gossip/line.py). The topic moves to gossip when the uplink is full, or when the size of the burst shows that
it will be. From then on the burst goes in as fast as the swarm takes it. Nothing is dropped here.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from broker.runtime.clock import Clock
from broker.errors import TopicError
from broker.hub.gossip.swarm import TopicSwarm
from broker.hub.gossip.swarms import Swarms
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.part import Agenda, Part
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.topics.channel import Channel, Intake
from broker.protocol.gossip.carrier import LEAST_SUBSCRIBERS
from broker.protocol.gossip.line import AHEAD, PROOF, QUICK, Line, Reading
from broker.transport import Transport

__all__ = ["Valve"]

MAX_BACKLOG: Final = 64 * 1024 * 1024
"""Bytes that wait, of all topics: the full windows of eight publishers. A topic that brings more is let in."""
UNWATCHED: Final = 4 * 1024 * 1024
"""Bytes until the next look where the uplink is not the limit: a slow subscriber reads from the ring by then."""
POLL: Final = 0.004
POLL_SWARM: Final = 0.02
"""Seconds between looks while something waits for streams, and for a swarm."""
JOIN: Final = 3.0
JOIN_MOST: Final = 20.0
"""Seconds that subscribers have to join a swarm: once the uplink is free, and in all. The others stay on the stream."""
WORTH_MOVING: Final = 0.25
WORTH_FORMING: Final = 1.0
"""Seconds that streams must need for a burst for it to go to a swarm that is ready, and to wait for one that is not."""
WAIT: Final = 0.3
"""Seconds after a quiet time in which only the first events go by stream, while a swarm is ready to take a burst."""


@dataclass(slots=True)
class _Backlog:
    """One topic's waiting events, queued by publisher as (peer, epoch, seq, frame).

    It waits for the streams, or from ``gathering_since`` on for subscribers to join the swarm; either ``until`` a time.
    ``probes`` are the connections that are watched, and ``distant`` is whether a wide-area network leads to them."""

    channel: Channel
    probes: list[int]
    distant: bool
    until: float
    queues: dict[str, deque[tuple[int, str, int, bytes]]] = field(default_factory=dict)
    bytes: int = 0
    gathering_since: float | None = None


class Valve(Part, Intake):
    """Takes the events of a topic whose `Channel.credit` is spent."""

    def __init__(
        self,
        transport: Transport,
        sessions: Sessions,
        swarms: Swarms,
        metrics: HubMetrics,
        agenda: Agenda,
        clock: Clock,
    ) -> None:
        self._transport, self._sessions, self._swarms, self._topics = transport, sessions, swarms, swarms.topics
        self._metrics, self._agenda, self._clock = metrics, agenda, clock
        self._backlogs: dict[str, _Backlog] = {}
        self.bytes = 0
        """Of all that waits."""

    def take(self, channel: Channel, peer: int, author: str, epoch: str, seq: int, frame: bytes) -> None:
        backlog = self._backlogs.get(channel.topic) or self._watch(channel, len(frame))
        if backlog is None:
            channel.credit -= len(frame)
            channel.intake.take(channel, peer, author, epoch, seq, frame)
            return
        backlog.queues.setdefault(author, deque()).append((peer, epoch, seq, frame))
        backlog.bytes += len(frame)
        self.bytes += len(frame)
        if self.bytes > MAX_BACKLOG:
            self._metrics.limited("line")
            self._end(backlog, UNWATCHED)

    # -- Part. What a publisher has sent is taken before anything else becomes of it.

    def opened(self, session: Session) -> None:
        self._let_all_in(lambda author, _topic: author == session.node_id)

    def gone(self, session: Session, code: int | None, reason: str) -> None:
        self.opened(session)

    def access_changed(self, sessions: Sequence[Session]) -> None:
        self._let_all_in(lambda author, topic: not self._swarms.members.may_publish(author, topic))

    def settle(self, now: float) -> float | None:
        return min((now + (POLL if one.channel.line else POLL_SWARM) for one in self._backlogs.values()), default=None)

    def tick(self, now: float) -> None:
        for topic, backlog in list(self._backlogs.items()):
            if self._topics.channels.get(topic) is not backlog.channel:
                self._end(backlog, 0)
                continue
            room = self._room(backlog, backlog.bytes, now)
            room -= self._share(backlog, list(backlog.queues), room)
            if not backlog.queues:
                self._end(backlog, room)

    # -- which way

    def _watch(self, channel: Channel, size: int) -> _Backlog | None:
        """Gives a topic new credit, or a backlog. An event of ``size`` bytes has arrived."""
        swarms, now = self._swarms, self._clock.monotonic()
        swarm = swarms.by_topic.get(channel.topic)
        channel.credit = AHEAD
        if swarm is not None and swarm.active:
            backlog = _Backlog(channel, [], False, now + PROOF)
        elif len(channel.group) < LEAST_SUBSCRIBERS or swarms.choice(channel.topic) != "auto":
            channel.line = None
            return None
        else:
            backlog = _Backlog(channel, *swarms.remote_sample(channel), now + PROOF)
        channel.credit = self._room(backlog, size, now)
        if channel.credit > 0:
            return None
        self._backlogs[channel.topic] = backlog
        self._agenda.touch(self)
        return backlog

    def _room(self, backlog: _Backlog, waiting: int, now: float) -> int:
        """Returns the bytes that may be let in now, and moves the topic to gossip if it is time."""
        swarms, channel = self._swarms, backlog.channel
        swarm = swarms.by_topic.get(channel.topic)
        if swarm is not None and swarm.active:
            channel.line, backlog.gathering_since, backlog.until = None, None, now + PROOF
            return swarm.room if swarm.overlay.mode == "hub" else UNWATCHED
        if backlog.gathering_since is not None and swarm is not None:
            return self._gather(backlog, swarm, backlog.gathering_since, now)
        ending = swarm is not None and swarm.overlay.ending and swarms.may_move(channel, now)
        if ending:  # another swarm can be formed when this one is over
            backlog.until = now + PROOF
        if not backlog.probes or now >= backlog.until or (swarm and not ending and not swarm.may_help(now)):
            channel.line = None
            return UNWATCHED
        line, full = self._look(backlog, now)
        if full:
            swarms.measured(line.rate * len(channel.group), now)
        predictable = backlog.distant or swarms.is_measured(now)  # on a local network it is cheap to try the streams
        if ending or not predictable or not swarms.may_move(channel, now, measured=full):
            return line.room if line.rate < QUICK else UNWATCHED
        ready = swarm is not None and not swarm.overlay.forming(now)
        rate = swarms.uplink(now) / max(len(channel.group), 1)
        if full or waiting > rate * (WORTH_MOVING if ready else WORTH_FORMING):
            return self._start_gathering(backlog, now)
        # A burst arrives piece by piece. If its beginning filled the uplink, the publisher's acknowledgements would be
        # lost and the rest would not arrive for seconds.
        if ready and line.busy_since < now < line.busy_since + WAIT:
            return 0
        return min(line.room, line.pace(rate, now))

    def _start_gathering(self, backlog: _Backlog, now: float) -> int:
        if (swarm := self._swarms.open(backlog.channel, standby=True)) is None:
            backlog.probes.clear()
            return UNWATCHED
        backlog.gathering_since, backlog.until = now, now + JOIN
        return self._gather(backlog, swarm, now, now)

    def _look(self, backlog: _Backlog, now: float) -> tuple[Line, bool]:
        """The topic's line, and whether it is full."""
        channel = backlog.channel
        line = channel.line = channel.line or Line()
        stats = ((peer, self._transport.stats(peer)) for peer in backlog.probes if peer in channel.group)
        readings = {peer: Reading(one.bytes_sent, one.lost_packets, one.queued_bytes) for peer, one in stats if one}
        given, line.index = channel.ring.bytes_from(line.index), channel.ring.next_index
        return line, line.look(readings, given, now)

    def _gather(self, backlog: _Backlog, swarm: TopicSwarm, since: float, now: float) -> int:
        """Waits for the swarm to form, and moves the topic there if enough subscribers have joined."""
        channel = backlog.channel
        line, _ = self._look(backlog, now)
        busy = 2 * line.rate * len(channel.group) > self._swarms.uplink(now)  # invitations wait behind the streams
        if busy or swarm.overlay.settles(now):
            backlog.until = max(backlog.until, min(now + (JOIN if busy else POLL_SWARM), since + JOIN_MOST))
        if swarm.overlay.forming(now) and now < backlog.until:
            return 0
        backlog.gathering_since, channel.line = None, None
        if len(swarm.overlay.joined()) < LEAST_SUBSCRIBERS:
            backlog.probes.clear()
            return UNWATCHED
        self._swarms.move(swarm, now)
        return swarm.room

    # -- what waits

    def _share(self, backlog: _Backlog, authors: list[str], room: float) -> int:
        """Publishers take turns at the room. Returns the bytes that were let in."""
        taken = 0
        for turn, author in enumerate(authors):
            if taken >= room:
                break
            taken += self._let_in(backlog, author, (room - taken) / (len(authors) - turn))
        return taken

    def _let_in(self, backlog: _Backlog, author: str, room: float) -> int:
        """Events of one publisher until they are ``room`` bytes or more; its next turn is the last."""
        queue, topic, taken = backlog.queues.pop(author), backlog.channel.topic, 0
        while queue and taken < room:
            peer, epoch, seq, frame = queue.popleft()
            taken += len(frame)
            try:
                self._topics.publish(peer, topic, author, epoch, seq, frame)
            except TopicError as error:
                self._sessions.complain(peer, error.code, str(error), topic)
        if queue:
            backlog.queues[author] = queue
        backlog.bytes -= taken
        self.bytes -= taken
        self._topics.touch()
        return taken

    def _let_all_in(self, of: Callable[[str, str], bool]) -> None:
        for topic, backlog in self._backlogs.items():
            self._share(backlog, [author for author in backlog.queues if of(author, topic)], math.inf)

    def _end(self, backlog: _Backlog, credit: int) -> None:
        del self._backlogs[backlog.channel.topic]
        self._share(backlog, list(backlog.queues), math.inf)
        backlog.channel.credit = credit
