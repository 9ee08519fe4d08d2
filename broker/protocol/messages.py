"""The shapes of control messages: one class a message, checked on reading. docs/protocol.md is tested against them.

A detail is wholly right or refused, with FrameError 24 and the field's name. Unknown keys are ignored, and so is a
wrong value of a field that is `LENIENT`. Not here: ``hub.register`` (registration.py), ``call.*``, where each
microsecond counts (calls/), and what follows from a message.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar, Final, Literal, Self

from pydantic import Field, StrictBool, StrictFloat, StrictInt, ValidationError, WrapValidator
from pydantic_core import PydanticUseDefault

from broker.errors import FrameError
from broker.protocol.codec import encode
from broker.protocol.topics.positions import MAX_ID_CHARS
from broker.protocol.topics.tracker import MAX_SEQ
from broker.protocol.topics.verdict import Repair
from broker.protocol.values import describe_validation_error, type_adapter
from broker.protocol.wire import CloseCode

__all__ = [
    "LENIENT", "AckMessage", "BeginMessage", "ClusterHubsMessage", "Contact", "Flag", "HeadMessage", "HubError",
    "InvitationMessage", "LostMessage", "Mode", "PauseMessage", "PeerList", "PendingMessage", "PingMessage",
    "PongMessage", "ProgressMessage", "RepairMessage", "ResumeMessage", "Schema", "SignedBatch", "SubscribeMessage",
    "SwarmStateMessage", "SyncMessage", "UnsubscribeMessage",
]  # fmt: skip

MAX_PATTERNS_PER_MESSAGE: Final = 10_000
MAX_TAG_LENGTH: Final = 64
"""Characters of what a subscriber calls its subscription."""
MAX_CONTACTS: Final = 64
"""Of one invitation, and addresses of each."""
MAX_NODES: Final = 100_000
"""NodeIds in one list."""


def _or_default(value: Any, check: Callable[[Any], Any]) -> Any:
    try:
        return check(value)
    except ValidationError:
        raise PydanticUseDefault from None


LENIENT: Final = WrapValidator(_or_default)

# Lists fail fast: a frame has room for half a million wrong items.
Flag = Annotated[StrictBool, LENIENT]
Number = Annotated[StrictInt, Field(ge=0, le=MAX_SEQ)]
Seq = Annotated[StrictInt, Field(ge=1, le=MAX_SEQ)]
Name = Annotated[str, Field(max_length=MAX_ID_CHARS)]
Tag = Annotated[str, Field(max_length=MAX_TAG_LENGTH)]
Id = Annotated[str, Field(pattern="^[0-9a-f]{64}$")]
Ids = Annotated[tuple[Id, ...], Field(max_length=MAX_NODES, fail_fast=True)]
Addresses = Annotated[tuple[str, ...], Field(max_length=MAX_CONTACTS, fail_fast=True)]


class Schema:
    """The detail of one type of message, as a dataclass."""

    TYPE: ClassVar[str]
    CLOSE_CODE: ClassVar[CloseCode] = CloseCode.BAD_MESSAGE
    """The code with which the connection is closed when a detail is invalid."""

    @classmethod
    def read(cls, detail: Any) -> Self:
        """Validate a message's detail and return it as an instance. Raise FrameError, naming the field, if invalid."""
        kind: Any = cls
        try:
            message: Self = type_adapter(kind).validator.validate_python(detail)
        except ValidationError as error:
            problem = cls.describe_error(error) if isinstance(detail, dict) else "detail must be an object"
            raise FrameError(f"{cls.TYPE}: {problem}", close_code=cls.CLOSE_CODE) from None
        return message

    @classmethod
    def read_leniently(cls, detail: Any) -> Self:
        """Validate a detail as `read` does, but treat one that is not an object as an empty object."""
        return cls.read(detail if isinstance(detail, dict) else {})

    @classmethod
    def describe_error(cls, error: ValidationError) -> str:
        """Return the path and the problem of the first invalid field, for the close reason."""
        return describe_validation_error(error)

    def to_json(self) -> dict[str, Any]:
        """Without the fields that are None."""
        kind: Any = type(self)
        detail: dict[str, Any] = type_adapter(kind).dump_python(self, by_alias=True, exclude_none=True)
        return detail

    def frame(self) -> bytes:
        return encode(self.TYPE, self.to_json())


@dataclass(frozen=True)
class HubError(Schema):
    """A complaint that does not end the connection. ``action``: what was wanted with what it is ``about``."""

    TYPE = "hub.error"
    code: Annotated[str, LENIENT] = ""
    message: Annotated[str, LENIENT] = ""
    about: Annotated[str | None, LENIENT] = None
    action: Annotated[str | None, LENIENT] = None


@dataclass(frozen=True)
class PingMessage(Schema):
    """A request for a ``hub.pong``, which arrives after the hub has handled everything that was sent before."""

    TYPE = "hub.ping"
    n: Annotated[StrictInt | StrictFloat | None, LENIENT] = None
    """A number that the reply repeats."""


class PongMessage(PingMessage):
    """The hub's reply to a ``hub.ping``."""

    TYPE = "hub.pong"


@dataclass(frozen=True)
class ClusterHubsMessage(Schema):
    """The other hubs of the cluster, which a hub sends to its spokes so that they can fail over."""

    TYPE = "hub.realm"
    hubs: Annotated[list[Any], LENIENT] = field(default_factory=list)
    """The NodeId and addresses of each hub. The spoke skips entries that `Ticket.at` cannot read."""


# Subscriptions.


@dataclass(frozen=True)
class _PatternsMessage(Schema):
    topics: Annotated[list[str], Field(min_length=1, fail_fast=True)]

    def __post_init__(self) -> None:
        if len(self.topics) > MAX_PATTERNS_PER_MESSAGE:
            why = f"{self.TYPE}: more than {MAX_PATTERNS_PER_MESSAGE} topics in one message"
            raise FrameError(why, close_code=CloseCode.LIMIT)


@dataclass(frozen=True)
class SubscribeMessage(_PatternsMessage):
    """A wrong ``policy`` or ``patience`` is answered, and ends no connection; ``since`` is for `parse_since`."""

    TYPE = "__subscribe"
    policy: Any = "block"
    patience: Any = None
    since: Any = None
    again: Flag = False
    tag: Tag | None = None


class UnsubscribeMessage(_PatternsMessage):
    TYPE = "__unsubscribe"


class PauseMessage(_PatternsMessage):
    TYPE = "topic.pause"


@dataclass(frozen=True)
class ResumeMessage(_PatternsMessage):
    TYPE = "topic.resume"
    tag: Tag | None = None


@dataclass(frozen=True)
class BeginMessage(Schema):
    """``at``: topic, author, epoch, first and newest number of sequences. ``mark``: the hub's life and its number."""

    TYPE = "topic.begin"
    at: Annotated[list[tuple[str, str, str, StrictInt, StrictInt]], Field(fail_fast=True)] | None = None
    mark: tuple[str, StrictInt] | None = None
    tag: str = ""
    gap: str | None = None
    topics: Annotated[list[str], Field(fail_fast=True)] | None = None
    """With a ``gap`` and no ``tag``: the topics or patterns that the gap concerns. None: all."""
    asked: Flag = False
    more: Flag = False


# Sequences.


@dataclass(frozen=True)
class HeadMessage(Schema):
    """From a hub: the newest number of a sequence."""

    TYPE = "topic.head"
    topic: str
    author: Name
    epoch: Name
    seq: Number
    baseline: Flag = False
    tag: str | None = None


@dataclass(frozen=True)
class ProgressMessage(Schema):
    """To a hub: how far the sender's own sequence is, or how far it has heard that of another ``author``."""

    TYPE = "topic.head"
    topic: str
    epoch: Annotated[str, Field(pattern="^[0-9A-Za-z]{16}$")]
    seq: Number
    author: Annotated[str | None, LENIENT] = None
    first: Annotated[Seq, LENIENT] = 1
    acked: Annotated[Number | None, LENIENT] = None
    gossip: Annotated[Number, LENIENT] = 0
    last: Annotated[Number | None, LENIENT] = None


@dataclass(frozen=True)
class AckMessage(Schema):
    TYPE = "topic.ack"
    topic: str
    epoch: str
    seq: StrictInt
    window: Annotated[StrictInt | None, LENIENT] = None
    durable: Annotated[StrictBool | None, LENIENT] = None


@dataclass(frozen=True)
class _RangeMessage(Schema):
    """Numbers of one sequence, both ends included."""

    topic: str
    author: Name
    epoch: Name
    a: Annotated[Seq, Field(alias="from")]
    b: Annotated[Seq, Field(alias="to")]

    def __post_init__(self) -> None:
        if self.a > self.b:
            raise ValueError("from is above to")

    @property
    def range(self) -> Repair:
        return Repair(self.topic, self.author, self.epoch, self.a, self.b)


class RepairMessage(_RangeMessage):
    TYPE = "topic.repair"


@dataclass(frozen=True)
class LostMessage(_RangeMessage):
    TYPE = "topic.lost"
    why: Annotated[str | None, LENIENT] = None


class PendingMessage(_RangeMessage):
    """From a hub, in answer to ``topic.repair``: the publisher is still sending these events to the hub."""

    TYPE = "topic.pending"


@dataclass(frozen=True)
class SyncMessage(Schema):
    """To a hub, and its answer: that comes behind all events and repairs that the hub has sent or owes the asker."""

    TYPE = "topic.sync"


# Gossip.

Mode = Literal["gossip", "hub", "standby"]
"""What a swarm carries: events that publishers put there themselves, events that the hub puts there, or nothing yet."""


@dataclass(frozen=True)
class PeerList(Schema):
    TYPE = "hub.peers"
    add: Ids = ()
    remove: Ids = ()
    full: Flag = False


@dataclass(frozen=True)
class Contact:
    """One to join by way of, and where it is."""

    id: str
    addrs: Addresses = ()
    relays: Addresses = ()


@dataclass(frozen=True)
class InvitationMessage(Schema):
    """From a hub. ``id`` None: the swarm is to be left. ``authors`` None: every member may publish. ``mode`` None:
    the hub lacks the capability ``gossip/2``. ``reserve``: the swarm is to be joined only while no hub is connected."""

    TYPE = "topic.swarm"
    topic: str
    generation: Number
    id: Id | None = None
    bootstrap: Annotated[tuple[Contact, ...], Field(max_length=MAX_CONTACTS, fail_fast=True)] = ()
    hubs: Ids = ()
    authors: Ids | None = None
    max: Annotated[Number | None, LENIENT] = None
    mode: Annotated[Mode | None, LENIENT] = None
    reserve: Flag = False


@dataclass(frozen=True)
class SwarmStateMessage(Schema):
    """To a hub: whether the sender hears a swarm, or wants one. ``linked``: it has a neighbour that is no hub.
    ``pin``: its program asks for gossip on this topic."""

    TYPE = "topic.swarm"
    topic: str
    generation: Number
    joined: StrictBool
    neighbours: Annotated[Number, LENIENT] = 0
    want: Flag = False
    lagged: Flag = False
    linked: Flag = False
    pin: Flag = False


@dataclass(frozen=True)
class SignedBatch(Schema):
    """``data`` is base64, of which ``more`` may follow."""

    TYPE = "topic.batch"
    topic: str
    data: str
    more: Flag = False
