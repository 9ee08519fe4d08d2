"""Encodes what was read from the store for a subscriber: the events, and ``topic.lost`` messages for those that were
removed, have expired, are damaged or exceed the frame limit.

In doubt, more removed events are reported than the subscriber missed. That is safe, because it ignores a loss report
for events that it has.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import chain
from operator import attrgetter

from broker.hub.history.cursor import MISSING, UNWANTED, LogCursor, LostRange, part_of, sift
from broker.hub.store import StoredRun
from broker.hub.store.blocks import frames_in_order
from broker.hub.store.stored_topic import StoredTopic
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.lagging import LaggingSubscribers, Span
from broker.hub.topics.state import TopicState, lost_frame
from broker.protocol.codec import encode
from broker.protocol.topics.cursor import Cursor, RingSequence

__all__ = ["Members", "StoredFrames", "frames_for_range"]

Members = dict[StoredTopic, tuple[TopicState, Cursor]]
"""The topics of a store read, each with its state and the subscriber's cursor in its ring."""


def _first_wanted(members: Members, topic: StoredTopic, run: StoredRun) -> int:
    state, cursor = members[topic]
    sequence = state.ring.sequences.get(run.publisher, run.epoch)
    received = cursor.skip.get(sequence, 0) if sequence else 0
    return run.start + received + 1 - run.first


class StoredFrames:
    """Builds one subscriber's frames from one store read. Pass the result to ``cursor``, and then call `finish`."""

    def __init__(self, store: TopicStore, lagging: LaggingSubscribers, peer: int, members: Members) -> None:
        self._store = store
        self._lagging = lagging
        self._peer = peer
        self._members = members
        unread = dict[StoredTopic, int]()
        skips = set[StoredTopic]()
        for topic, (_, cursor) in members.items():
            unread[topic] = cursor.index
            if cursor.skip:
                skips.add(topic)
        # A bound method would make a reference cycle, which keeps the page until the garbage collector runs.
        self.cursor = LogCursor(unread, store.now(), store.max_frame_bytes, skips, partial(_first_wanted, members))

    def finish(self) -> tuple[list[bytes], dict[TopicState, int]]:
        """Move the subscriber on, and count what it has lost. Return its frames, and the number of each topic's events.

        Reports of events without a row come first. The others take the place of their events.
        """
        peer = self._peer
        members = self._members
        runs = self.cursor.runs
        unread = self.cursor.unread
        reports = list[bytes]()
        lost_runs = list[StoredRun]()
        events = dict[TopicState, int]()
        for loss in self.cursor.losses:
            self.cursor.events.setdefault(loss.topic, 0)
            if (run := loss.run) is None:
                reports += self._report(loss)
            elif loss.reason != UNWANTED:
                span = run.publisher, run.epoch, run.first, run.last
                self._lagging.count_lost(members[loss.topic][0], peer, [span])
                lost_runs.append(run._replace(frames=[lost_frame(run.topic, *span, loss.reason)]))
        for topic, count in self.cursor.events.items():
            events[state := members[topic][0]] = count
            state.ring.advance_store_cursor(peer, unread[topic])
        if lost_runs or (len(members) > 1 and list in map(type, map(attrgetter("offsets"), runs))):
            return reports + frames_in_order(runs + lost_runs), events
        return [*reports, *chain.from_iterable(map(attrgetter("frames"), runs))], events

    def _report(self, loss: LostRange) -> list[bytes]:
        """Return the frames that report events which retention has removed, or which the engine cannot find."""
        lagging = self._lagging
        peer = self._peer
        topic = loss.topic
        state, cursor = self._members[topic]
        sequences = state.ring.sequences
        frames = list[bytes]()
        if sequences.newest_evicted_index >= loss.start and peer in lagging.last_watermarks:
            frames.append(encode("topic.begin", {"gap": "forgot", "topics": [topic.name]}))
        if loss.reason == MISSING:
            self._store.report_missing(topic.name, loss.end - loss.start)
            return frames + lagging.heads_for(state, peer)  # the subscriber will request the gaps
        removed: list[Span] = []
        for one in sequences.all():
            first = max(one.first, cursor.skip.get(one, 0) + 1)
            if one.newest_index >= loss.start and first <= one.removed:
                removed.append((one.publisher, one.epoch, first, one.removed))
        lagging.count_lost(state, peer, removed, at_most=loss.end - loss.start)
        return frames + [lost_frame(topic.name, *span, topic.removal_reason) for span in removed]


def frames_for_range(
    store: TopicStore,
    topic: StoredTopic,
    sequence: RingSequence,
    first: int,
    last: int,
    runs: list[StoredRun],
    notice: Callable[[StoredRun], bytes],
) -> tuple[list[bytes], int, list[Span]]:
    """Build the reply to a request for a publisher's events ``first`` to ``last``: the stored events after their
    ``notice``, and ``topic.lost`` for the rest. Return the frames, how many of them are events, and what is lost."""
    frames = list[bytes]()
    lost = list[Span]()
    events = 0
    now = store.now()

    def lose(until: int, reason: str) -> None:
        nonlocal first
        if first <= (until := min(until, last)):
            frames.append(lost_frame(topic.name, sequence.publisher, sequence.epoch, first, until, reason))
            lost.append((sequence.publisher, sequence.epoch, first, until))
            first = until + 1

    lose(sequence.removed, topic.removal_reason)
    for run in runs:
        lose(run.first - 1, "")
        if first <= (until := min(last, run.last)):
            wanted = part_of(run, run.start + first - run.first, run.start + until + 1 - run.first)
            for part, reason in sift(wanted, now, store.max_frame_bytes):
                if reason:
                    lose(part.last, reason)
                else:
                    frames += (notice(part), *part.frames)
                    events += part.events
                    first = part.last + 1
    lose(last, "")
    return frames, events, lost
