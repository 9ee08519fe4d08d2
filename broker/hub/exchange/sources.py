"""The sources of an exchange: a file that the hub reads from a topic's events, or a patch between two files."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, Literal
from weakref import WeakSet

from broker import _gossip_ext as ext
from broker.hub.files import FileSearch
from broker.hub.store.worker import ThreadWorker
from broker.protocol.exchange.messages import HASH_BYTES, MAX_PATCHED_BYTES, count_pieces, hash_piece
from broker.protocol.files import Transfer

__all__ = ["Patch", "Patcher", "Source"]

PIECES_PER_READ: Final = 32
CACHED_PIECES: Final = 128
MAX_PATCH_SHARE: Final = 0.5
"""The largest share of the compressed file that a patch may have."""
MAX_PATCHES_BYTES: Final = 64 * 1024 * 1024
"""The bytes of all patches that a hub holds."""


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
    """Makes patches in a thread, one at a time, because each needs two files in memory."""

    def __init__(self) -> None:
        self._waiting, self._made = deque[tuple[Patch, int]](), WeakSet[Patch]()

    def submit(self, patch: Patch, count: int) -> None:
        """Make a patch for the first ``count`` pieces."""
        self._waiting.append((patch, count))
        if len(self._waiting) == 1:
            self._start(patch, count)

    def cancel(self, source: Source) -> None:
        """Drop a patch that has not been started."""
        self._waiting = deque(job for at, job in enumerate(self._waiting) if not at or job[0] is not source)

    def _start(self, patch: Patch, count: int) -> None:
        def make(new: bytes, old: bytes) -> None:
            (worker := ThreadWorker()).submit(partial(_make_patch, old, new, patch.transfer.step), self._finish)
            worker.stop()

        of_base = range(patch.base.count)[: None if count == patch.transfer.count else 4 * count]
        self._load(
            patch.transfer, range(count), [], lambda new: self._load(patch.base, of_base, [], partial(make, new))
        )

    def _load(self, file: Transfer, left: range, blocks: list[bytes], then: Callable[[bytes], None]) -> None:
        def on_read(block: bytes | None) -> None:
            if block is None:
                self._finish(None)
            elif len(left) > PIECES_PER_READ:
                self._load(file, left[PIECES_PER_READ:], [*blocks, block], then)
            else:
                then(b"".join([*blocks, block]))

        patch, _ = self._waiting[0]
        patch.files.read_pieces(patch.topic, file, left[:PIECES_PER_READ], lambda _, data: data, on_read)

    def _finish(self, made: tuple[bytes, str, bytes] | Exception | None) -> None:
        patch, _ = self._waiting.popleft()
        if self._waiting:
            self._start(*self._waiting[0])
        room = MAX_PATCHES_BYTES - sum(len(one.data) for one in self._made)
        self._made.add(patch)
        patch.on_made(made if isinstance(made, tuple) and len(made[0]) <= room else None)


def _make_patch(old: bytes, new: bytes, step: int) -> tuple[bytes, str, bytes] | None:
    """Return a patch, its hash and those of its pieces, or None if it saves too little."""
    data = ext.compress(new, old)
    if len(data) > MAX_PATCH_SHARE * len(new) or len(data) > MAX_PATCH_SHARE * len(ext.compress(new)):
        return None
    hashes = (hash_piece(at, data[at * step : (at + 1) * step]) for at in range(count_pieces(len(data), step)))
    return data, hashlib.sha256(data).hexdigest(), b"".join(hashes)
