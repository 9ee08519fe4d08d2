"""The messages in which a receiver of files gives or withdraws its receipt, and says how far it is.

Reports of arriving events only add to what a NodeId has. A `FileReceipt` replaces the previous one, and from the first
on, the NodeId's reports no longer count for that topic. docs/decisions/0052-installing-files.md gives the reasons.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Final, Literal, get_args

from broker.protocol.files import FileVersion, Send
from broker.protocol.messages import LENIENT, Flag, Name, Number, Schema
from broker.protocol.record import Record
from broker.protocol.schema import AfterValidator, Field
from broker.protocol.text import escape_unprintable
from broker.protocol.topics.patterns import MAX_TOPIC_BYTES

__all__ = ["FILE_PROGRESS", "FILE_RECEIPTS", "STEPS", "FileProgress", "FileReceipt", "Installed", "Step", "error_line"]

FILE_RECEIPTS: Final = "file.receipts/1"
"""The capability of a spoke that sends ``topic.file``, and of a hub that accepts it."""
FILE_PROGRESS: Final = "file.progress/1"
"""The capability of a hub that accepts ``topic.file.progress``."""
MAX_ERROR_CHARS: Final = 300

Step = Literal["waiting", "downloading", "installing", "rebooting", "installed", "failed", "copied"]
STEPS: Final[tuple[Step, ...]] = get_args(Step)


def error_line(text: str) -> str:
    """Return the start of an error's text as one printable line."""
    line = escape_unprintable(" ".join(text[:MAX_ERROR_CHARS].split()))
    is_cut = max(len(text), len(line)) > MAX_ERROR_CHARS
    return line[: MAX_ERROR_CHARS - 1] + "…" if is_cut else line


class Installed(Record):
    """The version that a device had at the hub's time ``at``, and the send that brought it. Both may be unknown."""

    version: FileVersion | None = None
    send: Send | None = None
    at: float = 0.0

    def merged(self, other: Installed) -> Installed:
        """Return the later of two records. One that has only a hash takes the version's name from the earlier one."""
        earlier, later = (other, self) if other.at <= self.at else (self, other)
        if earlier.version and later.version == FileVersion(earlier.version.sha256):
            return replace(later, version=earlier.version)
        return later


class _Statement(Schema):
    """A receiver's message about the events ``first`` to ``last``."""

    topic: Annotated[str, Field(max_length=MAX_TOPIC_BYTES)]
    receiver: Name
    """A hash of the receiver's path."""
    has_installer: bool = False
    author: Name = ""
    epoch: Name = ""
    first: Number = 0
    last: Number = 0

    @property
    def key(self) -> tuple[str, str, str]:
        return self.topic, self.author, self.epoch

    @property
    def send(self) -> Send:
        return self.author, self.epoch, self.first, self.last

    def is_about(self, send: Send) -> bool:
        """Return whether the last of some events belongs to this message's file."""
        author, epoch, _, last = send
        return (author, epoch) == (self.author, self.epoch) and self.first <= last <= self.last

    def replaces(self, earlier: FileReceipt) -> bool:
        """Return whether this message counts instead of an earlier receipt of the same NodeId and topic."""
        is_mere_copy = earlier.has_installer and not self.has_installer and self.receiver != earlier.receiver
        return bool(self.last) and not is_mere_copy


class FileReceipt(_Statement):
    """Whether a receiver has installed the events ``first`` to ``last``. Without them, it only announces itself."""

    TYPE = "topic.file"
    is_installed: bool = False
    at: float = 0.0
    """The Unix time of its arrival, which the hub sets."""
    is_installing: bool = False
    step: Annotated[Step | None, LENIENT] = None
    """None from a receiver of 0.5.0."""
    is_downloaded: Flag = False
    error: Annotated[Annotated[str, AfterValidator(error_line)] | None, LENIENT] = None
    installed: Annotated[Installed | None, LENIENT] = None
    """None if the receiver cannot tell, as after its restart. The hub then keeps what it knew."""

    def inherit(self, known: Installed | None) -> FileReceipt:
        """Return this receipt with another record of the installed version, unless its own is later."""
        if known is None:
            return self
        is_withdrawn = known.send == self.send and not self.is_installed and known.at <= self.at
        if is_withdrawn:
            known = Installed(at=self.at)
        return replace(self, installed=self.installed.merged(known) if self.installed else known)


class FileProgress(_Statement):
    """The work that a receiver is doing for a file. It changes no status, and the hub does not save it."""

    TYPE = "topic.file.progress"
    percent: Annotated[int, Field(ge=0, le=100)] = 0
    is_installing: bool = False
