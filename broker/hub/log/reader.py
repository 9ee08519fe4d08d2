"""`LogReader`: the position of one subscription in the log, which turns stored rows into batches to send.

A reader that has caught up holds only its token. One that is behind also holds an index for each topic with unsent
events, and never the events. Any difference between that index and the next row is a loss.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, chain
from typing import Any

from broker.hub.store import LogPage, StoredRun
from broker.hub.store.blocks import frames_in_order, in_log_order
from broker.hub.store.log_history import LogStart
from broker.hub.store.stored_topic import StoredTopic
from broker.protocol.log.token import Token

__all__ = ["Batch", "LogReader"]


@dataclass(slots=True)
class Batch:
    """A loss, the events that follow it, and the reader's token after both.

    Attributes:
        fields: Further fields of the `broker.protocol.log.messages.LogBatch`.
    """

    token: Token
    lost: int = 0
    offsets: list[int] = field(default_factory=list)
    frames: list[bytes] = field(default_factory=list)
    fields: dict[str, Any] = field(default_factory=dict)

    def split(self, max_bytes: int) -> Iterator[Batch]:
        """Yield batches that together say the same, each with at most ``max_bytes`` of events or with a single one."""
        ends, begin = list(accumulate(map(len, self.frames), initial=0)), 0
        lost, fields, are_values = self.lost, self.fields, "last" in self.fields
        while (end := max(bisect_right(ends, ends[begin] + max_bytes) - 1, begin + 1)) < len(self.frames):
            offset, count = self.offsets[end - 1], self.token.count - (len(self.frames) - end)
            token = (
                self.token._replace(values=offset + 2)
                if are_values
                else self.token._replace(offset=offset + 1, count=count)
            )
            yield Batch(token, lost, self.offsets[begin:end], self.frames[begin:end], fields)
            begin, lost, fields = end, 0, {"last": True} if are_values else {}
        yield Batch(self.token, lost, self.offsets[begin:], self.frames[begin:], fields)


class LogReader:
    """The hub's state of one subscription to the log.

    Args:
        largest: Events of more bytes count as lost; None for no limit.
        count: Adds so many delivered and lost events to a topic's metrics; the topic is empty if it is not known.
    """

    def __init__(
        self,
        peer: int,
        id: str,
        patterns: Sequence[str],
        credit: int,
        largest: int | None,
        count: Callable[[str, int, int], None],
    ) -> None:
        self.peer, self.id, self.patterns, self.credit = peer, id, patterns, credit
        self._largest, self._count = largest, count
        self.token: Token
        self.has_started = False
        self.unread: dict[StoredTopic, int] = {}
        """The topics with unsent events, each with the index of the first."""
        self.skip: dict[StoredTopic, int] = {}
        """By topic, the index before which the subscriber does not want events, although they follow its start."""
        self.watermark = 0
        """The watermark of the ordinary subscription that this one continues, which has read all earlier rows."""
        self.values: deque[tuple[int, StoredTopic, int]] | None = deque()
        """The last values to send first, each as offset, topic and index. None until they have been looked up."""
        self.has_removals = False
        """Whether the token counts removed events, and the removal may not be committed yet."""
        self.fields: dict[str, Any] = {}
        """The fields to send with the next batch, even if it has no events."""
        self._lost = 0
        self.sync = 0
        """The number of the subscriber's latest request for the log's end."""
        self.sync_due: int | None = None
        """The request that can be answered, because the events accepted before it are committed."""
        self.awaits_commit = False

    def start(self, start: LogStart, skip: Mapping[StoredTopic, int]) -> None:
        """Place the reader in the log. It must be told of every commit and deletion from now on."""
        self.token, self.has_started, self.has_removals = start.token, True, start.provisional
        self.unread = {topic: index for topic, index in start.indexes.items() if index < topic.stored}
        self.skip = {topic: index for topic, index in skip.items() if index >= start.indexes.get(topic, index + 1)}
        self._lost = start.lost
        self.fields["gap"] = self.fields.get("gap") or start.unknown
        if start.lost:
            trimmed = [topic for topic in start.indexes if topic.removed_offset >= start.token.offset]
            self.fields["why"] = trimmed[0].removal_reason if trimmed else "room"
            if start.token.offset:  # history that a reader from the start never had is no loss for the metrics
                self._count(trimmed[0].name if len(trimmed) == 1 else "", 0, start.lost)

    @property
    def is_caught_up(self) -> bool:
        """Whether every committed event has been put into a batch."""
        return self.has_started and not (self.unread or self.token.values)

    def count_waiting(self) -> int:
        """Count the committed events that have not been put into a batch."""
        unread = sum(max(0, topic.stored - max(index, self.skip.get(topic, 0))) for topic, index in self.unread.items())
        return unread + len(self.values or ())

    def on_committed(self, rows: Sequence[StoredRun], topics: Mapping[str, StoredTopic]) -> None:
        """Note that a commit has added matching rows to the log."""
        if self.is_caught_up:  # nothing before them needs to be read
            self.token = self.token._replace(offset=min(row.offsets[0] for row in rows))
        for row in rows:
            self.unread.setdefault(topics[row.topic], row.start)

    def on_skipped(self, topic: StoredTopic, index: int, offset: int) -> None:
        """Note that a matching topic has new events from ``index`` on, which lie at ``offset`` or later."""
        if self.is_caught_up:
            self.token = self.token._replace(offset=offset)
        self.unread.setdefault(topic, index)

    def on_topic_deleted(self, topic: StoredTopic) -> None:
        """Count the unsent events of a matching topic that is being deleted as lost, with those not yet committed."""
        self._remove(topic, self.unread.pop(topic, topic.stored), topic.next, "room")

    def _remove(self, topic: StoredTopic, begin: int, end: int, reason: str) -> None:
        if begin < end:
            self._lost += self._lose(topic, begin, end, reason)
            self.token, self.has_removals = self.token._replace(count=self.token.count + end - begin), True

    def _lose(self, topic: StoredTopic, begin: int, end: int, reason: str) -> int:
        """Record that a topic's events with these indexes cannot be sent, and return how many of them were wanted."""
        if (lost := max(0, end - max(begin, self.skip.get(topic, 0)))) > 0:
            self._count(topic.name, 0, lost)
            self.fields["why"] = reason
        return lost

    def take_notice(self, head: int) -> Batch:
        """Return a batch without events, which has the present position and whatever is to be reported."""
        if self.is_caught_up:
            self.token = self.token._replace(offset=head)
        batch = Batch(self.token, self._lost, fields=self.fields)
        self._lost, self.fields = 0, {}
        return batch

    def take_values(self, rows: Mapping[str, StoredRun | None], now: float) -> list[Batch]:
        """Return the batches for the next last values, given their rows. A value that is gone is no loss, unless it was
        damaged or is too large."""
        batch, values = Batch(self.token, self._lost, fields={"last": True}), self.values or deque()
        self._lost = 0
        while values and values[0][1].name in rows:
            offset, topic, index = values.popleft()
            self.token = self.token._replace(values=offset + 2)
            row = rows[topic.name]
            if row is None or index < max(row.start, topic.first) or offset not in row.offsets:
                continue
            if (reason := row.loss_reason(now)) == "expired":
                continue
            if reason or self._is_too_large([frame := row.frames[index - row.start]]):
                batch.lost += self._lose(topic, index, index + 1, reason or "frame_limit")
            else:
                batch.offsets.append(offset)
                batch.frames.append(frame)
                self._count(topic.name, 1, 0)
        batch.token = self.token = self.token if values else self.token._replace(values=0)
        return [batch]

    def take_page(self, page: LogPage, topics: Mapping[str, StoredTopic], now: float) -> list[Batch]:
        """Return the batches for a page of the log that begins at the reader's offset, and advance past it."""
        unread = self.unread
        for topic in [topic for topic, index in unread.items() if index < topic.first]:
            self._remove(topic, unread[topic], topic.first, topic.removal_reason)
            unread[topic] = topic.first
        batches = [batch := Batch(self.token, self._lost)]
        count, self._lost = self.token.count, 0
        rows = page.runs
        for row in rows if self.watermark else ():
            if row.watermark < self.watermark:
                topic = topics[row.topic]
                self.skip[topic] = max(row.end, self.skip.get(topic, 0))
        if (ends := self._ends_if_whole(rows, topics, now)) is not None:
            batch.offsets, batch.frames = (
                sorted(chain.from_iterable(row.offsets for row in rows)),
                frames_in_order(rows),
            )
            for topic, end in ends.items():
                self._count(topic.name, end - unread[topic], 0)
            unread.update(ends)
            count += len(batch.frames)
            rows = []
        for topic, passed, lost, offsets, frames in self._stretches(rows, topics, now):
            if passed and batch.frames:  # the count of each event's token follows from its place in the batch
                batch.token = self.token._replace(offset=batch.offsets[-1] + 1, count=count)
                batches.append(batch := Batch(self.token))
            batch.lost += lost
            batch.offsets += offsets
            batch.frames += frames
            count += passed + len(frames)
            self._count(topic.name, len(frames), 0)
        for topic in [topic for topic in unread if topic.last_offset < page.end]:
            if (index := unread.pop(topic)) < topic.stored:
                if batch.frames:
                    batch.token = self.token._replace(offset=batch.offsets[-1] + 1, count=count)
                    batches.append(batch := Batch(self.token))
                batch.lost += self._lose(topic, index, topic.stored, "damaged")
                count += topic.stored - index
        batch.token = self.token = self.token._replace(offset=page.end, count=count)
        if self.skip:
            self.skip = {
                topic: index
                for topic, index in self.skip.items()
                if topics.get(topic.name) is topic and index > unread.get(topic, topic.stored)
            }
        batches[0].fields, self.fields = self.fields, {}
        return batches

    def _ends_if_whole(
        self, rows: Sequence[StoredRun], topics: Mapping[str, StoredTopic], now: float
    ) -> dict[StoredTopic, int] | None:
        """Return each topic's index after some rows if all their events are to be sent and none is missing."""
        ends: dict[StoredTopic, int] = {}
        for row in rows:
            topic = topics[row.topic]
            if row.start != (ends.get(topic) or self.unread[topic]) or not row.frames or 0 < row.expires <= now:
                return None
            ends[topic] = row.start + row.events
        too_large = self._largest is not None and any(self._is_too_large(row.frames) for row in rows)
        return None if too_large or not self.skip.keys().isdisjoint(ends) else ends

    def _stretches(
        self, rows: Sequence[StoredRun], topics: Mapping[str, StoredTopic], now: float
    ) -> Iterator[tuple[StoredTopic, int, int, Sequence[int], list[bytes]]]:
        """Yield, in the log's order: a topic, how many of its events are passed over, how many of those are lost, and
        the offsets and frames of the events that follow them."""
        for row, begin, end in in_log_order(rows):
            topic = topics[row.topic]
            index, self.unread[topic] = self.unread[topic], row.start + end
            if reason := row.loss_reason(now):
                yield topic, row.start + end - index, self._lose(topic, index, row.start + end, reason), (), []
                continue
            begin = min(end, max(begin, self.skip.get(topic, 0) - row.start))
            passed, lost = row.start + begin - index, self._lose(topic, index, row.start + begin, "damaged")
            if not self._is_too_large(frames := row.frames[begin:end]):
                yield topic, passed, lost, row.offsets[begin:end], frames
                continue
            yield topic, passed, lost, (), []
            for at, frame in enumerate(frames, begin):
                if self._is_too_large([frame]):
                    yield topic, 1, self._lose(topic, row.start + at, row.start + at + 1, "frame_limit"), (), []
                else:
                    yield topic, 0, 0, [row.offsets[at]], [frame]

    def _is_too_large(self, frames: list[bytes]) -> bool:
        return self._largest is not None and max(map(len, frames), default=0) > self._largest
