"""The sources of an exchange: a file that the hub reads from a topic's events, or a patch between two files."""

from __future__ import annotations

import hashlib
import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from io import BytesIO
from typing import Final, Literal
from weakref import WeakSet

from broker import _gossip_ext as ext
from broker.config.values import MIB
from broker.hub.files import FileSearch
from broker.hub.store.worker import ThreadWorker
from broker.protocol.exchange.messages import HASH_BYTES, MAX_PATCHED_BYTES, count_pieces, hash_piece
from broker.protocol.files import Transfer
from broker.runtime.memory import has_memory_for

__all__ = ["Patch", "Patcher", "Source"]

log = logging.getLogger("broker.hub")

PIECES_PER_READ: Final = 32
CACHED_PIECES: Final = 128
MAX_PATCH_SHARE: Final = 0.5
"""The largest share of the compressed file that a patch may have."""
MAX_PATCHES_BYTES: Final = 64 * 1024 * 1024
"""The bytes of all patches that a hub holds."""
COMPRESSOR_BYTES: Final = 32 * MIB
"""The memory of Zstandard's tables while it makes a patch. 28 MiB were measured for the largest base."""
SAMPLE_BYTES: Final = 4 * MIB
"""The bytes of a file that are compressed at once to learn its compressed size."""


class Source:
    """A file. ``on_change`` is called when its ``state`` has changed or ``hashes`` has those of further pieces."""

    def __init__(self, files: FileSearch, topic: str, transfer: Transfer, on_change: Callable[[], None]) -> None:
        self.files, self.topic, self.transfer, self._on_change = files, topic, transfer, on_change
        self.state: Literal["ready", "unlikely", "refused"] | None = "ready"
        self.sha256, self.size, self.hashes = transfer.sha256, transfer.size, bytearray()
        self.cache: dict[int, bytes] = {}
        self._is_busy = False

    @property
    def is_worth_keeping(self) -> bool:
        return self.state == "ready" and bool(self.hashes)

    def advance(self) -> None:
        """Work on the pieces that have reached the hub since the last call."""
        first = len(self.hashes) // HASH_BYTES
        if not self._is_busy and (new := range(first, self.files.count_arrived(self.topic, self.transfer))):
            self._is_busy = True
            self.files.read_pieces(self.topic, self.transfer, new[:PIECES_PER_READ], hash_piece, self._on_hashed)

    def _on_hashed(self, hashes: bytes | None) -> None:
        self._is_busy = False
        if hashes is None:
            self.state = "refused"
        self.hashes += hashes or b""
        self._on_change()

    def read(self, index: int, then: Callable[[bytes], None]) -> None:
        """Pass a compressed piece to ``then``, unless it is gone."""

        def on_read(packed: bytes | None) -> None:
            if packed is None:
                self.state = "refused"
                self._on_change()
                return
            self.cache[index] = packed
            if len(self.cache) > CACHED_PIECES:
                del self.cache[next(iter(self.cache))]
            then(packed)

        if index in self.cache:
            then(self.cache[index])
        else:
            self.files.read_pieces(self.topic, self.transfer, [index], lambda _, data: ext.compress(data), on_read)


class Patch(Source):
    """The patch to a file from the one with the hash ``base``.

    It needs the whole file. So that receivers do not wait for the sender in vain, the first pieces are tried earlier.
    """

    def __init__(
        self,
        files: FileSearch,
        topic: str,
        transfer: Transfer,
        on_change: Callable[[], None],
        base: str,
        patcher: Patcher,
    ) -> None:
        super().__init__(files, topic, transfer, on_change)
        self.state, self.data, self._patcher, self._is_busy, self._tried = None, b"", patcher, True, 0
        self.base = transfer
        files.find_earlier(topic, transfer, base, self._on_base)

    @property
    def is_worth_keeping(self) -> bool:
        return bool(self._tried)

    def _on_base(self, base: Transfer | None) -> None:
        if base is None or max(base.size, self.size) > MAX_PATCHED_BYTES:
            self.state = "refused"
        else:
            self.base, self._is_busy = base, False
        self._on_change()

    def advance(self) -> None:
        count, arrived = self.transfer.count, self.files.count_arrived(self.topic, self.transfer)
        wanted = count if arrived == count else min(count // 16 + 1, PIECES_PER_READ)
        if not self._is_busy and self._tried < wanted <= arrived:
            self._is_busy, self._tried = True, wanted
            self._patcher.submit(self, wanted)

    def on_made(self, made: tuple[bytes, str, bytes] | None) -> None:
        self._is_busy = False
        if self._tried < self.transfer.count:
            self.state = None if made else "unlikely"
        elif made:
            self.data, self.sha256, self.hashes[:] = made
            self.state, self.size = "ready", len(self.data)
        else:
            self.state = "refused"
        self._on_change()

    def read(self, index: int, then: Callable[[bytes], None]) -> None:
        step = self.transfer.step
        then(ext.compress(self.data[index * step : (index + 1) * step]))


class Patcher:
    """Makes patches in a thread, one at a time and only if there is room, because each needs two files in memory."""

    def __init__(self) -> None:
        self._waiting = deque[tuple[Patch, int]]()
        self._made = WeakSet[Patch]()
        self._is_busy = False

    def submit(self, patch: Patch, count: int) -> None:
        """Make a patch for the first ``count`` pieces."""
        self._waiting.append((patch, count))
        self._start_next()

    def cancel(self, source: Source) -> None:
        """Drop a patch that has not been started."""
        self._waiting = deque(job for job in self._waiting if job[0] is not source)

    def _start_next(self) -> None:
        while self._waiting and not self._is_busy:
            patch, count = self._waiting.popleft()
            # The result can be as large as the new file, and the extension copies it.
            needed = patch.base.size + 3 * patch.transfer.size + COMPRESSOR_BYTES
            if has_memory_for(needed):
                self._start(patch, count)
                return
            if count == patch.transfer.count:
                message = "%s: the hub cannot spare %d MiB of memory for a patch, so it sends the whole file"
                log.warning(message, patch.topic, needed // MIB)
            patch.on_made(None)

    def _start(self, patch: Patch, count: int) -> None:
        self._is_busy = True
        old = BytesIO()
        new = BytesIO()

        def make() -> tuple[bytes, str, bytes] | None:
            with old, new:  # frees them before the next patch looks for room
                return _make_patch(old.getvalue(), new.getvalue(), patch.transfer.step)

        def on_loaded() -> None:
            worker = ThreadWorker()
            worker.submit(make, partial(self._finish, patch))
            worker.stop()

        of_base = range(patch.base.count)[: None if count == patch.transfer.count else 4 * count]
        load_base = partial(self._load, patch, patch.base, of_base, old, on_loaded)
        self._load(patch, patch.transfer, range(count), new, load_base)

    def _load(self, patch: Patch, file: Transfer, left: range, buffer: BytesIO, then: Callable[[], None]) -> None:
        def on_read(block: bytes | None) -> None:
            if block is None:
                self._finish(patch, None)
                return
            buffer.write(block)
            if len(left) > PIECES_PER_READ:
                self._load(patch, file, left[PIECES_PER_READ:], buffer, then)
            else:
                then()

        patch.files.read_pieces(patch.topic, file, left[:PIECES_PER_READ], lambda _, data: data, on_read)

    def _finish(self, patch: Patch, made: tuple[bytes, str, bytes] | Exception | None) -> None:
        self._is_busy = False
        self._start_next()
        room = MAX_PATCHES_BYTES - sum(len(one.data) for one in self._made)
        self._made.add(patch)
        patch.on_made(made if isinstance(made, tuple) and len(made[0]) <= room else None)


def _make_patch(old: bytes, new: bytes, step: int) -> tuple[bytes, str, bytes] | None:
    """Return a patch, its hash and those of its pieces, or None if it saves too little."""
    data = ext.compress(new, old)
    if len(data) > MAX_PATCH_SHARE * len(new) or len(data) > MAX_PATCH_SHARE * _compressed_size(new):
        return None
    hashes = (hash_piece(at, data[at * step : (at + 1) * step]) for at in range(count_pieces(len(data), step)))
    return data, hashlib.sha256(data).hexdigest(), b"".join(hashes)


def _compressed_size(data: bytes) -> int:
    return sum(len(ext.compress(data[at : at + SAMPLE_BYTES])) for at in range(0, len(data), SAMPLE_BYTES))
