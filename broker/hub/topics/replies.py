"""Prepares and sends the reply to a subscribe request, which tells the subscriber where it starts.

If the request's ``since`` is a time, the hub finds that start, and whether it still has all later events. A stored
event has the time of its commit. For the others, the hub notes when each batch of input arrived. In doubt a
subscription starts early, and its history is unknown.

A reply is *abridged*, so that its size does not depend on the publishers that have departed; omissions.py names them
later. It omits a topic's sequences only if the subscriber can resume from its watermark alone, wants nothing from
before that except last values, and has no other source of the topic's events: no swarm, and no second subscription on
its connection. Hubs on a shared log know only roughly where each other's watermarks lie. They abridge only for starts
at the last values, and omit only sequences whose events retention has removed.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from operator import itemgetter
from typing import Any, Final

from broker.hub.history.losses import Losses
from broker.hub.history.seek import TimeStart, seek_time
from broker.hub.log_limit import LimitedLog
from broker.hub.sessions import Sessions
from broker.hub.store import StoreReader
from broker.hub.store.stored_topic import StoredTopic
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.backlog import Backlog
from broker.hub.topics.compact_positions import Continuations, find_continuations, find_unnamed_epochs
from broker.hub.topics.missing import MissingTopics
from broker.hub.topics.omissions import Omission, StartRow
from broker.hub.topics.registry import TopicRegistry
from broker.hub.topics.requests import SubscribeRequest
from broker.hub.topics.state import TopicState, head_frames, lost_frame
from broker.hub.topics.watermarks import Listed, StartPosition, Watermarks
from broker.protocol.chunks import MORE, split_message
from broker.protocol.codec import encode
from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.handshake import VALUES_DELETED, WITHHELD
from broker.protocol.topics.positions import UNREAD_LAST_VALUES, SequenceStart, compact_entry
from broker.protocol.topics.sequence_table import SequenceTable
from broker.protocol.topics.times import StartTime
from broker.runtime.clock import Clock

__all__ = ["Replies"]

MAX_BATCHES: Final = 16_384
"""Number of batches of input whose times the hub remembers. At the limit it forgets every second one of the older half,
so a start further back is less precise."""
MAX_LISTED_DEPARTED: Final = 64
"""The most sequences of departed publishers that a reply lists. A subscriber that knows a sequence has exact losses and
no duplicates, whatever happens to the store."""


class Replies:
    """Looks up where subscribers start, and tells them.

    ``arrivals`` is the source of the rings' arrival numbers, and ``chunk_bytes`` limits each chunk of a reply.
    """

    def __init__(
        self,
        registry: TopicRegistry,
        store: TopicStore,
        lagging: Backlog,
        watermarks: Watermarks,
        losses: Losses,
        missing: MissingTopics,
        sessions: Sessions,
        arrivals: Iterator[int],
        clock: Clock,
        chunk_bytes: int,
    ) -> None:
        self._registry = registry
        self._store = store
        self._lagging = lagging
        self._watermarks = watermarks
        self._losses = losses
        self._missing = missing
        self._sessions = sessions
        self._arrivals = arrivals
        self._clock = clock
        self._chunk_bytes = chunk_bytes
        self._withheld_log = LimitedLog("subscribers wait for over %d last values; no more are logged for %d s")
        self.max_listed = MAX_LISTED_DEPARTED
        self._batches: list[tuple[float, int, int]] = []
        """Monotonic times, each with an arrival number and a watermark that precede all later events."""

    def look_up(self, request: SubscribeRequest, done: Callable[[], None]) -> None:
        """Read from the store what the reply to a subscribe request needs, if anything, and call ``done``.

        The look-up may end without that call once the subscriber has disconnected.
        """

        def query(read: Callable[[StoreReader], Any], then: Callable[[Any], None]) -> None:
            if request.peer in self._sessions:  # abandoned searches would add up, and delay other reads
                self._store.query(read, then)

        if isinstance(request.since, StartTime):
            self._look_up_time(request, request.since, done)
        elif not isinstance(request.since, dict):
            done()
        elif watermark := self._watermarks.compact_watermark(request.since):

            def found(continuations: Continuations) -> None:
                request.continuations = continuations
                request.firsts = continuations.firsts
                done()

            find_continuations(query, self._registry.matching(request.patterns), watermark, found)
        elif not request.resubscribe and (watermark := self._watermarks.watermark_of(request.since)):
            find_unnamed_epochs(query, self._registry.matching(request.patterns), watermark, request.firsts, done)
        else:
            done()

    def reply(self, request: SubscribeRequest, states: list[TopicState]) -> dict[TopicState, StartPosition]:
        """Tell a subscriber where it starts in each sequence, and return its start on each topic."""
        peer = request.peer
        since = request.since
        tag = request.tag
        lagging = self._lagging
        if is_time := isinstance(since, StartTime):
            starts = {state: StartPosition(None, request.found[state.topic][0]) for state in states}
        else:
            starts = {state: self._watermarks.start_position(state, since) for state in states}
        if not request.supports_begin:
            for state, start in starts.items():
                if is_time:
                    rows = request.found[state.topic][1]
                else:
                    rows = start.beginnings(state) if since == "last" else state.beginnings(start.since)
                frames = head_frames(
                    state.topic,
                    lagging.rows_for(state, peer, rows),
                    with_baseline=is_time or since in (None, "last"),
                    with_newest=since is not None,
                    tag=tag,
                )
                lagging.send_now(peer, frames)
            return starts
        listed = self._abridge(request, starts)
        if since == "last" and self._losses.is_withholding:
            self._name_withheld(request, states)
        if since == "last" and self._losses.lacks_values(
            request.patterns, (one.stored for one in states if one.stored)
        ):
            request.gap = VALUES_DELETED
        if gap := self._missing.reason(request.patterns) or request.gap:  # sent as the first chunk of the reply
            lagging.queue_reply(peer, [encode("topic.begin", {"gap": gap, "tag": tag or "", "more": True})])
        if is_time:
            at = [
                [one.topic, *row] for one in states for row in lagging.rows_for(one, peer, request.found[one.topic][1])
            ]
            detail = {"at": at, "tag": tag or "", "more": True}
            lagging.queue_reply(peer, split_message("topic.begin", detail, self._chunk_bytes, cut=("at",), first=MORE))
        self._watermarks.queue_subscribe_reply(request, [] if is_time else states, None if is_time else since, listed)
        self._reply_before_rewinding(request, starts)
        for state in self._watermarks.expired_in_backlog(states, since):  # or the replay would report them again
            starts[state] = starts[state]._replace(after=state.ring.sequences.newest_evicted_index + 1)
        if request.continuations:
            return {state: _with_unnamed(state, start, request.continuations) for state, start in starts.items()}
        return starts

    def _reply_before_rewinding(self, request: SubscribeRequest, starts: Mapping[TopicState, StartPosition]) -> None:
        """Send the queued reply behind what the connection has been sent of the topics that it rewinds, so that the
        subscription can tell where the stream is in its own order."""
        lagging = self._lagging
        peer = request.peer
        if request.since is None:
            return
        under_way = [one for one in starts if one.is_sent_to(peer) and request.rewinds(one.topic, is_under_way=True)]
        # With a watermark that is not valid here, the subscriber requests what it lacks, and new events must wait.
        left = [one for one, start in starts.items() if start.since is None and not (start.push or request.settle)]
        if not (under_way or left):
            return
        reply = lagging.replies.pop(peer)
        for state in under_way:
            if batch := state.lagging.get(peer):
                state.lagging[peer] = None
                lagging.send_in_order(peer, batch.frames, {state: batch.events})
            since = starts[state].since
            if request.resubscribe and peer in state.lagging and since is not None and not state.ring.durable:
                lost = state.ring.evicted_after(state.ring.received_up_to(since))  # a rewind reports no losses
                lagging.count_lost(state, peer, lost)
                reply += (lost_frame(state.topic, *span) for span in lost)
        lagging.send_in_order(peer, [*reply, *(frame for one in left for frame in lagging.follows_frames(one, peer))])

    def _name_withheld(self, request: SubscribeRequest, states: Iterable[TopicState]) -> None:
        """Tell a subscriber which last values it does not get, so that it can ask for them once they are released."""
        withheld = [state for state in states if self._watermarks.withholds(state)]
        if not withheld:
            return
        lasts = ((one.topic, one.ring.origin_before(one.ring.next_index)) for one in withheld)
        rows = [[topic, *last] for topic, last in lasts if last]
        detail = {"gap": WITHHELD, "withheld": rows, "tag": request.tag or "", **MORE}
        frames = split_message("topic.begin", detail, self._chunk_bytes, cut=("withheld",))
        self._lagging.queue_reply(request.peer, frames)
        text = "subscribers wait for the last value of %s, which is from before the restore"
        self._withheld_log.warn(self._clock.monotonic(), withheld[0].topic, text, withheld[0].topic)

    # Starts at a time.

    def note_time(self, now: float) -> None:
        """Record that all events so far have arrived by the monotonic time ``now``."""
        batches = self._batches
        batches.append((now, next(self._arrivals), self._watermarks.number))
        if len(batches) >= MAX_BATCHES:
            del batches[1 : MAX_BATCHES // 2 : 2]  # thins out the older half, and keeps the oldest

    def _look_up_time(self, request: SubscribeRequest, since: StartTime, done: Callable[[], None]) -> None:
        """Fill in a request's ``found`` and ``gap``, and call ``done``. A time in the future means now."""
        now = self._store.now.date()
        time = min(since.resolve(now), now)
        at = bisect_left(self._batches, self._clock.monotonic() - (now - time), key=itemgetter(0))
        _, arrival, watermark = self._batches[at - 1] if at else (0.0, 0, 0)

        def get_topics() -> dict[StoredTopic, SequenceTable]:
            states = self._registry.matching(request.patterns)
            return {state.stored: state.ring.sequences for state in states if state.stored}

        def finish(starts: dict[StoredTopic, TimeStart]) -> None:
            for state in self._registry.matching(request.patterns):
                start = starts.get(state.stored) if state.stored else None
                if start is None or start.index >= state.ring.first_index:  # the ring's times are more exact
                    start = _in_ring(state, arrival, start)
                request.found[state.topic] = start.index, _ranges(state, start)
                if start.is_cut:
                    request.gap = "removed"
                elif state.ring.sequences.newest_evicted_index >= start.index:
                    request.gap = request.gap or "forgot"
            forgot = self._losses.since_watermark(watermark, request.patterns)
            request.gap = request.gap or forgot
            request.is_restored = bool(forgot) and self._losses.is_restored_since(watermark)
            done()

        seek_time(self._store, get_topics, time, lambda: request.peer in self._sessions, finish)

    # Abridged replies.

    def _abridge(self, request: SubscribeRequest, starts: Mapping[TopicState, StartPosition]) -> Listed:
        """Queue the ``topic.starts`` that must precede the reply to a request, if any. Return the sequences to list,
        for each topic on which there may be others."""
        if not request.supports_starts:
            return {}
        peer = request.peer
        omissions = self._lagging.omissions
        compact = compact_entry(request.since)
        can_cover = self._watermarks.can_cover
        if request.from_last and compact and not request.continuations:
            self._start_at_last_values(request, starts)
        from_watermark = request.since is None or (request.continuations and compact != UNREAD_LAST_VALUES)
        is_safe = can_cover or (request.from_last and self._watermarks.are_shared)
        is_last = request.from_last and request.since == "last"
        may_omit = (from_watermark or is_last) and is_safe and not request.overtakes
        may_omit = may_omit and not self._watermarks.expired_in_backlog(starts, request.since)
        may_begin = may_omit and not self._lagging.owes_old_events(peer)
        listed: Listed = {}
        added: dict[TopicState, Omission] = {}
        for state, start in starts.items():
            is_plain = start.since is None and state.durable and state.ingress.is_direct
            before = state.ring.next_index if start.after is None else start.after
            if request.from_last and state.stored:  # coverage takes an omitted last value for one that was not due
                is_plain = is_plain and not state.is_replaced
                before = min(before, state.ring.next_index - 1, before if can_cover else state.stored.first)
            omission = Omission(request.subscription, before)
            if (earlier := omissions.get(state, peer)) is None:
                if may_begin and is_plain and not state.streams_to(peer):
                    listed[state] = self._present(state, omission.before)
                    if len(listed[state]) < len(state.ring.sequences):
                        added[state] = omission
            elif may_omit and is_plain and earlier.subscription == request.subscription:
                listed[state] = self._present(state, omission.before)
                omissions.add(state, peer, min(earlier, omission))
            else:
                omissions.name_all(state, [peer])
        omitted = sum(len(state.ring.sequences) - len(listed[state]) for state in added)
        rows: list[StartRow] = []
        if request.resubscribe and request.continuations:
            rows = _continued(request, request.continuations, starts, listed)
        elif omitted <= self.max_listed:
            return {state: sequences for state, sequences in listed.items() if state not in added}
        for state, omission in added.items():
            omissions.add(state, peer, omission)
        self._lagging.queue_reply(peer, omissions.frames(request.subscription, rows))
        return listed

    def _start_at_last_values(self, request: SubscribeRequest, states: Iterable[TopicState]) -> None:
        """Name all sequences to an abridged subscription whose watermark is not valid here.

        It would otherwise get the omitted ones from their beginning, after the values that have replaced them.
        """
        start = self._watermarks.start_position
        rows = [(state.topic, *one[:3]) for state in states for one in start(state, "last").beginnings(state)]
        self._lagging.queue_reply(request.peer, self._lagging.omissions.frames(request.subscription, rows))

    def _present(self, state: TopicState, index: int) -> list[RingSequence]:
        """Return a topic's sequences that have a connected publisher, announced events, or events from the topic index
        ``index`` on."""
        table = state.ring.sequences
        for key in [key for key in table.active if state.publishers.get(key) not in self._sessions]:
            if table.active[key].newest_index < index:  # a shared log may still move later events
                table.deactivate(key)
        state.forget_arrived()
        announced = filter(None, (table.get(*key) for key in state.announced))
        return list(dict.fromkeys([*state.ring.recent_sequences(index), *announced]))


def _in_ring(state: TopicState, arrival: int, stored: TimeStart | None) -> TimeStart:
    """Return a topic's start in its ring, given an arrival number before which all events are too old, and its start in
    the store if it is stored."""
    ring = state.ring
    index = ring.index_of_arrival(arrival)
    if stored and stored.index >= index:
        return stored
    if state.stored and not stored:  # stored since the look-up began, so the store may have what the ring lacks
        first = state.stored.first
        if index == ring.first_index > first:
            return TimeStart(first, {}, first > 0)
    first_seqs = {
        (one.publisher, one.epoch): max(ring.first_seq_from(one, index), ring.oldest_seq(one))
        for one in ring.sequences.all()
        if one.newest_index >= index
    }
    return TimeStart(index, first_seqs, index == ring.first_index > 0)


def _ranges(state: TopicState, start: TimeStart) -> list[SequenceStart]:
    """Return the range of numbers that the subscriber should expect of each of a topic's sequences."""
    sequences = state.ring.sequences
    rows = []
    for row in state.beginnings(None):
        if (one := sequences.get(row.publisher, row.epoch)) and one.newest_index >= start.index:
            row = row._replace(first=start.first_seqs.get(row[:2], one.first))
        rows.append(row)
    return rows


def _continued(
    request: SubscribeRequest, found: Continuations, starts: Mapping[TopicState, StartPosition], listed: Listed
) -> list[StartRow]:
    """Return the starts for an abridged subscription that resubscribes: of the sequences that are not omitted, those
    that have events before its watermark. The reply itself has only the changed ones, and cannot confirm a start."""
    rows = list[StartRow]()
    unsure = set(found.unsure)
    for state, start in starts.items():
        if state not in listed and not state.durable:
            continue
        after = start.after or 0
        sequences = listed[state] if state in listed else state.ring.sequences.all()
        for one in sequences:
            if one.newest_index >= after or not request.settle:
                key = state.topic, one.publisher, one.epoch
                if key not in unsure and (first := found.first(state.topic, one, after)) > one.first:
                    rows.append((*key, first))
    return rows


def _with_unnamed(state: TopicState, start: StartPosition, found: Continuations) -> StartPosition:
    """Return a start whose positions, if it has any, also name the publishers for which its watermark stands. They
    would otherwise be sent again from their beginning."""
    if not (isinstance(start.since, Mapping) and state.stored):
        return start
    positions = dict[str, tuple[str, int]]()
    unfinished = set[str]()
    for one in state.ring.sequences.all():
        if one.publisher not in unfinished:
            positions[one.publisher] = one.epoch, (received := found.first(state.topic, one, start.after or 0) - 1)
            if received < one.newest:
                unfinished.add(one.publisher)
    return start._replace(since={**positions, **start.since})
