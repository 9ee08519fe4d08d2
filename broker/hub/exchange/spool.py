"""Keeps compressed pieces, so that the hub reads a file from its store only once.

A *spool* is a file without a name, so a crash leaves nothing behind. It is a cache, and can be closed at any time.
"""

from __future__ import annotations

import logging
import shutil
import tempfile
import threading
from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from io import BytesIO
from itertools import pairwise
from pathlib import Path
from typing import IO, Final, TypeVar

from broker.config.values import MIB
from broker.hub.store import StoreError
from broker.hub.store.worker import ThreadWorker
from broker.runtime.clock import Alarm, Clock

__all__ = ["Spool", "Spools"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")

DISK_MARGIN: Final = 256 * MIB
"""The free space that spools leave beyond ``store.free_bytes``, for what the store writes between two checks."""
CHECK_INTERVAL: Final = 1.0
MAX_DISK_SPOOLS: Final = 64
"""The most spools on the disk, each of which takes a file descriptor."""


class Spools:
    """All spools in a directory or, without one, in memory.

    Args:
        max_bytes: The limit of their total size.
        reserve: The bytes that the store leaves free on the disk.
    """

    def __init__(self, directory: Path | None, max_bytes: int, reserve: int, clock: Clock) -> None:
        self.size = 0
        self._directory = directory
        self._max_bytes = max_bytes
        self._reserve = reserve
        self._clock = clock
        self._size_lock = threading.Lock()
        self._open: dict[Spool, None] = {}
        self._worker: ThreadWorker | None = None
        self._alarm = Alarm(clock, lambda: self._submit(self._is_disk_short, self._on_checked))

    def open(self) -> Spool | None:
        """Return a new spool, or None if there can be none."""
        if self._directory is None:
            file: IO[bytes] = BytesIO()
        elif len(self._open) >= MAX_DISK_SPOOLS or self._is_disk_short():
            return None
        else:
            try:
                file = tempfile.TemporaryFile(dir=self._directory)  # noqa: SIM115 - the spool closes it
            except OSError:
                return None
            self._alarm.set(self._clock.monotonic() + CHECK_INTERVAL)
        spool = Spool(self, file)
        self._open[spool] = None
        return spool

    def close(self) -> None:
        """Close all spools."""
        self._alarm.cancel()
        for spool in list(self._open):
            spool.close()

    def _on_checked(self, is_short: bool | None) -> None:
        if is_short and self._open:
            log.warning("the disk is nearly full, so the hub deletes its spools, and serves files from its store")
            self.close()
        elif self._open:
            self._alarm.set(self._clock.monotonic() + CHECK_INTERVAL)

    def _is_disk_short(self, more_bytes: int = 0) -> bool:
        if self._directory is None:
            return False
        try:
            return shutil.disk_usage(self._directory).free - more_bytes < self._reserve + DISK_MARGIN
        except OSError:
            return True

    def _claim(self, size: int) -> bool:
        """Count further bytes, unless they do not fit."""
        if self._is_disk_short(size):
            return False
        with self._size_lock:
            if fits := self.size + size <= self._max_bytes:
                self.size += size
        return fits

    def _release(self, size: int) -> None:
        with self._size_lock:
            self.size -= size

    def _submit(self, job: Callable[[], T], then: Callable[[T | None], object]) -> None:
        """Run a job in a thread, which ends with the last spool. A job that fails gives None."""
        worker = self._worker or ThreadWorker()
        worker.submit(job, lambda result: then(None if isinstance(result, StoreError) else result))
        if self._open:
            self._worker = worker
        else:
            self._worker = None
            worker.stop()


class Spool:
    """The first pieces of one file or patch."""

    def __init__(self, spools: Spools, file: IO[bytes]) -> None:
        self._spools = spools
        self._file = file
        self._lock = threading.Lock()
        self._offsets = array("Q", [0])
        """Where each piece begins, and where the last one ends."""
        self._is_full = False
        self.is_closed = False

    def has(self, run: range) -> bool:
        return not self.is_closed and run.stop < len(self._offsets)

    def append(self, packed: Sequence[bytes]) -> bool:
        """Add the next pieces, from any thread. This blocks. Once it has failed, the spool takes no more."""
        data = b"".join(packed)
        with self._lock:
            if self.is_closed or self._is_full or not self._write(data):
                self._is_full = True
                return False
            for piece in packed:
                self._offsets.append(self._offsets[-1] + len(piece))
        return True

    def _write(self, data: bytes) -> bool:
        if not self._spools._claim(len(data)):
            return False
        try:
            self._file.seek(self._offsets[-1])
            self._file.write(data)
            self._file.flush()
        except OSError:
            self._spools._release(len(data))
            return False
        return True

    def append_later(self, packed: Sequence[bytes], then: Callable[[bool | None], object]) -> None:
        self._spools._submit(lambda: self.append(packed), then)

    def read(self, run: range, then: Callable[[list[bytes] | None], object]) -> None:
        """Pass ``then`` the pieces of a run that the spool has, or None if they cannot be read."""
        self._spools._submit(lambda: self._read(run), then)

    def _read(self, run: range) -> list[bytes] | None:
        offsets = self._offsets[run.start : run.stop + 1]
        first = offsets[0]
        with self._lock, suppress(OSError):
            if not self.is_closed:
                self._file.seek(first)
                data = self._file.read(offsets[-1] - first)
                return [data[begin - first : end - first] for begin, end in pairwise(offsets)]
        return None

    def close(self) -> None:
        """Free the spool's space. That happens in the thread, since it takes long for a large file."""
        if not self.is_closed:
            self.is_closed = True
            del self._spools._open[self]
            self._spools._submit(self._delete, lambda _: None)

    def _delete(self) -> None:
        with self._lock, suppress(OSError):
            self._file.close()
        self._spools._release(self._offsets[-1])
