"""Takes the events that other hubs forward (forwarding.py), each sequence in order, and asks for those that it lacks.

An event that comes early is dropped, because the answer to the request brings it again. So a gap costs no memory.

The log fills the gaps of a stored topic too. Of any other topic, subscribers are told what is missing. They report it
as lost when the other hub no longer has it (``hub.gone``), or after their own timeout if that hub is away.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any, Final

from broker.errors import TopicError
from broker.hub.component import Component, Scheduler
from broker.hub.gossip.throttle import IngressThrottle
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.store.shared_store import SharedStore
from broker.hub.topics.shared_topics import SharedTopics
from broker.hub.topics.state import TopicState
from broker.protocol.codec import Message
from broker.protocol.messages import Flag, Name, Schema, Seq
from broker.protocol.schema import Field
from broker.protocol.topics.positions import Origin, parse_origin
from broker.protocol.topics.tracker import REPAIR_WAITS
from broker.protocol.wire import HUB_TOPIC_PREFIXES
from broker.runtime.clock import Clock

__all__ = ["ForwardedIngress", "Gone", "Heads", "Resend"]

CHECK_INTERVAL: Final = 0.1
"""Seconds between two visits to all gaps. Most have closed by the first, and subscribers never hear of those."""
RETRY_INTERVAL: Final = 0.5
"""Seconds without an answer to any request after which a hub is asked again."""
REFUSAL_TIMEOUT: Final = sum(REPAIR_WAITS)
"""Seconds for which refused events are awaited, as by subscribers. Hubs reload their rules one by one."""
MAX_GAPS: Final = 100_000
"""The most sequences with a gap. Further ones are announced to subscribers, and requested with their next event."""

Key = tuple[str, str, str]
"""A sequence's topic, publisher and epoch."""


class Heads(Schema):
    """The ``hub.heads`` message, with the publisher, epoch and newest number of sequences that its sender has."""

    TYPE = "hub.heads"
    topic: str
    at: Annotated[list[tuple[Name, Name, Seq]], Field(fail_fast=True)]


class Resend(Schema):
    """The ``hub.resend`` message, which asks for a sequence's events from the number ``first`` on.

    ``last`` is the newest that the sender knows of. If it has the topic ``stored``, it can read old events in the log.
    """

    TYPE = "hub.resend"
    topic: str
    author: Name
    epoch: Name
    first: Seq
    last: Seq
    stored: Flag = False


class Gone(Schema):
    """The ``hub.gone`` message, which answers a ``hub.resend`` for the events that its sender cannot send."""

    TYPE = "hub.gone"
    topic: str
    author: Name
    epoch: Name
    first: Seq
    last: Seq


@dataclass(slots=True)
class _Gap:
    """The missing events of a sequence up to ``last``, which the hub at the connection ``peer`` has had."""

    peer: int
    last: int
    heard_at: float
    asked_at: float = 0.0
    announced: int = 0


class ForwardedIngress(Component):
    """Handles the events of other hubs. ``may_publish`` applies this hub's rules to a publisher and a topic."""

    def __init__(
        self,
        sessions: Sessions,
        topics: SharedTopics,
        store: SharedStore,
        throttle: IngressThrottle,
        may_publish: Callable[[str, str], bool],
        metrics: HubMetrics,
        scheduler: Scheduler,
        clock: Clock,
    ) -> None:
        self._sessions = sessions
        self._topics = topics
        self._store = store
        self._throttle = throttle
        self._may_publish = may_publish
        self._metrics = metrics
        self._scheduler = scheduler
        self._clock = clock
        self._gaps: dict[Key, _Gap] = {}
        self._gone: dict[Key, int] = {}
        """The last number of the lost events at the end of a sequence, until a later event has come."""
        self._answered_at: dict[int, float] = {}
        self.controls = {Heads.TYPE: self._on_heads, Gone.TYPE: self._on_gone}

    def _open(self, topic: str) -> TopicState | None:
        if (state := self._topics.by_name.get(topic)) is None:
            is_stored = self._store.policy_for(topic) is not None
            if not (self._store.full if is_stored else topic.startswith(HUB_TOPIC_PREFIXES)):
                with contextlib.suppress(TopicError):
                    return self._topics.open_forwarded(topic)
        return state

    def _next_seq(self, state: TopicState, key: Key) -> int:
        return max(state.ring.newest(key[1], key[2]), self._gone.get(key, 0)) + 1

    def _is_refused(self, state: TopicState, publisher: str) -> bool:
        """Return whether this hub's rules keep a publisher's events out. What the log has is not theirs to refuse."""
        return not (state.stored or self._may_publish(publisher, state.topic))

    def on_event(self, session: Session, message: Message, frame: bytes) -> None:
        """Pass an event from another hub through the ingress throttle to its topic."""
        if (origin := parse_origin(message.meta)) is not None and (state := self._open(message.type)) is not None:
            accept = partial(self._accept, session.peer, state, origin, frame)
            self._throttle.relay(state, session.peer, origin, frame, accept)

    def _accept(self, peer: int, state: TopicState, origin: Origin, frame: bytes) -> None:
        publisher, epoch, seq = origin
        key = state.topic, publisher, epoch
        if self._topics.by_name.get(state.topic) is not state:
            return
        # A publisher that is connected is moving: to this hub, where it resends in its own order, or away.
        if state.stored and (self._store.full or state.publishers.get((publisher, epoch)) in self._sessions):
            return  # the log will deliver
        if seq != self._next_seq(state, key) or self._is_refused(state, publisher):
            self._note(peer, state, key, seq)
            return
        self._topics.accept_forwarded(state, publisher, epoch, seq, [frame])
        self._gone.pop(key, None)
        if peer in self._sessions:
            if key in self._gaps:
                self._answered_at[peer] = self._clock.monotonic()
            if state.stored and (sequence := state.ring.sequences.get(publisher, epoch)):
                sequence.on_forwarded(seq)

    def _on_heads(self, session: Session, detail: Any) -> None:
        message = Heads.read(detail)
        if not session.is_hub:
            self._sessions.deny_hub_message(session, Heads.TYPE)
        elif (state := self._open(message.topic)) is not None:
            for publisher, epoch, seq in message.at:
                self._note(session.peer, state, (state.topic, publisher, epoch), seq, is_head=True)

    def _on_gone(self, session: Session, detail: Any) -> None:
        message = Gone.read(detail)
        key = message.topic, message.author, message.epoch
        state = self._topics.by_name.get(message.topic)
        if not session.is_hub:
            self._sessions.deny_hub_message(session, Gone.TYPE)
        elif state and key in self._gaps and message.first <= self._next_seq(state, key) <= message.last:
            self._gone[key] = message.last
            if len(self._gone) > MAX_GAPS:
                del self._gone[next(iter(self._gone))]
            self._topics.give_up(state, key[1:], message.last)
            self._topics.schedule_flush()
            self._gaps[key].announced = 0  # that has replaced the announcement

    # Gaps.

    def _note(self, peer: int, state: TopicState, key: Key, seq: int, *, is_head: bool = False) -> None:
        """Record that another hub has a sequence up to ``seq``, and ask for it unless an answer may be on its way."""
        if seq < self._next_seq(state, key):
            return
        if (gap := self._gaps.get(key)) is None:
            gap = _Gap(peer, seq, self._clock.monotonic())
            has_room = len(self._gaps) < MAX_GAPS
            if not has_room or self._is_refused(state, key[1]):
                self._announce(state, key, gap)
            if has_room:
                self._gaps[key] = gap
                self._ask(state, key, gap)
                self._scheduler.schedule_flush(self)
            else:
                self._metrics.record_limit("forwarded_gaps")
            return
        gap.heard_at = self._clock.monotonic()
        if seq > gap.last or gap.peer not in self._sessions:
            gap.peer, gap.last = peer, max(seq, gap.last)
        if is_head and gap.peer == peer:  # heads also follow an answer that has filled the link
            self._ask(state, key, gap)

    def _ask(self, state: TopicState, key: Key, gap: _Gap) -> None:
        gap.asked_at = self._clock.monotonic()
        if state.stored:
            self._store.poll_soon()
        first = self._next_seq(state, key)
        must_wait = state.is_held(key[1:], first) or self._is_refused(state, key[1])
        if gap.peer in self._sessions and not (must_wait or self._sessions.is_congested(gap.peer, 0)):
            request = Resend(*key, first, gap.last, stored=state.stored is not None)
            self._sessions.queue(gap.peer, request.frame())

    def _announce(self, state: TopicState, key: Key, gap: _Gap) -> None:
        if not state.stored and gap.announced < gap.last:
            gap.announced = gap.last
            self._topics.expect(state, key[1:], 0, gap.last, gap.last)

    def flush(self, now: float) -> float | None:
        return now + CHECK_INTERVAL if self._gaps else None

    def tick(self, now: float) -> None:
        for key, gap in list(self._gaps.items()):
            state = self._topics.by_name.get(key[0])
            if state is None or self._next_seq(state, key) > gap.last:
                del self._gaps[key]
                continue
            self._announce(state, key, gap)
            due = max(gap.asked_at, self._answered_at.get(gap.peer, 0.0)) + RETRY_INTERVAL
            if gap.peer not in self._sessions:
                del self._gaps[key]  # heads follow a new link
            elif now > gap.heard_at + REFUSAL_TIMEOUT and self._is_refused(state, key[1]):
                del self._gaps[key]
            elif now >= due:
                self._ask(state, key, gap)

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        self._answered_at.pop(session.peer, None)
