"""Lets the hubs of a cluster tell each other which of their topics have no gossip swarm (``hub.unshared``).

A hub that has a swarm for such a topic then sends the events over the link (linked.py). A hub of an earlier release
cannot do that, so subscribers are warned of the topics that it reports (topics/missing.py).
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Annotated, Any

from pydantic import FailFast

from broker.errors import FrameError, TopicError
from broker.hub.component import Component, Scheduler
from broker.hub.gossip.linked import LinkedTopics
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.topics.missing import LOG_INTERVAL, MissingTopics
from broker.protocol.chunks import split_message
from broker.protocol.messages import Flag, Schema
from broker.protocol.topics.patterns import check_topic
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Clock

__all__ = ["UnsharedTopics"]

log = logging.getLogger("broker.hub")


@dataclass(frozen=True)
class _Unshared(Schema):
    """The ``hub.unshared`` message, in which a hub lists topics for which it has no gossip swarm.
    ``all`` means that there are more such topics than the connection can take."""

    TYPE = "hub.unshared"
    topics: Annotated[list[str], FailFast()]
    all: Flag = False


class UnsharedTopics(Component):
    """Tells other hubs which of this hub's topics have no gossip swarm, and receives their reports of the same."""

    def __init__(
        self,
        sessions: Sessions,
        missing: MissingTopics,
        linked: LinkedTopics,
        scheduler: Scheduler,
        clock: Clock,
    ) -> None:
        self._linked = linked
        self._sessions, self._missing, self._scheduler, self._clock = sessions, missing, scheduler, clock
        self._topics: set[str] = set()
        """The shared topics that have no gossip swarm. ``topics.max_topics`` bounds the set."""
        self._unreported: list[str] = []
        self._log_after = clock.monotonic()
        self.controls = {_Unshared.TYPE: self._on_report}

    def add(self, topic: str) -> None:
        """Record that a topic has no gossip swarm, and schedule a report to the other hubs."""
        if topic not in self._topics:
            self._topics.add(topic)
            self._unreported.append(topic)
            self._scheduler.schedule_flush(self)

    def discard(self, topic: str) -> None:
        """Stop listing a topic, because it has a gossip swarm now or was evicted."""
        self._topics.discard(topic)

    def on_hub_connected(self, hub: Session) -> None:
        """Tell a newly connected hub of an earlier release which topics do not reach it. Other hubs learn what they
        need from the replies to their invitations."""
        if hub.peer not in self._linked:
            self._report(hub, sorted(self._topics.difference(self._unreported)))

    def decline(self, hub: Session, topic: str) -> None:
        """Tell a hub that this one does not join the gossip swarm to which it was invited."""
        self._sessions.queue(hub.peer, _Unshared([topic]).frame())

    def flush(self, now: float) -> None:
        topics, self._unreported = self._unreported, []
        for hub in self._sessions.hubs() if topics else ():
            self._report(hub, topics)

    def _report(self, hub: Session, topics: list[str]) -> None:
        if not topics:
            return
        if hub.peer not in self._linked and (now := self._clock.monotonic()) >= self._log_after:
            self._log_after = now + LOG_INTERVAL
            log.warning(
                "events of %s do not reach hub %s until it is upgraded: the topic has no swarm (too many topics have "
                "one, or it has too many publishers; %d such topics so far)",
                *(topics[0], hub.node_id[:10], len(self._topics)),
            )
        max_bytes = min(self._sessions.max_frame_bytes, hub.registration.max_frame_bytes or 65_536, 65_536)
        for frame in split_message(_Unshared.TYPE, {"topics": topics}, max_bytes, cut=("topics",)):
            if self._sessions.is_congested(hub.peer, len(frame)):
                self._sessions.queue(hub.peer, _Unshared([], all=True).frame())
                return
            self._sessions.queue(hub.peer, frame)

    def _on_report(self, session: Session, detail: Any) -> None:
        if not session.is_hub:
            self._sessions.send_error(session.peer, "ACCESS_DENIED", "only hubs may send hub.unshared", None)
            return
        report = _Unshared.read(detail)
        try:
            for topic in report.topics:
                check_topic(topic)
        except TopicError as error:
            raise FrameError(f"hub.unshared: {error}", close_code=CloseCode.BAD_MESSAGE) from None
        if session.peer in self._linked:
            self._linked.on_outside(session.peer, None if report.all else report.topics)
            return
        self._missing.add(session.node_id, report.topics, "no_swarm")
        if report.all:
            self._missing.add_hub(session.node_id, "no_swarm")
