"""Keeps other programs out of an open outbox.

SQLite's own POSIX lock ends as soon as the process closes any descriptor of the file, as a backup thread does. The next
program to open the file would then delete the write-ahead log. On Linux, an *open file description lock* takes its
place. It lasts as long as its own descriptor, and other users of SQLite respect it.
"""

from __future__ import annotations

import os
import struct
import sys
from pathlib import Path
from typing import BinaryIO, Final

__all__ = ["FileLock"]

F_OFD_SETLK: Final = 37
"""Linux's command for that lock, which a Python that was built for an old glibc does not name."""
FLOCK_LAYOUT: Final = "hhqqi0q"
"""``struct flock``: the kind of lock, the origin, start and length of its range, and a process id."""


class FileLock:
    """The lock on an existing file. The constructor raises BlockingIOError if another holds it.

    Attributes:
        uri: The name by which SQLite must open the file.
    """

    def __init__(self, path: Path) -> None:
        self.uri = path.as_uri()
        self._file: BinaryIO | None = None
        if sys.platform == "linux":
            import fcntl

            self.uri += "?vfs=unix-none"  # SQLite's lock would conflict with this one
            self._file = path.open("r+b", buffering=0)
            whole_file = struct.pack(FLOCK_LAYOUT, fcntl.F_WRLCK, 0, 0, 0, 0)
            try:
                fcntl.fcntl(self._file, F_OFD_SETLK, whole_file)
                if os.fstat(self._file.fileno()).st_ino != path.stat().st_ino:
                    raise BlockingIOError("another process has just set the file aside")
            except BaseException:
                self.close()
                raise

    def close(self) -> None:
        """Release the lock. In a forked child, this leaves it to the parent."""
        if self._file is not None:
            self._file.close()
