"""A file of JSON lines that holds the changes made since a larger file was written."""

from __future__ import annotations

import contextlib
import logging
import os
from functools import partial
from pathlib import Path
from typing import Any

import orjson

from broker.runtime.system import sync_directory, sync_file

__all__ = ["Journal"]

log = logging.getLogger("broker.hub")


class Journal:
    """The journal beside the file ``path``. Call `read` or `clear` before `append`. All methods may raise OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path.with_suffix(".journal")
        self.size = 0
        """The bytes of the complete lines."""

    def read(self) -> list[Any]:
        """Return the values, and raise ValueError for a damaged line. The last may be torn by a crash."""
        lines = self.path.read_bytes().splitlines(keepends=True) if self.path.exists() else []
        values = []
        self.size = 0
        for number, line in enumerate(lines, 1):
            try:
                if line.strip():
                    values.append(orjson.loads(line[: line.index(b"\n")]))
                self.size += len(line)
            except ValueError:
                if number < len(lines):
                    raise ValueError(f"line {number} of {self.path.name} is damaged") from None
                log.warning("the last line of %s is incomplete, and is ignored", self.path)
        return values

    def append(self, value: Any) -> None:
        """Add a value, and flush it to disk. If that fails, the value is removed again."""
        line = orjson.dumps(value, option=orjson.OPT_APPEND_NEWLINE)
        with contextlib.ExitStack() as undo, open(self.path, "ab", opener=partial(os.open, mode=0o600)) as file:
            file.truncate(start := min(file.tell(), self.size))  # a crash may have left part of a line
            undo.callback(os.truncate, self.path, start)
            file.write(line)
            file.flush()
            sync_file(file.fileno())
            if not start:
                sync_directory(self.path.parent)
            undo.pop_all()
        self.size = start + len(line)

    def clear(self) -> None:
        """Empty the file. It is not removed, which would fail a backup that has just listed it."""
        with contextlib.suppress(FileNotFoundError):
            os.truncate(self.path, 0)
        self.size = 0
