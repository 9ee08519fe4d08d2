"""Moves a long write-ahead log into the SQLite store without holding up commits.

While another program reads the store, as a backup does, SQLite cannot checkpoint. Afterwards the next commit would
write every page that has changed meanwhile. So a thread with its own connections does that work instead. The
log's file then shrinks in steps, because freeing gigabytes at once takes seconds too.
"""

from __future__ import annotations

import logging
import math
import os
import sqlite3
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from broker.hub.store.sqlite_format import pragma
from broker.runtime.system import sync_file

__all__ = ["KEPT_WAL_BYTES", "BackgroundCheckpoint"]

log = logging.getLogger("broker.hub")

CHECKPOINT_PAGES: Final = 1_000
"""The pages in the write-ahead log from which a commit also checkpoints. This is SQLite's default."""
LOOK_INTERVAL: Final = 1.0
"""Seconds between two looks at whether a reader prevents checkpoints."""
KEPT_WAL_BYTES: Final = 64 << 20
"""The size to which the log's file shrinks when the log restarts."""
SHRINK_BYTES: Final = 128 << 20
"""The most bytes by which that file shrinks at one restart."""
IDLE_SECONDS: Final = 5.0
"""Seconds without a commit after which the file may shrink at once."""


class BackgroundCheckpoint:
    """Takes over the checkpoints of a writing connection while they are far behind. ``connect`` opens ``path``."""

    def __init__(self, path: Path, connect: Callable[[], sqlite3.Connection]) -> None:
        self._path = path
        self._descriptor: int | None = None
        """The database file, for syncing it. Closing any descriptor of a file releases SQLite's locks on it."""
        self._connect = connect
        self._thread: threading.Thread | None = None
        self._stopping = threading.Event()
        self._look_at = 0.0
        self._shrinks_until = 0.0

    @property
    def is_busy(self) -> bool:
        """Whether emptying the log at once would hold up commits."""
        is_running = self._thread is not None and self._thread.is_alive()
        return is_running or time.monotonic() < self._shrinks_until

    def on_large_log(self, db: sqlite3.Connection, size: int) -> None:
        """Handle a commit of ``db`` after which the log's file is unusually large."""
        if time.monotonic() < self._look_at:
            return
        # On a full disk, or without a further thread, the commit has still succeeded.
        with suppress(sqlite3.Error, RuntimeError):
            if pragma(db, f"journal_size_limit = {max(KEPT_WAL_BYTES, size - SHRINK_BYTES)}") > KEPT_WAL_BYTES:
                self._shrinks_until = time.monotonic() + IDLE_SECONDS
            if self._thread is None:
                self._start_if_behind(db)
        self._look_at = time.monotonic() + LOOK_INTERVAL

    def hand_back(self, db: sqlite3.Connection) -> None:
        """Let the commits of ``db`` checkpoint again if the thread has ended. Call this before each."""
        if self._thread is not None and not self._thread.is_alive():
            pragma(db, f"wal_autocheckpoint = {CHECKPOINT_PAGES}")
            self._thread = None

    def close(self, db: sqlite3.Connection) -> None:
        """Wait for the checkpoint in progress, end the thread, and close the writing connection ``db``."""
        if self._thread is not None:
            self._stopping.set()
            self._thread.join()
            self._stopping.clear()
            self._thread = None
        db.close()
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def _start_if_behind(self, db: sqlite3.Connection) -> None:
        if _checkpoint(db) is None:
            thread = threading.Thread(target=self._run, name="broker-checkpoint", daemon=True)
            thread.start()
            self._thread = thread
            pragma(db, "wal_autocheckpoint = 0")

    def _run(self) -> None:
        try:
            with closing(self._connect()) as db, closing(self._connect()) as guard:
                db.executescript("PRAGMA synchronous = FULL; PRAGMA fullfsync = ON")
                self._catch_up(db, guard)
        except (sqlite3.Error, OSError) as error:  # commits checkpoint again, and report a fault that lasts
            log.debug("a checkpoint beside the commits has failed: %s", error)

    def _catch_up(self, db: sqlite3.Connection, guard: sqlite3.Connection) -> None:
        """Checkpoint until little is committed meanwhile, or until that no longer becomes less."""
        if self._descriptor is None:
            self._descriptor = os.open(self._path, os.O_RDWR)
        position = 0
        last_moved = math.inf
        while not self._stopping.is_set():
            # SQLite before 3.51.3 can lose pages if a commit restarts the log just as a checkpoint begins (its
            # "WAL-reset bug"). An open read prevents the restart or, if the log was all moved, the checkpoint.
            guard.execute("BEGIN")
            pragma(guard, "user_version")
            reached = _checkpoint(db)
            guard.execute("COMMIT")
            if reached is None:
                last_moved = math.inf
                self._stopping.wait(LOOK_INTERVAL)
                continue
            sync_file(self._descriptor)  # SQLite leaves that to the checkpoint that reaches the end of the log
            moved = reached - position
            if moved <= CHECKPOINT_PAGES or moved >= last_moved:
                return
            position = reached
            last_moved = moved


def _checkpoint(db: sqlite3.Connection) -> int | None:
    """Checkpoint, and return how many of the log's pages are in the database, or None if many had to stay behind."""
    ((is_busy, pages, moved),) = db.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
    return None if is_busy or pages - moved > CHECKPOINT_PAGES else int(moved)
