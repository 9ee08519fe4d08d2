"""Tracks how far a subscriber has received and read the log, what it has lost, and how much more the hub may send."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, Generic, NamedTuple, TypeVar

import orjson

from broker.errors import FrameError
from broker.protocol.codec import Message, new_tuple
from broker.protocol.log.messages import REASONS, LogBatch
from broker.protocol.log.token import Token
from broker.protocol.topics.handshake import UNKNOWN_HISTORY_REASONS
from broker.protocol.topics.positions import WATERMARKS_KEY, iter_positions, parse_since, without_all_named
from broker.protocol.topics.times import StartTime
from broker.protocol.wire import MAX_HUB_FRAME_BYTES, CloseCode

__all__ = ["LOG_KEY", "LogProgress", "is_log_position", "parse_log_since"]

M = TypeVar("M", bound=Message)

LOG_KEY: Final = "log"
"""The key of a log subscription's saved positions. Its value is a string, which that of a topic never is."""
SEEN_KEY: Final = "seen"
"""The key under which saved positions hold those of an ordinary subscription, until the log has passed their events."""
_UNSTARTED: Final = {"now": None, "start": "start", "last": "last"}
"""The placeholders in saved positions before the hub has issued a token, with the ``since`` that each means."""


def is_log_position(since: object) -> bool:
    """Return whether a value of ``since`` has the form of a log subscription's saved positions."""
    return isinstance(since, Mapping) and isinstance(since.get(LOG_KEY), str)


class _Batch(NamedTuple):
    """Received events, of which the first is number ``start`` among all that were queued for the program.

    ``offsets`` and ``counts`` are the fields of the token after each event, and ``token`` is the one after them all.
    """

    start: int
    offsets: Sequence[int]
    counts: Sequence[int]
    last: bool
    token: Token
    keeps_seen: bool


class LogProgress(Generic[M]):
    """The state of one subscription to the log. It holds nothing for each topic or publisher, except for a while after
    a start from the positions of an ordinary subscription.

    Args:
        since: Where to start, as given to `Spoke.subscribe`.
        window: The bytes that may be received and unread.
        into: The class of the events.
    Raises:
        ValueError: ``since`` is invalid.
    """

    def __init__(self, since: Any, window: int, into: type[M]) -> None:
        self.window = window
        self._into = into
        self._since, self._seen_positions = parse_log_since(since)
        self._seen = {(topic, *at[:2]): at.seq for topic, at in iter_positions(self._seen_positions)}
        """By topic, publisher and epoch, the last sequence number that an ordinary subscription has read."""
        self._token: Token | None = None
        """The position after everything received."""
        self._read: Token | None = None
        """The position before the first of ``_batches``."""
        self._read_keeps_seen = True
        self._batches: deque[_Batch] = deque()
        self._chunks: list[str] = []
        self._chunk_chars = 0
        self.received = self.lost = 0
        self.lost_history = 0
        """The number of lost events that were removed before a subscription with ``since="start"`` began."""
        self.unknown_reason = ""
        self.used_credit = 0
        """The bytes received for which no new credit has been given."""
        self.asked = 0
        """The number of the latest request for the log's end on this connection."""
        self.answered = -1
        self._head = self._due = 0
        """The log's end in the latest answer, and the number of events received or lost once that is reached."""

    def on_connected(self) -> Any:
        """Begin a new connection, and return the ``since`` with which to open the subscription on it."""
        self._chunks = []
        self._chunk_chars = 0
        self.asked = 0
        self.answered = -1
        return self._since if self._token is None else {LOG_KEY: self._token.encode()}

    def on_batch(self, batch: LogBatch) -> list[M]:
        """Take a message from the hub, and return the events to queue for the program.

        Raises:
            FrameError: The message is malformed.
        """
        self._chunks.append(batch.text)
        self._chunk_chars += len(batch.text)
        if self._chunk_chars > 2 * MAX_HUB_FRAME_BYTES:
            raise FrameError("topic.log: the chunks of a text exceed any event", close_code=CloseCode.BAD_MESSAGE)
        if batch.more:
            return []
        text = "".join(self._chunks)
        self._chunks = []
        self._chunk_chars = 0
        try:
            token = Token.decode(batch.token)
            offsets, events = self._decode(text) if text else ([], [])
            counts: Sequence[int] = range(token.count - len(events) + 1, token.count + 1)
            if self._seen:
                kept = [at for at, event in enumerate(events) if not self._was_seen(event)]
                offsets, counts, events = ([column[at] for at in kept] for column in (offsets, counts, events))  # type: ignore[assignment]
        except (ValueError, TypeError, LookupError, AttributeError) as error:
            raise FrameError(f"topic.log: {error}", close_code=CloseCode.BAD_MESSAGE) from None
        if self._token is None and self._since == "start":
            self.lost_history = batch.lost
        self._token, self.lost, self.used_credit = token, self.lost + batch.lost, self.used_credit + batch.size
        if batch.gap and not self.unknown_reason:
            self.unknown_reason = REASONS.get(batch.gap) or UNKNOWN_HISTORY_REASONS.get(batch.gap, batch.gap[:60])
        if batch.sync is not None:
            self.answered, self._head, self._due = batch.sync, batch.head, self.received + self.lost + batch.waiting
        if self._seen and self.has_reached_head:
            self._seen = {}
        if not events and self._batches and not self._batches[-1].offsets:
            self._batches.pop()
        self._batches.append(_Batch(self.received, offsets, counts, batch.last, token, bool(self._seen)))
        self.received += len(events)
        return events

    def _decode(self, text: str) -> tuple[list[int], list[M]]:
        offsets, *values = orjson.loads(text)
        if (
            len(offsets) != len(values)
            or set(map(type, offsets)) != {int}
            or not 0 <= min(offsets) <= max(offsets) < 2**62
        ):
            raise ValueError("each event must have an offset")
        into = self._into
        return offsets, [new_tuple(into, (value["type"], value.get("detail"), value["meta"])) for value in values]

    def _was_seen(self, event: Any) -> bool:
        return bool(event.meta["seq"] <= self._seen.get((event.type, event.meta["author"], event.meta["epoch"]), 0))

    @property
    def has_reached_head(self) -> bool:
        """Whether everything has arrived up to where the hub last said, on this connection, that the log ends."""
        token = self._token
        return self.answered >= 0 and token is not None and token.offset >= self._head and not token.values

    @property
    def waiting(self) -> int:
        """The number of events that the hub last said it had for the subscription, and that have not arrived."""
        return 0 if self.has_reached_head else max(0, self._due - self.received - self.lost)

    def on_read(self, read: int) -> None:
        """Forget the batches that the program has finished, given that it has read so many events in all."""
        while self._batches and (batch := self._batches[0]).start + len(batch.offsets) <= read:
            self._read = batch.token
            self._read_keeps_seen = batch.keeps_seen
            self._batches.popleft()

    def positions(self, read: int) -> dict[str, Any]:
        """Return, as JSON, the position after the first ``read`` events."""
        self.on_read(read)
        token = self._read
        if self._batches and (at := read - (batch := self._batches[0]).start - 1) >= 0:
            if batch.last:
                token = batch.token._replace(values=batch.offsets[at] + 2)
            else:
                token = batch.token._replace(offset=batch.offsets[at] + 1, count=batch.counts[at])
        if token is not None:
            found = {LOG_KEY: token.encode()}
        elif is_log_position(self._since):
            found = dict(self._since)
        elif time := StartTime.from_wire(self._since):
            found = {LOG_KEY: f"{'ago' if time.relative else 'at'} {time.seconds!r}"}
        elif isinstance(self._since, Mapping):
            return dict(self._seen_positions)
        else:
            found = {LOG_KEY: self._since or "now"}
        return {**found, SEEN_KEY: self._seen_positions} if self._seen_positions and self._read_keeps_seen else found


def parse_log_since(since: Any) -> tuple[Any, dict[str, Any]]:
    """Return the wire form of ``since``, and any positions of an ordinary subscription in it. Raise ValueError if it
    is invalid."""
    if time := StartTime.of(since):
        return time.to_wire(), {}
    if since in (None, "start", "last"):
        return since, {}
    if not isinstance(since, Mapping):
        raise ValueError(
            f"since must be 'start', 'last', a datetime, a timedelta, positions or None with carrier 'log', "
            f"not {since!r:.60}"
        )
    seen: Any = since.get(SEEN_KEY, {}) if is_log_position(since) else since
    try:
        seen = parse_since({topic: dict(publishers) for topic, publishers in seen.items()})
    except (FrameError, AttributeError, TypeError, ValueError):
        raise ValueError(f"since is not the result of positions(); pass that unchanged, not {since!r:.60}") from None
    if not is_log_position(since):
        return {WATERMARKS_KEY: seen[WATERMARKS_KEY]} if WATERMARKS_KEY in without_all_named(seen) else {}, seen
    if (text := since[LOG_KEY]) in _UNSTARTED:
        return _UNSTARTED[text], seen
    key, _, seconds = text.partition(" ")
    with suppress(ValueError, FrameError):
        if math.isfinite(float(seconds)) and (time := StartTime.from_wire({key: float(seconds)})):
            return time.to_wire(), seen
    return {LOG_KEY: Token.decode(text).encode()}, seen
