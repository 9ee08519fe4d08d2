"""Serialises builds of the extension, because maturin writes every build to one path in the target directory."""

from __future__ import annotations

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


@contextmanager
def alone() -> Iterator[None]:
    """Hold the lock that allows one build of the extension at a time."""
    with (ROOT / ".venv/.building").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
