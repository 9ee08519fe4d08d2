"""Reads what the receivers of a file storm have on their disks, and whether their window is open."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable
from pathlib import Path

__all__ = ["Paths"]


class Paths:
    """The paths of some receivers."""

    def __init__(self, folder: Path, receivers: Iterable[str]) -> None:
        self.by_name = {name: folder / f"{name}.bin" for name in receivers}
        self.window = folder / "window"
        """Exists while the installers that postpone may install."""
        self.postponed = {name: path.with_suffix(".postponed") for name, path in self.by_name.items()}
        """By receiver, a file that exists if its installer's last run has postponed."""
        self._hashes: dict[tuple[int, ...], str] = {}

    def hashes(self) -> dict[str, str | None]:
        """Return the hash of each receiver's file, or None if it has none."""
        return {name: self._hash(path) for name, path in self.by_name.items()}

    def is_downloading(self, name: str) -> bool:
        """Return whether a receiver has a part of a file or of a patch."""
        path = self.by_name[name]
        try:
            return any(part.stat().st_size for part in path.with_name(f".{path.name}.parts").iterdir())
        except FileNotFoundError:
            return False

    def _hash(self, path: Path) -> str | None:
        try:
            with path.open("rb") as file:
                status = os.fstat(file.fileno())
                stamp = status.st_ino, status.st_size, status.st_ctime_ns
                if stamp not in self._hashes:
                    self._hashes[stamp] = hashlib.file_digest(file, "sha256").hexdigest()
                return self._hashes[stamp]
        except FileNotFoundError:
            return None
