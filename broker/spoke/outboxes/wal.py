"""Tells damage in SQLite's write-ahead log from an interrupted write.

SQLite takes the first invalid frame for the end of the log, and silently drops the rest. But each commit is flushed
before the next begins. So a commit from there on that another frame continues was once whole on the disk.
The layout is in https://www.sqlite.org/fileformat.html#the_write_ahead_log.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import BinaryIO, Final, NamedTuple

__all__ = ["hides_commits"]

LOG_HEADER: Final = struct.Struct(">16x8s8s")
"""The salt, which marks the frames of this pass through the log, and a checksum."""
FRAME_HEADER: Final = struct.Struct(">4xI8s8s")
"""The database's pages if this frame ends a commit, the salt, and a checksum that continues the previous one."""
CHECKSUM: Final = struct.Struct(">II")
SUMMED_HEADER_BYTES: Final = 8
WORD_MASK: Final = 0xFFFF_FFFF


class _Frame(NamedTuple):
    salt: bytes
    ends_commit: bool
    continues_previous: bool


def hides_commits(log: BinaryIO, page_bytes: int) -> bool:
    """Return whether SQLite would drop a commit that had been flushed. Damage to the last commit is not noticed."""
    log.seek(0)
    header = log.read(LOG_HEADER.size)
    if len(header) < LOG_HEADER.size:
        return False
    salt, checksum = LOG_HEADER.unpack(header)
    has_header = any(header) and checksum == _checksum(header[: -CHECKSUM.size], bytes(CHECKSUM.size))
    has_ended = not has_header
    follows_dropped_commit = False
    for frame in _frames(log, page_bytes, checksum):
        is_current = frame.salt == salt or not has_header
        is_valid = is_current and frame.continues_previous
        if is_valid and follows_dropped_commit:
            return True
        has_ended = has_ended or not is_valid
        # A torn frame may still have the mark of an earlier pass.
        follows_dropped_commit = has_ended and frame.ends_commit and is_current
    return False


def _frames(log: BinaryIO, page_bytes: int, previous: bytes) -> Iterator[_Frame]:
    size = FRAME_HEADER.size + page_bytes
    while len(frame := log.read(size)) == size:
        pages, salt, checksum = FRAME_HEADER.unpack_from(frame)
        expected = _checksum(frame[:SUMMED_HEADER_BYTES] + frame[FRAME_HEADER.size :], previous)
        yield _Frame(salt, pages > 0, checksum == expected)
        previous = checksum


def _checksum(content: bytes, previous: bytes) -> bytes:
    first, second = CHECKSUM.unpack(previous)
    for even, odd in struct.iter_unpack("=II", content):
        first = (first + even + second) & WORD_MASK
        second = (second + odd + first) & WORD_MASK
    return CHECKSUM.pack(first, second)
