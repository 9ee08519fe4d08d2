"""The interface between a hub and a log that all hubs of a cluster share (docs/decisions/0041-shared-log.md).

A hub asks for changes, and the log decides their order: it gives events their indexes and offsets, and drops those that
it already has. Every commit, of any hub, raises the log's *version* by one. The result of each operation says what has
changed since the version that the hub knew, so all hubs learn of their own changes and of the others' in the same way.

A hub learns only of changes that are as safe as its own confirmed commits. So it may acknowledge whatever it knows.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol, TypeVar, runtime_checkable

from broker.hub.store import SequenceRow, StoredRun, StoreReader, StoreState, TopicRow
from broker.hub.store.redis_memory import RedisMemory
from broker.hub.store.shared_clock import LogClock

__all__ = [
    "GROUP_RECORDS",
    "MIGRATED_RECORD",
    "MISSED_RECORDS",
    "Era",
    "LogChange",
    "LogHead",
    "LogSnapshot",
    "LogUpdate",
    "SharedLog",
    "Trim",
]

T = TypeVar("T")

GROUP_RECORDS: Final = "name"
"""The kind of the records that hold consumer groups. Only the holder of the coordinator's lease may write them."""
MISSED_RECORDS: Final = "missed"
"""The kind of the records, by topic, which tell the group coordinator that acknowledged events may be missing."""
MIGRATED_RECORD: Final = ("marks", "migrated")
"""The (kind, key) of the record that lists the incarnation ids of the histories from which the log was made."""

Key = tuple[str, str]


class LogHead(NamedTuple):
    """The state of a shared log as a whole.

    Attributes:
        version: Rises with each commit. It is also the watermark that follows all events so far.
        offset: The offset at which the log ends. It too rises with each commit.
        id: Tells the log from any other.
        numbering: Changes whenever tombstones are dropped.
        floor: The offset below which events may have been deleted whose tombstones are gone.
        forgot: The highest watermark of such an event, or -1.
        lost, lost_offset: The version and the offset after a loss of unknown extent was last recorded, or 0.
        late_from, late_to: The offsets between which the events' times may not rise.
    """

    version: int = 0
    offset: int = 0
    id: int = 0
    numbering: int = 0
    floor: int = 0
    forgot: int = -1
    lost: int = 0
    lost_offset: int = 0
    late_from: int = 0
    late_to: int = 0

    @property
    def capability(self) -> str:
        """The capability by which hubs recognise that they have the same log."""
        return f"log/{self.id:x}"


class Era(NamedTuple):
    """A stretch of a log's history. A new one begins whenever the server may have lost commits, and when the retention
    rules change. A version beyond the end of its era belongs to commits that the log no longer has.

    Attributes:
        id: 16 hex digits. Watermarks and resume tokens carry it as their incarnation.
        version, offset: The log's when the era began, and so the end of the era before.
        rules: By pattern, whether topics are stored; None until a hub has said so.
    """

    id: str
    version: int
    offset: int
    rules: Mapping[str, bool] | None


class Trim(NamedTuple):
    """The removal of a topic's events before the index ``first``. The fields are those of `TopicRow`."""

    created_offset: int
    first: int
    removal_reason: str
    removed_offset: int


class LogSnapshot(NamedTuple):
    """All that a hub knows of the log apart from its events, for a server that has lost commits."""

    state: StoreState
    loss: float
    """The time to record as that of a loss of unknown extent; 0 if the hub can tell which events are lost."""


@dataclass(slots=True)
class LogChange:
    """The changes that a hub asks for in one transaction. Asking twice does no harm.

    Attributes:
        runs: New events. Their ``offsets`` count from 0, and their ``start``, ``watermark`` and ``at`` are ignored.
        at: The time of the commit.
        adopted: The topics with runs of another hub's publishers. A gap before those is recorded as in ``missed``.
        removed: By topic, publisher and epoch, the number up to which a trim has removed the sequence's events.
        forgotten: The sequences to stop tracking, each with the index that its newest event must have.
        expiries: By topic, the index that its next event must have, and when its newest event is to expire.
        deletions: The topics to delete, each with the ``created_offset`` and the next index that it must have.
        gaps: The topics of which an unknown number of events will never be in the log.
        missed: Those of which such events were acknowledged, so that subscribers and consumer groups are told too.
        term: The token of the lease that the hub must hold, if ``records`` has any of consumer groups.
        rules: If given, the hub's rules for which topics are stored.
        is_loss: Whether to record a loss of unknown extent.
        must_write: Whether to raise the version even if nothing else changes.
        must_be_current: Whether even a poll must make sure that the log has not gone on at another server.
    """

    runs: list[StoredRun] = field(default_factory=list)
    at: float = 0.0
    adopted: set[str] = field(default_factory=set)
    trims: dict[str, Trim] = field(default_factory=dict)
    removed: dict[tuple[str, str, str], int] = field(default_factory=dict)
    forgotten: dict[tuple[str, str, str], int] = field(default_factory=dict)
    expiries: dict[str, tuple[int, float]] = field(default_factory=dict)
    deletions: dict[str, tuple[int, int]] = field(default_factory=dict)
    gaps: set[str] = field(default_factory=set)
    missed: set[str] = field(default_factory=set)
    records: dict[Key, bytes | None] = field(default_factory=dict)
    term: str = ""
    rules: Mapping[str, bool] | None = None
    is_loss: bool = False
    must_write: bool = False
    must_be_current: bool = False


@dataclass(slots=True)
class LogUpdate:
    """The changes in a shared log since the previous update. A value of None stands for a deleted entry.

    Attributes:
        runs: By topic, all its new events, if they are the hub's own, or it follows the topic and they are not many.
        is_whole: Whether the update lists everything that the log has, and not only the changes.
        is_reset: Whether the log has lost commits that the hub had seen, and has gone on without them.
        is_written: Whether the change that the hub asked for was a write.
        is_fenced: Whether that change was refused altogether, because the hub has lost its lease.
        memory: The server's use of its memory after the change, if that was measured.
    """

    head: LogHead
    eras: Sequence[Era]
    topics: dict[str, TopicRow | None] = field(default_factory=dict)
    sequences: dict[str, dict[Key, SequenceRow]] = field(default_factory=dict)
    records: dict[Key, bytes | None] = field(default_factory=dict)
    runs: dict[str, list[StoredRun]] = field(default_factory=dict)
    is_whole: bool = False
    is_reset: bool = False
    is_written: bool = False
    is_fenced: bool = False
    memory: RedisMemory | None = None


@runtime_checkable
class SharedLog(StoreReader, Protocol):
    """A storage engine that several hubs write to. Its methods block, and are used by one thread at a time. Every
    failure is a StoreError. After StoreLost, call `restore`."""

    persistent: bool
    clock: LogClock
    loaded: LogUpdate
    """The log's head and eras as of `load`. It is a reset if the log lacks commits of the hub's previous run."""

    def load(self) -> StoreState:
        """Open the log, and return everything in it except the events."""

    def has_seen_replicas(self) -> bool:
        """Return whether another server may take over the log."""

    def has_failed_over(self) -> bool:
        """Return whether the server has taken over the log from another."""

    def has_other_writers(self) -> bool:
        """Return whether other hubs were running when this one last found the log in order."""

    def follow(self, patterns: Mapping[str, bool]) -> None:
        """Start or stop including the events of the topics that match some patterns in updates."""

    def commit(self, change: LogChange) -> LogUpdate:
        """Make a change atomically, or only look for news if it is empty. Once this returns, the change survives a
        power cut."""

    def query(self, read: Callable[[], T]) -> tuple[T, LogUpdate | None]:
        """Run a function that reads the log. Return its result, and the changes that it may have seen."""

    def restore(self, snapshot: LogSnapshot) -> LogUpdate:
        """Give a server that has lost commits the hub's state as of the last update, unless another hub does."""

    def compact(self) -> bool: ...

    def reload(self) -> None:
        """Make the next update list everything."""

    def close(self) -> None: ...
