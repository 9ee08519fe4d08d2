"""Files, processes and event loops on Linux and macOS."""

from __future__ import annotations

import sys

assert sys.platform != "win32"  # mypy skips the rest there

import asyncio
import errno
import fcntl
import io
import os
import resource
import select
import signal
import stat
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from os import O_NONBLOCK, register_at_fork
from pathlib import Path
from shlex import quote
from typing import BinaryIO, Final

__all__ = [
    "HANG_UP_SIGNAL",
    "O_BINARY",
    "O_NONBLOCK",
    "TIMER_SLACK",
    "DirectoryLock",
    "FileInUse",
    "Output",
    "changed_at",
    "create_file",
    "describe_access",
    "is_on_read_only_mount",
    "link_or_move",
    "make_private_directory",
    "move_into_place",
    "new_plain_loop",
    "open_file_limit",
    "open_reader",
    "quote",
    "raise_open_file_limit",
    "read_at",
    "read_chunks",
    "register_at_fork",
    "replace",
    "shared_permissions",
    "start_flush",
    "sync_directory",
    "sync_file",
    "use_utf8_output",
    "watch_readable",
]

HANG_UP_SIGNAL: Final = signal.SIGHUP
"""The signal that a process gets when its terminal closes."""
O_BINARY: Final = 0
"""The flag of ``os.open`` that keeps line ends unchanged."""
TIMER_SLACK: Final = 0
"""Seconds to add to a delay, because asyncio runs a timer up to one tick of the clock early."""
AMPLE: Final = 1_048_576
"""The number of open files that stands for no limit."""
FILE_BYTES: Final = 1 << 20
"""The size of one write to an output that never blocks."""

# Files.


class FileInUse(PermissionError):
    """Another program keeps a file from being read or replaced. Only Windows lets it do that."""


def create_file(path: Path, mode: int) -> int:
    """Create a file and return its descriptor for writing, or raise FileExistsError."""
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)


def open_reader(path: Path) -> io.BufferedReader:
    """Open a file that may be deleted while it is read."""
    return path.open("rb")


def read_at(file: BinaryIO, size: int, offset: int) -> bytes:
    """Read at an offset. Only one thread at a time may use the file, and its position may change."""
    return os.pread(file.fileno(), size, offset)


def changed_at(status: os.stat_result) -> int:
    """Return a time that changes whenever a file's content does."""
    return status.st_ctime_ns


def replace(source: Path, target: Path) -> None:
    """Rename a closed file in one step, over any file at the target."""
    source.replace(target)


def link_or_move(source: Path, target: Path) -> None:
    """Give a closed file a new name, or raise FileExistsError. The old name may remain."""
    target.hardlink_to(source)


def move_into_place(source: Path, target: Path) -> os.stat_result:
    """Flush a file, give it the target's permissions, replace the target with it, and return its status."""
    with source.open("rb") as file:
        with suppress(FileNotFoundError):
            _copy_attributes(target, file.fileno())
        sync_file(file.fileno())
        replace(source, target)
        return os.fstat(file.fileno())


def _copy_attributes(old: Path, new: int) -> None:
    """Copy a file's permissions and, as far as that is allowed, its owner, ACL and other extended attributes."""
    status = old.stat()
    for owner in (status.st_uid, -1), (-1, status.st_gid):
        with suppress(OSError):  # also EINVAL, for an id that a user namespace does not map
            os.fchown(new, *owner)
    if sys.platform == "linux":
        with suppress(OSError):
            for name in set(os.listxattr(old)) - {"security.ima", "security.evm"}:  # these two sign the old content
                with suppress(OSError):
                    os.setxattr(new, name, os.getxattr(old, name))
    os.fchmod(new, stat.S_IMODE(status.st_mode))


def sync_file(fd: int) -> None:
    """Flush an open file to disk. On macOS, where fsync leaves the data in the drive's cache, flush that cache too."""
    if (full_sync := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        with suppress(OSError):  # some file systems do not support it
            fcntl.fcntl(fd, full_sync)
            return
    os.fsync(fd)


def start_flush(fd: int, offset: int) -> None:
    """Have the system begin to write a file from an offset on, so that a later `sync_file` waits less."""
    if sys.platform == "linux":
        with suppress(OSError):
            os.posix_fadvise(fd, offset, 0, os.POSIX_FADV_DONTNEED)  # pages that are still unwritten stay cached


def sync_directory(directory: str | os.PathLike[str]) -> None:
    """Flush a directory to disk, so that files created or renamed in it survive a power cut.

    Network shares and some disks do not support this and answer EINVAL, which is ignored.
    """
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync_file(fd)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    finally:
        os.close(fd)


def make_private_directory(path: Path) -> None:
    """Create a directory that only this user can enter, unless it exists."""
    path.mkdir(mode=0o700, exist_ok=True)


class DirectoryLock:
    """A lock on a directory, which also ends with its process. Raises BlockingIOError if another holds it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BaseException:
            self.close()
            raise

    def is_own(self) -> bool:
        """Return whether the directory belongs to this user, or to its parent's owner, who can replace it anyway."""
        return os.fstat(self._fd).st_uid in (os.geteuid(), os.stat("..", dir_fd=self._fd).st_uid)

    def is_in_place(self) -> bool:
        """Return whether the path still names the locked directory. Raises FileNotFoundError if it names nothing."""
        return os.path.samefile(self._fd, self._path)

    def close(self) -> None:
        os.close(self._fd)


# Permissions.


def shared_permissions(mode: int) -> int:
    """Return the bits of a file's mode that give access to others than its owner."""
    return mode & 0o077


def is_on_read_only_mount(fd: int) -> bool:
    return bool(os.fstatvfs(fd).f_flag & os.ST_RDONLY)


def describe_access(path: Path) -> str:
    """Return this process's uid, and the owner and mode of a path or of its nearest ancestor that can be examined."""
    for one in (path, *path.absolute().parents):
        with suppress(OSError):
            status = one.stat()
            return (
                f"this process has uid {os.geteuid()} and gid {os.getegid()}; {one} has owner "
                f"{status.st_uid}, group {status.st_gid} and mode {stat.S_IMODE(status.st_mode):04o}"
            )
    return ""


# The process.


def open_file_limit() -> int:
    """Return how many files this process may have open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return AMPLE if soft == resource.RLIM_INFINITY else soft


def raise_open_file_limit() -> None:
    """Raise the soft limit on open files to the hard one, if the system allows it.

    Shells and systemd set the soft one to 1,024 for the sake of programs that use ``select``.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = AMPLE if hard == resource.RLIM_INFINITY else hard
    if wanted > open_file_limit():
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def use_utf8_output() -> None:
    """Make a command's redirected output UTF-8. Here the locale decides that."""


# Event loops.


def new_plain_loop() -> asyncio.AbstractEventLoop:
    """Create this system's standard event loop, whatever asyncio's policy says."""
    return asyncio.SelectorEventLoop()


def watch_readable(loop: asyncio.AbstractEventLoop, fd: int, callback: Callable[[], None]) -> Callable[[], None]:
    """Call back on a loop whenever a wake-up pipe is readable. Return a function that stops the calls."""

    def stop() -> None:
        if not loop.is_closed():
            loop.remove_reader(fd)

    loop.add_reader(fd, callback)
    return stop


class Output:
    """Writes to a terminal, pipe or file without blocking the event loop.

    Attributes:
        can_watch_reader: Whether `has_lost_reader` can ever become true.
    """

    def __init__(self, fd: int) -> None:
        self._fd = fd
        mode = os.fstat(fd).st_mode
        self._can_block = os.isatty(fd) or stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)
        self.can_watch_reader = self._can_block
        self._poll = select.poll()
        self._poll.register(fd, select.POLLOUT)

    async def write(self, content: bytes) -> None:
        """Write all the bytes. Raises BrokenPipeError if the reader is gone."""
        rest = memoryview(content)
        step = select.PIPE_BUF if self._can_block else FILE_BYTES  # a writable pipe accepts PIPE_BUF without blocking
        while rest:
            if self._can_block and not self._poll.poll(0):
                await _ready(self._fd, write=True)
            rest = rest[os.write(self._fd, rest[:step]) :]

    def has_lost_reader(self) -> bool:
        return any(events & (select.POLLERR | select.POLLHUP) for _, events in self._poll.poll(0))


async def read_chunks(fd: int, size: int) -> AsyncIterator[bytes]:
    """Yield the bytes from a file descriptor as they arrive, without blocking the event loop."""
    waits = not stat.S_ISREG(os.fstat(fd).st_mode)  # kqueue accepts a regular file, and would wait at its end
    while True:
        if waits:
            try:
                await _ready(fd, write=False)
            except OSError:  # a device that cannot be waited for, such as /dev/null
                waits = False
        chunk = os.read(fd, size)
        if not chunk:
            return
        yield chunk


async def _ready(fd: int, *, write: bool) -> None:
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[None] = loop.create_future()
    add, remove = (loop.add_writer, loop.remove_writer) if write else (loop.add_reader, loop.remove_reader)
    add(fd, lambda: None if ready.done() else ready.set_result(None))
    try:
        await ready
    finally:
        remove(fd)
