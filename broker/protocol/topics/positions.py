"""Parsing and helpers for offsets on the wire: the origin of an event, and the positions from which a subscriber
resumes.

sequence.py acts on them at the subscriber, and ring.py at the hub.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple, cast

from broker.errors import FrameError
from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.times import StartTime
from broker.protocol.topics.tracker import MAX_SEQ
from broker.protocol.wire import CloseCode

__all__ = [
    "ALL_NAMED",
    "BACKLOG_KEY",
    "COMPACT_KEY",
    "UNREAD_LAST_VALUES",
    "WATERMARKS_KEY",
    "Origin",
    "Positions",
    "RingSince",
    "SequenceStart",
    "Since",
    "check_seq",
    "compact_entry",
    "extra_epoch_key",
    "iter_positions",
    "parse_origin",
    "parse_since",
    "received_up_to",
    "set_watermark",
    "without_all_named",
    "without_extra_epochs",
]

MAX_ID_CHARS: Final = 128
"""The maximum length of a publisher id or an epoch received from a peer. A NodeId has 64 characters, an epoch 16."""

Positions = Mapping[str, Mapping[str, tuple[str, int]]]
Since = Literal["start", "last"] | int | Positions | StartTime | None
RingSince = Literal["start"] | int | Mapping[str, tuple[str, int]] | None
"""The point in one topic from which a subscriber wants to receive events.

It is ``"start"``, a sequence number, the last event received from each publisher as {publisher: (epoch, seq)}, or None
for new events only.
"""


WATERMARKS_KEY: Final = ""
"""The key under which a subscriber's saved offsets hold each hub's resume point (watermark), as {hub's NodeId:
[incarnation id, number]}.

It is not a valid topic.
"""
COMPACT_KEY: Final = "compact"
"""The key of an entry among the watermarks of saved positions which says that the positions leave out sequences that
were read. It is not a valid NodeId."""
UNREAD_LAST_VALUES: Final = COMPACT_KEY, 2
"""The value of that entry if last values from before the watermark may be unread, so that no reply may omit them."""
BACKLOG_KEY: Final = "backlog"
"""The key of an entry among the watermarks of saved positions that has a later watermark: the end of the backlog.

Each sequence with unread events before it is its publisher's main entry, or is named with the number 0.
"""
ALL_NAMED: Final = {"all": ("all", 1)}
"""Stands in place of the watermarks in saved positions that have none yet, and says that they name every sequence of
which the subscription knew. The hub has to guess which epochs of a publisher precede the named one, and is wrong if two
programs have used one key at the same time. With this entry the subscriber reads any other sequence from its start."""
MAX_WATERMARK_HUBS: Final = 16
"""The most hubs whose watermarks a subscriber keeps. Hubs without a disk have a new NodeId at each start."""


class SequenceStart(NamedTuple):
    """The hub's statement of the ``first`` sequence number that a subscriber should get from one publisher, and of that
    publisher's ``newest``.

    ``newest`` is below ``first`` while there is no event to deliver.
    """

    publisher: str
    epoch: str
    first: int
    newest: int


class Origin(NamedTuple):
    """The identity of an event within its topic: publisher, epoch and sequence number."""

    publisher: str
    epoch: str
    seq: int


def check_seq(seq: int, minimum: int) -> None:
    """Raise FrameError unless ``seq`` is an integer from ``minimum`` to `MAX_SEQ`."""
    if type(seq) is not int or not minimum <= seq <= MAX_SEQ:
        raise _bad_message(f"a sequence number must be an integer from {minimum} to {MAX_SEQ}, not {seq!r}")


def _bad_message(message: str) -> FrameError:
    return FrameError(message, close_code=CloseCode.BAD_MESSAGE)


def parse_origin(meta: Mapping[str, Any] | None) -> Origin | None:
    """Return the publisher, epoch and sequence number in a message's ``meta``, or None if it has none of them.

    Raises:
        FrameError: Only some are present, or one is invalid. Treating such an event as unsequenced would number it
            twice.
    """
    if meta is None or not ("author" in meta or "epoch" in meta or "seq" in meta):
        return None
    publisher = meta.get("author")
    epoch = meta.get("epoch")
    seq = meta.get("seq")
    if not (_is_id(publisher) and _is_id(epoch) and type(seq) is int and 1 <= seq <= MAX_SEQ):
        raise _bad_message("meta: author and epoch must be strings, and seq an integer from 1")
    return Origin(publisher, epoch, seq)  # type: ignore[arg-type]


def _is_id(value: object) -> bool:
    return isinstance(value, str) and 0 < len(value) <= MAX_ID_CHARS


def parse_since(value: Any) -> Since:
    """Validate and return the ``since`` field (where to start) of a ``__subscribe`` message. Raises FrameError if it is
    malformed."""
    if value in (None, "start", "last") or (type(value) is int and 0 <= value <= MAX_SEQ):
        return cast(Since, value)
    if time := StartTime.from_wire(value):
        return time
    if isinstance(value, dict):
        return {topic: _parse_topic_positions(publishers) for topic, publishers in value.items()}
    raise _bad_message(
        "since must be null, 'start', 'last', a number from 0, a time, or {topic: {author: [epoch, seq]}}"
    )


def _parse_topic_positions(publishers: Any) -> dict[str, tuple[str, int]]:
    if isinstance(publishers, dict):
        found = {publisher: tuple(at) for publisher, at in publishers.items() if isinstance(at, (list, tuple))}
        if len(found) == len(publishers) and all(
            len(at) == 2 and _is_id(at[0]) and type(at[1]) is int and 0 <= at[1] <= MAX_SEQ for at in found.values()
        ):
            return found
    raise _bad_message("since: positions must be {topic: {author: [epoch, seq]}}")


def extra_epoch_key(publisher: str, epoch: str) -> str:
    """Return the key for a subscriber's saved offsets when they must hold more than one entry for the same publisher.

    That happens when the publisher has restarted its sequence numbers under a new id (epoch). The main entry uses the
    plain NodeId.
    """
    return f"{publisher}/{epoch}"


def iter_positions(positions: Positions) -> Iterator[tuple[str, Origin]]:
    """Yield the topic and the last event read from each publisher and epoch in a subscriber's saved offsets, skipping
    the hubs' watermarks."""
    for topic, publishers in positions.items():
        if topic != WATERMARKS_KEY:
            for name, (epoch, seq) in publishers.items():
                yield topic, Origin(name.removesuffix(extra_epoch_key("", epoch)), epoch, seq)


def compact_entry(since: Since) -> tuple[str, int] | None:
    """Return the entry that marks positions as compact, if ``since`` has it."""
    return since.get(WATERMARKS_KEY, {}).get(COMPACT_KEY) if isinstance(since, Mapping) else None


def set_watermark(watermarks: dict[str, tuple[str, int]], hub: str, incarnation: str, number: int) -> None:
    """Record a hub's newest watermark, and forget the oldest hub's if there are more than `MAX_WATERMARK_HUBS`."""
    watermarks.pop(hub, None)
    watermarks[hub] = incarnation, number
    if len(watermarks) > MAX_WATERMARK_HUBS:
        del watermarks[next(one for one in watermarks if one != COMPACT_KEY)]


def without_all_named(positions: Positions) -> Positions:
    """Return saved positions without `ALL_NAMED`, which a hub would take for a watermark that it does not know."""
    if positions.get(WATERMARKS_KEY, {}).keys() != ALL_NAMED.keys():
        return positions
    return {topic: publishers for topic, publishers in positions.items() if topic != WATERMARKS_KEY}


def without_extra_epochs(positions: Positions) -> Positions:
    """Return a subscriber's saved offsets with only one epoch per publisher, which is the form that a hub accepts.

    The hub reports how far the other epochs go, and the subscriber then requests what it lacks of them.
    """
    return {
        topic: {name: at for name, at in publishers.items() if not name.endswith(extra_epoch_key("", at[0]))}
        for topic, publishers in positions.items()
    }


def received_up_to(since: RingSince, sequences: Sequence[RingSequence]) -> dict[RingSequence, int]:
    """Return, for each publisher and epoch, the sequence number up to which a subscriber that resumes from ``since``
    has every event.

    ``sequences`` must be in the order of their first event. A publisher that the positions do not name started after
    they were saved. Of several epochs of one publisher, those seen before the named one count as fully received. The
    result never exceeds a sequence's newest number: later events do not exist yet, or are meant for others to whom the
    subscriber forwards them.
    """
    if not isinstance(since, Mapping):
        received = max(0, since - 1) if isinstance(since, int) else 0
        return {sequence: min(received, sequence.newest) for sequence in sequences}
    known = {(sequence.publisher, sequence.epoch) for sequence in sequences}
    found: dict[RingSequence, int] = {}
    reached: set[str] = set()
    for sequence in sequences:
        epoch, seq = since.get(sequence.publisher, ("", 0))
        if epoch == sequence.epoch:
            reached.add(sequence.publisher)
            found[sequence] = min(seq, sequence.newest)
        else:
            behind = sequence.publisher not in reached and (sequence.publisher, epoch) in known
            found[sequence] = sequence.newest if behind else 0
    return found
