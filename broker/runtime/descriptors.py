"""The process's limit on open files, which bounds its TCP connections."""

from __future__ import annotations

import resource
from contextlib import suppress
from typing import Final

__all__ = ["open_file_limit", "raise_open_file_limit"]

AMPLE: Final = 1_048_576
"""The number of open files that stands for no limit."""


def open_file_limit() -> int:
    """Return how many files this process may have open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return AMPLE if soft == resource.RLIM_INFINITY else soft


def raise_open_file_limit() -> None:
    """Raise the soft limit on open files to the hard one, if the system allows it. Shells and systemd set the soft one
    to 1,024 for the sake of programs that use ``select``."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = AMPLE if hard == resource.RLIM_INFINITY else hard
    if wanted > open_file_limit():
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
