"""`LogReader`: the position of one subscription in the log, which turns stored rows into batches to send.

A reader that has caught up holds only its token. One that is behind also holds an index for each topic with unsent
events, and never the events.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, chain
from operator import attrgetter, itemgetter
from typing import Any

from broker.hub.history.cursor import MISSING, REMOVED, LogCursor, LostRange, part_of, sift
from broker.hub.history.losses import LogStart
from broker.hub.store import LogPage, StoredRun
from broker.hub.store.blocks import frames_in_order
from broker.hub.store.stored_topic import REPLACED, StoredTopic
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
        ends = list(accumulate(map(len, self.frames), initial=0))
        begin = 0
        lost = self.lost
        fields = self.fields
        are_values = "last" in self.fields
        while (end := max(bisect_right(ends, ends[begin] + max_bytes) - 1, begin + 1)) < len(self.frames):
            offset = self.offsets[end - 1]
            count = self.token.count - (len(self.frames) - end)
            token = (
                self.token._replace(values=offset + 2)
                if are_values
                else self.token._replace(offset=offset + 1, count=count)
            )
            yield Batch(token, lost, self.offsets[begin:end], self.frames[begin:end], fields)
            begin = end
            lost = 0
            fields = {"last": True} if are_values else {}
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
        self.peer = peer
        self.id = id
        self.patterns = patterns
        self.credit = credit
        self._largest = math.inf if largest is None else largest
        self._count = count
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
        self.token = start.token
        self.has_started = True
        self.has_removals = start.provisional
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
        if (begin := self.unread.pop(topic, topic.stored)) < (end := topic.next):
            self._lost += self._lose(topic, begin, end, "room")
            self.token = self.token._replace(count=self.token.count + end - begin)
            self.has_removals = True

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
        self._lost = 0
        self.fields = {}
        return batch

    def take_values(self, rows: Mapping[str, StoredRun | None], now: float) -> list[Batch]:
        """Return the batches for the next last values, given their rows. A value that is gone is no loss, unless it was
        damaged or is too large."""
        batch = Batch(self.token, self._lost, fields={"last": True})
        values = self.values or deque()
        self._lost = 0
        while values and values[0][1].name in rows:
            offset, topic, index = values.popleft()
            self.token = self.token._replace(values=offset + 2)
            row = rows[topic.name]
            if (
                row is None
                or index < max(row.start, topic.first)
                or offset not in row.offsets
                or 0 < row.expires <= now
                or topic.expires == REPLACED
            ):
                continue
            for value, reason in sift(part_of(row, index, index + 1), now, self._largest):
                if not reason:
                    batch.offsets.append(offset)
                    batch.frames += value.frames
                    self._count(topic.name, 1, 0)
                else:
                    batch.lost += self._lose(topic, index, index + 1, reason)
        batch.token = self.token = self.token if values else self.token._replace(values=0)
        return [batch]

    def take_page(self, page: LogPage, topics: Mapping[str, StoredTopic], now: float) -> list[Batch]:
        """Return the batches for a page of the log that begins at the reader's offset, and advance past it."""
        if self.watermark:
            for row in page.runs:
                if row.watermark < self.watermark:
                    topic = topics[row.topic]
                    self.skip[topic] = max(row.end, self.skip.get(topic, 0))
        cursor = LogCursor(self.unread, now, self._largest, self.skip, lambda topic, _: self.skip[topic])
        cursor.take(page, topics)
        for topic, events in cursor.events.items():
            self._count(topic.name, events, 0)
        batches = self._encode(cursor, page.end)
        self.unread = {topic: index for topic, index in self.unread.items() if topic.last_offset >= page.end}
        if self.skip:
            self.skip = {
                topic: index
                for topic, index in self.skip.items()
                if topics.get(topic.name) is topic and index > self.unread.get(topic, topic.stored)
            }
        batches[0].fields = self.fields
        self.fields = {}
        return batches

    def _encode(self, cursor: LogCursor, offset: int) -> list[Batch]:
        """Return the batches for what a cursor has taken, and move the token to ``offset``.

        The count of each event's token follows from its place in its batch, so a batch ends where events are left out.
        """
        offsets = sorted(chain.from_iterable(map(attrgetter("offsets"), cursor.runs)))
        frames = frames_in_order(cursor.runs)
        batches = [batch := Batch(self.token, self._lost)]
        begin = 0
        count = self.token.count
        self._lost = 0
        if cursor.losses:
            for at, loss in sorted(_place(cursor.losses, offsets), key=itemgetter(0)):
                if at > begin:
                    batch.offsets, batch.frames = offsets[begin:at], frames[begin:at]
                    batch.token = self.token._replace(offset=offsets[at - 1] + 1, count=count + at)
                    batches.append(batch := Batch(self.token))
                self.has_removals |= loss.reason == REMOVED
                reason = {REMOVED: loss.topic.removal_reason, MISSING: "damaged"}.get(loss.reason, loss.reason)
                batch.lost += self._lose(loss.topic, loss.start, loss.end, reason)
                begin = at
                count = count + loss.end - loss.start
        batch.offsets, batch.frames = offsets[begin:], frames[begin:]
        batch.token = self.token = self.token._replace(offset=offset, count=count + len(frames))
        return batches


def _place(losses: list[LostRange], offsets: list[int]) -> Iterator[tuple[int, LostRange]]:
    """Cut losses where events with these offsets lie between theirs. Yield each part after the number of the events
    that precede it."""
    for loss in losses:
        start = loss.start
        while start < loss.end:
            at = bisect_left(offsets, loss.offsets[start - loss.start])
            end = loss.run.index_at(offsets[at]) if loss.run and at < len(offsets) else loss.end
            end = max(end, start + 1)  # a damaged row may claim the offsets of another
            yield at, loss._replace(start=start, end=end)
            start = end
