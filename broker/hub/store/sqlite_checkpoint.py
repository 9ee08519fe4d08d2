"""Moves a long write-ahead log into the SQLite store without holding up commits.

While another program reads the store, as a backup does, SQLite cannot checkpoint. Afterwards the next commit would
write every page that has changed meanwhile. So a thread with its own connections does that work instead.
"""

from __future__ import annotations

import logging
import math
import sqlite3
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Final

from broker.hub.store.sqlite_format import pragma

__all__ = ["BackgroundCheckpoint"]

log = logging.getLogger("broker.hub")

CHECKPOINT_PAGES: Final = 1_000
"""The pages in the write-ahead log from which a commit also checkpoints. This is SQLite's default."""
LOOK_INTERVAL: Final = 1.0
"""Seconds between two looks at whether a reader prevents checkpoints."""


class BackgroundCheckpoint:
    """Takes over the checkpoints of a writing connection while they are far behind. ``connect`` opens the same file."""

    def __init__(self, connect: Callable[[], sqlite3.Connection]) -> None:
        self._connect = connect
        self._thread: threading.Thread | None = None
        self._stopping = threading.Event()
        self._look_at = 0.0

    @property
    def is_running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def on_committed(self, db: sqlite3.Connection, *, has_large_log: bool) -> None:
        """Take the checkpoints over from ``db`` if a reader prevents them, or hand them back once they are short."""
        if self._thread is None:
            if has_large_log and time.monotonic() >= self._look_at:
                # On a full disk, or without a further thread, the commit has still succeeded.
                with suppress(sqlite3.Error, RuntimeError):
                    self._start_if_behind(db)
                self._look_at = time.monotonic() + LOOK_INTERVAL
        elif not self._thread.is_alive():
            pragma(db, f"wal_autocheckpoint = {CHECKPOINT_PAGES}")
            self._thread = None

    def stop(self) -> None:
        """Wait for the checkpoint in progress, and end the thread. Call this before closing the writing connection."""
        if self._thread is not None:
            self._stopping.set()
            self._thread.join()
            self._stopping.clear()
            self._thread = None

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
        except sqlite3.Error as error:  # commits checkpoint again, and report a fault that lasts
            log.debug("a checkpoint beside the commits has failed: %s", error)

    def _catch_up(self, db: sqlite3.Connection, guard: sqlite3.Connection) -> None:
        """Checkpoint until little is committed meanwhile, or until that no longer becomes less."""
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
            moved = reached - position
            if moved <= CHECKPOINT_PAGES or moved >= last_moved:
                return
            position = reached
            last_moved = moved


def _checkpoint(db: sqlite3.Connection) -> int | None:
    """Checkpoint, and return how many of the log's pages are in the database, or None if many had to stay behind."""
    ((is_busy, pages, moved),) = db.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
    return None if is_busy or pages - moved > CHECKPOINT_PAGES else int(moved)
