"""Messages about topics: events, subscriptions, pauses, repairs and heads, checked and handed to the hub's topics.

Not here: what a topic is (topics.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any, Protocol

from broker.errors import TopicError
from broker.hub.access.limits import NodeLimits
from broker.hub.component import Component
from broker.hub.session import Session
from broker.hub.sessions import MAX_ABOUT_CHARS, Sessions
from broker.hub.topics.state import IngressHandler
from broker.hub.topics.topics import Topics
from broker.protocol.codec import Message, encode
from broker.protocol.messages import (
    PauseMessage,
    ProgressMessage,
    RepairMessage,
    ResumeMessage,
    SubscribeMessage,
    SyncMessage,
    UnsubscribeMessage,
)
from broker.protocol.topics.patterns import MAX_BLOCK_SECONDS, SubscribeOptions
from broker.protocol.topics.retention import ttl_of
from broker.protocol.topics.sequence import parse_since
from broker.protocol.wire import BEGIN, PENDING, RESERVED_PREFIXES, CloseCode

__all__ = ["TopicMessages"]

MAX_ASSIGNED_SEQUENCES = 1_000
"""Topics of one publisher for which the hub counts; who comes back to a forgotten one begins a new epoch."""
POLICIES = ("block", "drop_oldest", "disconnect")


class GossipListener(Protocol):
    """Who hears what of these messages concerns swarms (gossip/messages.py)."""

    def subscribed(self, session: Session, patterns: Sequence[str]) -> None: ...
    def unsubscribed(self, peer: int) -> None: ...
    def reported(self, session: Session, topic: str, publisher: str, epoch: str, seq: int) -> None: ...
    def relayed(self, session: Session, message: Message, frame: bytes) -> None: ...


class TopicMessages(Component):
    """What spokes say about topics. ``patience`` is what a subscriber gets that asks for none.
    ``on_subscribe`` is called when a spoke subscribes, and ``on_unsubscribe`` with the patterns that it gives up."""

    def __init__(
        self,
        sessions: Sessions,
        topics: Topics,
        limits: NodeLimits,
        gossip: GossipListener,
        throttle: IngressHandler,
        rng: Random,
        *,
        default_max_block: float,
        on_subscribe: Callable[[], None],
        on_unsubscribe: Callable[[Session, list[str]], None],
    ) -> None:
        self._after_subscribe, self._after_unsubscribe = on_subscribe, on_unsubscribe
        self._sessions, self.topics, self._limits, self._gossip = sessions, topics, limits, gossip
        self._throttle, self._rng, self._store = throttle, rng, topics.store
        self.default_max_block = min(default_max_block, MAX_BLOCK_SECONDS)
        self._warned_about_ttl: set[int] = set()
        self.controls = {
            "__subscribe": self.on_subscribe,
            "__unsubscribe": self.on_unsubscribe,
            "topic.pause": self.on_pause,
            "topic.resume": self.on_resume,
            "topic.repair": self.on_repair,
            "topic.head": self.on_head,
            "topic.sync": self.on_sync,
        }

    def flush(self, now: float) -> None:
        self.topics.schedule_flush()

    def on_access_changed(self, sessions: Sequence[Session]) -> None:
        """What it had begun and may not hear any more ends."""
        for session in sessions:
            held = self.topics.subscriptions.patterns(session.peer)
            if lost := set(held).difference(self.allowed_patterns(session, held)):
                self.topics.unsubscribe(session.peer, list(lost))

    def on_event(self, session: Session, message: Message, frame: bytes) -> None:
        topic = message.type
        if topic.startswith(RESERVED_PREFIXES):
            code = "UNKNOWN_TYPE" if not topic.startswith("__") else "RESERVED_TOPIC"
            name = topic[:MAX_ABOUT_CHARS]
            self._sessions.send_error(
                session.peer, code, f"{name!r} is reserved and not a message of this version", name
            )
            return
        if not session.grant.everything and not session.grant.may("publish", topic):
            self._sessions.deny(session, "publish", topic)
            return
        if session.is_hub:
            self._gossip.relayed(session, message, frame)
            return
        session.batch_events += 1
        try:
            meta = message.meta
            if (self._store.full or (meta is not None and "ttl" in meta)) and not self._admit_to_store(
                session, topic, meta
            ):
                return
            if meta is not None and meta.get("author") == session.node_id and _has_sequence_number(meta):
                state = self.topics.by_name.get(topic) or self.topics.open(topic)
                state.credit -= len(frame)
                intake = state.ingress if state.credit >= 0 else self._throttle
                intake.ingest(state, session.peer, session.node_id, meta["epoch"], meta["seq"], frame)
            else:
                self._publish_unsequenced(session, message)
        except TopicError as error:
            self._sessions.send_error(session.peer, error.code, str(error), topic)

    def _admit_to_store(self, session: Session, topic: str, meta: dict[str, Any] | None) -> bool:
        """An event with a time to live, for which its topic has to be kept; or any while the store is far behind."""
        state, expires = self.topics.get_or_open(topic), ttl_of(meta or {}) is not None
        if self.topics.ensure_stored(state, required=expires):
            if self._store.full:
                why = "the hub's store is behind by more than store.waiting_bytes; send again later"
                self._sessions.close(session.peer, CloseCode.LIMIT, why)
                return False
        elif expires and session.peer not in self._warned_about_ttl:
            self._warned_about_ttl.add(session.peer)
            why = f"{topic} is not kept (topics.keep): its events are delivered, and their ttl does nothing"
            self._sessions.send_error(session.peer, "NOT_KEPT", why, topic, "publish")
        return True

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        self._warned_about_ttl.discard(session.peer)

    def charge_rate_limit(self, session: Session) -> None:
        """The events of one batch count towards their publisher's rate."""
        count, session.batch_events = session.batch_events, 0
        self._limits.on_published(session, count)

    def _publish_unsequenced(self, session: Session, message: Message) -> None:
        """An publisher that sends no place in a sequence gets one in the order of arrival; a false publisher is
        overwritten."""
        topic = message.type
        known = session.assigned_sequences.pop(topic) if topic in session.assigned_sequences else None
        epoch, seq = known or (self._rng.randbytes(8).hex(), 0)
        meta = {**(message.meta or {}), "author": session.node_id, "epoch": epoch, "seq": seq + 1}
        frame = encode(topic, message.detail, meta)
        if len(frame) > self._sessions.max_frame_bytes:
            self._sessions.send_error(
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
            if len(session.assigned_sequences) >= MAX_ASSIGNED_SEQUENCES:
                del session.assigned_sequences[next(iter(session.assigned_sequences))]
            session.assigned_sequences[topic] = (epoch, seq)

    def on_subscribe(self, session: Session, detail: Any) -> None:
        said = SubscribeMessage.read(detail)
        patterns, policy, patience = (
            said.topics,
            said.policy,
            self.default_max_block if said.patience is None else said.patience,
        )
        if policy not in POLICIES or type(patience) not in (int, float) or not 0 <= patience <= MAX_BLOCK_SECONDS:
            self._sessions.send_error(
                session.peer,
                "BAD_PATTERN",
                f"policy is one of {', '.join(POLICIES)}; patience is 0 to {MAX_BLOCK_SECONDS:g} s",
                patterns[0],
            )
            return
        since, tag = parse_since(said.since), said.tag
        options = SubscribeOptions(policy=policy, max_block=float(patience))
        patterns = self._limits.filter_subscriptions(session, self.allowed_patterns(session, patterns))
        begins, again = BEGIN in session.registration.capabilities, said.again
        if PENDING in session.registration.capabilities:
            self.topics.lagging.supports_pending.add(session.peer)
        taken = self.topics.subscribe(
            session.peer,
            patterns,
            options,
            since,
            tag,
            supports_begin=begins,
            resubscribe=again,
            denied=len(patterns) < len(said.topics),
        )
        for pattern, error in taken:
            self._sessions.send_error(session.peer, error.code, str(error), pattern)
        self._gossip.subscribed(session, patterns)
        self._after_subscribe()
        self.topics.reservations.on_resubscribed(session.node_id)

    def allowed_patterns(self, session: Session, patterns: list[str]) -> list[str]:
        """Those that it may subscribe to; it is told of the others."""
        if session.grant.everything:
            return patterns
        allowed = [pattern for pattern in patterns if session.grant.may("subscribe", pattern)]
        if len(allowed) < len(patterns):
            for pattern in set(patterns).difference(allowed):
                self._sessions.deny(session, "subscribe", pattern)
        return allowed

    def on_unsubscribe(self, session: Session, detail: Any) -> None:
        self._after_unsubscribe(session, self.topics.unsubscribe(session.peer, UnsubscribeMessage.read(detail).topics))
        self._gossip.unsubscribed(session.peer)

    def on_pause(self, session: Session, detail: Any) -> None:
        self.topics.pause(session.peer, PauseMessage.read(detail).topics)

    def on_resume(self, session: Session, detail: Any) -> None:
        said = ResumeMessage.read(detail)
        self.topics.resume(session.peer, said.topics, said.tag)

    def on_repair(self, session: Session, detail: Any) -> None:
        hole = RepairMessage.read(detail).range
        if session.grant.may("subscribe", hole.topic):
            self.topics.lagging.repair(session.peer, *hole)
            self.topics.resends.answer(session.peer, hole)
        else:
            self._sessions.deny(session, "subscribe", hole.topic)

    def on_sync(self, session: Session, detail: Any) -> None:
        SyncMessage.read(detail)
        self.topics.lagging.sync(session.peer)

    def on_head(self, session: Session, detail: Any) -> None:
        said = ProgressMessage.read(detail)
        topic, epoch, seq = said.topic, said.epoch, said.seq
        hears_its_own = session.registration.supports_gossip and "first" not in detail
        if said.author is not None and (said.author != session.node_id or hears_its_own):
            self._gossip.reported(session, topic, said.author, epoch, seq)
        elif not session.grant.may("publish", topic):
            self._sessions.deny(session, "publish", topic)
        else:
            try:
                self.topics.on_publisher_head(session.peer, session.node_id, said)
            except TopicError as error:
                self._sessions.send_error(session.peer, error.code, str(error), topic)


def _has_sequence_number(meta: dict[str, Any]) -> bool:
    """Whether an event's meta has a place in its publisher's sequence. It runs once an event, so it calls nothing."""
    seq, epoch = meta.get("seq"), meta.get("epoch")
    if type(seq) is not int or not 0 < seq < 2**53:
        return False
    return type(epoch) is str and len(epoch) == 16 and epoch.isalnum() and epoch.isascii()
