"""Keeps the compressed pieces of files and patches, so that the hub need not read them from its store.

A *spool* is a file without a name, so a crash leaves nothing behind. It is a cache, and can be closed at any time.

One thread writes, unpacks and deletes spools, in the order of the calls. A second one reads the pieces that receivers
wait for, so that an upload does not hold them up.
"""

from __future__ import annotations

import itertools
import logging
import shutil
import tempfile
import threading
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from io import BytesIO
from itertools import groupby, pairwise
from pathlib import Path
from typing import IO, Final, Literal, TypeVar

from broker import _gossip_ext as ext
from broker.config.values import MIB
from broker.hub.store import StoreError
from broker.hub.store.worker import ThreadWorker
from broker.protocol.files import convert_once
from broker.runtime.clock import Alarm, Clock

__all__ = ["Spool", "Spools"]

log = logging.getLogger("broker.hub")

T = TypeVar("T")
_Thread = Literal["writer", "reader"]

DISK_MARGIN: Final = 256 * MIB
"""The free space that spools leave beyond ``store.free_bytes``, for what the store writes between two checks."""
CHECK_INTERVAL: Final = 1.0
MAX_DISK_SPOOLS: Final = 64
"""The most spools on the disk, each of which takes a file descriptor."""


class Spools:
    """All spools in a directory or, without one, in memory. The least recently used ones are evicted first.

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
        """Only the event loop changes this. It includes spools that the writer has just deleted."""
        self._uses = itertools.count()
        self._workers: dict[_Thread, ThreadWorker] = {}
        self._alarm = Alarm(clock, lambda: self._submit("writer", self._relieve_disk, self._on_checked))

    def open(self, *, is_patch: bool) -> Spool | None:
        """Return a new spool, or None if there can be none."""
        try:
            file = BytesIO() if self._directory is None else self._create_file()
        except OSError:
            return None
        if file is None:
            return None
        spool = Spool(self, file, is_patch)
        self._open[spool] = None
        return spool

    def _create_file(self) -> IO[bytes] | None:
        if len(self._open) >= MAX_DISK_SPOOLS:
            oldest = self._by_value()[0]
            if oldest._is_patch:
                return None
            oldest.close()
        if self._is_disk_short(-self.size):
            return None
        file = tempfile.TemporaryFile(dir=self._directory)  # noqa: SIM115 - the spool closes it
        if not self._open:
            self._alarm.set(self._clock.monotonic() + CHECK_INTERVAL)
        return file

    def close(self) -> None:
        """Close all spools."""
        self._alarm.cancel()
        for spool in list(self._open):
            spool.close()

    def _by_value(self) -> list[Spool]:
        """Return the spools with the least useful first. A patch comes last, since the store has no copy of it."""
        return sorted(list(self._open), key=lambda one: (one._is_patch, one._used))  # noqa: C414 - an atomic copy

    # The space.

    def _relieve_disk(self) -> bool:
        """Delete spools until the store has enough space, and return whether that was necessary. This blocks."""
        has_deleted = False
        for spool in self._by_value():
            if not self._is_disk_short():
                break
            spool._delete()
            has_deleted = True
        return has_deleted

    def _on_checked(self, has_deleted: bool | None) -> None:
        if has_deleted:
            log.warning("the disk is nearly full, so the hub deletes its spools as needed, and reads its store instead")
        for spool in [one for one in self._open if one.is_closed]:
            spool.close()
        if self._open:
            self._alarm.set(self._clock.monotonic() + CHECK_INTERVAL)

    def _is_disk_short(self, more_bytes: int = 0) -> bool:
        if self._directory is None:
            return False
        try:
            return shutil.disk_usage(self._directory).free - more_bytes < self._reserve + DISK_MARGIN
        except OSError:
            return True

    def _claim(self, size: int, spool: Spool) -> bool:
        """Count further bytes of a spool, unless evicting others cannot free enough. This blocks."""
        while self.size + size > self._max_bytes or self._is_disk_short(size):
            others = (one for one in self._by_value() if not (one is spool or one.is_closed))
            oldest = next(others, None)
            if oldest is None or oldest._is_patch:
                return False
            oldest._delete()
        self._count(size)
        return True

    def _count(self, size: int) -> None:
        with self._size_lock:
            self.size += size

    # The threads.

    def _submit(self, thread: _Thread, job: Callable[[], T], then: Callable[[T | None], object]) -> None:
        """Run a job in a thread, which ends with the last spool. A job that fails gives None."""
        if thread not in self._workers:
            self._workers[thread] = ThreadWorker()
        self._workers[thread].submit(job, lambda result: then(None if isinstance(result, StoreError) else result))
        while self._workers and not self._open:
            self._workers.popitem()[1].stop()


class Spool:
    """The first pieces of one file or patch."""

    def __init__(self, spools: Spools, file: IO[bytes], is_patch: bool) -> None:
        self._spools = spools
        self._file = file
        self._is_patch = is_patch
        self._lock = threading.Lock()
        self._offsets = array("Q", [0])
        """Where each piece begins, and where the last one ends."""
        self._submitted = 0
        """The pieces that were given to the writer."""
        self._used = next(spools._uses)
        self._is_deleted = False
        self.is_full = False
        """Whether adding pieces has failed. The spool then takes no more."""
        self.is_closed = False

    @property
    def count(self) -> int:
        """The pieces that the spool has, or will have before a later `unpack`."""
        if self.is_closed:
            return 0
        return len(self._offsets) - 1 if self.is_full else self._submitted

    def has(self, run: range) -> bool:
        return not self.is_closed and run.stop < len(self._offsets)

    def sizes(self, run: range) -> Iterator[int]:
        """Return the compressed sizes of pieces that have been written."""
        return (end - begin for begin, end in pairwise(self._offsets[run.start : run.stop + 1]))

    # Writing.

    def append_later(
        self, count: int, pack: Callable[[], Sequence[bytes] | None], then: Callable[[bool | None], object]
    ) -> None:
        """Add the next ``count`` pieces, which ``pack`` makes in the thread. Pass ``then`` whether that worked."""
        self._submitted += count
        self._used = next(self._spools._uses)

        def job() -> bool:
            is_kept = False
            try:
                if not (self.is_closed or self.is_full) and (packed := pack()):
                    is_kept = self.append(packed)
            finally:  # also after an error, or the next pieces would take the place of these
                self.is_full = not is_kept
            return is_kept

        self._spools._submit("writer", job, then)

    def append(self, packed: Sequence[bytes]) -> bool:
        """Write pieces at the end. This blocks."""
        data = b"".join(packed)
        if not self._spools._claim(len(data), self):
            return False
        with self._lock:
            try:
                self._file.seek(self._offsets[-1])
                self._file.write(data)
                self._file.flush()
            except (OSError, ValueError):  # the second is for a closed file
                self._spools._count(-len(data))
                return False
            for piece in packed:
                self._offsets.append(self._offsets[-1] + len(piece))
        return True

    # Reading.

    def read(self, run: range, then: Callable[[list[bytes] | None], object]) -> None:
        """Pass ``then`` the compressed pieces of a run that the spool has, or None if they cannot be read."""
        self._used = next(self._spools._uses)
        self._spools._submit("reader", lambda: self._read(run), then)

    def unpack(
        self, indexes: Sequence[int], step: int, convert: Callable[[list[bytes]], T], then: Callable[[T | None], object]
    ) -> None:
        """Pass ``then`` what ``convert`` makes of the contents of some pieces, or None if they cannot be read."""
        self._used = next(self._spools._uses)

        def job() -> T | None:
            contents = self._unpack(indexes, step)
            return None if contents is None else convert(contents)

        def finish(result: T | None) -> None:
            if result is None and max(indexes) < self.count:  # it is damaged, and must not be asked again
                self.close()
            then(result)

        self._spools._submit("writer", job, finish)

    def _unpack(self, indexes: Sequence[int], step: int) -> list[bytes] | None:
        packed: list[bytes] = []
        for run in _runs_of(indexes):
            if not (self.has(run) and (found := self._read(run))):
                return None
            packed += found
        try:
            return convert_once(partial(_unpack_all, step), packed)
        except ValueError:
            return None

    def _read(self, run: range) -> list[bytes] | None:
        offsets = self._offsets[run.start : run.stop + 1]
        first = offsets[0]
        with self._lock, suppress(OSError):
            if not self.is_closed:
                self._file.seek(first)
                data = self._file.read(offsets[-1] - first)
                return [data[begin - first : end - first] for begin, end in pairwise(offsets)]
        return None

    # The end.

    def close(self) -> None:
        """Free the spool's space. That happens in the thread, since it takes long for a large file."""
        if self in self._spools._open:
            self.is_closed = True
            del self._spools._open[self]
            self._spools._submit("writer", self._delete, lambda _: None)

    def _delete(self) -> None:
        with self._lock:
            if self._is_deleted:
                return
            self._is_deleted = self.is_closed = True
            with suppress(OSError):
                self._file.close()
        self._spools._count(-self._offsets[-1])


def _unpack_all(step: int, packed: list[bytes]) -> list[bytes]:
    unpacked = ext.unpack_pieces(b"".join(packed), step, len(packed))
    if unpacked is None:
        raise ValueError("a piece is damaged")
    return [content for content, _ in unpacked]


def _runs_of(indexes: Sequence[int]) -> Iterator[range]:
    """Yield the stretches of consecutive numbers."""
    for _, group in groupby(enumerate(indexes), lambda pair: pair[1] - pair[0]):
        numbers = [index for _, index in group]
        yield range(numbers[0], numbers[-1] + 1)
