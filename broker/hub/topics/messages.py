"""Messages about topics: events, subscriptions, pauses, repairs and heads, checked and handed to the hub's topics.

Not here: what a topic is (topics.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any, Protocol

from broker.errors import TopicError
from broker.hub.access.limits import Limits
from broker.hub.part import Part
from broker.hub.session import Session
from broker.hub.sessions import MAX_ABOUT, Sessions
from broker.hub.topics.channel import Intake
from broker.hub.topics.topics import Topics
from broker.protocol.codec import Message, encode
from broker.protocol.messages import Pause, Progress, Question, Resume, Subscribe, Sync, Unsubscribe
from broker.protocol.topics.keeping import ttl_of
from broker.protocol.topics.patterns import MAX_PATIENCE, SubscribeOptions
from broker.protocol.topics.sequence import parse_since
from broker.protocol.wire import BEGIN, PENDING, RESERVED_PREFIXES, CloseCode

__all__ = ["TopicMessages"]

MAX_NUMBERED = 1_000
"""Topics of one author for which the hub counts; who comes back to a forgotten one begins a new epoch."""
POLICIES = ("block", "drop_oldest", "disconnect")


class Gossip(Protocol):
    """Who hears what of these messages concerns swarms (gossip/messages.py)."""

    def subscribed(self, session: Session, patterns: Sequence[str]) -> None: ...
    def unsubscribed(self, peer: int) -> None: ...
    def reported(self, session: Session, topic: str, author: str, epoch: str, seq: int) -> None: ...
    def relayed(self, session: Session, message: Message, frame: bytes) -> None: ...


class TopicMessages(Part):
    """What spokes say about topics. ``patience`` is what a subscriber gets that asks for none.
    ``on_subscribe`` is called when a spoke subscribes, and ``on_unsubscribe`` with the patterns that it gives up."""

    def __init__(
        self,
        sessions: Sessions,
        topics: Topics,
        limits: Limits,
        gossip: Gossip,
        valve: Intake,
        chance: Random,
        *,
        patience: float,
        on_subscribe: Callable[[], None],
        on_unsubscribe: Callable[[Session, list[str]], None],
    ) -> None:
        self._on_subscribe, self._on_unsubscribe = on_subscribe, on_unsubscribe
        self._sessions, self.topics, self._limits, self._gossip = sessions, topics, limits, gossip
        self._valve, self._chance, self._kept = valve, chance, topics.kept
        self.patience = min(patience, MAX_PATIENCE)
        self._told_of_ttl: set[int] = set()
        self.controls = {
            "__subscribe": self.subscribe,
            "__unsubscribe": self.unsubscribe,
            "topic.pause": self.pause,
            "topic.resume": self.resume,
            "topic.repair": self.repair,
            "topic.head": self.head,
            "topic.sync": self.sync,
        }

    def settle(self, now: float) -> None:
        self.topics.touch()

    def access_changed(self, sessions: Sequence[Session]) -> None:
        """What it had begun and may not hear any more ends."""
        for session in sessions:
            held = self.topics.subscriptions.patterns(session.peer)
            if lost := set(held).difference(self.subscribable(session, held)):
                self.topics.unsubscribe(session.peer, list(lost))

    def event(self, session: Session, message: Message, frame: bytes) -> None:
        topic = message.type
        if topic.startswith(RESERVED_PREFIXES):
            code = "UNKNOWN_TYPE" if not topic.startswith("__") else "RESERVED_TOPIC"
            name = topic[:MAX_ABOUT]
            self._sessions.complain(session.peer, code, f"{name!r} is reserved and not a message of this version", name)
            return
        if not session.grant.everything and not session.grant.may("publish", topic):
            self._sessions.deny(session, "publish", topic)
            return
        if session.hub:
            self._gossip.relayed(session, message, frame)
            return
        session.events += 1
        try:
            meta = message.meta
            if (self._kept.full or (meta is not None and "ttl" in meta)) and not self._is_taken(session, topic, meta):
                return
            if meta is not None and meta.get("author") == session.node_id and _has_origin(meta):
                channel = self.topics.channels.get(topic) or self.topics.open(topic)
                channel.credit -= len(frame)
                intake = channel.intake if channel.credit >= 0 else self._valve
                intake.take(channel, session.peer, session.node_id, meta["epoch"], meta["seq"], frame)
            else:
                self._publish_stamped(session, message)
        except TopicError as error:
            self._sessions.complain(session.peer, error.code, str(error), topic)

    def _is_taken(self, session: Session, topic: str, meta: dict[str, Any] | None) -> bool:
        """An event with a time to live, for which its topic has to be kept; or any while the store is far behind."""
        channel, expires = self.topics.channel(topic), ttl_of(meta or {}) is not None
        if self.topics.keep(channel, wanted=expires):
            if self._kept.full:
                why = "the hub's store is behind by more than store.waiting_bytes; send again later"
                self._sessions.close(session.peer, CloseCode.LIMIT, why)
                return False
        elif expires and session.peer not in self._told_of_ttl:
            self._told_of_ttl.add(session.peer)
            why = f"{topic} is not kept (topics.keep): its events are delivered, and their ttl does nothing"
            self._sessions.complain(session.peer, "NOT_KEPT", why, topic, "publish")
        return True

    def gone(self, session: Session, code: int | None, reason: str) -> None:
        self._told_of_ttl.discard(session.peer)

    def count(self, session: Session) -> None:
        """The events of one batch count towards their author's rate."""
        count, session.events = session.events, 0
        self._limits.published(session, count)

    def _publish_stamped(self, session: Session, message: Message) -> None:
        """An author that sends no place in a sequence gets one in the order of arrival; a false author is
        overwritten."""
        topic = message.type
        known = session.epochs.pop(topic) if topic in session.epochs else None
        epoch, seq = known or (self._chance.randbytes(8).hex(), 0)
        meta = {**(message.meta or {}), "author": session.node_id, "epoch": epoch, "seq": seq + 1}
        frame = encode(topic, message.detail, meta)
        if len(frame) > self._sessions.max_frame_bytes:
            self._sessions.complain(
                session.peer,
                "LIMIT",
                f"an event of {len(frame)} bytes with its meta, the limit is {self._sessions.max_frame_bytes}",
                topic,
                "publish",
            )
        else:
            self.topics.publish(session.peer, topic, session.node_id, epoch, seq + 1, frame)
            seq += 1
        if seq:
            if len(session.epochs) >= MAX_NUMBERED:
                del session.epochs[next(iter(session.epochs))]
            session.epochs[topic] = (epoch, seq)

    def subscribe(self, session: Session, detail: Any) -> None:
        said = Subscribe.read(detail)
        patterns, policy, patience = said.topics, said.policy, self.patience if said.patience is None else said.patience
        if policy not in POLICIES or type(patience) not in (int, float) or not 0 <= patience <= MAX_PATIENCE:
            self._sessions.complain(
                session.peer,
                "BAD_PATTERN",
                f"policy is one of {', '.join(POLICIES)}; patience is 0 to {MAX_PATIENCE:g} s",
                patterns[0],
            )
            return
        since, tag = parse_since(said.since), said.tag
        options = SubscribeOptions(policy=policy, patience=float(patience))
        patterns = self._limits.subscriptions(session, self.subscribable(session, patterns))
        begins, again = BEGIN in session.registration.capabilities, said.again
        if PENDING in session.registration.capabilities:
            self.topics.readers.understands_pending.add(session.peer)
        taken = self.topics.subscribe(
            session.peer,
            patterns,
            options,
            since,
            tag,
            begins=begins,
            again=again,
            denied=len(patterns) < len(said.topics),
        )
        for pattern, error in taken:
            self._sessions.complain(session.peer, error.code, str(error), pattern)
        self._gossip.subscribed(session, patterns)
        self._on_subscribe()
        self.topics.reservations.came_back(session.node_id)

    def subscribable(self, session: Session, patterns: list[str]) -> list[str]:
        """Those that it may subscribe to; it is told of the others."""
        if session.grant.everything:
            return patterns
        allowed = [pattern for pattern in patterns if session.grant.may("subscribe", pattern)]
        if len(allowed) < len(patterns):
            for pattern in set(patterns).difference(allowed):
                self._sessions.deny(session, "subscribe", pattern)
        return allowed

    def unsubscribe(self, session: Session, detail: Any) -> None:
        self._on_unsubscribe(session, self.topics.unsubscribe(session.peer, Unsubscribe.read(detail).topics))
        self._gossip.unsubscribed(session.peer)

    def pause(self, session: Session, detail: Any) -> None:
        self.topics.pause(session.peer, Pause.read(detail).topics)

    def resume(self, session: Session, detail: Any) -> None:
        said = Resume.read(detail)
        self.topics.resume(session.peer, said.topics, said.tag)

    def repair(self, session: Session, detail: Any) -> None:
        hole = Question.read(detail).range
        if session.grant.may("subscribe", hole.topic):
            self.topics.readers.repair(session.peer, *hole)
            self.topics.resends.answer(session.peer, hole)
        else:
            self._sessions.deny(session, "subscribe", hole.topic)

    def sync(self, session: Session, detail: Any) -> None:
        Sync.read(detail)
        self.topics.readers.sync(session.peer)

    def head(self, session: Session, detail: Any) -> None:
        said = Progress.read(detail)
        topic, epoch, seq = said.topic, said.epoch, said.seq
        hears_its_own = session.registration.gossips and "first" not in detail
        if said.author is not None and (said.author != session.node_id or hears_its_own):
            self._gossip.reported(session, topic, said.author, epoch, seq)
        elif not session.grant.may("publish", topic):
            self._sessions.deny(session, "publish", topic)
        else:
            try:
                self.topics.announced(session.peer, session.node_id, said)
            except TopicError as error:
                self._sessions.complain(session.peer, error.code, str(error), topic)


def _has_origin(meta: dict[str, Any]) -> bool:
    """Whether an event's meta has a place in its author's sequence. It runs once an event, so it calls nothing."""
    seq, epoch = meta.get("seq"), meta.get("epoch")
    if type(seq) is not int or not 0 < seq < 2**53:
        return False
    return type(epoch) is str and len(epoch) == 16 and epoch.isalnum() and epoch.isascii()
