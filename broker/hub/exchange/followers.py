"""Keeps track of the spokes that follow a topic's files without its events, and lets them join exchanges."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final

from prometheus_client.core import CounterMetricFamily, Metric
from prometheus_client.registry import Collector

from broker.errors import TopicError
from broker.hub.access.admission import Admission
from broker.hub.access.limits import NodeLimits
from broker.hub.component import AccessChange, Component, Scheduler
from broker.hub.exchange.distribution import Context, Distribution, Member
from broker.hub.exchange.sources import Patch, Patcher, Source
from broker.hub.reports.receipts import ReceiptService
from broker.hub.session import Session
from broker.hub.store import StoredRun
from broker.hub.store.shared_store import SharedStore
from broker.hub.store.stored_topic import StoredTopic
from broker.hub.store.topic_store import StoreListener, TopicStore
from broker.hub.topics.fan_out import FanOut
from broker.hub.topics.state import TopicState
from broker.monitoring.exposition import CounterTable
from broker.protocol.exchange.machine import TICK
from broker.protocol.exchange.messages import (
    MAX_PIECES,
    MAX_STEP,
    ContentMessage,
    FollowMessage,
    JoinMessage,
    LeaveMessage,
    PacketMessage,
)
from broker.protocol.files import Transfer
from broker.protocol.gossip.policy import MIN_SUBSCRIBERS
from broker.protocol.topics.patterns import SubscribeOptions, check_topic

__all__ = ["Followers"]

MAX_JOINED: Final = 64
"""The most exchanges of one connection. It gets further files as events."""
LARGE_BYTES: Final = 4 * 1024 * 1024
MAX_IDLE: Final = 16
"""The most files and patches without members whose hashes the hub keeps."""

_Key = tuple[str, Transfer, str | None]


class Followers(Component, StoreListener, Collector):
    """The hub component that tells followers when a topic's files change, and owns the exchanges."""

    def __init__(
        self,
        context: Context,
        receipts: ReceiptService,
        admission: Admission,
        limits: NodeLimits,
        store: TopicStore,
        fan_out: FanOut,
        scheduler: Scheduler,
    ) -> None:
        self._context, self._sessions, self._receipts, self._files = context, context.sessions, receipts, receipts.files
        self._admission, self._limits, self._store, self._fan_out = admission, limits, store, fan_out
        self._scheduler, self._table, self._patcher = scheduler, receipts.followers, Patcher()
        self._found: dict[str, object] = {}
        """By followed topic, what its last search has found."""
        self._changed, self._searching = set[str](), set[str]()
        self._members: dict[int, dict[int, Member]] = {}
        self._distributions: dict[_Key, Distribution] = {}
        self._active, self._idle = dict[Distribution, None](), dict[_Key, None]()
        self._due, self._is_listening = 0.0, False
        self.controls = {
            FollowMessage.TYPE: self._on_follow,
            JoinMessage.TYPE: self._on_join,
            LeaveMessage.TYPE: self._on_leave,
            PacketMessage.TYPE: self._on_packet,
        }

    # Following.

    def _on_follow(self, session: Session, detail: Any) -> None:
        message = FollowMessage.read(detail)
        if not message.is_on:
            self._unfollow(session, message.topic)
            return
        try:
            check_topic(message.topic)
            self._limits.check_subscriptions(session, self._table.count(session.peer) + 1)
            if session.permissions.may("subscribe", message.topic):
                self._table.add(session.peer, message.topic, SubscribeOptions())
                self._receipts.on_file_query(session.node_id, message.topic)
                self._receipts.on_subscribe(session)
                return
        except TopicError:
            pass
        self._refuse(session, message.topic)

    def _refuse(self, session: Session, topic: str) -> None:
        """Have a spoke subscribe instead, which gives it the reason."""
        self._unfollow(session, topic)
        self._sessions.queue(session.peer, FollowMessage(topic, False).frame())

    def _unfollow(self, session: Session, topic: str) -> None:
        self._table.remove(session.peer, topic)
        for member in [one for one in self._members.get(session.peer, {}).values() if one.join.topic == topic]:
            self._remove(member)

    def drop(self, session: Session) -> None:
        """End a connection's exchanges, also with its neighbours."""
        for topic in self._table.patterns(session.peer):
            self._unfollow(session, topic)
        self._members.pop(session.peer, None)

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        self.drop(session)

    def on_access_changed(self, change: AccessChange) -> None:
        for session in self._sessions.of_nodes(change.affected):
            for topic in self._table.patterns(session.peer):
                if not (self._admission.admits(session.node_id) and session.permissions.may("subscribe", topic)):
                    self._refuse(session, topic)

    def on_followed(self, topic: str, is_followed: bool) -> None:
        if isinstance(self._store, SharedStore):
            self._store.add_interest(topic, is_followed)
        if not is_followed:
            del self._found[topic]
            return
        self._found[topic] = None
        if not self._is_listening:  # a hub without followers does no work here for an event
            self._is_listening = True
            self._store.add_listener(self)
            self._fan_out.add_listener(self._on_events)

    def _on_events(self, state: TopicState, _frames: list[bytes]) -> None:
        if not state.stored:
            self._note_change(state.topic)

    def on_stored(self, written: Mapping[StoredTopic, list[StoredRun]]) -> None:
        for topic in written:
            self._note_change(topic.name)

    def on_events_removed(self, topic: str) -> None:
        self._note_change(topic)

    def _note_change(self, topic: str) -> None:
        if topic in self._found:
            self._changed.add(topic)
            self._scheduler.schedule_flush(self)

    def on_found(self, topic: str, transfers: list[Transfer]) -> None:
        listed = {one.sha256 for one in transfers}
        for older in [key for key in self._idle if key[0] == topic and key[1].sha256 not in listed]:
            self._forget(older)
        if topic in self._found:
            before, self._found[topic] = self._found[topic], {(one.origin(one.first), one.state) for one in transfers}
            if before not in (None, self._found[topic]):
                frame = FollowMessage(topic, True).frame()
                for conn in self._table.match(topic):
                    self._sessions.queue(conn, frame)
                self._scheduler.schedule_flush(self)

    # Exchanges.

    def _on_join(self, session: Session, detail: Any) -> None:
        join, joined = JoinMessage.read(detail), self._members.setdefault(session.peer, {})
        fits = join.transfer.count <= MAX_PIECES and join.transfer.step <= MAX_STEP and len(joined) < MAX_JOINED
        if (
            not (fits and self._table.is_subscribed(session.peer, join.topic))
            or join.number in joined
            or self._is_faster_by_events(session, join)
        ):
            self._sessions.queue(session.peer, ContentMessage(join.number, "refused").frame())
            return
        self._idle.pop(key := _key(join), None)
        if key not in self._distributions:
            about = self._files, join.topic, join.transfer, partial(self._on_source_changed, key)
            source = Patch(*about, join.base, self._patcher) if join.base else Source(*about)
            self._distributions[key] = Distribution(self._context, source)
        member = joined[join.number] = Member(session, join, self._distributions[key])
        member.distribution.add(member)
        self._on_source_changed(key)

    def _is_faster_by_events(self, session: Session, join: JoinMessage) -> bool:
        """Return whether processors are the limit: a large file goes to a few receivers on the hub's own network."""
        if join.base or join.is_whole or join.transfer.size < LARGE_BYTES:
            return False
        return (
            not self._context.swarms.uplink.is_distant(session.peer)
            and self._table.count_peers(join.topic) < MIN_SUBSCRIBERS
        )

    def _on_source_changed(self, key: _Key) -> None:
        if distribution := self._distributions.get(key):
            distribution.update()
            self._active[distribution] = None
            self._scheduler.schedule_flush(self)

    def _on_leave(self, session: Session, detail: Any) -> None:
        message = LeaveMessage.read(detail)
        if (member := self._members.get(session.peer, {}).get(message.number)) and message.neighbour:
            member.distribution.give_up(member, message.neighbour, is_wrong=message.is_wrong)
        elif member:
            self._remove(member)

    def _remove(self, member: Member) -> None:
        del self._members[member.session.peer][member.join.number]
        member.distribution.remove(member)
        self._scheduler.schedule_flush(self)
        if not member.distribution.members:
            self._idle[key := _key(member.join)] = None
            if not member.distribution.source.is_worth_keeping:
                self._forget(key)
            elif len(self._idle) > MAX_IDLE:
                self._forget(next(iter(self._idle)))

    def _forget(self, key: _Key) -> None:
        del self._idle[key]
        self._active.pop(self._distributions[key], None)
        self._patcher.cancel(self._distributions[key].source)
        self._distributions.pop(key).close()

    def _on_packet(self, session: Session, detail: Any) -> None:
        message = PacketMessage.read(detail)
        member = self._members.get(session.peer, {}).get(message.number)
        if member and member.distribution.on_packet(member, message.unwrap()):
            self._receipts.coverage.unconfirmed.setdefault(member.join.topic, set()).add(session.node_id)

    def flush(self, now: float) -> float | None:
        return self._due if self._active or self._changed else None

    def tick(self, now: float) -> None:
        self._due = now + TICK
        for topic in self._changed - self._searching:
            self._changed.remove(topic)
            self._searching.add(topic)
            self._files.search(topic, partial(self._searching.remove, topic))
        for distribution in list(self._active):
            distribution.tick(now)
            if not distribution.is_active:
                del self._active[distribution]

    def collect(self) -> Iterator[Metric]:
        counts = self._context.counts
        text = "Pieces that the hub has sent to receivers of files, by kind: of a file or of a patch."
        yield CounterTable("broker_file_pieces", text, ("kind",), [((one,), counts[one]) for one in ("file", "patch")])
        text = "Pieces from a neighbour that receivers report as wrong. The hub's log names both spokes."
        yield CounterMetricFamily("broker_file_wrong_pieces", text, value=counts["wrong"])


def _key(join: JoinMessage) -> _Key:
    return join.topic, replace(join.transfer, oldest=1, state="finished", at=0.0), join.base
