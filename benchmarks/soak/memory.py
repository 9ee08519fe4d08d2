"""Measures the memory of the calling process."""

from __future__ import annotations

import ctypes
import gc
import sys
from collections import Counter
from typing import Any

import psutil

__all__ = ["measure_memory"]

LISTED_TYPES = 60


class _HeapInfo(ctypes.Structure):
    """glibc's ``struct mallinfo2``."""

    _fields_ = (
        ("_before", ctypes.c_size_t * 4),
        ("mapped_bytes", ctypes.c_size_t),
        ("_between", ctypes.c_size_t * 2),
        ("used_bytes", ctypes.c_size_t),
        ("_after", ctypes.c_size_t * 2),
    )


def _heap_bytes() -> int | None:
    """Return the bytes that are allocated with ``malloc``, or None if the C library does not tell."""
    if (read := getattr(ctypes.CDLL(None), "mallinfo2", None)) is None:
        return None
    read.restype = _HeapInfo
    info = read()
    return int(info.mapped_bytes + info.used_bytes)


def measure_memory(count_types: bool) -> dict[str, Any]:
    """Return the resident bytes that no file backs, the blocks that Python has allocated, and the bytes of the heap.

    A leak first fills memory that is resident but free. The blocks show that for small Python objects, and the heap for
    large ones and for the extension.

    Args:
        count_types: Also return the commonest types of objects, which costs a pass over the heap.
    """
    gc.collect()
    info = psutil.Process().memory_info()
    sample: dict[str, Any] = {"bytes": info.rss - info.shared, "blocks": sys.getallocatedblocks()}
    if (heap := _heap_bytes()) is not None:
        sample["heap"] = heap
    if count_types:
        counts = Counter(type(one).__qualname__ for one in gc.get_objects())
        sample["types"] = dict(counts.most_common(LISTED_TYPES))
    return sample
