"""File helpers: reading text with a size limit, atomic and durable writes, and noticing that a file was replaced."""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
from pathlib import Path
from typing import IO, Final

from broker.protocol.text import NotUtf8, decode_text
from broker.protocol.wire import MAX_HUB_FRAME_BYTES
from broker.runtime import system

__all__ = [
    "MAX_FILE_BYTES",
    "MAX_SHORT_FILE_BYTES",
    "FileWatcher",
    "StrPath",
    "describe_error",
    "read_text",
    "read_whole",
    "write_atomically",
]

MAX_FILE_BYTES: Final = 2 * MAX_HUB_FRAME_BYTES
"""Maximum size in bytes of an input file that is read whole, such as a config file or a JSON argument.

It is twice the largest frame that a hub can be configured to accept, which leaves room for indentation.
"""
MAX_SHORT_FILE_BYTES: Final = 2**20
"""Maximum size of a file with a key or a ticket, so that a wrong path does not use up a small device's memory."""
CHUNK_BYTES: Final = 2**20

StrPath = str | os.PathLike[str]
"""A path as public functions take it."""


def describe_error(error: OSError, path: StrPath) -> str:
    """Return the reason for a failed operation on a file or directory, with the owners if permission was denied."""
    if isinstance(error, PermissionError) and (access := system.describe_access(Path(path))):
        return f"{error.strerror} ({access})"
    return error.strerror or str(error)


def read_text(source: StrPath | IO[bytes], limit: int = MAX_FILE_BYTES) -> str:
    """Read the text of a path, or of an open file or pipe. Every line ending becomes a newline.

    Raises:
        OSError: It cannot be read, is larger than ``limit`` bytes, or is not UTF-8. ``strerror`` has the cause.
    """
    if isinstance(source, str | os.PathLike):
        with open(source, "rb") as file:
            return read_text(file, limit)
    try:
        return decode_text(read_whole(source, limit)).replace("\r\n", "\n").replace("\r", "\n")
    except NotUtf8 as error:
        raise OSError(errno.EILSEQ, str(error)) from None


def read_whole(file: IO[bytes], limit: int = MAX_FILE_BYTES) -> bytes:
    """Read a file or pipe to its end.

    Raises:
        OSError: It cannot be read, or it is larger than ``limit`` bytes.
    """
    chunks: list[bytes] = []
    size = 0
    while chunk := file.read(CHUNK_BYTES):
        size += len(chunk)
        if size > limit:
            raise OSError(errno.EFBIG, f"it is larger than {limit >> 20} MiB")
        chunks.append(chunk)
    return b"".join(chunks)


def write_atomically(path: StrPath, content: bytes, *, mode: int = 0o644, overwrite: bool = True) -> None:
    """Replace a file so that readers see the old content or the new, never a part, even after a power cut.

    Args:
        path: The file to write.
        content: Its new content.
        mode: The file's permissions, before the umask is applied. On Windows, one that excludes the group and others
            gives access to this user alone, and any other leaves it to the directory.
        overwrite: Whether an existing file may be replaced.

    Raises:
        FileExistsError: The file exists and ``overwrite`` is False.
        OSError: The file cannot be written.
    """
    path = Path(path)
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    fd = system.create_file(temporary, mode)
    try:
        with open(fd, "wb") as file:
            _write_through(file.fileno(), content)
        if overwrite:
            system.replace(temporary, path)
        else:
            system.link_or_move(temporary, path)
        system.sync_directory(path.parent)
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()


def _write_through(fd: int, content: bytes) -> None:
    rest = memoryview(content)
    while rest:
        rest = rest[os.write(fd, rest) :]
    system.sync_file(fd)


class FileWatcher:
    """Detects that any of some files was modified, replaced or removed, by polling their metadata."""

    def __init__(self, *paths: StrPath | None) -> None:
        self._paths = [Path(path) for path in paths if path is not None]
        self._seen = self._stamps()

    def changed(self) -> bool:
        """Return whether any of the watched files has changed since the previous call."""
        before = self._seen
        self._seen = self._stamps()
        return before != self._seen

    def _stamps(self) -> list[tuple[int, int, int] | None]:
        return [_stamp(path) for path in self._paths]


def _stamp(path: Path) -> tuple[int, int, int] | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size, status.st_ino
