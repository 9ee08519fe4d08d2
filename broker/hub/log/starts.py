"""Turns the ``since`` of a subscription to the log into a place in the log."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from broker.errors import FrameError
from broker.hub.cluster_state import Cluster
from broker.hub.history.losses import LogStart, Losses, UnknownReason
from broker.hub.history.removals import seek_cut
from broker.hub.log.reader import LogReader
from broker.hub.store import StoredRun
from broker.hub.store.stored_topic import StoredTopic
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.topics import Topics
from broker.hub.topics.watermarks import Watermarks
from broker.protocol.log.progress import LOG_KEY, is_log_position
from broker.protocol.log.token import Token
from broker.protocol.topics.handshake import VALUES_DELETED, WITHHELD
from broker.protocol.topics.positions import parse_since
from broker.protocol.topics.times import StartTime
from broker.protocol.wire import HUB_TOPIC_PREFIXES, CloseCode

__all__ = ["Search", "Starts"]

MAX_CLOCK_SKEW: Final = 60.0
"""Seconds by which a reader starts before its `Token.origin` in another log, since the hubs' clocks may differ."""

Search = Callable[[Callable[[], None]], None]
"""A function that reads the store in order to place a reader, and then calls its argument."""


class Starts:
    """Places new readers in the log."""

    def __init__(
        self, topics: Topics, store: TopicStore, losses: Losses, watermarks: Watermarks, cluster: Cluster
    ) -> None:
        self._matching = topics.matching
        self._store = store
        self._losses = losses
        self._watermarks = watermarks
        self._cluster = cluster

    def place(self, reader: LogReader, since: Any) -> Search | None:
        """Start a reader immediately if no read is needed, and otherwise return the search that will.

        Raises:
            FrameError: ``since`` is malformed.
        """
        patterns = reader.patterns
        if since in (None, "last"):
            self._place_at_head(reader, with_values=since == "last")
            if since == "last" and self._store.has_other_hubs():
                return partial(self._refresh_values, reader, self._count_published(patterns))
        elif since == "start":  # the events that were removed count as lost
            start = self._losses.start_at(0, patterns, {topic: topic.first for topic in self._stored(patterns)}, 0)
            reader.start(start._replace(lost=start.token.count, unknown=self._since_start(patterns)), {})
        elif time := StartTime.from_wire(since):
            reader.fields["gap"] = self._before_log(patterns)
            return partial(self._place_at_time, reader, time.resolve(self._store.now.date()))
        elif is_log_position(since):
            try:
                search = partial(self._resume, reader, Token.decode(since[LOG_KEY]))
            except ValueError as error:
                raise FrameError(f"since: {error}", close_code=CloseCode.BAD_MESSAGE) from None
            # In a shared log, the token may be from a hub that had seen more of it than this one.
            if self._cluster.shares_store:
                return lambda done: self._store.when_stored(partial(search, done))
            return search
        elif isinstance(positions := parse_since(since), Mapping):
            return partial(self._place_at_watermark, reader, positions)
        else:
            raise FrameError("since: the log has no sequence numbers", close_code=CloseCode.BAD_MESSAGE)
        return None

    def at_head(self, patterns: Sequence[str]) -> LogStart:
        """Return the start of a reader that wants only the events that are committed from now on."""
        indexes = {topic: max(topic.first, topic.stored) for topic in self._stored(patterns)}
        return self._losses.start_at(self._store.head, patterns, indexes, self._store.now())

    def _place_at_head(self, reader: LogReader, *, with_values: bool) -> None:
        """Start a reader after the events that the hub has accepted, some of which may not be committed yet."""
        start = self.at_head(reader.patterns)
        if with_values:
            unknown = self._since_start(reader.patterns)
            start = start._replace(token=start.token._replace(values=1, origin=0), unknown=unknown)
            reader.values = None
        now = self._store.now()
        uncommitted = [topic for topic in start.indexes if topic.settled_end > topic.stored]
        reader.start(start, {topic: topic.settled_end - (with_values and topic.has_last(now)) for topic in uncommitted})

    def _refresh_values(self, reader: LogReader, published: int, done: Callable[[], None]) -> None:
        """Move a reader's start to the log's true end, because other hubs may have acknowledged newer values. It stays
        if that would pass over events which were published at this hub after the request."""

        def looked() -> None:
            if self._count_published(reader.patterns) == published:
                self._place_at_head(reader, with_values=True)
            done()

        self._store.when_stored(looked)

    def _count_published(self, patterns: Sequence[str]) -> int:
        return sum(state.ring.newest(*key) for state in self._matching(patterns) for key in state.publishers)

    def _place_at_time(self, reader: LogReader, time: float, done: Callable[[], None]) -> None:
        """Start a reader that wants the events from a system time on."""
        losses = self._losses
        patterns = reader.patterns

        def find_later(offset: int) -> None:
            seek_cut(self._store, losses, self._stored(patterns), patterns, offset, partial(seek, offset))

        def seek(offset: int, is_cut: bool) -> None:
            def counted(start: LogStart) -> None:
                removed = is_cut or losses.removed_end(start.indexes, patterns) > offset
                unknown = "forgot" if removed else losses.since_offset(offset, patterns, time)
                reader.start(start._replace(unknown=unknown), {})
                done()

            self._seek(patterns, time, counted, offset)

        self._store.offset_at(time, find_later)

    def _resume(self, reader: LogReader, token: Token, done: Callable[[], None]) -> None:
        """Start the holder of a token.

        No retained event that it may lack is skipped, except those before ``token.offset`` that only new patterns
        match. If the token is not from this log's history, events may be repeated.
        """
        offset, unknown = self._losses.find_offset(token, reader.patterns)

        def counted(start: LogStart) -> None:
            lost, reason = (0, unknown) if unknown else self._losses.since_token(token, reader.patterns, start)
            values = token.values if offset == token.offset else min(token.values, 1)
            reader.start(start._replace(token=start.token._replace(values=values), lost=lost, unknown=reason), {})
            reader.values = None if values else deque()
            done()

        seek = partial(self._seek, reader.patterns, token.origin, counted)
        if offset is None:
            self._store.offset_at(token.origin - MAX_CLOCK_SKEW if token.origin else -math.inf, seek)
        else:
            seek(offset)

    def _place_at_watermark(self, reader: LogReader, positions: Mapping[str, Any], done: Callable[[], None]) -> None:
        """Start a reader at the watermark of an ordinary subscription. The subscriber drops what it has read since."""
        losses = self._losses
        patterns = reader.patterns
        watermark = self._watermarks.watermark_of(positions)
        head = self._store.head
        reader.watermark = watermark or 0
        states = self._matching(patterns)
        indexes = {one.stored: one.ring.index_after_watermark(reader.watermark) for one in states if one.stored}
        unread = {topic.name: max(index, topic.first) for topic, index in indexes.items() if index < topic.stored}

        def found(rows: dict[str, StoredRun | None]) -> None:
            self._seek(patterns, 0, start, min((row.offsets[0] for row in rows.values() if row), default=head))

        def start(start: LogStart) -> None:
            skipped = any(index > indexes.get(topic, 0) for topic, index in start.indexes.items())
            unknown: UnknownReason
            if watermark is None:
                unknown = "other_log"
            elif skipped or losses.has_deleted_since(watermark, patterns):
                unknown = "forgot"
            else:
                unknown = losses.since_watermark(watermark, (), fresh=False) or self._since_start(patterns)
            reader.start(start._replace(unknown=unknown), indexes)
            done()

        self._store.query(lambda store: store.rows_at(unread, None), found)

    def _seek(self, patterns: Sequence[str], origin: float, then: Callable[[LogStart], None], offset: int) -> None:
        """Find the start of a reader at an offset, without judging what it has missed, and pass it to ``then``."""
        topics = self._stored(patterns)

        def found(indexes: dict[str, int]) -> None:
            known = {topic: indexes[topic.name] for topic in topics}  # topics may have come and gone during the read
            firsts = {topic: max(topic.first, known.get(topic, 0)) for topic in self._stored(patterns)}
            then(self._losses.start_at(offset, patterns, firsts, origin))

        self._store.indexes_at(topics, offset, found)

    def _stored(self, patterns: Sequence[str]) -> list[StoredTopic]:
        return [state.stored for state in self._matching(patterns) if state.stored]

    def _since_start(self, patterns: Sequence[str]) -> UnknownReason:
        """Return why a reader of all matching events may miss some that cannot be counted, if it may."""
        return self._losses.since_offset(0, patterns) or self._before_log(patterns)

    def _before_log(self, patterns: Sequence[str]) -> UnknownReason:
        """Return why earlier matching events may never have reached this hub's log, if there is a reason."""
        # A store in memory takes up a topic's events only when a reader asks for them.
        late = [] if self._store.persistent else [one for one in patterns if not one.startswith(HUB_TOPIC_PREFIXES)]
        if any(state.ring.sequences.newest_evicted_index >= 0 for state in self._matching(late)):
            return "forgot"
        return self._losses.since_watermark(0, late)

    def find_values(self, reader: LogReader, done: Callable[[], None]) -> None:
        """Look up the last values that a started reader's token says are due, and then call ``done``."""
        wanted: dict[StoredTopic, int] = {}
        for topic in self._stored(reader.patterns):
            index = reader.unread.get(topic, topic.stored) - 1
            if self._losses.withholds(topic):
                reader.fields["gap"] = WITHHELD
            elif index >= topic.first and topic not in reader.skip:  # otherwise a newer value is being committed
                wanted[topic] = index
        indexes = {topic.name: index for topic, index in wanted.items()}

        def found(rows: dict[str, StoredRun | None]) -> None:
            values = [
                (row.offsets[index - row.start], topic, index)
                for topic, index in wanted.items()
                if (row := rows.get(topic.name)) and row.start <= index < row.end
            ]
            if self._losses.lacks_values(reader.patterns, self._stored(reader.patterns)):
                reader.fields["gap"] = reader.fields.get("gap") or VALUES_DELETED
            due = range(reader.token.values - 1, reader.token.offset)
            reader.values = deque(sorted((one for one in values if one[0] in due), key=lambda one: one[0]))
            done()

        self._store.query(lambda store: store.rows_at(indexes, None), found)
