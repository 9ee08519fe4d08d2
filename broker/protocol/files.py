"""The events in which a file is sent, and the search for a topic's newest file.

A file is cut into *pieces* of one size, which are consecutive events of one publisher. Together they are a *transfer*,
which is *finished* when its last piece has reached the hub. A topic's newest file is the one that finished last,
unless a later one was sent while it was stalled.
"""

from __future__ import annotations

import heapq
from binascii import a2b_base64
from bisect import bisect_left
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import groupby
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeVar

from broker.errors import FrameError, UsageError
from broker.protocol.messages import LENIENT, Flag, Id, Name, Number, Schema, Seq
from broker.protocol.record import Record
from broker.protocol.schema import AfterValidator, Field
from broker.protocol.text import escape_unprintable
from broker.protocol.topics.positions import Origin

__all__ = [
    "MAX_SENDING",
    "STALL_TIMEOUT",
    "FileList",
    "FileVersion",
    "Found",
    "Newest",
    "Piece",
    "Searched",
    "Send",
    "Transfer",
    "check_label",
    "convert_once",
    "find_transfers",
]

A = TypeVar("A")
B = TypeVar("B")

STALL_TIMEOUT: Final = 30.0
"""Seconds without a piece after which an unfinished transfer counts as stalled."""
MAX_SENDING: Final = 3
"""The most unfinished transfers of a topic that the hub lists, and that a receiver follows at the same time."""
MAX_READS: Final = 64
"""The most events that one search reads. It needs one for each unfinished transfer and each other event."""
MAX_LABEL_CHARS: Final = 64
MAX_TIME: Final = 1e11
"""A Unix time in the year 5138, up to which every reader can format a date."""


def convert_once(convert: Callable[[list[A]], Iterable[B]], pieces: Iterable[A]) -> list[B]:
    """Convert a list of pieces, but of equal ones in a row only the first. Half of a disk image can be zeros."""
    stretches = [list(equal) for _, equal in groupby(pieces)]
    results = convert([stretch[0] for stretch in stretches])
    return [result for result, stretch in zip(results, stretches, strict=True) for _ in stretch]


def check_label(label: object) -> None:
    """Raise UsageError unless this is a valid label of a file, or None."""
    if label is not None and _valid_label(label) is None:
        raise UsageError(f"a label must be one line of 1 to {MAX_LABEL_CHARS} printable characters, not {label!r:.80}")


def _valid_label(label: object) -> str | None:
    if isinstance(label, str) and 0 < len(label) <= MAX_LABEL_CHARS and escape_unprintable(label) == label:
        return label
    return None


_Label = Annotated[str | None, AfterValidator(_valid_label), LENIENT]
_Time = Annotated[Annotated[float, Field(ge=0, le=MAX_TIME, allow_inf_nan=False)] | None, LENIENT]
Send = tuple[Name, Name, Number, Number]
"""The author, the epoch, and the first and last sequence number, which identify one send of a file."""


@dataclass(frozen=True, slots=True)
class FileVersion:
    """A version of a topic's file: its hash, its sender's label if any, and the Unix time of the send if known."""

    sha256: Id
    label: _Label = None
    sent_at: _Time = None


class Piece(Schema):
    """An event's payload: up to ``step`` bytes in base64 of the file with this hash and size, from ``offset`` on."""

    TYPE = "piece of a file"
    sha256: Id
    size: Number
    step: Seq
    offset: Number
    data: str
    label: _Label = None
    sent_at: _Time = None
    """Like ``label``, only in the last piece, which is the one that a search reads."""

    @classmethod
    def of(cls, detail: Any) -> Piece | None:
        """Return the piece in an event's payload, or None if it is something else."""
        with suppress(FrameError):
            return cls.read(detail)
        return None

    @property
    def is_last(self) -> bool:
        return self.offset + self.step >= self.size

    @property
    def length(self) -> int:
        return min(self.step, self.size - self.offset)

    def decode(self) -> bytes | None:
        """Return the piece's bytes, or None if they are not as many as it says."""
        with suppress(ValueError):
            if len(data := a2b_base64(self.data)) == self.length:
                return data
        return None


class Transfer(Record):
    """A transfer whose first piece has the sequence number ``first``. The hub has the events from ``oldest`` on."""

    sha256: Id
    size: Number
    step: Seq
    author: Name
    epoch: Name
    first: Seq
    oldest: Seq
    state: Literal["finished", "sending", "stalled"]
    at: float = 0.0
    """The Unix time at which its newest piece arrived."""
    label: _Label = None
    sent_at: _Time = None
    log_offset: Number = 0
    """Where that piece lies in the hub's log, if the topic is stored."""

    @property
    def version(self) -> FileVersion:
        """The file's version. If its pieces have no ``sent_at``, its time is that of the arrival."""
        return FileVersion(self.sha256, self.label, self.sent_at or self.at or None)

    @property
    def send(self) -> Send:
        return self.author, self.epoch, self.first, self.last

    def seq_at(self, offset: int) -> int:
        """Return the sequence number of the piece with the byte at ``offset``; beyond the end, that of the last."""
        return self.first + max(0, min(offset, self.size - 1)) // self.step

    @property
    def last(self) -> int:
        return self.seq_at(self.size)

    @property
    def count(self) -> int:
        return self.last - self.first + 1

    def origin(self, seq: int) -> Origin:
        return Origin(self.author, self.epoch, seq)


@dataclass(frozen=True, slots=True)
class Newest:
    """A topic's newest file or event: the events ``first`` to ``last`` of one publisher and epoch.

    ``size`` and the fields of `FileVersion` are None unless it is a file.
    """

    author: str
    epoch: str
    first: int
    last: int
    size: int | None = None
    sha256: str | None = None
    label: _Label = field(default=None, compare=False)
    sent_at: _Time = field(default=None, compare=False)
    is_deleted: bool = field(default=False, compare=False)
    """Whether the hub no longer has it in full, because of a purge or retention."""

    @property
    def version(self) -> FileVersion | None:
        """The file's version, or None for an event."""
        return FileVersion(self.sha256, self.label, self.sent_at) if self.sha256 else None

    @property
    def _send(self) -> Send:
        return self.author, self.epoch, self.first, self.last


@dataclass(slots=True)
class Searched:
    """The result of the last search for files among a topic's events before the topic index ``end``."""

    end: int = -1
    has_files: bool = False
    file: Newest | None = None
    is_sending: bool = False
    ordinary_end: int = -1
    """A topic index just before which there is known to be no piece. The store's thread may set it."""


class FileList(Schema):
    """The output of the operation ``hub.files``."""

    TYPE = "hub.files"
    transfers: tuple[Transfer, ...]
    """The newest file, and the unfinished transfers that overlap or follow it."""
    is_cut: bool
    """Whether the search reached events that are gone, or its own limit, before it found a file."""
    max_bytes: Number
    """The bytes of events that the topic retains."""
    max_events: Number
    """The number of events that the topic retains; 0 for no limit."""
    retention: str
    """The settings that limit what the topic retains, for messages."""
    positions: dict[str, tuple[str, int]] | None = None
    """Each publisher's epoch and newest sequence number, if the caller asked for them."""
    is_restored: Flag = False
    """Whether the newest file is from before a loss of the store that nobody has accepted."""
    is_withheld: Flag = False
    """Whether that loss is a restore, so that even a receiver without a file may have had a newer one."""
    unconfirmed_for: float = 0.0
    """The seconds for which installers must wait with the newest file, because a restore may yet come to light."""
    lost_at: float = 0.0
    """The Unix time of the store's last loss, accepted or not."""
    warning: str | None = None
    """Why a full store could not keep all newest files, if the caller has given the size of one that it will send."""

    def with_state(self, state: str) -> list[Transfer]:
        return [transfer for transfer in self.transfers if transfer.state == state]

    @property
    def newest(self) -> Transfer | None:
        return next(iter(self.with_state("finished")), None)


class Found(NamedTuple):
    """An event with its topic index, the seconds since it arrived, and the oldest number that its sequence retains."""

    topic_index: int
    detail: Any
    age: float
    oldest: int
    at: float
    """When it arrived. Unlike ``age``, this is not limited by the hub's start."""
    is_trimmed: bool
    """Whether the events before ``oldest`` were deleted, and not just never received."""
    log_offset: int = 0


def find_transfers(
    heads: Iterable[tuple[int, Origin]], read: Callable[[Origin], Found | None]
) -> tuple[list[Transfer], bool]:
    """Search a topic from its newest event backwards, and return `FileList.transfers` and `FileList.is_cut`.

    Only the last piece of each transfer is read, since it tells where the transfer began.

    Args:
        heads: The topic index and the origin of each sequence's newest event.
        read: Returns an event, or None if it is gone.
    """
    # Newest first. The index of an event that has not been read is an upper bound.
    heap = sorted((-index, origin) for index, origin in heads)
    read = cached = cache(read)
    newest: Transfer | None = None
    unfinished: list[Transfer] = []
    began = 0  # the index of the newest file's first piece
    while heap and cached.cache_info().currsize < MAX_READS:
        negated_index, origin = heap[0]
        index = -negated_index
        if index < began:
            break  # a transfer that ended before the newest file began was given up
        found = read(origin)
        if found is None:
            break
        if found.topic_index < index:  # another sequence may have a newer event
            heapq.heapreplace(heap, (-found.topic_index, origin))
            continue
        heapq.heappop(heap)
        piece = Piece.of(found.detail)
        earlier_pieces = 0 if piece is None else piece.offset // piece.step
        first = origin.seq - earlier_pieces
        if piece is not None and first > 0:
            transfer = _transfer_up_to(piece, found, origin._replace(seq=first))
            if piece.is_last:
                start = read(transfer.origin(first))
                index = start.topic_index if start else 0
                if newest is None or (start and _is_overtaken(newest, start, found, read)):
                    newest = transfer
                    began = index
            elif transfer.state == "sending" or newest is None:  # a newer file makes a stalled transfer irrelevant
                unfinished.append(transfer)
        if first > 1:  # go on with the sequence's event before this transfer
            if found.is_trimmed and first <= found.oldest:
                index = 1  # that event is deleted, and so older than all that the other sequences retain
            heapq.heappush(heap, (-(index - 1), origin._replace(seq=first - 1)))
    finished = [] if newest is None else [newest]
    is_cut = newest is None and bool(heap)
    return [*finished, *unfinished[:MAX_SENDING]], is_cut


def _transfer_up_to(piece: Piece, found: Found, first: Origin) -> Transfer:
    """Return the transfer that began at ``first``, and whose newest piece is in the event ``found``."""
    state: Literal["finished", "sending", "stalled"]
    if piece.is_last:
        state = "finished"
    elif found.age < STALL_TIMEOUT:
        state = "sending"
    else:
        state = "stalled"
    content = piece.sha256, piece.size, piece.step
    return Transfer(*content, *first, found.oldest, state, found.at, piece.label, piece.sent_at, found.log_offset)


def _is_overtaken(transfer: Transfer, start: Found, end: Found, read: Callable[[Origin], Found | None]) -> bool:
    """Return whether a finished transfer was stalled when a later file, from ``start`` to ``end``, began or ended."""

    def index_of(seq: int) -> int:
        return found.topic_index if (found := read(transfer.origin(seq))) else -1

    def was_stalled_at(event: Found) -> bool:
        seq = bisect_left(range(transfer.last), event.topic_index, transfer.first, key=index_of)
        before, after = read(transfer.origin(seq - 1)), read(transfer.origin(seq))
        return not (before and after) or after.at - before.at >= STALL_TIMEOUT

    # Only retention deletes in order. A first piece that is damaged, or that never arrived, may be later than the file.
    last = read(transfer.origin(transfer.last))
    is_trimmed = last is not None and last.is_trimmed and transfer.first < transfer.oldest
    began_before = is_trimmed or 0 <= index_of(transfer.first) < start.topic_index
    return began_before and (was_stalled_at(start) or was_stalled_at(end))
