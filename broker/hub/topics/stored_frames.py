"""Turns rows from the store into the frames that a subscriber is sent: the events, and ``topic.lost`` messages for
those that were removed, have expired, are damaged or exceed the frame limit.

In doubt, more removed events are reported than the subscriber missed. That is safe, because it ignores a loss report
for events that it has.
"""

from __future__ import annotations

from broker.hub.store import StoredRun
from broker.hub.store.stored_topic import StoredTopic
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.lagging import LaggingSubscribers, Span
from broker.hub.topics.state import TopicState, lost_frame
from broker.protocol.codec import encode
from broker.protocol.topics.cursor import Cursor, RingSequence

__all__ = ["StoredFrames"]


class StoredFrames:
    """Builds the frames for one subscriber from the result of one store read, and counts what it loses."""

    def __init__(self, store: TopicStore, lagging: LaggingSubscribers, peer: int) -> None:
        self._lagging, self._peer = lagging, peer
        self._now, self._max_bytes = store.now(), store.max_frame_bytes

    def pass_over(self, state: TopicState, topic: StoredTopic, cursor: Cursor, index: int) -> list[bytes]:
        """Return the frames that report a topic's events from the cursor to before ``index`` as lost. Retention has
        removed them, or the engine cannot find them. The caller moves the cursor."""
        lagging, peer, sequences = self._lagging, self._peer, state.ring.sequences
        frames: list[bytes] = []
        if sequences.newest_evicted_index >= cursor.index and peer in lagging.last_watermarks:
            frames.append(encode("topic.begin", {"gap": "forgot", "topics": [topic.name]}))
        if cursor.index < topic.first:
            removed: list[Span] = []
            for one in sequences.all():
                first = max(one.first, cursor.skip.get(one, 0) + 1)
                if one.newest_index >= cursor.index and first <= one.removed:
                    removed.append((one.publisher, one.epoch, first, one.removed))
            frames += (lost_frame(topic.name, *span, topic.removal_reason) for span in removed)
            lagging.count_lost(state, peer, removed, at_most=topic.first - cursor.index)
        if index > max(cursor.index, topic.first):
            frames += lagging.heads_for(state, peer)  # the subscriber will request the gaps
        return frames

    def unread(self, state: TopicState, cursor: Cursor, run: StoredRun) -> tuple[StoredRun, int]:
        """Return a row without the events that the subscriber has, and the number of events among its frames.

        Each of the frames takes the place, in the log, of the offset with the same position.
        """
        index = cursor.index
        if cursor.skip and (sequence := state.ring.sequences.get(run.publisher, run.epoch)):
            index = max(index, run.start + cursor.skip.get(sequence, 0) + 1 - run.first)
        if index > run.start:
            if index >= run.end:
                return run._replace(frames=[]), 0
            run = run.from_index(index)
        if run.frames and not run.expires and run.size <= self._max_bytes:
            return run, run.events
        frames, events, lost = self._sendable(run, run.first, run.last)
        self._lagging.count_lost(state, self._peer, lost)
        return run._replace(frames=frames), events

    def _sendable(self, run: StoredRun, first: int, last: int) -> tuple[list[bytes], int, list[Span]]:
        """Return the frames for a row's events ``first`` to ``last``, how many are events, and what is lost."""
        where = run.topic, run.publisher, run.epoch
        if reason := run.loss_reason(self._now):
            return [lost_frame(*where, first, last, reason)], 0, [(run.publisher, run.epoch, first, last)]
        frames, lost = run.frames[first - run.first : last - run.first + 1], list[Span]()
        for at, frame in enumerate(frames) if run.size > self._max_bytes else ():
            if len(frame) > self._max_bytes:
                frames[at] = lost_frame(*where, first + at, first + at, "frame_limit")
                lost.append((run.publisher, run.epoch, first + at, first + at))
        return frames, len(frames) - len(lost), lost

    def for_range(
        self, topic: StoredTopic, sequence: RingSequence, first: int, last: int, runs: list[StoredRun]
    ) -> tuple[list[bytes], int, list[Span]]:
        """Build the reply to a request for a publisher's events ``first`` to ``last``: the stored events in order, and
        ``topic.lost`` messages for the rest. Return the frames, how many of them are events, and what is lost."""
        frames: list[bytes] = []
        lost: list[Span] = []
        events = 0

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
                sendable, count, unsendable = self._sendable(run, first, until)
                frames += sendable
                lost += unsendable
                first, events = until + 1, events + count
        lose(last, "")
        return frames, events, lost
