"""The path at which a file is received, and the unfinished files (*parts*) beside it.

The parts are in the directory ``.NAME.parts``, each named by the hash of its whole file. So any later transfer of the
same content continues a part. All methods block, and run in a thread.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os
import shutil
import stat
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import Final

from broker.errors import FileError, UsageError
from broker.protocol.files import MAX_SENDING
from broker.runtime.files import sync_directory, sync_file

__all__ = ["Target"]

MAX_PARTS: Final = MAX_SENDING + 1
MAX_NAME_BYTES: Final = 240


class Target:
    """Assembles files, and replaces a path with them. A symbolic link is followed."""

    def __init__(self, path: Path) -> None:
        self._path = Path(os.path.realpath(path))
        self._directory = self._path.with_name(f".{os.fsdecode(os.fsencode(self._path.name)[:MAX_NAME_BYTES])}.parts")
        self._lock: int | None = None
        self._stamp: tuple[int, ...] | None = None
        self.sha256 = ""
        """The hash of the file at the path, as of the last `refresh` or `install`; empty if there is none."""
        self.parts: dict[str, int] = {}
        """The size of each part, the one that has grown last at the end."""

    def open(self) -> None:
        """Take the path for this receiver alone, and find the parts that an earlier one has left."""
        if self._path.exists() and not self._path.is_file():
            raise UsageError(f"{self._path} is not a regular file; give the path of the file itself")
        self._directory.mkdir(mode=0o700, exist_ok=True)
        lock = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        try:
            if os.fstat(lock).st_uid != os.geteuid():  # its owner could exchange a part after it was verified
                raise FileError(f"{self._directory} belongs to another user; remove it")
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self._lock = os.dup(lock)
        except BlockingIOError:
            raise FileError(f"another receiver is already writing to {self._path}") from None
        finally:
            os.close(lock)
        self.parts = {part.name: part.stat().st_size for part in self._directory.iterdir()}

    def close(self) -> None:
        if self._lock is not None:
            with suppress(OSError):  # it stays if it has parts
                self._directory.rmdir()
            os.close(self._lock)

    def refresh(self) -> None:
        """Update `sha256` if the file at the path has changed."""
        try:
            with self._path.open("rb") as file:
                if (stamp := _stamp(os.fstat(file.fileno()))) != self._stamp:
                    self._stamp, self.sha256 = stamp, hashlib.file_digest(file, "sha256").hexdigest()
        except FileNotFoundError:
            self._stamp, self.sha256 = None, ""

    def append(self, sha256: str, size: int, data: bytes) -> None:
        """Add data to the part of a file of ``size`` bytes. If the disk cannot hold that file, delete the part."""
        have = self.parts.pop(sha256, 0)
        try:
            if not have:
                self.keep(list(self.parts)[1 - MAX_PARTS :])
                if size > (free := shutil.disk_usage(self._directory).free):
                    raise OSError(errno.ENOSPC, f"the new file has {size} bytes, and the disk has {free} free")
            with (self._directory / sha256).open("ab") as part:
                part.write(data)
        except OSError:
            (self._directory / sha256).unlink(missing_ok=True)
            raise
        self.parts[sha256] = have + len(data)

    def install(self, sha256: str) -> bool:
        """Replace the path with a finished part and return True, or delete the part if it does not match its hash."""
        part = self._directory / sha256
        del self.parts[sha256]
        try:
            with part.open("rb") as file:
                if hashlib.file_digest(file, "sha256").hexdigest() != sha256:
                    return False
                with suppress(FileNotFoundError):
                    old = self._path.stat()
                    with suppress(PermissionError):
                        os.fchown(file.fileno(), old.st_uid, old.st_gid)
                    os.fchmod(file.fileno(), stat.S_IMODE(old.st_mode))
                sync_file(file.fileno())
                part.replace(self._path)
                self._stamp, self.sha256 = _stamp(os.fstat(file.fileno())), sha256
        finally:
            part.unlink(missing_ok=True)
        sync_directory(self._path.parent)
        return True

    def keep(self, hashes: Container[str]) -> None:
        """Delete all other parts."""
        for sha256 in [one for one in self.parts if one not in hashes]:
            del self.parts[sha256]
            (self._directory / sha256).unlink(missing_ok=True)


def _stamp(status: os.stat_result) -> tuple[int, ...]:
    return status.st_ino, status.st_size, status.st_ctime_ns
