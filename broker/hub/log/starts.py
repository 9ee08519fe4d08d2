"""Turns the ``since`` of a subscription to the log into a place in the log."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from broker.errors import FrameError
from broker.hub.log.reader import LogReader
from broker.hub.store import StoredRun
from broker.hub.store.log_history import LogHistory, LogStart
from broker.hub.store.stored_topic import StoredTopic
from broker.hub.topics.topics import Topics
from broker.protocol.calls.table import HUB
from broker.protocol.log.progress import LOG_KEY, is_log_position
from broker.protocol.log.token import Token
from broker.protocol.topics.patterns import matches
from broker.protocol.topics.positions import parse_since
from broker.protocol.topics.times import StartTime
from broker.protocol.wire import CloseCode

__all__ = ["Search", "Starts"]

Search = Callable[[Callable[[], None]], None]
"""A function that reads the store in order to place a reader, and then calls its argument."""


class Starts:
    """Places new readers in the log."""

    def __init__(self, topics: Topics, history: LogHistory) -> None:
        self._topics, self._store, self._history = topics, topics.store, history

    def place(self, reader: LogReader, since: Any) -> Search | None:
        """Start a reader immediately if no read is needed, and otherwise return the search that will.

        Raises:
            FrameError: ``since`` is malformed.
        """
        history, patterns = self._history, reader.patterns

        def started(done: Callable[[], None]) -> Callable[[LogStart], None]:
            def start(start: LogStart) -> None:
                reader.start(start, {})
                reader.values = None if start.token.values else deque()
                done()

            return start

        if since in (None, "last"):
            self._place_at_head(reader, with_values=since == "last")
            if since == "last" and self._store.has_other_hubs():
                return partial(self._refresh_values, reader, self._count_published(patterns))
        elif since == "start":
            start = history.at_start(patterns)
            reader.start(start._replace(unknown=start.unknown or self._unknown_history(patterns)), {})
        elif time := StartTime.from_wire(since):
            at = time.resolve(self._store.now.date())
            reader.fields["gap"] = self._unknown_history(patterns)
            return lambda done: history.at_time(at, patterns, started(done))
        elif is_log_position(since):
            try:
                token = Token.decode(since[LOG_KEY])
            except ValueError as error:
                raise FrameError(f"since: {error}", close_code=CloseCode.BAD_MESSAGE) from None
            return lambda done: history.resume(token, patterns, started(done))
        elif isinstance(positions := parse_since(since), Mapping):
            return lambda done: self._place_at_watermark(reader, positions, done)
        else:
            raise FrameError("since: the log has no sequence numbers", close_code=CloseCode.BAD_MESSAGE)
        return None

    def _place_at_head(self, reader: LogReader, *, with_values: bool) -> None:
        """Start a reader after the events that the hub has accepted, some of which may not be committed yet."""
        start = self._history.at_head(reader.patterns)
        if with_values:
            unknown = self._history.unknown_in_past(reader.patterns, 0) or self._unknown_history(reader.patterns)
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
        return sum(state.ring.newest(*key) for state in self._topics.matching(patterns) for key in state.publishers)

    def _place_at_watermark(self, reader: LogReader, positions: Mapping[str, Any], done: Callable[[], None]) -> None:
        """Start a reader at the watermark of an ordinary subscription. The subscriber drops what it has read since."""
        patterns, watermark = reader.patterns, self._topics.watermarks.watermark_of(positions)
        indexes = {
            state.stored: state.ring.index_after_watermark(watermark or 0)
            for state in self._topics.matching(patterns)
            if state.stored
        }
        unread = {topic.name: max(index, topic.first) for topic, index in indexes.items() if index < topic.stored}
        head, reader.watermark = self._store.head, watermark or 0

        def found(rows: dict[str, StoredRun | None]) -> None:
            self._history.at_offset(
                min((row.offsets[0] for row in rows.values() if row), default=head), patterns, start
            )

        def start(start: LogStart) -> None:
            skipped = any(index > indexes.get(topic, 0) for topic, index in start.indexes.items())
            is_forgotten = self._topics.watermarks.has_forgotten_since(HUB, (), (), reader.watermark, fresh=False)
            forgot = "forgot" if skipped or is_forgotten or self._history.has_deleted(patterns) else ""
            unknown = forgot or self._history.unknown_in_past(patterns, 0) or self._unknown_history(patterns)
            reader.start(start._replace(unknown="other_log" if watermark is None else unknown), indexes)
            done()

        self._store.query(lambda store: store.rows_at(unread, None), found)

    def _unknown_history(self, patterns: Sequence[str]) -> str:
        """Return why earlier matching events may never have reached this hub's log, or an empty string."""
        watermarks = self._topics.watermarks
        unstored = () if self._store.persistent else watermarks.unknown_history().topics
        is_evicted = any(matches(pattern, topic) for topic in unstored for pattern in patterns)
        if is_evicted or watermarks.has_forgotten_since(HUB, (), (), 0):
            return "forgot"
        return watermarks.inherited.unknown_history_reason(patterns) or ""

    def find_values(self, reader: LogReader, done: Callable[[], None]) -> None:
        """Look up the last values that a started reader's token says are due, and then call ``done``."""
        topics = [state.stored for state in self._topics.matching(reader.patterns) if state.stored]
        wanted: dict[StoredTopic, int] = {}
        for topic in topics:
            index = reader.unread.get(topic, topic.stored) - 1
            if index >= topic.first and topic not in reader.skip:  # otherwise a newer value is being committed
                wanted[topic] = index
        indexes = {topic.name: index for topic, index in wanted.items()}

        def found(rows: dict[str, StoredRun | None]) -> None:
            values = [
                (row.offsets[index - row.start], topic, index)
                for topic, index in wanted.items()
                if (row := rows.get(topic.name)) and row.start <= index < row.end
            ]
            due = range(reader.token.values - 1, reader.token.offset)
            reader.values = deque(sorted((one for one in values if one[0] in due), key=lambda one: one[0]))
            done()

        self._store.query(lambda store: store.rows_at(indexes, None), found)
