"""Reads files that a user names, with a size limit: a wrong path to something huge must not exhaust memory."""

from __future__ import annotations

import errno
from typing import IO, Final

from broker.protocol.wire import MAX_HUB_FRAME_BYTES

__all__ = ["MAX_FILE_BYTES", "read_whole"]

MAX_FILE_BYTES: Final = 2 * MAX_HUB_FRAME_BYTES
"""Twice the largest frame that a hub can be configured to accept, which leaves room for indentation."""
CHUNK_BYTES: Final = 2**20


def read_whole(file: IO[bytes]) -> bytes:
    """Read a file or pipe to its end.

    Raises:
        OSError: It cannot be read, or it is larger than `MAX_FILE_BYTES`.
    """
    chunks: list[bytes] = []
    size = 0
    while chunk := file.read(CHUNK_BYTES):
        size += len(chunk)
        if size > MAX_FILE_BYTES:
            raise OSError(errno.EFBIG, f"it is larger than {MAX_FILE_BYTES >> 20} MiB")
        chunks.append(chunk)
    return b"".join(chunks)
