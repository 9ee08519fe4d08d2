"""Finds the parts of an old file that resemble some new bytes, without holding that file in memory."""

from __future__ import annotations

import zlib
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from typing import Final, TypeVar

from broker import _gossip_ext as ext
from broker.protocol.exchange.segments import Extent

__all__ = ["BaseIndex"]

T = TypeVar("T")

MIN_BLOCK_BYTES: Final = 32 * 1024
MAX_BLOCKS: Final = 0xFFFF
"""A block's number has 16 bits. A larger file has larger blocks, so that no index exceeds 9 MiB."""
MARKS_PER_BLOCK: Final = 16
"""The most fingerprints that a block has on average."""
SLOTS_PER_BLOCK: Final = 2 * MARKS_PER_BLOCK
CHECK_VALUES: Final = 0xFFFF


class BaseIndex:
    """Maps fingerprints of the old file to its *blocks*, which are a few pieces each.

    A fingerprint displaces an earlier one with the same slot. That can only make a patch larger.
    """

    def __init__(self, size: int, step: int) -> None:
        self._size = size
        self.block_bytes = -(-max(MIN_BLOCK_BYTES, size // MAX_BLOCKS + 1) // step) * step
        self._count = -(-size // self.block_bytes)
        self._bits = (self.block_bytes // MARKS_PER_BLOCK - 1).bit_length()
        self._slots = self._count * SLOTS_PER_BLOCK + 1
        self._blocks = array("H")
        self._checks = array("H")
        """By slot, further bits of its fingerprint, or 0 if it is empty."""
        self._checksums = array("Q")
        """By block, the checksum of its bytes."""

    def add(self, data: bytes) -> None:
        """Index the next blocks of the old file."""
        if not self._checks:  # only now has the hub checked its memory
            self._blocks = array("H", [0]) * self._slots
            self._checks = array("H", [0]) * self._slots
        for marks, checksum in self._for_blocks(data, lambda block: (self._marks(block), _checksum(block))):
            for slot, check in marks:
                self._blocks[slot] = len(self._checksums)
                self._checks[slot] = check
            self._checksums.append(checksum)

    def is_unchanged(self, offset: int, data: bytes) -> bool:
        """Return whether the old file has these blocks at the same offset."""
        if offset + len(data) > self._size:
            return False
        numbered = enumerate(self._for_blocks(data, _checksum), offset // self.block_bytes)
        return all(self._checksums[block] == checksum for block, checksum in numbered)

    def find(self, offset: int, data: bytes, limit: int) -> list[Extent]:
        """Return up to ``limit`` bytes of the old file that resemble the new file's ``data`` at ``offset``.

        Fingerprints miss short matches, so the blocks beside a match are included too if there is room.
        """
        votes = Counter[int]()
        in_place = []
        for own_block, marks in enumerate(self._for_blocks(data, self._marks), offset // self.block_bytes):
            found = [self._blocks[slot] for slot, check in marks if self._checks[slot] == check]
            votes.update(found)
            if marks and not found:  # a table can have a change in every row
                in_place.append(own_block)
        ranked = [block for block, _ in votes.most_common()] + in_place
        beside = [block + side for block in ranked for side in (-1, 1)]
        chosen = [block for block in dict.fromkeys(ranked + beside) if 0 <= block < self._count]
        return self._extents(chosen[: limit // self.block_bytes])

    def _for_blocks(self, data: bytes, describe: Callable[[bytes], T]) -> Iterator[T]:
        """Describe each block of some bytes. Equal blocks in a row, such as an image's zeros, are described once."""
        blocks = (data[at : at + self.block_bytes] for at in range(0, len(data), self.block_bytes))
        for block, equal in groupby(blocks):
            description = describe(block)
            for _ in equal:
                yield description

    def _marks(self, block: bytes) -> list[tuple[int, int]]:
        """Return the slot and the check of a block's fingerprints."""
        marks = list(dict.fromkeys(ext.fingerprints(block, self._bits)))[:SLOTS_PER_BLOCK]
        return [(mark % self._slots, mark // self._slots % CHECK_VALUES + 1) for mark in marks]

    def _extents(self, blocks: Iterable[int]) -> list[Extent]:
        extents: list[Extent] = []
        for block in sorted(blocks):
            start = block * self.block_bytes
            end = min(start + self.block_bytes, self._size)
            if extents and extents[-1].end == start:
                start = extents.pop().offset
            extents.append(Extent(start, end - start))
        return extents


def _checksum(block: bytes) -> int:
    """Return 64 bits for a block. A CRC alone would miss every change to a record that ends with its own CRC."""
    return zlib.crc32(block) << 32 | zlib.adler32(block)
