"""Prepares and sends the reply to a subscribe request, which tells the subscriber where it starts."""

from __future__ import annotations

from collections.abc import Callable

from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.abridger import Abridger, with_unnamed
from broker.hub.topics.backlog import Backlog
from broker.hub.topics.compact_positions import Continuations, find_continuations
from broker.hub.topics.missing import MissingTopics
from broker.hub.topics.ordered import reply_before_replay
from broker.hub.topics.registry import TopicRegistry
from broker.hub.topics.requests import SubscribeRequest
from broker.hub.topics.start_times import StartTimes
from broker.hub.topics.state import TopicState, head_frames
from broker.hub.topics.watermarks import StartPosition, Watermarks
from broker.protocol.chunks import MORE, split_message
from broker.protocol.codec import encode
from broker.protocol.topics.times import StartTime

__all__ = ["Replies"]


class Replies:
    """Looks up where subscribers start, and tells them. ``chunk_bytes`` limits each chunk of a reply."""

    def __init__(
        self,
        registry: TopicRegistry,
        store: TopicStore,
        lagging: Backlog,
        watermarks: Watermarks,
        start_times: StartTimes,
        missing: MissingTopics,
        abridger: Abridger,
        chunk_bytes: int,
    ) -> None:
        self._registry, self._store, self._lagging, self._watermarks = registry, store, lagging, watermarks
        self._start_times, self._missing, self._chunk_bytes = start_times, missing, chunk_bytes
        self._abridger = abridger

    def look_up(self, request: SubscribeRequest, done: Callable[[], None]) -> None:
        """Read from the store what the reply to a subscribe request needs, if anything, and call ``done``."""
        if isinstance(request.since, StartTime):
            self._start_times.look_up(request, request.since, done)
        elif watermark := self._watermarks.compact_watermark(request.since):

            def found(continuations: Continuations) -> None:
                request.continuations = continuations
                done()

            find_continuations(self._store, self._registry.matching(request.patterns), watermark, found)
        else:
            done()

    def reply(self, request: SubscribeRequest, states: list[TopicState]) -> dict[TopicState, StartPosition]:
        """Tell a subscriber where it starts in each sequence, and return its start on each topic."""
        peer, since, tag, lagging = request.peer, request.since, request.tag, self._lagging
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
        listed = self._abridger.abridge(request, starts)
        if gap := self._missing.reason(request.patterns) or request.gap:  # sent as the first chunk of the reply
            lagging.queue_reply(peer, [encode("topic.begin", {"gap": gap, "tag": tag or "", "more": True})])
        if is_time:
            at = [
                [one.topic, *row] for one in states for row in lagging.rows_for(one, peer, request.found[one.topic][1])
            ]
            detail = {"at": at, "tag": tag or "", "more": True}
            lagging.queue_reply(peer, split_message("topic.begin", detail, self._chunk_bytes, cut=("at",), first=MORE))
        self._watermarks.queue_subscribe_reply(
            peer,
            [] if is_time else states,
            None if is_time else since,
            tag,
            resubscribe=request.resubscribe,
            patterns=request.patterns,
            refused=request.refused,
            continuations=request.continuations,
            listed=listed,
        )
        if request.resubscribe and any(peer in lagging.ordered.match(state.topic) for state in states):
            reply_before_replay(lagging, peer, starts)
        if request.continuations:
            return {state: with_unnamed(state, start, request.continuations) for state, start in starts.items()}
        return starts
