"""Lets the events of an ``auto`` topic in no faster than the hub's line takes them, and moves the topic to gossip when
that is full (protocol/gossip/line.py).

What a stream has been given cannot be taken back, and a flood is given in a moment. So it waits here, before the ring:
not acknowledged and known to nobody, as if it were still on its way. When the subscribers hear the swarm, its authors
put it there themselves; for those that do not, it is let in at the pace of the line. Nothing is dropped here.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from broker.clock import Clock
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
from broker.protocol.gossip.pacing import LEAST_AHEAD
from broker.transport import Transport

__all__ = ["Valve"]

log = logging.getLogger("broker.hub")

MAX_BACKLOG: Final = 64 * 1024 * 1024
"""Of all topics: the full windows of eight authors. A topic that brings more is let in."""
UNWATCHED: Final = 4 * 1024 * 1024
"""Bytes until the next look where the line is not what is short: who is slow is a reader of the ring by then."""
POLL: Final = 0.004
POLL_SWARM: Final = 0.02
"""Seconds between looks while something waits for streams, and for a swarm."""
JOIN: Final = 3.0
JOIN_MOST: Final = 20.0
"""Seconds that subscribers have to hear the swarm, once the line is free and in all. The others are fed by stream."""
OWN: Final = 1.0
OWN_NEXT: Final = 30.0
"""Seconds that an author in the swarm has to put its first event there itself, and each further one: members may hold
it up. If the hub ran ahead of it, they would all ask for what lies between, and fill the line."""
COPIES: Final = 3
"""Of an event that the hub is the first in a swarm to have, so many cross its line."""
LEAST_WIDTH: Final = 125_000.0
"""Bytes a second. A line that seems narrower was cut for a moment."""


@dataclass(slots=True)
class _Queue:
    """One author's: peer, epoch, seq and frame. Before ``own_until`` the swarm is expected to bring them,
    which has ``heard`` up to a number."""

    events: deque[tuple[int, str, int, bytes]] = field(default_factory=deque)
    own_until: float = 0.0
    heard: int = 0


@dataclass(slots=True)
class _Backlog:
    """One topic's. It waits for its streams; from ``full_at`` on for ``swarm`` to be heard; either ``until`` a time.
    Then it goes into the swarm, the next at ``until``, by the ``width`` of the line in bytes a second."""

    channel: Channel
    probes: list[int]
    until: float
    queues: dict[str, _Queue] = field(default_factory=dict)
    swarm: TopicSwarm | None = None
    full_at: float = 0.0
    width: float = 0.0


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
        backlog = self._backlogs.get(channel.topic) or self._watch(channel)
        if backlog is None:
            channel.credit -= len(frame)
            channel.intake.take(channel, peer, author, epoch, seq, frame)
            return
        if (queue := backlog.queues.get(author)) is None:
            swarm = self._swarms.by_topic.get(channel.topic)
            queue = backlog.queues[author] = _Queue(heard=swarm.heard((author, epoch)) if swarm else 0)
        queue.events.append((peer, epoch, seq, frame))
        if 0 < queue.heard < seq:  # it may be back on the stream
            queue.own_until = min(queue.own_until, self._clock.monotonic() + OWN)
        self.bytes += len(frame)
        if self.bytes > MAX_BACKLOG:
            self._metrics.limited("line")
            self._end(backlog, UNWATCHED)

    # -- Part. What an author has sent is taken before anything else becomes of it.

    def opened(self, session: Session) -> None:
        self._let_all_in(lambda author, _topic: author == session.node_id)

    def gone(self, session: Session, code: int | None, reason: str) -> None:
        self.opened(session)

    def access_changed(self, sessions: Sequence[Session]) -> None:
        self._let_all_in(lambda author, topic: not self._swarms.members.may_publish(author, topic))

    def settle(self, now: float) -> float | None:
        return min((now + (POLL_SWARM if one.swarm else POLL) for one in self._backlogs.values()), default=None)

    def tick(self, now: float) -> None:
        for topic, backlog in list(self._backlogs.items()):
            swarm = self._swarm(topic)
            if self._topics.channels.get(topic) is not backlog.channel or backlog.swarm not in (None, swarm):
                self._end(backlog, 0)
            elif backlog.swarm is None:
                self._feed_streams(backlog, now)
            elif backlog.swarm.gathering:
                self._gather(backlog, backlog.swarm, now)
            else:
                self._feed_swarm(backlog, backlog.swarm, now)

    # -- the line

    def _swarm(self, topic: str) -> TopicSwarm | None:
        """Unless it is ending."""
        swarm = self._swarms.by_topic.get(topic)
        return swarm if swarm is not None and swarm.carrier.gossip else None

    def _watch(self, channel: Channel) -> _Backlog | None:
        """Gives a topic new credit, or a backlog."""
        swarms, topic, now = self._swarms, channel.topic, self._clock.monotonic()
        channel.credit = AHEAD
        if len(channel.group) < LEAST_SUBSCRIBERS or self._swarm(topic) or swarms.choice(topic) != "auto":
            channel.line = None
            return None
        backlog = _Backlog(channel, self._probes(channel), now + PROOF)
        if not backlog.probes:
            channel.line, channel.credit = None, UNWATCHED
            return None
        channel.credit = self._room(backlog, now)
        if channel.credit > 0:
            return None
        self._backlogs[topic] = backlog
        self._agenda.touch(self)
        return backlog

    def _probes(self, channel: Channel) -> list[int]:
        """A sample of the subscribers that keep up and could gossip. Those on this machine do not use the line."""
        could = sorted(filter(self._swarms.members.gossips, channel.group.members()))
        if len(could) < LEAST_SUBSCRIBERS:
            return []
        sample = could[:: len(could) // LEAST_SUBSCRIBERS]
        here = ("127.", "[::1]", *(addr.rpartition(":")[0] + ":" for addr in self._swarms.endpoint.addrs()))
        far = [peer for peer in sample if (one := self._transport.stats(peer)) and not one.remote_addr.startswith(here)]
        return far if 2 * len(far) >= len(sample) else []

    def _look(self, backlog: _Backlog, now: float) -> tuple[Line, bool]:
        """The topic's line, and whether it is full."""
        channel = backlog.channel
        line = channel.line = channel.line or Line()
        stats = ((peer, self._transport.stats(peer)) for peer in backlog.probes if peer in channel.group)
        readings = {peer: Reading(one.bytes_sent, one.lost_packets, one.queued_bytes) for peer, one in stats if one}
        given, line.index = channel.ring.bytes_from(line.index), channel.ring.next_index
        return line, line.look(readings, given, now)

    def _room(self, backlog: _Backlog, now: float) -> int:
        """Bytes that the streams take. On a full line none: the topic gets a swarm. One that it has got for another
        reason meanwhile is waited for too."""
        channel = backlog.channel
        line, full = self._look(backlog, now)
        if not full and self._swarm(channel.topic) is None:
            return line.room if line.rate < QUICK else UNWATCHED
        if (swarm := self._swarms.open(channel)) is None:
            return UNWATCHED
        backlog.swarm, backlog.full_at, backlog.until = swarm, now, now + JOIN
        backlog.width = max(line.rate * len(channel.group), LEAST_WIDTH)
        log.info("%s goes by gossip: its streams get %.1f Mbit/s and need more", channel.topic, backlog.width * 8e-6)
        swarm.carrier.narrow(backlog.width)
        swarm.gather(True)
        return 0

    # -- what waits

    def _feed_streams(self, backlog: _Backlog, now: float) -> None:
        room = self._room(backlog, now)
        room -= self._share(backlog, list(backlog.queues), room)
        if now >= backlog.until:
            self._end(backlog, UNWATCHED)
        elif not backlog.queues and backlog.swarm is None:
            self._end(backlog, room)

    def _gather(self, backlog: _Backlog, swarm: TopicSwarm, now: float) -> None:
        """Invitations come behind what the streams have been given."""
        line, _ = self._look(backlog, now)
        if 2 * line.rate * len(backlog.channel.group) > backlog.width:
            backlog.until = min(now + JOIN, backlog.full_at + JOIN_MOST)
        if swarm.overlay.gathered or now >= backlog.until:
            swarm.gather(False)
            backlog.until, backlog.channel.line = now, None
            for author, queue in backlog.queues.items():
                self._start(swarm, author, queue, now)

    def _start(self, swarm: TopicSwarm, author: str, queue: _Queue, now: float) -> None:
        """Members are waited for from the first event on: a backlog would be in the swarm before their first word."""
        _, epoch, seq, _ = queue.events[0]
        its = self._sessions.by_node.get(author, ())
        for peer in swarm.overlay.joined():
            if peer in its:
                queue.own_until = now + OWN
            elif len(queue.events) > LEAST_AHEAD:
                swarm.follows(peer, (author, epoch), seq - 1)

    def _feed_swarm(self, backlog: _Backlog, swarm: TopicSwarm, now: float) -> None:
        authors = [author for author in list(backlog.queues) if self._is_ours(backlog, swarm, author, now)]
        rate = backlog.width / COPIES
        begin = max(backlog.until, now - 2 * POLL_SWARM)
        backlog.until = begin + self._share(backlog, authors, (now - begin) * rate) / rate
        if not backlog.queues:
            self._end(backlog, 0)

    def _is_ours(self, backlog: _Backlog, swarm: TopicSwarm, author: str, now: float) -> bool:
        """Lets in what the swarm has had. True: the hub puts the next there, and the members have room for it."""
        queue = backlog.queues[author]
        while queue.events:
            _, epoch, seq, _ = queue.events[0]
            if (heard := swarm.heard((author, epoch))) > queue.heard:
                queue.heard, queue.own_until = heard, now + OWN_NEXT
            if seq > heard:
                return queue.own_until <= now and swarm.window((author, epoch), seq - 1) != 0
            self._let_in(backlog, author, 1)
        return False

    def _share(self, backlog: _Backlog, authors: list[str], room: float) -> int:
        """Authors take turns at the room. Returns the bytes that were let in."""
        taken = 0
        for turn, author in enumerate(authors):
            if taken >= room:
                break
            taken += self._let_in(backlog, author, (room - taken) / (len(authors) - turn))
        return taken

    def _let_in(self, backlog: _Backlog, author: str, room: float) -> int:
        """Events of one author until they are ``room`` bytes or more; its next turn is the last."""
        queue, topic, taken = backlog.queues.pop(author), backlog.channel.topic, 0
        while queue.events and taken < room:
            peer, epoch, seq, frame = queue.events.popleft()
            taken += len(frame)
            try:
                self._topics.publish(peer, topic, author, epoch, seq, frame)
            except TopicError as error:
                self._sessions.complain(peer, error.code, str(error), topic)
        if queue.events:
            backlog.queues[author] = queue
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
        if backlog.swarm is not None:
            backlog.swarm.gather(False)
