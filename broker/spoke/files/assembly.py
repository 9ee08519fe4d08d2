"""Puts pieces that arrive in any order into a part (target.py), and reads them for neighbours.

A part has no holes. A piece that is early waits with its hash in the file ``PART.ahead``, which has `SPAN` slots.
All methods block, and run in a thread.
"""

from __future__ import annotations

import hashlib
import logging
import os
import threading
from contextlib import nullcontext, suppress
from itertools import takewhile
from typing import BinaryIO, Final

from broker import _gossip_ext as ext
from broker.protocol.exchange.messages import HASH_BYTES, MAX_PATCHED_BYTES, SPAN, count_pieces, hash_piece
from broker.protocol.files import Transfer
from broker.runtime.memory import has_memory_for
from broker.spoke.files.target import Target

__all__ = ["PIECES_PER_WRITE", "Assembly", "Vanished", "can_patch"]

log = logging.getLogger("broker.spoke")

PIECES_PER_WRITE: Final = 32

_patching = threading.Lock()
"""Makes a process's receivers apply their patches in turn, so that no two count on the same free memory."""


def can_patch(target: Target, file: Transfer, patch_size: int = 0) -> bool:
    """Return whether there is memory to turn the path's file into another, and warn if not."""
    needed = target.size + patch_size + 2 * file.size  # the extension copies its result
    if has_memory_for(needed):
        return True
    message = "%s: this receiver cannot spare %.0f MiB of memory for a patch, so the whole file is fetched"
    log.warning(message, target.given, needed / 2**20)
    return False


class Vanished(Exception):
    """The pieces are no longer where they were written."""


class Assembly:
    """The pieces of a transfer's file, or of a patch for it if ``sha256`` is not the file's."""

    def __init__(self, target: Target, transfer: Transfer, sha256: str, size: int) -> None:
        self._target, self._file, self._size, self._step = target, transfer, size, transfer.step
        self._name = sha256 if sha256 == transfer.sha256 else f"{transfer.sha256}.{sha256[:16]}"
        self._ahead_name = f"{self._name}.ahead"
        self.count, self._next, self._ahead = count_pieces(size, transfer.step), 0, set[int]()
        self._patch: BinaryIO | None = None
        """The patch after it was applied and deleted."""

    @property
    def is_whole(self) -> bool:
        return self._next == self.count

    def load(self) -> int:
        """Return the bitmap of the pieces that are there already."""
        length = self._size if self._target.sha256 == self._name else self._target.parts.get(self._name, -1)
        self._next = self.count if length >= self._size else max(length, 0) // self._step
        if self._ahead_name in self._target.parts and not self.is_whole:
            with self._target.reader(self._ahead_name) as file:
                for index in range(self._next, min(self._next + SPAN, self.count)):
                    slot = os.pread(file.fileno(), HASH_BYTES + self._length(index), self._slot_at(index))
                    if slot[:HASH_BYTES] == hash_piece(index, slot[HASH_BYTES:]):
                        self._ahead.add(index)
            self.write({})
        return ((1 << self._next) - 1) | sum(1 << index for index in self._ahead)

    def write(self, pieces: dict[int, bytes]) -> None:
        target = self._target
        target.open(to_write=True)
        if target.parts.get(self._name, 0) // self._step != self._next:
            raise Vanished
        space = self._file.size + (0 if self._ahead else min(self._size, SPAN * self._step))
        there = self._ahead | pieces.keys()
        # Even an empty part shows whether the disk has room.
        while self._next in there or self._name not in target.parts:
            run = list(takewhile(there.__contains__, range(self._next, self._next + PIECES_PER_WRITE)))
            data = b"".join(map((self.read(self._ahead.intersection(run)) | pieces).__getitem__, run))
            target.append(self._name, space, data[target.parts.get(self._name, 0) % self._step :], "")
            self._next += len(run)
        self._ahead = {index for index in there if index > self._next}
        if slots := {self._slot_at(at): hash_piece(at, pieces[at]) + pieces[at] for at in self._ahead & pieces.keys()}:
            target.write_at(self._ahead_name, slots)
        elif not self._ahead and self._ahead_name in target.parts:
            target.discard(self._ahead_name)

    def read(self, indexes: set[int]) -> dict[int, bytes]:
        early = {index: self._slot_at(index) + HASH_BYTES for index in indexes & self._ahead}
        others = {index: index * self._step for index in indexes - self._ahead}
        return self._read(self._ahead_name, early) | self._read(self._name, others)

    def _read(self, name: str, offsets: dict[int, int]) -> dict[int, bytes]:
        if not offsets:
            return {}
        try:
            with nullcontext(self._patch) if self._patch else self._target.reader(name) as file:
                return {index: os.pread(file.fileno(), self._length(index), at) for index, at in offsets.items()}
        except OSError:
            raise Vanished from None

    def apply(self, base: str) -> bool:
        """Turn the whole patch into the file's part. If that fails, warn, delete the patch and return False."""
        with _patching:
            is_applied = can_patch(self._target, self._file, self._size) and self._write_patched(base)
        if not is_applied:
            self._target.discard(self._name)
        return is_applied

    def _write_patched(self, base: str) -> bool:
        target, file, data = self._target, self._file, b""
        with suppress(ValueError, OSError):
            self._patch = target.reader(self._name)
            with target.reader(base) as old:
                data = ext.decompress(self._patch.read(), file.size, old.read(MAX_PATCHED_BYTES))
        if hashlib.sha256(data).hexdigest() != file.sha256:
            log.warning("%s: the patch does not give the right file, so the whole file is fetched", target.given)
            return False
        target.discard(file.sha256)
        target.append(file.sha256, file.size, data, "")
        return True

    def close(self) -> None:
        if self._patch:
            self._patch.close()

    def _slot_at(self, index: int) -> int:
        return index % SPAN * (HASH_BYTES + self._step)

    def _length(self, index: int) -> int:
        return min(self._step, self._size - index * self._step)
