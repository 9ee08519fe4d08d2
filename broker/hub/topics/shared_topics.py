"""The `Topics` of a hub on a shared log, whose rings follow that log (docs/decisions/0041-shared-log.md).

The hub knows every stored topic and its sequences. It gets the events of only those for which it has a use; the rings
of the others skip ahead. New events are *tentative* until the log has ordered them.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import partial
from typing import Any, Final, cast

from broker.errors import TopicError
from broker.hub.history.shared_losses import Burial, SharedLosses
from broker.hub.session import Session
from broker.hub.store import SequenceRow, StoredRun, TopicRow
from broker.hub.store.shared_log import LogUpdate
from broker.hub.store.shared_store import Followed, SharedStore
from broker.hub.store.shared_topic import SharedTopic
from broker.hub.store.topic_store import StoreListener
from broker.hub.topics.requests import SubscribeRequest
from broker.hub.topics.state import TopicState
from broker.hub.topics.topics import Topics
from broker.hub.topics.watermarks import SharedWatermarks
from broker.protocol.messages import ProgressMessage
from broker.protocol.topics.patterns import check_pattern
from broker.protocol.topics.retention import any_durable
from broker.protocol.topics.shared_ring import LoggedRun, SharedRing
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Alarm

__all__ = ["SharedTopics"]

log = logging.getLogger("broker.hub")

CATCH_UP_TIMEOUT: Final = 1.0
"""Seconds for which a request for past events waits until the hub has seen the log's end, unless it is to settle."""
MAX_WAITING_BYTES: Final = 32 * 1024 * 1024
"""Maximum estimated size of one connection's requests that wait so. Beyond it the connection is closed."""

Sequences = Mapping[tuple[str, str], SequenceRow]


class SharedTopics(Topics, StoreListener):
    """Manages the topics and subscriptions of a hub whose store is a `SharedStore`."""

    _store: SharedStore
    _watermarks: SharedWatermarks
    _losses: SharedLosses

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._store.add_listener(self)
        self._waiting: list[tuple[int, SubscribeRequest]] = []
        """The requests that wait for the log's end, each with the number of the look at the log that answers it."""
        self._waiting_bytes: dict[int, int] = {}
        self._looks = 0
        self._is_looking = False
        self._impatience = Alarm(self._clock, partial(self._release, None))

    def ensure_stored(self, state: TopicState, row: TopicRow | None = None, *, required: bool = False) -> bool:
        super().ensure_stored(state, row, required=required)
        if isinstance(state.stored, SharedTopic):
            state.stored.publishers = state.publishers
        return state.stored is not None

    # Events of other hubs, and publishers that come from them.

    def open_forwarded(self, topic: str) -> TopicState:
        """Open a topic on which another hub has forwarded an event. Raises TopicError if the name is invalid."""
        check_pattern(topic)
        if "*" in topic or ">" in topic:
            raise TopicError(f"{topic} is not a topic", code="BAD_TOPIC")
        return self.get_or_open_internal(topic)

    def accept_forwarded(self, state: TopicState, publisher: str, epoch: str, seq: int, frames: list[bytes]) -> None:
        """Deliver those of some consecutive events that the hub lacks. They were published at another hub, and no
        earlier ones will come."""
        if not state.ingress.is_direct:
            state.ingress.on_relayed(publisher, epoch, seq, frames)
        if (known := max(0, state.ring.newest(publisher, epoch) + 1 - seq)) < len(frames):
            self.accept(state, publisher, epoch, seq + known, frames[known:], replicated=True)

    def give_up(self, state: TopicState, key: tuple[str, str], last: int) -> None:
        """Report as lost the events up to ``last`` that the hub lacks of a sequence, because their hub does too."""
        if not state.ingress.is_direct:
            state.ingress.on_relayed(*key, last + 1, [])
            return
        if not state.ring.sequences.get(*key):  # or subscribers would take the next event for the first
            self.begin_sequence(state, *key, 1)
        self.skip_to(state, *key, last)

    def _answer_head(self, peer: int, publisher: str, head: ProgressMessage) -> None:
        state = self.by_name.get(head.topic)
        key = (publisher, head.epoch)
        if state and isinstance(state.stored, SharedTopic) and (sequence := state.ring.sequences.get(*key)):
            kept = max(sequence.stored, sequence.newest_direct)
            sequence.forwarded = None
            if state.ingress.is_direct and head.first <= kept + 1 <= sequence.newest:
                # Its former hub forwarded these topic by topic. They are resent in the order in which it published.
                self._lagging.flush_topic(state)
                _ring(state).forget_after(sequence, kept)
                self._lagging.on_reordered(state, state.ring.stored)
        super()._answer_head(peer, publisher, head)
        if state and state.stored:  # any tentative events of the publisher that remain are now this hub's to append
            self._store.on_appended(state.stored)

    # Subscribe requests. One for past events is answered once the hub has all that any hub had acknowledged before.

    def _needs_log(self, request: SubscribeRequest) -> bool:
        is_stored = any(any_durable(self._store.rules, one) for one in request.patterns)
        return request.since is not None and is_stored and self._store.may_be_behind

    def _must_wait(self, request: SubscribeRequest) -> bool:
        return request.settle and self._needs_log(request)

    def _enqueue(self, request: SubscribeRequest) -> None:
        store = self._store
        peer = request.peer
        # Any settle waits briefly for a commit, which stores the subscriber for receipts.
        if not (self._must_wait(request) if store.failure else request.settle or self._needs_log(request)):
            super()._enqueue(request)
        elif (size := self._waiting_bytes.get(peer, 0)) > MAX_WAITING_BYTES:
            self._sessions.close(peer, CloseCode.LIMIT, "too many subscribe requests wait for the hub's store")
        else:
            self._waiting_bytes[peer] = size + request.size
            self._waiting.append((self._looks + 1, request))
            self._impatience.set(self._clock.monotonic() + CATCH_UP_TIMEOUT)
            self._look()

    def _look(self) -> None:
        if not self._is_looking:
            self._is_looking = True
            self._looks = self._looks + 1
            self._store.when_stored(partial(self._release, self._looks))

    def _release(self, look: int | None) -> None:
        """Answer the requests for which the hub has looked at the log or, without ``look``, those that wait no more."""
        waiting = self._waiting
        self._waiting = []
        self._is_looking &= look is None
        for needed, request in waiting:
            if (self._must_wait(request) if look is None else needed > look) and request.peer in self._waiting_bytes:
                self._waiting.append((needed, request))
            elif request.peer in self._waiting_bytes:
                self._waiting_bytes[request.peer] -= request.size
                super()._enqueue(request)
        if self._waiting:
            self._look()
        else:
            self._impatience.cancel()

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        super().on_disconnected(session, code, reason)
        if self._waiting_bytes.pop(session.peer, 0):
            self._waiting = [one for one in self._waiting if one[1].peer != session.peer]

    def stop(self) -> None:
        super().stop()
        self._impatience.cancel()

    # Updates of the log. Until `finish_update`, the store's head stays at a version that all topics have reached.

    def on_log_update(self, update: LogUpdate) -> None:
        if update.head != self._store.log_head or update.eras is not self._store.eras or update.is_whole:
            self._follow_all(update)
            self.schedule_flush()
        if self._store.term:
            self._evict_surplus()

    def _follow_all(self, update: LogUpdate) -> None:
        store = self._store
        before = self._store.log_head
        if update.is_reset:
            self._reset()
        records = store.adopt_records(update)
        if not update.is_reset:
            for burial in self._losses.burials(records, update.head):
                self._on_buried(burial)
        followed: list[Followed] = []
        for name, row in (dict.fromkeys(store.topics) | update.topics if update.is_whole else update.topics).items():
            topic = store.topics.get(name)
            if topic and topic.is_logged and (not row or row.created_offset != topic.created_offset):
                self._on_missed(name, update.head.version - 1)
                self._drop(self.by_name[name])
            if row and (one := self._follow(name, row, update.sequences.get(name, {}), update.runs.get(name, []))):
                followed.append(one)
        store.finish_update(update, followed, records)
        if update.is_reset:
            self._watermarks.on_reset()
            self._losses.on_reset()
        # Beyond the floor, topics have come and gone whose tombstones this hub never saw.
        if update.head.floor > max(before.offset, before.floor) or update.head.lost > before.lost:
            self._watermarks.announce_loss(is_restored=update.head.lost > before.lost)
        for topic, _, begin, runs in followed:
            state = self.by_name[topic.name]
            self._registry.changed[state] = None
            self._registry.account(state)
            if state.lagging and begin < topic.stored:
                self._lagging.feed_all(state)
            if begin < topic.stored and not runs:
                for peer in state.gossip_subscribers:
                    self._lagging.send_heads(state, peer)

    def _follow(self, name: str, row: TopicRow, sequences: Sequences, runs: list[StoredRun]) -> Followed | None:
        """Bring a topic's ring up to its row in the log. Return None if this hub does not store the topic."""
        state = self.by_name.get(name) or self._open(name, self._new_ring())
        if not isinstance(topic := state.stored, SharedTopic):
            self._missing.add(name)
            return None
        ring = _ring(state)
        begin = topic.stored
        self._lagging.flush_topic(state)
        if begin < row.next and not self._deliver(state, begin, runs):
            self._skip(state, topic, row, sequences)
            self._lagging.on_committed(state)
            return Followed(topic, row, begin, [])
        logged: list[LoggedRun] = []
        for run in runs:
            known = sequences.get(run[2:4])
            logged.append((own := ring.sequence_for(*run[2:4], (known or run).first), run.first, run.frames))
            ring.note_logged(own, run.last, run.end - 1, run.watermark)
        has_moved = ring.confirm(logged)
        for key, one in sequences.items():
            if (sequence := ring.sequences.get(*key)) is None:
                continue
            if one.newest > sequence.stored or not sequence.watermark:  # the hub had forgotten that the log has these
                ring.note_logged(ring.sequence_for(*key, one.first), one.newest, one.newest_index, one.watermark)
                ring.put_back(ring.take_tentative())
                has_moved = True
            sequence.removed = max(sequence.removed, one.removed)
        if has_moved:
            self._lagging.on_reordered(state, begin)
        self._lagging.on_committed(state)  # before retention can remove the events
        return Followed(topic, row, begin, runs)

    def _deliver(self, state: TopicState, begin: int, runs: list[StoredRun]) -> bool:
        """Deliver those of a topic's new events in the log that the hub lacks. Return False, and do nothing, unless
        ``runs`` begin at the index ``begin`` and can be sent as they are."""
        if not runs or runs[0].start != begin or not all(run.frames for run in runs):
            return False
        newest = state.ring.newest
        now = self._store.now
        limit = self._store.max_frame_bytes
        lacking = [run for run in runs if run.last > newest(run.publisher, run.epoch)]
        if any(run.loss_reason(now()) or (run.size > limit and max(map(len, run.frames)) > limit) for run in lacking):
            return False
        if not lacking:
            return True
        for listener in self._listeners:
            listener.before_logged(state, lacking)
        for run in lacking:
            self.accept_forwarded(state, run.publisher, run.epoch, run.first, run.frames)
        self._lagging.flush_topic(state)
        return True

    def _skip(self, state: TopicState, topic: SharedTopic, row: TopicRow, sequences: Sequences) -> None:
        """Make a topic's ring continue at the end of the log. Its subscribers read what it lacks from the store."""
        ring = _ring(state)
        begin = topic.stored
        tentative = ring.skip_to(row.next)
        table = ring.sequences
        for key, one in sorted(sequences.items(), key=lambda item: item[1].newest_index):
            known = table.get(*key)
            if known is None and one.newest_index < begin:
                continue
            if known is None or one.newest > known.stored or not known.watermark:
                known = ring.sequence_for(*key, one.first)
                ring.note_logged(known, one.newest, one.newest_index, one.watermark)
            known.removed = max(known.removed, one.removed)
        ring.put_back(tentative)
        self._count_skipped(state, row.next - begin - len(tentative) + ring.next_index - ring.stored)
        table.late_starts.clear()
        if row.forgot >= begin:
            table.newest_evicted_index = max(table.newest_evicted_index, row.forgot)
        if len(state.fan_out_set) or state.lagging:
            self._lagging.on_reordered(state, begin)
            self._lagging.send_from(state, begin)
        if not state.ingress.is_direct:
            for key, one in sequences.items():
                state.ingress.on_relayed(*key, one.newest + 1, [])

    def _count_skipped(self, state: TopicState, events: int) -> None:
        """Count events that this hub has never had as published, so that all hubs report the same for a topic."""
        if not state.counters.labelled:
            state.counters = self._metrics.topic_with_events(state.topic, state.ingress.name, events)
        state.counters.published += max(0, events)

    # Deleted topics.

    def _on_buried(self, burial: Burial) -> None:
        """Handle a topic that the log has deleted, or of which it has recorded that events are missing."""
        name, events, tombstone, has_new_watermark = burial
        if has_new_watermark:
            self._losses.record_evicted(name, tombstone.watermark)
        if not events or self._store.policy_for(name) is None:
            if has_new_watermark and not events:
                self._on_missed(name, tombstone.watermark)
            return
        state = self.by_name.get(name) or self._open(name, self._new_ring())
        assert isinstance(state.stored, SharedTopic)
        self._drop(state, events, tombstone.end - 1)

    def _on_missed(self, name: str, watermark: int) -> None:
        self._losses.record_evicted(name, watermark)
        self._missing.notify_subscribers([name], "forgot")

    def _drop(self, state: TopicState, end: int = 0, last_offset: int = -1) -> None:
        """Close a topic that the log has deleted with ``end`` events. If it has uncommitted events, open it again with
        those."""
        name = state.topic
        topic = state.stored
        assert isinstance(topic, SharedTopic)
        members = self._begin_closing(state)
        tentative = _ring(state).take_tentative()
        for sequence, *_ in tentative:
            sequence.newest = sequence.stored
        if (begin := topic.stored) < end:
            _ring(state).skip_to(end)
            topic.last_offset = last_offset
            topic.expires = 0.0  # this hub has not seen the newest event
            self._store.report_skipped(topic, begin, self._store.head)
            self._missing.notify_subscribers([name], "forgot")
        self._send_final_acks(state)
        self._store.forget(topic)
        self._close(state, members)
        if tentative:
            new = self._open(name, self._new_ring())
            new.publishers.update(state.publishers)
            for sequence, seq, frame, _ in tentative:
                self.accept_forwarded(new, sequence.publisher, sequence.epoch, seq, [frame])

    def _reset(self) -> None:
        """Forget all that this hub knows of a log that has gone back. Its spokes connect and subscribe again."""
        self._store.depose()
        for session in [one for one in self._sessions.values() if not one.is_hub]:
            self._sessions.close(session.peer, CloseCode.NORMAL, "the hub's store has lost commits; connect again")
        for state in [one for one in self.by_name.values() if one.stored]:
            self._drop(state)

    # Eviction. Only the leader knows what the consumer groups still need, so only it evicts topics that are in the log.

    def _evict(self, victim: TopicState) -> None:
        if victim.stored is None:
            super()._evict(victim)
        elif not victim.ring.next_index:
            self._drop(victim)

    def _evict_surplus(self) -> None:
        store = self._store
        for _ in range(self._registry.surplus - len(store.evicting)):
            if (victim := self._registry.choose_victim()) is None:
                return
            if victim.stored is None or not victim.ring.next_index:
                self._evict(victim)
            elif victim.stored.stored == victim.stored.next and victim.topic not in store.evicting:
                self._warn_of_eviction(victim)
                store.delete(victim.topic)


def _ring(state: TopicState) -> SharedRing:
    return cast(SharedRing, state.ring)
