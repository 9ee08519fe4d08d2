"""Measures the memory of the calling process."""

from __future__ import annotations

import gc
import sys
from collections import Counter
from typing import Any

import psutil

__all__ = ["measure_memory"]

LISTED_TYPES = 60


def measure_memory(count_types: bool) -> dict[str, Any]:
    """Return the resident bytes that no file backs, and the number of blocks that Python has allocated.

    The bytes include the extension's memory. The blocks show a leak of small objects long before the bytes do.

    Args:
        count_types: Also return the commonest types of objects, which costs a pass over the heap.
    """
    gc.collect()
    info = psutil.Process().memory_info()
    sample: dict[str, Any] = {"bytes": info.rss - info.shared, "blocks": sys.getallocatedblocks()}
    if count_types:
        counts = Counter(type(one).__qualname__ for one in gc.get_objects())
        sample["types"] = dict(counts.most_common(LISTED_TYPES))
    return sample
