"""Tracks the events that a reconnected publisher has announced and the hub has not received yet, and answers
subscribers' requests for them.

A subscriber gives up a gap that the hub does not answer for. So the hub answers ``topic.pending`` while the publisher
is sending the events or may return from an outage to do so, and ``topic.lost`` if the publisher no longer has them.
lagging.py and backlog.py answer for the events that the hub has received.
"""

from __future__ import annotations

from typing import Final

from broker.hub.sessions import Sessions
from broker.hub.topics.lagging import LaggingSubscribers
from broker.hub.topics.registry import TopicRegistry
from broker.hub.topics.state import Resend, TopicState, begin_frame, lost_frame
from broker.protocol.messages import PendingMessage, ProgressMessage
from broker.protocol.reports.message import CRASHED
from broker.protocol.topics.positions import SequenceStart
from broker.protocol.topics.verdict import Repair
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock

__all__ = ["RESEND_TIMEOUT", "RETURN_TIMEOUT", "Resends", "has_left"]

RESEND_TIMEOUT: Final = 3_600.0
"""Seconds for which the hub waits for the next event that a reconnected publisher has announced it will resend: enough
for 16 MiB at 40 kbit/s."""
RETURN_TIMEOUT: Final = 900.0
"""Seconds for which announced events stay pending after their publisher's connection has failed. A subscriber that has
given them up does not deliver them when they arrive."""
MAX_INTERRUPTED: Final = 20_000
"""The most failed connections that are remembered: as many as a hub can have."""
LEAVING_REASONS: Final = ("closed by the spoke", "the spoke is stopping", CRASHED)
"""The reasons with which a spoke closes its connection for good. With any other, it is about to reconnect."""


def has_left(code: int | None, reason: str) -> bool:
    """Return whether a spoke has closed its connection for good."""
    return code == CloseCode.NORMAL and reason in LEAVING_REASONS


class Resends:
    """Records the events that reconnected publishers announce they will resend, and answers subscribers' requests for
    those that have not arrived."""

    def __init__(self, registry: TopicRegistry, lagging: LaggingSubscribers, sessions: Sessions, clock: Clock) -> None:
        self._registry = registry
        self._lagging = lagging
        self._sessions = sessions
        self._clock = clock
        self._interrupted: dict[int, float] = {}
        """The time at which each of the latest failed connections ended."""

    def on_disconnected(self, peer: int, code: int | None, reason: str) -> None:
        """Remember a connection whose spoke is likely to return."""
        if code in (None, CloseCode.FRAME_TOO_SLOW, CloseCode.NORMAL) and not has_left(code, reason):
            if len(self._interrupted) >= MAX_INTERRUPTED:
                del self._interrupted[next(iter(self._interrupted))]
            self._interrupted[peer] = self._clock.monotonic()

    def record(
        self, state: TopicState, peer: int, publisher: str, head: ProgressMessage, acked: int, *, only_source: bool
    ) -> None:
        """Record which events a reconnected publisher is about to resend.

        Args:
            head: The publisher's announcement of the sequence numbers that it has.
            acked: The sequence number up to which the hub has acknowledged its events.
            only_source: Whether no other hub or store has the events that this hub lacks.
        """
        key = publisher, head.epoch
        state.resends.pop(key, None)
        if head.seq <= (received := state.ring.newest(*key)):
            return
        if len(state.resends) >= state.ring.sequences.limits.current:
            del state.resends[next(iter(state.resends))]
        first = min(head.first, head.seq + 1)
        state.resends[key] = Resend(
            peer=peer,
            first=first,
            last=head.seq if head.last is None else min(head.last, head.seq),
            acked=acked,
            gossiped=head.gossip,
            only_source=only_source and not head.gossip,
            received=received,
            deadline=self._clock.monotonic() + RESEND_TIMEOUT,
        )

    def defer(self, peer: int, gap: Repair, *, is_awaited: bool) -> bool:
        """Answer ``topic.pending`` and return True if requested events are throttled, or on their way by gossip. They
        are not if later events have come, and ``is_awaited`` says that those wait."""
        state = self._registry.by_name.get(gap.topic)
        key = (gap.publisher, gap.epoch)
        if state is None or peer not in self._lagging.supports_pending:
            return False
        is_throttled = gap.first > state.ring.newest(*key) and state.is_held(key, gap.first)
        by_gossip = peer in state.gossip_subscribers and not is_awaited
        if is_throttled or (by_gossip and state.ingress.is_under_way(key, gap.first, gap.last)):
            self._lagging.send_now(peer, [PendingMessage(*gap).frame()])
            return True
        return False

    def answer(self, peer: int, gap: Repair) -> None:
        """Answer a subscriber's request for missing events that are not in the ring: report them as still on their
        way, or as lost."""
        topic, publisher, epoch, first, last = gap
        state = self._registry.by_name.get(topic)
        key = (publisher, epoch)
        if state and peer in self._lagging.supports_pending and state.ingress.holds_behind_gap(key, first, last):
            self._lagging.send_now(peer, [PendingMessage(*gap).frame()])
        if state is None or key not in state.announced or (resend := state.resends.get(key)) is None:
            return
        if (received := state.ring.newest(*key)) > resend.received:
            resend.received = received
            resend.deadline = self._clock.monotonic() + RESEND_TIMEOUT
        first = max(first, received + 1)
        if first <= (end := min(last, resend.first - 1)):
            if resend.only_source and state.ingress.is_direct:  # the members of a swarm may have them
                self._report_lost(state, peer, gap._replace(first=first, last=end), resend)
            first = end + 1
        if not state.ingress.is_direct and key not in state.ingress.heads_beyond_ring():
            # A publisher that switches to gossip resends acknowledged events only if the hub requests them.
            _, acked, _ = state.announced[key]
            if first <= min(last, acked) and not state.ingress.fetch(key, acked):
                first = acked + 1
        first, last = max(first, resend.acked + 1), min(last, resend.last)
        if first <= last and peer in self._lagging.supports_pending and self._is_sending(topic, resend):
            self._lagging.send_now(peer, [PendingMessage(topic, publisher, epoch, first, last).frame()])

    def _is_sending(self, topic: str, resend: Resend) -> bool:
        now = self._clock.monotonic()
        if (session := self._sessions.get(resend.peer)) is not None:
            return session.permissions.may("publish", topic) and now < resend.deadline
        ended = self._interrupted.get(resend.peer)
        return ended is not None and now < min(ended + RETURN_TIMEOUT, resend.deadline)

    def _report_lost(self, state: TopicState, peer: int, gap: Repair, resend: Resend) -> None:
        frames = [lost_frame(*gap)]
        if not resend.received:  # a subscriber that only assumed the sequence to begin earlier has lost nothing
            start = SequenceStart(gap.publisher, gap.epoch, resend.first, resend.first - 1)
            frames.insert(0, begin_frame(gap.topic, [start], asked=True))
        if self._lagging.try_send(peer, frames):  # otherwise it asks again
            self._lagging.count_lost(state, peer, [(gap.publisher, gap.epoch, gap.first, gap.last)])
