"""Makes publishers wait while the store cannot take their events: it is full of work that ``until_acked`` protects,
Redis is out of memory, or its commits are more than ``store.waiting_bytes`` behind.

Such events are *held*: not stored, delivered or acknowledged, so their publisher's send buffer fills and it waits. A
later event of the same connection is held too if it has the topic or the ordering key of a held one. All others pass.
Held events are released in order once there is capacity, and forgotten with their connection.

A consumer group's job is acknowledged only after the events that it has published, and only that makes room. So their
publisher can ask for an *overdraft*, with which held events slightly exceed the share of all protected topics. If the
job's own group reads the topic, the limits of its rule do not hold them at all: nobody else could make room there.

Beyond a memory limit the events are discarded instead. Their publisher still has them, and is asked to send them again
when there is capacity: with ``topic.rewind`` or, if it does not support that, by closing its connection.

A rewind also repeats the events that follow a denied one when the permission returns. Their acknowledgement would cover
the denied event, and a publisher that is cut off before it reads the denial would delete that.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Container, Iterator
from dataclasses import dataclass, field
from enum import IntEnum
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from broker.errors import TopicError
from broker.hub.component import AccessChange, Component, Scheduler
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.store.redis_memory import RUN_OVERHEAD, TOPIC_OVERHEAD
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.state import TopicState
from broker.hub.topics.topics import Topics
from broker.protocol.messages import FlushMessage, RewindMessage
from broker.protocol.topics.patterns import check_topic
from broker.protocol.topics.publication import FULL_OF_WORK
from broker.protocol.wire import REWIND, CloseCode
from broker.runtime.clock import Clock

__all__ = ["HeldEvent", "Holding", "Throttle"]

log = logging.getLogger("broker.hub")

HELD_SHARE: Final = 0.25
"""The most bytes of held events, as a share of ``store.waiting_bytes``."""
UNCOMMITTED_SHARE: Final = 0.125
"""The share of Redis's free memory that a hub's uncommitted events may take. The other hubs count on the same
memory."""
EVENT_OVERHEAD: Final = 256
"""Bytes that each held event counts beyond its frame."""
MAX_BLOCKED: Final = 10_000
"""The most topics and keys that are noted for one connection's discarded events. Beyond that, all its events on stored
topics wait."""
OVERDRAFT_SHARE: Final = 0.05
"""The most by which an overdraft exceeds the protected topics' part of the store, as a share of that part."""
MIN_POLL_INTERVAL, MAX_POLL_INTERVAL = 0.005, 0.2
"""Bounds on the seconds between attempts to release held events. The interval doubles while none can be released."""
NOTICE_DELAY: Final = 0.25
"""Seconds without progress after which a publisher is told why it waits."""
NOTICE_INTERVAL: Final = 5.0
"""Minimum seconds between two such notices to a connection that has held events all the time."""
MAX_NOTICE_BYTES: Final = 2_500
"""Limits a notice's list of topics, so that it fits into the smallest frame. The next notice names further ones."""
LOG_INTERVAL: Final = 60.0
"""Minimum seconds between log warnings that publishers wait."""
BEHIND: Final = "the hub's store is behind by more than store.waiting_bytes"
NO_MEMORY: Final = "Redis has too little free memory (maxmemory); raise the limit, free its memory, or purge a topic"
REMEDY: Final = "start or add workers of a consumer group, raise the limit, or purge the topic"


class _Overdraft(IntEnum):
    """The limits that a topic's held events may exceed."""

    NONE = 0
    SHARED = 1
    OWN = 2


class Throttle(Protocol):
    """Delays incoming events for lack of outgoing bandwidth. gossip/throttle.py implements it."""

    is_direct: bool

    @property
    def waiting(self) -> Container[str]:
        """The publishers whose events must all pass through `ingest`, to stay in order."""

    def ingest(self, state: TopicState, peer: int, publisher: str, epoch: str, seq: int, frame: bytes) -> None: ...


class HeldEvent(NamedTuple):
    """A published event with a valid sequence number. ``key`` is a hash of its ordering key, if it has one."""

    topic: str
    epoch: str
    seq: int
    key: int | None
    frame: bytes

    @property
    def cost(self) -> int:
        """The bytes of memory that holding the event takes."""
        return len(self.frame) + EVENT_OVERHEAD


@dataclass(slots=True)
class _Queue:
    """One connection's held events, oldest first, and what is known of its discarded ones, which follow them."""

    session: Session
    progressed_at: float
    events: list[HeldEvent] = field(default_factory=list)
    blocked: set[str | int] = field(default_factory=set)
    """The topics and keys of ``events``."""
    discarded: dict[str, bool] = field(default_factory=dict)
    """The topics of the discarded events, oldest first, each with whether its first one followed another by key."""
    discarded_keys: set[int] = field(default_factory=set)
    is_told: dict[tuple[str, str], bool] = field(default_factory=dict)
    """For each (topic, epoch) with a held or discarded event, whether a notice has named it since the last progress.
    Each outbox of a spoke has its own epochs, and needs a notice that follows its own events."""
    overdrawn: dict[str, _Overdraft] = field(default_factory=dict)
    """The waiting topics that have an overdraft."""
    is_rewinding: bool = False
    noticed_at: float = -math.inf

    @property
    def is_saturated(self) -> bool:
        return len(self.discarded) + len(self.discarded_keys) >= MAX_BLOCKED

    def has_key(self, event: HeldEvent) -> bool:
        return event.key in self.blocked or event.key in self.discarded_keys

    def follows_discarded(self, event: HeldEvent) -> bool:
        return event.topic in self.discarded or event.key in self.discarded_keys or self.is_saturated

    def topics(self) -> list[str]:
        return [name for name in self.blocked if isinstance(name, str)]

    def note_waiting(self, event: HeldEvent) -> None:
        if len(self.is_told) < MAX_BLOCKED:
            self.is_told.setdefault((event.topic, event.epoch), False)

    def on_progress(self, now: float) -> None:
        """Note that events were released. The publisher may then take its wait for ended, and must be told again."""
        self.progressed_at = now
        self.overdrawn = {topic: one for topic, one in self.overdrawn.items() if self.is_waiting(topic)}
        self.is_told = {(topic, epoch): False for topic, epoch in self.is_told if self.is_waiting(topic)}

    def take_untold(self) -> set[str]:
        """Return the waiting topics for the next notice, and count them as told."""
        topics = set()
        size = 0
        for (topic, epoch), is_told in self.is_told.items():
            if is_told:
                continue
            size += len(topic) + len('"",')
            if size > MAX_NOTICE_BYTES:
                break
            self.is_told[topic, epoch] = True
            if self.is_waiting(topic):
                topics.add(topic)
        return topics

    def is_waiting(self, topic: str) -> bool:
        return topic in self.blocked or topic in self.discarded

    def take(self) -> list[HeldEvent]:
        events = self.events
        self.events = []
        self.blocked = set()
        return events

    def append(self, event: HeldEvent) -> None:
        self.events.append(event)
        self.blocked.add(event.topic)
        if event.key is not None:
            self.blocked.add(event.key)


class Holding(Component, Collector):
    """Decides whether the store can take a published event, and holds those that must wait.

    Args:
        waiting_bytes: The setting ``store.waiting_bytes``.
        throttle: Takes a topic's events instead of its ingress handler when the topic has used up its credit.
    """

    def __init__(
        self,
        topics: Topics,
        store: TopicStore,
        sessions: Sessions,
        scheduler: Scheduler,
        clock: Clock,
        *,
        waiting_bytes: int,
        throttle: Throttle,
    ) -> None:
        self._topics = topics
        self._store = store
        self._retention = store.retention
        self._sessions = sessions
        self._scheduler = scheduler
        self._clock = clock
        self._throttle = throttle
        self._max_waiting_bytes = waiting_bytes
        self._max_bytes = int(waiting_bytes * HELD_SHARE)
        self._queues: dict[int, _Queue] = {}
        self.blocked = self._queues.keys()
        """The connections with held events. While there are any, all events must be passed to `admit`."""
        self._denied: dict[int, dict[str, None]] = {}
        """For each connection, the topics on which it has a sequence with a denied event."""
        self._bytes = self._discarded = 0
        self._admitted_bytes = 0
        """Bytes of the events admitted in this batch, which the store has not counted yet."""
        self._overhead = 0
        """An estimate of the bytes that Redis will need for the uncommitted events, beyond their own."""
        self._last_topic = ""
        self._interval = MIN_POLL_INTERVAL
        self._due = 0.0
        self._logged_at = -math.inf
        self.controls = {REWIND: self._on_rewind}
        topics.watch_results(self._allow_overdraft)

    # Whether there is capacity.

    def _is_stored(self, topic: str) -> bool:
        return topic in self._store.topics or self._store.policy_for(topic) is not None

    def _obstacle(
        self, topic: str, memory_share: float = UNCOMMITTED_SHARE, *, overdraft: _Overdraft = _Overdraft.NONE
    ) -> str:
        """Return why the store cannot take another event of a topic now, or an empty string if it can."""
        if self._retention.is_protected(topic) and (limit := self._reached_limit(topic, overdraft)):
            return f"{topic} {FULL_OF_WORK}, and {limit}; {REMEDY}"
        uncommitted = self._store.waiting_bytes + self._admitted_bytes
        if uncommitted + self._overhead >= self._retention.free_memory * memory_share and self._is_stored(topic):
            return NO_MEMORY
        is_behind = uncommitted > self._max_waiting_bytes
        is_behind |= self._store.has_too_many_topics and topic not in self._store.topics
        return BEHIND if is_behind and self._is_stored(topic) else ""

    def _held_by(self, queue: _Queue, topic: str) -> str:
        """Return the `_obstacle` for a connection's waiting events of a topic."""
        return self._obstacle(topic, overdraft=queue.overdrawn.get(topic, _Overdraft.NONE))

    def _reached_limit(self, topic: str, overdraft: _Overdraft) -> str:
        """Describe the limit that a protected topic has reached, or return an empty string."""
        retention = self._retention
        consumption = self._retention.consumption
        if consumption.protected_bytes >= retention.protected_limit * (1 + OVERDRAFT_SHARE if overdraft else 1):
            return f"such topics fill their share of {retention.limit_name}, {retention.protected_limit} bytes"
        if topic not in consumption.protected:
            max_topics = self._store.limits.most_topics
            is_full = len(consumption.protected) >= max_topics and not consumption.find_finished(protected=True)
            return f"{max_topics} such topics have unacknowledged events (topics.max_topics)" if is_full else ""
        if overdraft is _Overdraft.OWN:
            return ""
        stored = self._store.topics[topic]
        policy = stored.policy
        if 0 < policy.events <= stored.next - stored.first and policy.events <= (
            stored.next - consumption.first_needed(stored)
        ):
            return f"its backlog has reached the rule's limit of {policy.events} events (topics.retention)"
        if 0 < policy.bytes <= stored.size + stored.tail.bytes_from(stored.stored) and (
            consumption.first_needed(stored) < stored.next
        ):
            return f"its backlog has reached the rule's limit of {policy.bytes} bytes (topics.retention)"
        return ""

    def _count_admitted(self, topic: str, size: int) -> None:
        """Charge an event to the limits at once, because the store counts it only after the batch.

        Raises:
            TopicError: The topic's name is invalid.
        """
        consumption = self._retention.consumption
        if self._retention.is_protected(topic):
            if topic not in consumption.protected and len(consumption.protected) >= self._store.limits.most_topics:
                check_topic(topic)
                self._topics.ensure_capacity()
            if stored := self._topics.get_or_open(topic).stored:
                consumption.on_resized(stored, size)
        if self._is_stored(topic):
            self._admitted_bytes += size
            self._scheduler.dirty.setdefault(self)
            if topic != self._last_topic and self._retention.free_memory < math.inf:
                self._last_topic = topic
                stored = self._store.topics.get(topic)
                overhead = RUN_OVERHEAD if stored and stored.first < stored.next else TOPIC_OVERHEAD
                self._add_overhead(overhead)
                self._store.when_stored(partial(self._add_overhead, -overhead))

    def _add_overhead(self, size: int) -> None:
        self._overhead += size

    # Incoming events.

    def admit(self, session: Session, event: HeldEvent) -> bool:
        """Return whether an event may go to its topic now. If not, hold or discard it.

        Raises:
            TopicError: The topic's name is invalid.
        """
        topic = event.topic
        queue = self._queues.get(session.peer)
        must_follow = queue is not None and (
            topic in queue.blocked
            or topic in queue.discarded
            or ((queue.has_key(event) or queue.is_saturated) and self._is_stored(topic))
        )
        if not must_follow and (not self._obstacle(topic) or self._is_known(session, event)):
            self._count_admitted(topic, len(event.frame))
            return True
        check_topic(topic)
        queue = self._queue_of(session)
        queue.note_waiting(event)
        if self._bytes + event.cost <= self._max_bytes and not queue.follows_discarded(event):
            queue.append(event)
            self._bytes += event.cost
            return False
        self._discarded += 1
        if not queue.is_saturated:
            queue.discarded.setdefault(topic, queue.has_key(event))
            if event.key is not None:
                queue.discarded_keys.add(event.key)
        return False

    def _queue_of(self, session: Session) -> _Queue:
        if session.peer not in self._queues:
            now = self._clock.monotonic()
            self._queues[session.peer] = _Queue(session, now)
            self._interval = MIN_POLL_INTERVAL
            self._due = now + MIN_POLL_INTERVAL
            self._scheduler.schedule_flush(self)
        return self._queues[session.peer]

    def _allow_overdraft(self, session: Session, message: FlushMessage) -> None:
        if (queue := self._queues.get(session.peer)) is None:
            return
        # Only a worker may lift a rule's limit, or any publisher could fill the share of all protected topics.
        own = _Overdraft.OWN if session.permissions.may_any("consume") else _Overdraft.SHARED
        for overdraft, topics in ((_Overdraft.SHARED, message.results), (own, message.own)):
            for topic in filter(queue.is_waiting, topics or ()):
                if queue.overdrawn.get(topic, _Overdraft.NONE) < overdraft:
                    queue.overdrawn[topic] = overdraft
                    self._due = min(self._due, self._clock.monotonic() + MIN_POLL_INTERVAL)
                    self._scheduler.schedule_flush(self)

    def on_denied(self, session: Session, topic: str, epoch: str) -> None:
        """Note that an event was denied, if it leaves a gap in a sequence that the hub follows."""
        state = self._topics.by_name.get(topic)
        is_followed = state is not None and (session.node_id, epoch) in state.publishers
        if is_followed and REWIND in session.registration.capabilities:
            self._denied.setdefault(session.peer, {})[topic] = None

    def _is_known(self, session: Session, event: HeldEvent) -> bool:
        """Return whether an event is a duplicate, or fills a gap that the topic's gossip swarm would give up on."""
        if (state := self._topics.by_name.get(event.topic)) is None:
            return False
        key = session.node_id, event.epoch
        return event.seq <= state.ring.newest(*key) or event.seq <= state.ingress.heads_beyond_ring().get(key, 0)

    def admit_unsequenced(self, session: Session, topic: str, size: int) -> bool:
        """Return whether an event without a sequence number may go to its topic. If not, tell its publisher, which
        would not send it again.

        Raises:
            TopicError: The topic's name is invalid.
        """
        if not (obstacle := self._obstacle(topic, memory_share=1)):  # it cannot wait for the next commit
            self._count_admitted(topic, size)
            return True
        self._discarded += 1
        if obstacle == BEHIND:
            self._sessions.close(session.peer, CloseCode.LIMIT, f"{BEHIND}; send again later")
        else:
            self._sessions.send_error(session.peer, "LIMIT", f"the event is refused: {obstacle}", topic, "publish")
            self._log(obstacle)
        return False

    def _on_rewind(self, session: Session, detail: Any) -> None:
        """Handle a publisher's announcement that all its unacknowledged events follow."""
        RewindMessage.read(detail)
        self._forget(session.peer)

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        self._forget(session.peer)
        self._denied.pop(session.peer, None)

    def on_access_changed(self, change: AccessChange) -> None:
        for session in change.sessions:
            self._deny_held(session)
            self._discard_after_denied(session)

    def _deny_held(self, session: Session) -> None:
        """Refuse the held events of the topics on which their connection may no longer publish."""
        if (queue := self._queues.get(session.peer)) is None:
            return
        denied = [topic for topic in queue.topics() if not session.permissions.may("publish", topic)]
        if not denied:
            return
        for topic in denied:
            self._sessions.deny(session, "publish", topic)
        for event in queue.take():
            if session.permissions.may("publish", event.topic):
                queue.append(event)
            else:
                self._bytes -= event.cost
                self.on_denied(session, event.topic, event.epoch)

    def _discard_after_denied(self, session: Session) -> None:
        """Take no event of a topic that is allowed again, until a rewind shows that its denial has arrived."""
        denied = self._denied.get(session.peer, {})
        for topic in [one for one in denied if session.permissions.may("publish", one)]:
            del denied[topic]
            self._queue_of(session).discarded.setdefault(topic, False)

    def _forget(self, peer: int) -> None:
        if (queue := self._queues.pop(peer, None)) is not None:
            self._bytes -= sum(event.cost for event in queue.events)

    # Releasing.

    def flush(self, now: float) -> float | None:
        self._admitted_bytes = 0
        return self._due if self._queues else None

    def tick(self, now: float) -> None:
        self._interval = min(2 * self._interval, MAX_POLL_INTERVAL)
        for peer, queue in list(self._queues.items()):
            if not queue.session.closing and self._release(queue):
                queue.on_progress(now)
                self._interval = MIN_POLL_INTERVAL
                self._queues[peer] = self._queues.pop(peer)  # the others go first next time
                self._topics.schedule_flush()
            if not (queue.events or queue.discarded):
                self._forget(peer)
            elif not queue.session.closing:
                self._request_discarded(queue)
                self._explain(queue, now)
        self._due = now + self._interval

    def _release(self, queue: _Queue) -> bool:
        """Pass on the held events of a connection that need wait no longer, and return whether there were any."""
        if all(self._held_by(queue, topic) for topic in queue.topics()):
            return False
        events = queue.take()
        for event in events:
            if event.topic in queue.blocked or event.key in queue.blocked or self._held_by(queue, event.topic):
                queue.append(event)
            else:
                self._bytes -= event.cost
                self._pass_on(queue.session, event)
        return len(queue.events) < len(events)

    def _pass_on(self, session: Session, event: HeldEvent) -> None:
        try:
            self._count_admitted(event.topic, len(event.frame))
            state = self._topics.get_or_open(event.topic)
            # The publisher may have reconnected before the hub has noticed the end of this connection.
            peer = state.publishers.get((session.node_id, event.epoch), session.peer)
            peer = peer if peer in self._sessions else session.peer
            state.credit -= len(event.frame)
            throttled = state.credit < 0 or session.node_id in self._throttle.waiting
            ingress = self._throttle if throttled else state.ingress
            ingress.ingest(state, peer, session.node_id, event.epoch, event.seq, event.frame)
        except TopicError as error:
            self._sessions.send_error(session.peer, error.code, str(error), event.topic)

    def _request_discarded(self, queue: _Queue) -> None:
        """Ask a publisher for its discarded events once one of their topics can go on."""
        leading = (
            topic
            for at, (topic, follows) in enumerate(queue.discarded.items())
            if topic not in queue.blocked and not (follows and (at or queue.events))
        )
        if queue.is_rewinding or all(self._held_by(queue, topic) for topic in leading):
            return
        queue.is_rewinding = True
        session = queue.session
        if REWIND in session.registration.capabilities:
            self._sessions.send(session.peer, REWIND, {})
        else:
            reason = "the hub's store could not take some events, and now can; send the unacknowledged ones again"
            self._sessions.close(session.peer, CloseCode.LIMIT, reason)

    def _explain(self, queue: _Queue, now: float) -> None:
        """Tell a publisher that has stopped making progress which topics wait, and why.

        It can then say so when it times out, and its outboxes can send their other topics.
        """
        if queue.is_rewinding:  # it would take the notice for the answer to a topic.head, and resend out of order
            return
        if all(queue.is_told.values()):
            return
        if now < max(queue.progressed_at + NOTICE_DELAY, queue.noticed_at + NOTICE_INTERVAL):
            return
        oldest = queue.events[0].topic if queue.events else next(iter(queue.discarded))
        if obstacle := self._held_by(queue, oldest):
            queue.noticed_at = now
            others = queue.take_untold() - {oldest}
            self._sessions.tell_waiting(queue.session, obstacle, oldest, also=sorted(others))
            self._log(obstacle)

    def _log(self, obstacle: str) -> None:
        if (now := self._clock.monotonic()) >= self._logged_at + LOG_INTERVAL:
            self._logged_at = now
            log.warning("publishers must wait: %s", obstacle)

    def collect(self) -> Iterator[Metric]:
        yield GaugeMetricFamily(
            "broker_store_blocked_publishers",
            "Connections whose events wait, unacknowledged, because the store is full or behind.",
            value=len(self._queues),
        )
        yield GaugeMetricFamily(
            "broker_store_held_bytes", "Bytes of memory that the events of blocked publishers take.", value=self._bytes
        )
        yield CounterMetricFamily(
            "broker_store_turned_away",
            "Unacknowledged events that the hub could neither store nor hold. Their publishers must send them again.",
            value=self._discarded,
        )
