"""The number of the last commit that a store elsewhere has confirmed, in the hub's data directory. It is written before
anything is acknowledged and is not synced: it outlives a kill, and after a power cut may be some seconds behind."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from broker.hub.store import StoreError

__all__ = ["ConfirmedCommitFile"]

FILE: Final = "redis.commit"


class ConfirmedCommitFile:
    """Raises StoreError."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE

    def read(self) -> int | None:
        """None: the file is damaged."""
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
