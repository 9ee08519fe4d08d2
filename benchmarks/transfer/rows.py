"""The rows of ``transfer``: their networks and files, and libtorrent's settings for each."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import NamedTuple

from benchmarks.thousand.lines import Line, Nat, equal_lines, mixed_lines

__all__ = ["FILE_BYTES", "LARGE_BYTES", "LARGE_ROWS", "ROWS", "LargeRow", "Row", "Tuning", "edit"]

FILE_BYTES = 2_000_000
LARGE_BYTES = 150_000_000
SHOP_DEVICES = 6
MIXED_SEED = 6
"""All rounds have the same mixed lines, because the slowest of them limits the result."""
EDITS, EDIT_SHARE = 20, 0.001


class Tuning(NamedTuple):
    """The settings of libtorrent that are chosen for each row."""

    origin_peers: int
    neighbours: int
    requests: int = 6
    """The most requests that are outstanding on one connection."""


class Row(NamedTuple):
    lines: Callable[[int], list[Line]]
    """Returns the lines for a number of receivers."""
    hub_mbit: float
    tuning: Tuning
    receivers: int = 32
    firewalled: int = 0
    """The number of receivers on mobile lines that only the hub can reach."""
    late: float = 0.0
    """The share of receivers that start when the others have finished. Only they are measured."""
    is_update: bool = False
    """Whether the receivers have the previous version."""


def _equal(receivers: int) -> list[Line]:
    return equal_lines(receivers, 10, 2)


def _mixed(receivers: int) -> list[Line]:
    lines = mixed_lines(receivers, MIXED_SEED, in_sites=0)
    return [line._replace(down=line.down / 10, up=line.up / 10, nat=Nat.NONE) for line in lines]


def _shops(receivers: int) -> list[Line]:
    lines = equal_lines(receivers, 5, 1)
    return [
        lines[first]._replace(nat=Nat.KEEPS_PORT, devices=min(SHOP_DEVICES, receivers - first))
        for first in range(0, receivers, SHOP_DEVICES)
    ]


ROWS = {
    "equal": Row(_equal, 6, Tuning(6, 5)),
    "mixed": Row(_mixed, 6, Tuning(3, 8, requests=2), firewalled=2),
    "late": Row(_equal, 6, Tuning(6, 6), late=0.5),
    "shops": Row(_shops, 4, Tuning(5, 4, requests=3), receivers=30),
    "changed": Row(_equal, 2, Tuning(2, 4), is_update=True),
}


class LargeRow(NamedTuple):
    """A row with a large file. Unless it `is_followed`, receivers ask for a file that the server has already."""

    mbit: float
    """The rate of every line in each direction, including the hub's."""
    piece_bytes: int
    """The size of libtorrent's pieces."""
    requests: int
    """The most requests that libtorrent has outstanding on one connection."""
    receivers: int = 1
    has_further: bool = False
    """Whether one more receiver asks when the others have left."""
    is_image: bool = False
    """Whether the file is a disk image instead of random bytes. Such a row also runs rsync."""
    is_update: bool = False
    """Whether the receivers have the image's previous version."""
    is_followed: bool = False
    """Whether the receivers run already, and the time begins with the upload. libtorrent has no upload."""


LARGE_ROWS = {
    "gigabit": LargeRow(1_000, piece_bytes=1 << 20, requests=1_500, has_further=True),
    "eight": LargeRow(100, piece_bytes=16 << 10, requests=12, receivers=8),
    "whole-image": LargeRow(1_000, piece_bytes=1 << 20, requests=1_500, is_image=True),
    "image": LargeRow(1_000, piece_bytes=16 << 10, requests=1_500, is_image=True, is_update=True),
    "release": LargeRow(1_000, piece_bytes=0, requests=0, is_image=True, is_update=True, is_followed=True),
}


def edit(previous: bytes, rng: random.Random) -> bytes:
    """Return the next version of a file, in which 1 % is overwritten and 1 % inserted."""
    data, length = bytearray(previous), round(EDIT_SHARE * len(previous))
    for replaced in (0, length) * (EDITS // 2):
        start = rng.randrange(len(data))
        data[start : start + replaced] = rng.randbytes(length)
    return bytes(data)
