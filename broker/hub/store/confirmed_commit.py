"""A file in the hub's data directory with the number of the last commit that Redis confirmed, to detect a rollback.

It is written before anything is acknowledged, but not synced: it survives a kill, and may be a few seconds behind after
a power cut.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from broker.hub.store import StoreError

__all__ = ["ConfirmedCommitFile"]

FILE: Final = "redis.commit"


class ConfirmedCommitFile:
    """Reads and writes the number of the last commit that Redis confirmed. An I/O failure raises StoreError."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE

    def read(self) -> int | None:
        """Return the number of the last commit that Redis confirmed: 0 if the file does not exist, and None if it is
        damaged."""
        try:
            text = self._path.read_bytes().strip()
        except FileNotFoundError:
            return 0
        except OSError as error:
            raise StoreError(f"{self._path} cannot be read: {error.strerror}") from None
        return int(text) if text.isdigit() and len(text) == 15 else None

    def write(self, commit: int) -> None:
        try:
            with open(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:  # never empty in between
                file.write(b"%015d\n" % commit)
                file.truncate()
        except OSError as error:
            raise StoreError(f"{self._path} cannot be written: {error.strerror}") from None
