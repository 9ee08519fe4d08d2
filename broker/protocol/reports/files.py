"""The ``topic.file`` message, in which a receiver of files gives or withdraws its receipt.

Reports of arriving events only add to what a NodeId has. A `FileReceipt` replaces the previous one, and from the first
on, the NodeId's reports no longer count for that topic. docs/decisions/0052-installing-files.md gives the reasons.
"""

from __future__ import annotations

from typing import Annotated, Final

from broker.protocol.messages import Name, Number, Schema
from broker.protocol.schema import Field
from broker.protocol.topics.patterns import MAX_TOPIC_BYTES

__all__ = ["FILE_RECEIPTS", "FileReceipt"]

FILE_RECEIPTS: Final = "file.receipts/1"
"""The capability of a spoke that sends ``topic.file``, and of a hub that accepts it."""


class FileReceipt(Schema):
    """Whether a receiver has installed the events ``first`` to ``last``. Without them, it only announces itself."""

    TYPE = "topic.file"
    topic: Annotated[str, Field(max_length=MAX_TOPIC_BYTES)]
    receiver: Name
    """A hash of the receiver's path."""
    has_installer: bool = False
    author: Name = ""
    epoch: Name = ""
    first: Number = 0
    last: Number = 0
    is_installed: bool = False
    at: float = 0.0
    """The Unix time of its arrival, which the hub sets."""
    is_installing: bool = False

    @property
    def key(self) -> tuple[str, str, str]:
        return self.topic, self.author, self.epoch

    def replaces(self, earlier: FileReceipt) -> bool:
        """Return whether this receipt counts instead of an earlier one of the same NodeId and topic."""
        is_mere_copy = earlier.has_installer and not self.has_installer and self.receiver != earlier.receiver
        return bool(self.last) and not is_mere_copy
