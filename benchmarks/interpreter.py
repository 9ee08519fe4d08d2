"""Interpreter settings that every benchmark process gets, whichever system it belongs to."""

from __future__ import annotations

import gc

from broker.runtime.loop import GC_THRESHOLD

__all__ = ["tune_garbage_collector"]


def tune_garbage_collector() -> None:
    """Set the threshold that ``broker.run`` sets. It speeds up Redis's readers by about 40 %, so all must have it."""
    gc.set_threshold(GC_THRESHOLD, *gc.get_threshold()[1:])
