"""What a hub and its spokes say of names and presence, and the form of a dead letter. Each is checked on reading.

Not here: when it is said (dealing.py, member.py).
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Annotated, Any, Final, Literal, NamedTuple

import orjson
from pydantic import FailFast, Field, StrictInt

from broker.errors import TopicError
from broker.protocol.chunks import MORE, split_message
from broker.protocol.codec import Message, compact, decode, encode
from broker.protocol.messages import Schema
from broker.protocol.topics.retention import MAX_KEY_CHARS
from broker.protocol.wire import DEAD_LETTER_PREFIX

__all__ = [
    "MAX_CONCURRENCY",
    "MAX_DELAY",
    "MAX_PATTERNS",
    "MAX_PREFETCH",
    "MAX_REASON_LENGTH",
    "MAX_WILL_BYTES",
    "REJOIN",
    "Delivery",
    "EventId",
    "Failure",
    "GroupJoin",
    "GroupStatus",
    "MemberReport",
    "Presence",
    "Work",
    "check_group_name",
    "dead_letter",
    "describe_skipped",
    "key_of",
    "unwrap_dead_letter",
    "work_frames",
]  # fmt: skip

MAX_CONCURRENCY: Final = 1_000
MAX_PREFETCH: Final = 1_000
"""Events that wait at a member for their turn."""
MAX_PATTERNS: Final = 64
"""Of one name."""
MAX_DELAY: Final = 7 * 86_400.0
"""Seconds by which a member may put off the next try: as long as a topic is kept by default."""
MAX_REASON_LENGTH: Final = 300
"""Characters of the reason for a failure."""
MAX_WILL_BYTES: Final = 1_536
"""Bytes of a will as an event: the hub holds one for each NodeId, and as a text it fits the smallest frame."""
REJOIN: Final = "REJOIN"
MAX_WORK_BYTES: Final = 262_144
"""Of one ``topic.work``: a quarter of a connection's lane."""
WORK_OVERHEAD_BYTES: Final = 512
"""More bytes than a ``topic.work`` has besides the text of its one event."""

_GROUP_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,64}")

Count = Annotated[StrictInt, Field(ge=0, lt=2**53)]
ShortId = Annotated[str, Field(max_length=64)]
Key = Annotated[str, Field(max_length=MAX_KEY_CHARS)]

EventId = tuple[str, Count, Count]
"""An event to a name: topic, generation, place. Where places begin anew the generation is another, so that a late
report is never taken for one about another event."""


class Delivery(NamedTuple):
    """An event for a member. ``tries`` have failed before; ``again``: somebody may have begun it."""

    id: EventId
    failed_attempts: Count
    redelivered: bool
    text: str


class Failure(NamedTuple):
    """``tries``: as it was dealt, so that a failure that is reported twice counts once."""

    id: EventId
    failed_attempts: Count
    reason: Annotated[str, Field(max_length=MAX_REASON_LENGTH)]
    after: Annotated[float, Field(ge=0, le=MAX_DELAY)] | None


@dataclass(frozen=True)
class GroupJoin(Schema):
    """``store``, ``commit``: from `Standing`, of who has been a member before."""

    TYPE = "topic.join"
    member: ShortId
    name: str
    topics: Annotated[list[str], Field(min_length=1, max_length=MAX_PATTERNS, fail_fast=True)]
    since: Literal["start", "last"] | None = None
    in_order: Annotated[bool, Field(alias="inOrder")] = False
    at_once: Annotated[int, Field(alias="atOnce", ge=1, le=MAX_CONCURRENCY)] = 1
    store: ShortId = ""
    commit: Count = 0


@dataclass(frozen=True)
class MemberReport(Schema):
    """``holds``: events that it has begun, with their keys; ``only``: it gives back all others.
    ``ahead``: how many it takes beyond those that it can begin; ``drains``: it takes none at all."""

    TYPE = "topic.handled"
    member: ShortId
    ref: Count
    done: Annotated[list[EventId], FailFast()] = field(default_factory=list)
    failed: Annotated[list[Failure], FailFast()] = field(default_factory=list)
    holds: Annotated[list[tuple[EventId, Key | None]], FailFast()] = field(default_factory=list)
    only: bool = False
    ahead: Annotated[int, Field(ge=0, le=MAX_PREFETCH)] = 0
    drains: bool = False
    leaves: bool = False
    more: bool = False

    def frames(self, max_bytes: int) -> list[bytes]:
        detail = vars(self) | {"failed": list(map(tuple, self.failed))}
        return split_message(self.TYPE, detail, max_bytes, cut=("done", "failed", "holds"), first=MORE)


@dataclass(frozen=True)
class Work(Schema):
    """``heard``: the member's last report when it was dealt. ``part``: of the next event's text."""

    TYPE = "topic.work"
    member: str
    heard: int
    events: Annotated[list[Delivery], FailFast()] = field(default_factory=list)
    part: str = ""


@dataclass(frozen=True)
class GroupStatus(Schema):
    """Reports up to ``ref`` are stored, and so the name stands. With a ``code`` it is no member:
    ``REJOIN`` may be one again, every other is a refusal. The empty ``member`` means all of the connection.
    ``commit``: how far the store is; ``unsure``: it has lost what nobody can name.
    ``accepted``: when the hub found the latest loss of the store that an operator has accepted for this group.
    ``skipped``: stored events that the group left out when this member created it.
    ``removed``: the hub had dropped this member before it joined again, and released its events to others."""

    TYPE = "topic.standing"
    member: str
    ref: int = 0
    store: ShortId = ""
    silence: Annotated[float, Field(gt=0)] = 30.0
    waiting: int = 0
    lost: int = 0
    why: str = ""
    code: str = ""
    commit: Count = 0
    unsure: bool = False
    accepted: float | None = None
    skipped: Count | None = None
    removed: bool | None = None


@dataclass(frozen=True)
class Presence(Schema):
    """``will``: the text of an event. Not ``online``: a goodbye."""

    TYPE = "hub.presence"
    online: bool = True
    after: Annotated[float, Field(ge=0, le=MAX_DELAY)] = 10.0
    will: Annotated[str, Field(max_length=MAX_WILL_BYTES)] | None = None


def check_group_name(name: object) -> None:
    """It is one token of a topic, since its dead letters have one."""
    if not isinstance(name, str) or not _GROUP_NAME.fullmatch(name):
        raise TopicError(f"name {name!r:.80}: 1 to 64 letters, digits, '_' and '-'", code="BAD_NAME")


def describe_skipped(group: str, count: int) -> str:
    """Return the warning, logged by hub and member, that a new consumer group starts after stored events."""
    return (
        f'new consumer group {group} skips {count} stored events; since="start" (--since start) includes them. '
        f"To get them now, stop its members and run `broker name TICKET {group} --rewind start`"
    )


def key_of(meta: dict[str, Any] | None) -> str | None:
    key = meta.get("key") if meta else None
    return key[:MAX_KEY_CHARS] if isinstance(key, str) else None


def work_frames(member: str, last_report: int, events: Iterable[Delivery], max_bytes: int) -> Iterator[bytes]:
    """Events travel as texts, in parts if need be: one may be as large and as deep as a message can be."""

    def frame(**what: Any) -> bytes:
        return compact(orjson.dumps({"type": Work.TYPE, "detail": {"member": member, "heard": last_report, **what}}))

    room = (
        min(max_bytes, MAX_WORK_BYTES) - WORK_OVERHEAD_BYTES
    ) // 4  # a character of JSON text takes 4 bytes at most inside a string
    rows: list[tuple[Any, ...]] = []
    size = 0
    for id, tries, again, text in events:
        if rows and size + len(text) > room:
            yield frame(events=rows)
            rows, size = [], 0
        cuts = range(0, len(text), room)
        yield from (frame(part=text[at : at + room]) for at in cuts[:-1])
        rows.append((id, tries, again, text[cuts[-1] :]))
        size += len(text) + WORK_OVERHEAD_BYTES // 4
    if rows:
        yield frame(events=rows)


def dead_letter(name: str, frame: bytes, tries: int, why: str, own: dict[str, Any], most: int) -> bytes | None:
    """The event once more, on the name's topic of dead letters and with the hub's ``own`` author, epoch and seq. None
    for another name's dead letter: two names would hand it to and fro."""
    topic, detail, meta = unwrap_dead_letter(name, decode(frame))
    if topic.startswith(DEAD_LETTER_PREFIX):
        return None
    rest = {key: value for key, value in (meta or {}).items() if key != "ttl"}
    dead = {"topic": topic, **{key: rest.get(key) for key in own}, "tries": tries, "why": why}
    letter = encode(DEAD_LETTER_PREFIX + name, detail, {**rest, **own, "dead": dead})
    return (
        letter
        if len(letter) <= most
        else encode(DEAD_LETTER_PREFIX + name, None, {**own, "dead": {**dead, "cut": True}})
    )


def unwrap_dead_letter(name: str, event: Message) -> Message:
    """A dead letter of this name as the event that it was; any other event as it is."""
    if event.type == DEAD_LETTER_PREFIX + name:
        rest = dict(event.meta or {})
        match rest.pop("dead", None):
            case {"topic": str(topic), "author": author, "epoch": epoch, "seq": seq}:
                return Message(topic, event.detail, {**rest, "author": author, "epoch": epoch, "seq": seq})
    return event
