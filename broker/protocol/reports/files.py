"""The messages in which a receiver of files gives or withdraws its receipt, and says how far it is.

Reports of arriving events only add to what a NodeId has. A `FileReceipt` replaces the previous one, and from the first
on, the NodeId's reports no longer count for that topic. docs/decisions/0052-installing-files.md gives the reasons.
"""

from __future__ import annotations

from dataclasses import field, replace
from typing import Annotated, Final, Literal, get_args

from broker.protocol.files import FileVersion, Send
from broker.protocol.messages import LENIENT, Flag, Name, Number, Schema
from broker.protocol.record import Record
from broker.protocol.schema import AfterValidator, Field
from broker.protocol.text import escape_unprintable
from broker.protocol.topics.patterns import MAX_TOPIC_BYTES

__all__ = [
    "FILE_PROGRESS",
    "FILE_RECEIPTS",
    "REBOOT_SECONDS",
    "STEPS",
    "FileProgress",
    "FileReceipt",
    "Installed",
    "Step",
    "error_line",
]

FILE_RECEIPTS: Final = "file.receipts/1"
"""The capability of a spoke that sends ``topic.file``, and of a hub that accepts it."""
FILE_PROGRESS: Final = "file.progress/1"
"""The capability of a hub that accepts ``topic.file.progress``."""
MAX_ERROR_CHARS: Final = 300
ERROR_START_CHARS: Final = 120
"""How much of a longer error's start is kept. The rest is its end, where the cause usually stands."""
REBOOT_SECONDS: Final = 600.0
"""Seconds after which a device has failed if it has not begun an announced reboot, or returned from a guessed one."""

Step = Literal[
    "waiting",
    "downloading",
    "postponed",
    "installing",
    "rebooting",
    "installed",
    "failed",
    "copied",
    "kept",
    "unavailable",
]
STEPS: Final[tuple[Step, ...]] = get_args(Step)


def error_line(text: str) -> str:
    """Return an error's text as one printable line, without its middle if it is long."""
    words = _shorten(text).split()
    return _shorten(escape_unprintable(" ".join(words)))  # escapes make it longer again


def _shorten(text: str) -> str:
    if len(text) <= MAX_ERROR_CHARS:
        return text
    start = text[:ERROR_START_CHARS] + "…"
    end_chars = MAX_ERROR_CHARS - len(start)
    return start + text[-end_chars:]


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
    follows: Flag = field(default=False, kw_only=True)
    """Whether the receiver goes on to each later file."""

    @property
    def is_device(self) -> bool:
        """Whether the receiver does more than a single download, which anybody with its key may make."""
        return self.follows or self.has_installer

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
        if not self.last:
            return False  # the receiver only announces itself
        # Somebody with the device's key may download the file once to another path. That receipt would say that the
        # file is installed, even if the installer has failed.
        return self.is_device or self.receiver == earlier.receiver or not earlier.is_device


class FileReceipt(_Statement):
    """Whether a receiver has installed the events ``first`` to ``last``. Without them, it only announces itself."""

    TYPE = "topic.file"
    is_installed: bool = False
    at: float = 0.0
    """The Unix time of its arrival, which the hub sets."""
    since: Annotated[float | None, LENIENT] = None
    """If it repeats the step of earlier receipts, as after a reconnect, the first one's `at`. The hub sets it too."""
    is_installing: bool = False
    step: Annotated[Step | None, LENIENT] = None
    """None if the receiver names no step, or an unknown one."""
    is_downloaded: Flag = False
    error: Annotated[Annotated[str, AfterValidator(error_line)] | None, LENIENT] = None
    installed: Annotated[Installed | None, LENIENT] = None
    """None if the receiver cannot tell, as after its restart. The hub then keeps what it knew."""

    def step_at(self, now: float) -> Step | None:
        """Return the step at a Unix time. A guessed reboot from which the device has not returned was a failure."""
        is_guessed_reboot = self.step == "rebooting" and not self.is_installing
        if is_guessed_reboot and now - self.at >= REBOOT_SECONDS:
            return "failed"
        return self.step

    def after(self, earlier: FileReceipt) -> FileReceipt:
        """Return this receipt with what still holds of the one that it replaces."""
        receipt = self.inherit(earlier.installed)
        is_repeat = (self.send, self.step) == (earlier.send, earlier.step)
        if is_repeat:
            return replace(receipt, since=min(earlier.since or earlier.at, self.since or self.at))
        return receipt

    def inherit(self, known: Installed | None) -> FileReceipt:
        """Return this receipt with another record of the installed version, unless its own is later."""
        if known is None:
            return self
        # An install can be undone, as by a fallback to the old firmware. The device's version is then unknown.
        is_withdrawn = known.send == self.send and not self.is_installed and known.at <= self.at
        if is_withdrawn:
            known = Installed(at=self.at)
        installed = self.installed.merged(known) if self.installed else known
        return replace(self, installed=installed)


class FileProgress(_Statement):
    """The work that a receiver is doing for a file. It changes no status, and the hub does not save it."""

    TYPE = "topic.file.progress"
    percent: Annotated[int, Field(ge=0, le=100)] = 0
    is_installing: bool = False
