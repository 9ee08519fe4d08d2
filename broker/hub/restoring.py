"""Marks a SQLite store as restored from a copy, so that a hub that starts from it knows that newer events may be
missing."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Final

from broker.errors import StoreError
from broker.hub.data_dir import claim_data_dir
from broker.hub.groups.manager import STORE_RECORD
from broker.hub.store import FORMER_INCARNATION_RECORD, INCARNATION_RECORD
from broker.hub.store.sqlite import FILE, SqliteStore, move_records

__all__ = ["RESTORE_MOVES", "mark_directory_restored", "mark_file_restored"]

RESTORE_MOVES: Final = {INCARNATION_RECORD: FORMER_INCARNATION_RECORD, STORE_RECORD: None}
"""The records that a mark renames or deletes."""


def mark_directory_restored(directory: Path) -> None:
    """Mark the store in a data directory. Raises StoreError if there is none, and ConfigError if a hub runs there."""
    if not (path := directory / FILE).is_file():
        raise StoreError(f"there is no {path}; give the directory of `broker hub --data DIR`")
    with claim_data_dir(directory):
        try:
            mark_file_restored(path)
        except OSError as error:
            raise StoreError(f"{path} cannot be written: {error.strerror}") from None


def mark_file_restored(path: Path) -> None:
    """Mark a store file by ending its incarnation ids, which identify a hub's unbroken history."""
    with contextlib.closing(SqliteStore(path, read_only=True)) as opened:
        opened.load()  # refuses the file of another program or of a newer version
    move_records(path, RESTORE_MOVES)
