"""Puts pieces that arrive in any order into a part (target.py), and reads them for neighbours.

A part has no holes. A piece that is early waits with its hash in the file ``PART.ahead``, which has `SPAN` slots.
All methods block, and run in a thread.
"""

from __future__ import annotations

from contextlib import nullcontext
from itertools import takewhile
from typing import BinaryIO, Final

from broker.protocol.exchange.download import Unpacked
from broker.protocol.exchange.messages import HASH_BYTES, SPAN, count_pieces, hash_piece
from broker.protocol.files import Transfer
from broker.runtime import system
from broker.spoke.files.target import Target

__all__ = ["PIECES_PER_WRITE", "Assembly", "Vanished"]


PIECES_PER_WRITE: Final = 32


class Vanished(Exception):
    """The pieces are no longer where they were written."""


class Assembly:
    """The pieces of a transfer's file, or of a patch for it if ``sha256`` is not the file's."""

    def __init__(self, target: Target, transfer: Transfer, sha256: str, size: int) -> None:
        self._target = target
        self._file = transfer
        self._size = size
        self._step = transfer.step
        self.name = sha256 if sha256 == transfer.sha256 else f"{transfer.sha256}.{sha256[:16]}"
        self._ahead_name = f"{self.name}.ahead"
        self.count = count_pieces(size, transfer.step)
        self._next = 0
        """The first piece that the part lacks."""
        self._ahead: set[int] = set()
        self._patch: BinaryIO | None = None

    @property
    def is_whole(self) -> bool:
        return self._next == self.count

    def load(self) -> int:
        """Return the bitmap of the pieces that are there already."""
        length = self._size if self._target.sha256 == self.name else self._target.parts.get(self.name, -1)
        self._next = self.count if length >= self._size else max(length, 0) // self._step
        if self._ahead_name in self._target.parts and not self.is_whole:
            with self._target.reader(self._ahead_name) as file:
                for index in range(self._next, min(self._next + SPAN, self.count)):
                    slot = system.read_at(file, HASH_BYTES + self._length(index), self._slot_at(index))
                    if slot[:HASH_BYTES] == hash_piece(index, slot[HASH_BYTES:]):
                        self._ahead.add(index)
            self.write({})
        return ((1 << self._next) - 1) | sum(1 << index for index in self._ahead)

    def write(self, pieces: dict[int, Unpacked]) -> None:
        target = self._target
        target.open(to_write=True)
        if target.parts.get(self.name, 0) // self._step != self._next:
            raise Vanished
        space = self._file.size + (0 if self._ahead else min(self._size, SPAN * self._step))
        there = self._ahead | pieces.keys()
        # Even an empty part shows whether the disk has room.
        while self._next in there or self.name not in target.parts:
            run = list(takewhile(there.__contains__, range(self._next, self._next + PIECES_PER_WRITE)))
            early = self.read(self._ahead.intersection(run))
            data = b"".join(early[index] if index in early else pieces[index].data for index in run)
            target.append(self.name, space, data[target.parts.get(self.name, 0) % self._step :], "")
            self._next += len(run)
        self._ahead = {index for index in there if index > self._next}
        if slots := {self._slot_at(at): pieces[at].hash + pieces[at].data for at in self._ahead & pieces.keys()}:
            target.write_at(self._ahead_name, slots)
        elif not self._ahead and self._ahead_name in target.parts:
            target.discard(self._ahead_name)

    def read(self, indexes: set[int]) -> dict[int, bytes]:
        early = {index: self._slot_at(index) + HASH_BYTES for index in indexes & self._ahead}
        others = {index: index * self._step for index in indexes - self._ahead}
        return self._read(self._ahead_name, early) | self._read(self.name, others)

    def _read(self, name: str, offsets: dict[int, int]) -> dict[int, bytes]:
        if not offsets:
            return {}
        try:
            with nullcontext(self._patch) if self._patch else self._target.reader(name) as file:
                return {index: system.read_at(file, self._length(index), at) for index, at in offsets.items()}
        except OSError:
            raise Vanished from None

    def keep_open(self) -> None:
        """Open a whole patch, so that neighbours can still get it after it was applied and deleted."""
        self._patch = self._target.reader(self.name)

    def close(self) -> None:
        if self._patch:
            self._patch.close()

    def _slot_at(self, index: int) -> int:
        return index % SPAN * (HASH_BYTES + self._step)

    def _length(self, index: int) -> int:
        return min(self._step, self._size - index * self._step)
