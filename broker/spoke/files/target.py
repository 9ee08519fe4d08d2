"""The path at which a file is received, and the unfinished files (*parts*) beside it.

The parts are in the directory ``.NAME.parts``, each named by the hash of its whole file. So any later transfer of the
same content continues a part. Names with a suffix after that hash belong to it (assembly.py). The methods block, so
call them through `Target.run`.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import os
import shutil
import stat
import tempfile
import threading
from collections.abc import Callable, Container
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, Final, TypeVar

from broker.errors import FileError, UsageError
from broker.protocol.files import MAX_SENDING, Transfer
from broker.runtime import system
from broker.runtime.files import describe_error

__all__ = ["PathHeld", "PathInUse", "Target"]

T = TypeVar("T")

MAX_PARTS: Final = MAX_SENDING + 1
MAX_NAME_BYTES: Final = 240
FLUSH_BYTES: Final = 8 * 1024 * 1024
"""A part goes to the disk in steps of this size, or the path would wait for all of it at the end."""


class PathInUse(FileError):
    """Another receiver has the path."""


class PathHeld(FileError):
    """Another program has the path open, which on Windows keeps it from being replaced. A later attempt may work."""


class Target:
    """Assembles files, and replaces a path with them. A symbolic link is followed."""

    def __init__(self, path: Path) -> None:
        self.given = self._path = self._directory = path.absolute()
        """The path before its links are resolved."""
        self._shown = path
        self._thread_lock = threading.Lock()
        self._lock: system.DirectoryLock | None = None
        self._verified: tuple[str, tuple[int, ...]] | None = None
        """The name and stamp of the whole part that was last found to match its hash."""
        self._stamp: tuple[int, ...] | None = None
        self._mode: int | None = None
        """The permissions of the last file that was seen at the path."""
        self._parents: dict[Path, os.stat_result] = {}
        """The directories above the path when it was last taken, from the root down."""
        self.sha256 = ""
        """The hash of the file at the path, as of the last `refresh` or `replace`; empty if there is none."""
        self.parts: dict[str, int] = {}
        """The size of each part, the one that has grown last at the end."""

    @property
    def size(self) -> int:
        """The size of the file with the hash `sha256`. This does not block."""
        _, size, _ = self._stamp or (0, 0, 0)
        return size

    async def run(self, work: Callable[..., T], *args: Any) -> T:
        """Do work on the disk in a thread."""
        try:
            return await asyncio.to_thread(self._locked, work, *args)
        except OSError as error:
            kind = PathHeld if isinstance(error, system.FileInUse) else FileError
            raise kind(f"{self._shown} cannot be replaced: {describe_error(error, self._shown)}") from None

    async def release(self) -> None:
        """Leave the path to other receivers, even if the caller is cancelled before a thread is free."""
        await asyncio.shield(asyncio.get_running_loop().run_in_executor(None, self._locked, self.close))

    def _locked(self, work: Callable[..., T], *args: Any) -> T:
        with self._thread_lock:  # a cancelled call's thread may still run
            return work(*args)

    def open(self, *, to_write: bool) -> bool:
        """Take the path for this receiver alone, and find the parts that an earlier one has left.

        Return False if that was done already, and neither has a link moved since nor were the parts removed.
        """
        path = Path(os.path.realpath(self.given))
        with suppress(FileNotFoundError):
            if self._lock is not None and path == self._path and self._lock.is_in_place():
                return False
        self.close()
        if path.exists() and not path.is_file():
            raise _not_regular(path)
        name = os.fsdecode(os.fsencode(path.name)[:MAX_NAME_BYTES])
        self._path, self._directory = path, path.with_name(f".{name}.parts")
        was_taken = path.parent in self._parents
        try:
            if to_write and was_taken:
                self._restore_parents()
            system.make_private_directory(self._directory)
        except OSError:
            # A read-only path may have the newest file already, and an installer may have moved the directory away.
            if to_write or not (was_taken or path.exists()):
                raise
            return True
        self._lock = self._lock_directory()
        self._parents = {one: one.stat() for one in reversed(path.parents)}
        self.parts = {part.name: part.stat().st_size for part in self._directory.iterdir()}
        return True

    def _restore_parents(self) -> None:
        """Create the directories that were deleted, but none on the disk below a volume that was unmounted."""
        for directory, was in self._parents.items():
            if not directory.exists() and directory.parent.stat().st_dev == was.st_dev:
                directory.mkdir(stat.S_IMODE(was.st_mode), exist_ok=True)

    def _lock_directory(self) -> system.DirectoryLock:
        try:
            lock = system.DirectoryLock(self._directory)
        except BlockingIOError:
            raise PathInUse(f"another receiver is already writing to {self._path}") from None
        try:
            if not lock.is_own():  # its owner could exchange a part after it was verified
                raise FileError(f"{self._directory} belongs to another user; remove it")
        except BaseException:
            lock.close()
            raise
        return lock

    def close(self) -> None:
        if self._lock is not None:
            with suppress(OSError):  # it stays if it has parts
                self._directory.rmdir()
            self._lock.close()
        self._lock = None
        self._verified = None
        self.parts = {}

    def refresh(self) -> None:
        """Update `sha256` if the file at the path has changed. An unchanged one is not even opened."""
        try:
            status = self._path.stat()
            if not stat.S_ISREG(status.st_mode):
                raise _not_regular(self._path)
            self._mode = status.st_mode
            if _stamp(status) != self._stamp:
                with system.open_reader(self._path) as file:
                    if (stamp := _stamp(os.fstat(file.fileno()))) != self._stamp:
                        self.sha256 = hashlib.file_digest(file, "sha256").hexdigest()
                        self._stamp = stamp
        except FileNotFoundError:
            self.forget()

    def forget(self) -> None:
        """Take the path for empty until the next `refresh`."""
        self._stamp = None
        self.sha256 = ""

    def check_room(self, file: Transfer) -> None:
        """Raise OSError if no part can be written, or if a file would not fit even in place of all parts."""
        tempfile.TemporaryFile(dir=self._directory).close()
        free = shutil.disk_usage(self._directory).free
        if file.size > free + sum(self.parts.values()):
            self.discard(file.sha256)
            raise _no_room(file.size, free)

    def append(self, sha256: str, size: int, data: bytes, spare: str) -> None:
        """Add data to the part of a file of ``size`` bytes. If the disk cannot hold that file, delete the part.

        A new part displaces the oldest ones, except that with the hash ``spare``.
        """
        self._write(sha256, size, data, spare)
        self._record_growth(sha256, len(data))

    def finish(self, sha256: str, size: int, data: bytes) -> bool:
        """Add a part's last bytes, and return whether it has its hash. If not, it is deleted, and never seems whole."""
        self._write(sha256, size, data, "")
        try:
            is_right = self._verify(sha256)
        except OSError:
            self.discard(sha256)  # it is longer than `parts` says
            raise
        if is_right:
            self._record_growth(sha256, len(data))
        return is_right

    def _write(self, sha256: str, size: int, data: bytes, spare: str) -> None:
        have = self.parts.get(sha256, 0)
        try:
            if not have:
                newest = dict.fromkeys(map(_file_of, [sha256, *reversed(self.parts)]))
                self.keep([spare, *list(newest)[:MAX_PARTS]])
                if size > (free := shutil.disk_usage(self._directory).free):
                    raise _no_room(size, free)
            with (self._directory / sha256).open("ab") as part:
                part.write(data)
                unflushed = have % FLUSH_BYTES
                if unflushed + len(data) >= FLUSH_BYTES:
                    system.start_flush(part.fileno(), have - unflushed)
        except OSError:
            self.discard(sha256)
            raise

    def _record_growth(self, name: str, added: int) -> None:
        size = self.parts.get(name, 0) + added
        # In one step, since the event loop reads it.
        self.parts = {other: one for other, one in self.parts.items() if other != name} | {name: size}

    def _verify(self, sha256: str) -> bool:
        """Return whether a whole part has its hash, and delete it if not.

        The part is read back. A hash of the bytes as they were written would miss what another program has changed
        meanwhile, because the receiver's own writes hide that in the part's stamp.
        """
        with system.open_reader(self._directory / sha256) as part:
            found = sha256, _stamp(os.fstat(part.fileno()))
            is_right = found == self._verified or hashlib.file_digest(part, "sha256").hexdigest() == sha256
        if is_right:
            self._verified = found
        else:
            self.remove(sha256)
        return is_right

    def write_at(self, name: str, blocks: dict[int, bytes]) -> None:
        """Write blocks at their offsets into a file that belongs to a part. If that fails, delete both."""
        self.parts[name] = 0
        try:
            with open(os.open(self._directory / name, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                for offset, data in blocks.items():
                    file.seek(offset)
                    file.write(data)
        except OSError:
            self.discard(_file_of(name))
            raise

    def reader(self, name: str) -> BinaryIO:
        """Open a part, or the path if it still has the file with this hash."""
        if name != self.sha256:
            return system.open_reader(self._directory / name)
        if _stamp(os.fstat((file := system.open_reader(self._path)).fileno())) != self._stamp:
            file.close()
            raise FileNotFoundError(self._path)
        return file

    def has(self, file: Transfer) -> bool:
        """Return whether the path or a part has all of a file. This does not block."""
        return self.parts.get(file.sha256, -1) >= file.size or file.sha256 == self.sha256

    def replace(self, sha256: str) -> bool:
        """Replace the path with a finished part and return True, or delete the part if it does not match its hash."""
        self._remove_all(f"{sha256}.")
        try:
            if not self._verify(sha256):
                return False
            if self._mode is not None and not self._path.exists():  # a private file must not return as a public one
                with suppress(OSError):  # FAT has no permissions
                    (self._directory / sha256).chmod(self._mode & 0o777 | stat.S_IRUSR | stat.S_IWUSR)
            status = system.move_into_place(self._directory / sha256, self._path)
        except system.FileInUse:
            raise  # the part stays for the next attempt
        except OSError as error:
            if error.errno == errno.EBUSY:  # here too
                raise OSError(errno.EBUSY, "it is a mount point; mount its directory instead") from None
            self.remove(sha256)
            raise
        self._verified = None
        self._stamp = _stamp(status)
        self.sha256 = sha256
        del self.parts[sha256]
        system.sync_directory(self._path.parent)
        return True

    def keep(self, hashes: Container[str]) -> None:
        """Delete all other parts."""
        for name in [one for one in self.parts if _file_of(one) not in hashes]:
            self.remove(name)

    def discard(self, name: str) -> None:
        """Delete a part and those that belong to it."""
        self.remove(name)
        self._remove_all(name)

    def _remove_all(self, prefix: str) -> None:
        for name in [one for one in self.parts if one.startswith(prefix)]:
            self.remove(name)

    def remove(self, name: str) -> None:
        """Delete one part, and none of those that belong to it."""
        self.parts.pop(name, None)
        if self._verified is not None and self._verified[0] == name:
            self._verified = None
        (self._directory / name).unlink(missing_ok=True)


def _not_regular(path: Path) -> UsageError:
    return UsageError(f"{path} is not a regular file; give the path of the file itself")


def _no_room(size: int, free: int) -> OSError:
    return OSError(errno.ENOSPC, f"the new file has {size} bytes, and the disk has {free} free")


def _file_of(name: str) -> str:
    return name.partition(".")[0]


def _stamp(status: os.stat_result) -> tuple[int, ...]:
    return status.st_ino, status.st_size, system.changed_at(status)
