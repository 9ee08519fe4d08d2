"""`SentFile` and `ReceivedFile`: the results of `Spoke.send_file` and `Spoke.receive_file`."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from broker.spoke.topics.publisher import Published

__all__ = ["Installer", "Progress", "ReceivedFile", "SentFile"]

Progress = Callable[[int, int], object]
"""A function that is told how many bytes of a file have been transferred, and the file's size."""


class SentFile(NamedTuple):
    """A file that the hub has acknowledged. Pass ``first`` and ``last``, its first and last event, to ``receipts``."""

    size: int
    sha256: str
    first: Published
    last: Published


class ReceivedFile(NamedTuple):
    """The file that a path now has, and the NodeId of its sender. ``changed`` is False if the path had it already."""

    size: int
    sha256: str
    author: str
    changed: bool


Installer = Callable[[ReceivedFile], object]
"""A ``def`` or ``async def`` function that installs the file at a receiver's path, and raises if that fails."""
