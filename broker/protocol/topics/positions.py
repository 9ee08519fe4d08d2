"""Where an event, or a subscriber, is in the sequences of a topic, as a peer may write it.

Not here: what follows from it (sequence.py at the subscriber, ring.py at the hub).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple

from broker.errors import FrameError
from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.tracker import MAX_SEQ
from broker.protocol.wire import CloseCode

__all__ = [
    "WATERMARKS_KEY",
    "Origin",
    "Positions",
    "RingSince",
    "SequenceStart",
    "Since",
    "check_seq",
    "extra_epoch_key",
    "iter_positions",
    "parse_origin",
    "parse_since",
    "received_up_to",
    "without_extra_epochs",
]  # fmt: skip

MAX_ID_CHARS: Final = 128
"""Characters of an author or epoch from a peer: a NodeId has 64, an epoch 16."""

Positions = Mapping[str, Mapping[str, tuple[str, int]]]
Since = Literal["start", "last"] | int | Positions | None
RingSince = Literal["start"] | int | Mapping[str, tuple[str, int]] | None
"""The same for one topic: positions are {author: (epoch, seq)}."""


WATERMARKS_KEY: Final = ""
"""The topic under which positions have marks and not authors: {hub's NodeId: [its life, number]}. No topic is called
so."""


class SequenceStart(NamedTuple):
    """Where a subscriber begins in a sequence, and the newest number that there is; it is lower while there is none."""

    publisher: str
    epoch: str
    first: int
    newest: int


class Origin(NamedTuple):
    """Who sent an event, and as which of theirs."""

    publisher: str
    epoch: str
    seq: int


def check_seq(seq: int, least: int) -> None:
    if type(seq) is not int or not least <= seq <= MAX_SEQ:
        raise _bad_message(f"sequence number {seq!r} is not an integer from {least} to {MAX_SEQ}")


def _bad_message(message: str) -> FrameError:
    return FrameError(message, close_code=CloseCode.BAD_MESSAGE)


def parse_origin(meta: Mapping[str, Any] | None) -> Origin | None:
    """Author, epoch and seq of a message's ``meta``; None when it has none (an upstream peer).

    FrameError when it has some of them, or what cannot be one: taken for none it would be numbered a second time.
    """
    if meta is None or not ("author" in meta or "epoch" in meta or "seq" in meta):
        return None
    author, epoch, seq = meta.get("author"), meta.get("epoch"), meta.get("seq")
    if not (_is_id(author) and _is_id(epoch) and type(seq) is int and 1 <= seq <= MAX_SEQ):
        raise _bad_message("meta: author and epoch are strings, seq an integer from 1")
    return Origin(author, epoch, seq)  # type: ignore[arg-type]


def _is_id(value: object) -> bool:
    return isinstance(value, str) and 0 < len(value) <= MAX_ID_CHARS


def parse_since(value: Any) -> Since:
    """The ``since`` of a ``__subscribe``; FrameError when it is none of its five forms."""
    if value is None:
        return None
    if value == "start":
        return "start"
    if value == "last":
        return "last"
    if type(value) is int and 0 <= value <= MAX_SEQ:
        return value
    if isinstance(value, dict):
        return {topic: _parse_topic_positions(authors) for topic, authors in value.items()}
    raise _bad_message("since: null, 'start', 'last', a number from 0, or {topic: {author: [epoch, seq]}}")


def _parse_topic_positions(authors: Any) -> dict[str, tuple[str, int]]:
    if isinstance(authors, dict):
        found = {author: tuple(at) for author, at in authors.items() if isinstance(at, (list, tuple))}
        if len(found) == len(authors) and all(
            len(at) == 2 and _is_id(at[0]) and type(at[1]) is int and 0 <= at[1] <= MAX_SEQ for at in found.values()
        ):
            return found
    raise _bad_message("since: positions are {topic: {author: [epoch, seq]}}")


def extra_epoch_key(author: str, epoch: str) -> str:
    """In the positions that a program keeps one epoch stands under its author's name, and any other under this one."""
    return f"{author}/{epoch}"


def iter_positions(positions: Positions) -> Iterator[tuple[str, Origin]]:
    """Each sequence with its topic, and how far it was read."""
    for topic, authors in positions.items():
        if topic != WATERMARKS_KEY:
            for name, (epoch, seq) in authors.items():
                yield topic, Origin(name.removesuffix(extra_epoch_key("", epoch)), epoch, seq)


def without_extra_epochs(positions: Positions) -> Positions:
    """Without further epochs. A hub says how far those are, and the subscriber asks for what it lacks of them."""
    return {
        topic: {name: at for name, at in authors.items() if not name.endswith(extra_epoch_key("", at[0]))}
        for topic, authors in positions.items()
    }


def received_up_to(since: RingSince, sources: Sequence[RingSequence]) -> dict[RingSequence, int]:
    """Up to which number of each source a seeker has everything; ``sources`` are in the order of their first event.

    An author that positions do not name began after they were taken. Of several epochs of one author, those heard of
    before the named one are behind it. It is never more than the newest: what comes after that nobody has had, or it
    is for others to whom the seeker passes it on.
    """
    if not isinstance(since, Mapping):
        had = max(0, since - 1) if isinstance(since, int) else 0
        return {source: min(had, source.newest) for source in sources}
    known = {(source.publisher, source.epoch) for source in sources}
    found: dict[RingSequence, int] = {}
    reached: set[str] = set()
    for source in sources:
        epoch, seq = since.get(source.publisher, ("", 0))
        if epoch == source.epoch:
            reached.add(source.publisher)
            found[source] = min(seq, source.newest)
        else:
            behind = source.publisher not in reached and (source.publisher, epoch) in known
            found[source] = source.newest if behind else 0
    return found
