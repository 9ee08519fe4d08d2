"""Replays the topics of one subscription in the order in which their events arrived.

The subscriber lags on all of these topics until it has caught up on all, so no live event overtakes an older one. Its
cursor in each ring is the only record of what it has been sent. While any cursor lies before its ring, the replay takes
pages of the store's log, for all stored topics. After that it merges the rings by arrival number, which is the same
order. backlog.py decides when a replay runs.

With many topics a row of the store holds one event, and rows cost more than events. So after a page of many rows that
needed no special treatment, the next is read as a `PlainPage`. If it is none, it is read again with its rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from heapq import heapify, heappop, heappush
from itertools import chain, pairwise
from operator import itemgetter
from typing import Final

from broker.hub.history.cursor import GapFinder
from broker.hub.history.seek import SeekTarget, seek, seek_gaps
from broker.hub.store import BLOCK_BYTES, BLOCK_OFFSETS, LogPage, PlainPage, StoredRun
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.lagging import MAX_READ_BYTES, LaggingSubscribers
from broker.hub.topics.state import TopicState, lost_frame
from broker.hub.topics.stored_frames import Members, StoredFrames

__all__ = ["Replay"]

PAGE_BYTES: Final = BLOCK_BYTES
"""Bytes of events that one read of the log asks for."""
MANY_TOPICS: Final = 256
"""Number of topics from which pages are twice as large, because each read takes a few steps for every topic."""
LOOKAHEAD_OFFSETS: Final = 64 * BLOCK_OFFSETS
"""How far a topic's next unread event may lie beyond that of the topic before, for both to be read together. Without
this limit, one old unread event would make the replay fetch all that the subscriber already has of the other topics."""
MANY_ROWS: Final = 256
"""Number of rows in a page from which the next one is read without its rows, if they needed no special treatment."""
MERGE_ARRIVALS: Final = 2_048
"""The most arrival numbers that one step of merging the rings covers."""


class Replay:
    """Sends one connection the unread events of some topics, in the order of their arrival.

    Attributes:
        name: Identifies the subscription among those of the connection.
        topics: The topics. The subscriber lags on each.
    """

    def __init__(self, store: TopicStore, lagging: LaggingSubscribers, peer: int, name: str) -> None:
        self._store = store
        self._lagging = lagging
        self.peer = peer
        self.name = name
        self.topics: dict[TopicState, None] = {}
        self.waiting: dict[TopicState, float] = {}
        """The topics that have had new events during the replay, each with the time of the first, oldest first."""
        self._targets: dict[TopicState, SeekTarget] = {}
        """The starts that have yet to be looked up in the store."""
        self._offsets: dict[TopicState, int] = {}
        """By topic, an offset before which it has no unread event. A topic without an entry needs a seek."""
        self._reading: Members = {}
        """The topics to which the result of the running read still applies."""
        self._gap_finders: dict[TopicState, GapFinder] = {}
        self._expects_plain = False
        """Whether the next page is likely to be a `PlainPage` of many rows."""
        self._from_store = store.head if store.has_other_hubs() else 0
        """The offset before which events are read from the store even if the rings have them, because other hubs'
        events have not arrived in the order of the log."""

    def add(self, state: TopicState) -> None:
        """Add a topic, or take note that its cursor may have moved back."""
        self.topics[state] = None
        self._forget_offset(state)

    def _forget_offset(self, state: TopicState) -> None:
        self._offsets.pop(state, None)
        self._gap_finders.pop(state, None)
        if state.stored:
            self._reading.pop(state.stored, None)

    def add_new(self, state: TopicState) -> None:
        """Add a topic that has just been created. It needs no seek, so a stream of new topics cannot stall a replay."""
        self.topics[state] = None
        self._offsets[state] = self._store.head

    def target(self, state: TopicState) -> SeekTarget:
        """Return the record of a topic's starts that must be looked up, for the caller to add to."""
        return self._targets.setdefault(state, SeekTarget())

    def remove(self, state: TopicState) -> None:
        """Stop reading a topic."""
        del self.topics[state]
        self.waiting.pop(state, None)
        self._targets.pop(state, None)
        self._forget_offset(state)

    def move(self, state: TopicState, to: Replay) -> None:
        """Hand a topic over to another replay of the connection."""
        to.add(state)
        if state in self._targets:
            to._targets[state] = self._targets[state]
        self.remove(state)

    def active(self) -> list[TopicState]:
        """Return the topics that may be sent now. A paused one must not stall those of another subscription."""
        peer = self.peer
        return [state for state in self.topics if not (peer in state.paused or state.swarm_first)]

    def needs_store(self, states: Iterable[TopicState]) -> bool:
        """Return whether an unread event of the topics may have left its ring."""
        now = self._store.now()
        peer = self.peer
        is_merged = len(self.topics) > 1
        for state in states:
            if state.stored:
                state.expire(now)
                cursor = state.ring.cursor(peer)
                if (cursor.reads_store and cursor.index < state.ring.first_index) or state in self._targets:
                    return True
                if is_merged and cursor.index < state.stored.stored and self._offsets.get(state, 0) < self._from_store:
                    return True
                if is_merged and cursor.index <= state.ring.gap_index < state.stored.stored:  # only pages show gaps
                    return True
        return False

    # From the store.

    def read_store(self, states: list[TopicState], then: Callable[[], None]) -> None:
        """Do one seek, or read and send one page of the log, for the `active` topics. Then call ``then``."""
        peer = self.peer
        members = Members()
        unknown = Members()
        for state in states:
            if state.stored:
                cursor = state.ring.cursor(peer)
                if not cursor.reads_store:  # waiting for older events of other topics must not delay publishers
                    state.ring.move_cursor(peer, cursor.index, from_store=True)
                    self._lagging.progressed[state] = None
                (members if state in self._offsets else unknown)[state.stored] = state, cursor
        self._reading = unknown or members
        if unknown:
            self._seek(then)
        else:
            self._read_page(then)

    def _seek(self, then: Callable[[], None]) -> None:
        """Look up in the store where the topics that are being read start in the log, and then call ``then``."""
        head = self._store.head
        members = self._reading
        targets = {
            topic.name: SeekTarget(target.watermark, dict(target.first_seqs), dict(target.expected))
            for topic, (state, _) in members.items()
            if (target := self._targets.get(state))
        }
        ends = {topic: topic.stored for topic in members}
        indexes = {
            topic.name: min(cursor.index, topic.stored)
            for topic, (_, cursor) in members.items()
            if cursor.index < topic.stored or topic.name in targets
        }

        def found(result: tuple[dict[str, tuple[int, int | None]], list[tuple[int, StoredRun]]]) -> None:
            starts, gaps = result
            for topic, (state, cursor) in members.items():
                index, offset = starts.get(topic.name, (cursor.index, None))
                if index < min(cursor.index, ends[topic]):
                    state.ring.move_cursor(self.peer, index, from_store=True)
                self._offsets[state] = head if offset is None else min(offset, head)
                self._targets.pop(state, None)
            if gaps:
                self._report_gaps(gaps)
            then()

        self._store.query(lambda store: (seek(store, indexes, targets), seek_gaps(store, targets)), found)

    def _report_gaps(self, gaps: list[tuple[int, StoredRun]]) -> None:
        """Report the gaps before unread rows as lost. The subscriber would hold their topics back while others pass."""
        members = {topic.name: one for topic, one in self._reading.items()}
        frames = list[bytes]()
        for first, run in gaps:
            if run.topic in members and run.start >= members[run.topic][1].index:
                span = run.publisher, run.epoch, first, run.first - 1
                self._lagging.count_lost(members[run.topic][0], self.peer, [span])
                frames.append(lost_frame(run.topic, *span))
        self._lagging.send_in_order(self.peer, frames)

    def _find_gaps(self, runs: list[StoredRun], states: dict[str, TopicState]) -> list[tuple[int, StoredRun]]:
        """Return those rows of some topics that follow a gap, each with the gap's first number."""
        finders = {name: self._gap_finders.setdefault(state, GapFinder()) for name, state in states.items()}
        found = ((finders[run.topic].missing_before(run), run) for run in runs if run.topic in finders)
        return [(first, run) for first, run in found if first is not None]

    def _read_page(self, then: Callable[[], None]) -> None:
        """Read the next page of the store's log, send the subscriber its events, and then call ``then``."""
        store = self._store
        offsets = self._offsets
        members = self._reading
        count = len(self._reading)
        unread = {topic: at for topic, (state, _) in members.items() if (at := offsets[state]) <= topic.last_offset}
        start = min(unread.values(), default=store.head)
        limit = _first_distant_block(unread.values(), store.head)
        topics = [topic for topic, offset in unread.items() if offset < limit]

        def found(page: LogPage) -> None:
            if page.end > limit or len(members) < count:  # topics can leave the replay during the read
                runs = [run for run in page.runs if run.offsets[0] < limit and store.topics[run.topic] in members]
                page = LogPage(runs, min(page.end, limit))
            gapped = {one.topic: one for one, cursor in members.values() if cursor.index <= one.ring.gap_index}
            if gapped and (gaps := self._find_gaps(page.runs, gapped)):
                self._report_gaps(gaps)
            builder = StoredFrames(store, self._lagging, self.peer, members)
            builder.cursor.take(page, store.topics)
            self._expects_plain = builder.cursor.is_plain and len(page.runs) >= MANY_ROWS and not gapped
            self._send(builder, [], page.end)
            then()

        def found_plain(page: PlainPage | None) -> None:
            builder = StoredFrames(store, self._lagging, self.peer, members)
            if page is not None and builder.cursor.take_plain(page, store.topics):
                self._send(builder, page.frames, page.end)
            else:
                self._expects_plain = False  # so the same page is read again, with its rows
            then()

        size = PAGE_BYTES if count < MANY_TOPICS else 2 * PAGE_BYTES
        if self._expects_plain and topics:
            names = {topic.name for topic in topics}
            store.query(lambda reader: reader.read_plain(names, start, limit, size), found_plain)
        else:
            store.read_log(topics, start, size, found)

    def _send(self, builder: StoredFrames, plain: list[bytes], end: int) -> None:
        """Send what was taken from a page, with the frames of a plain one, and move all topics on to its ``end``."""
        offsets = self._offsets
        for state, _ in self._reading.values():
            if offsets[state] < end:
                offsets[state] = end
        frames, events = builder.finish()
        self._lagging.send_replies()
        self._lagging.send_in_order(self.peer, frames + plain, events)

    # From the rings.

    def read_rings(self, states: list[TopicState], now: float) -> bool:
        """Send the unread events of the topics until the send queue is full, and return whether all have been sent."""
        lagging = self._lagging
        peer = self.peer
        self._offsets.clear()
        self._from_store = 0
        heap: list[tuple[int, int]] = []
        for at, state in enumerate(states):
            lagging.flush_topic(state)
            if cursor := state.ring.store_cursor(peer):
                state.ring.move_cursor(peer, cursor.index)
            if (arrival := self._next_arrival(state)) is not None:
                heap.append((arrival, at))
        heapify(heap)
        while heap and not lagging.is_waiting(peer):
            if len(heap) == 1:  # nothing to merge, so the batch may be shared with other subscribers
                state = states[heap[0][1]]
                taken = [heap.pop()[1]]
                batch = lagging.read_ring(state, peer)
                lagging.send_in_order(peer, batch.frames, {state: batch.events})
            else:
                first = heap[0][0]
                taken = []
                while heap and heap[0][0] < first + MERGE_ARRIVALS:
                    taken.append(heappop(heap)[1])
                lagging.send_in_order(peer, *self._merge([states[at] for at in taken], first, now))
            for at in taken:
                lagging.progressed[states[at]] = None
                if (arrival := self._next_arrival(states[at])) is not None:
                    heappush(heap, (arrival, at))
        return not lagging.is_waiting(peer)

    def _next_index(self, state: TopicState) -> int:
        return max(state.ring.cursor(self.peer).index, state.ring.first_index)

    def _next_arrival(self, state: TopicState) -> int | None:
        index = self._next_index(state)
        is_readable = index < self._lagging.readable_end(state, self.peer)
        return state.ring.arrivals(index, index + 1)[0] if is_readable else None

    def _merge(self, states: list[TopicState], first: int, now: float) -> tuple[list[bytes], dict[TopicState, int]]:
        """Read one batch from the rings, whose oldest unread event has the arrival number ``first``. Return its frames,
        and the number of each topic's events."""
        lagging = self._lagging
        peer = self.peer
        width = MERGE_ARRIVALS
        spans = [(state, self._next_index(state), 0) for state in states]
        while True:
            spans = [
                (state, begin, end)
                for state, begin, _ in spans
                if (end := min(state.ring.index_of_arrival(first + width), lagging.readable_end(state, peer))) > begin
            ]
            size = sum(state.ring.bytes_from(begin) - state.ring.bytes_from(end) for state, begin, end in spans)
            if width == 1 or size <= MAX_READ_BYTES:
                break
            width = max(1, width * MAX_READ_BYTES // (size + size // 8))
        lost: list[bytes] = []
        events: dict[TopicState, int] = {}
        pairs: list[Iterable[tuple[int, bytes]]] = []
        for state, begin, end in spans:
            batch = state.ring.read(peer, MERGE_ARRIVALS, MAX_READ_BYTES, now, end)
            arrivals = state.ring.arrivals(begin, end)
            if len(batch.frames) < end - begin:
                arrivals = [arrivals[index - begin] for index in batch.indexes]
            pairs.append(zip(arrivals, batch.frames, strict=True))
            events[state] = len(batch.frames)
            if batch.lost:
                state.counters.dropped += batch.too_slow
                lagging.count_lost(state, peer, batch.lost)
                lost += (lost_frame(state.topic, *span) for span in batch.lost)
        return [*lost, *map(itemgetter(1), sorted(chain.from_iterable(pairs), key=itemgetter(0)))], events


def _first_distant_block(offsets: Iterable[int], head: int) -> int:
    """Return the start of the block with the first offset that lies far beyond the one before, or else ``head``."""
    for before, offset in pairwise(sorted(set(offsets))):
        block = offset - offset % BLOCK_OFFSETS
        if block - before > LOOKAHEAD_OFFSETS - BLOCK_OFFSETS:
            return min(block, head)
    return head
