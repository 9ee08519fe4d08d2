"""The kind of source that is a patch between two files."""

from __future__ import annotations

import hashlib
import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from io import BytesIO
from typing import Final

from broker import _gossip_ext as ext
from broker.config.values import MIB
from broker.hub.exchange.sources import PIECES_PER_READ, OnRead, Source, Storage
from broker.hub.store.worker import ThreadWorker
from broker.protocol.exchange.messages import MAX_PATCHED_BYTES
from broker.protocol.files import Transfer
from broker.runtime.memory import has_memory_for

__all__ = ["Patch", "Patcher"]

log = logging.getLogger("broker.hub")

MAX_PATCH_SHARE: Final = 0.5
"""The largest share of the compressed file that a patch may have."""
COMPRESSOR_BYTES: Final = 32 * MIB
"""The memory of Zstandard's tables while it makes a patch. 28 MiB were measured for the largest base."""
SAMPLE_BYTES: Final = 4 * MIB
"""The bytes of a file that are compressed at once to learn its compressed size."""


class Patch(Source):
    """The patch to a file from the one with the hash ``base``.

    It needs the whole file. So that receivers do not wait for the sender in vain, the first pieces are tried earlier.
    """

    def __init__(
        self,
        storage: Storage,
        topic: str,
        transfer: Transfer,
        on_change: Callable[[], None],
        base: str,
        version: int,
        patcher: Patcher,
    ) -> None:
        super().__init__(storage, topic, transfer, on_change)
        self._patcher, self._is_busy, self._tried = patcher, True, 0
        self.base = transfer
        storage.files.find_earlier(topic, transfer, base, self._on_base)

    @property
    def is_worth_keeping(self) -> bool:
        return bool(self._tried) and not self.is_cut

    def _on_base(self, base: Transfer | None) -> None:
        if base is None or max(base.size, self.size) > MAX_PATCHED_BYTES:
            self.state = "refused"
        else:
            self.base, self._is_busy = base, False
        self._on_change()

    def advance(self) -> None:
        count, arrived = self.transfer.count, self.storage.files.count_arrived(self.topic, self.transfer)
        wanted = count if arrived == count else min(count // 16 + 1, PIECES_PER_READ)
        if not self._is_busy and self._tried < wanted <= arrived:
            self._is_busy, self._tried = True, wanted
            self._patcher.submit(self, wanted)

    def on_made(self, made: bytes | None) -> None:
        self._is_busy = False
        if self.state == "refused":
            return
        if self._tried < self.transfer.count:
            self.state = None if made else "unlikely"
        elif made and self._keep(made):
            self.state = "ready"
        else:
            self.close()
        self._on_change()

    def _keep(self, data: bytes) -> bool:
        pieces = [data[at : at + self.transfer.step] for at in range(0, len(data), self.transfer.step)]
        packed = ext.pack_pieces(pieces)
        self.sha256 = hashlib.sha256(data).hexdigest()
        self.size = len(data)
        self._add_pieces(ext.hash_pieces(0, pieces), map(len, packed))
        self._spool = self.storage.memory.open()
        return self._spool is not None and self._spool.append(packed)

    def _read_unspooled(self, run: range, then: OnRead) -> None:
        self.close()

    def close(self) -> None:
        super().close()
        self._patcher.cancel(self)


class Patcher:
    """Makes patches in a thread, one at a time and only if there is room, because each needs two files in memory."""

    def __init__(self) -> None:
        self._waiting = deque[tuple[Patch, int]]()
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

        def make() -> bytes | None:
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

        patch.storage.files.read_pieces(patch.topic, file, left[:PIECES_PER_READ], b"".join, on_read)

    def _finish(self, patch: Patch, made: bytes | Exception | None) -> None:
        self._is_busy = False
        self._start_next()
        patch.on_made(made if isinstance(made, bytes) else None)


def _make_patch(old: bytes, new: bytes, step: int) -> bytes | None:
    """Return a patch, its hash and those of its pieces, or None if it saves too little."""
    data = ext.compress(new, old)
    if len(data) > MAX_PATCH_SHARE * len(new) or len(data) > MAX_PATCH_SHARE * _compressed_size(new):
        return None
    return data


def _compressed_size(data: bytes) -> int:
    return sum(len(ext.compress(data[at : at + SAMPLE_BYTES])) for at in range(0, len(data), SAMPLE_BYTES))
