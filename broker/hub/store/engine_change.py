"""Refuses to start a hub on another store than its data directory has used, unless the events were moved there.

An operator gives a store up by removing its file: ``topics.db``, or ``redis.commit`` for a store in Redis.
"""

from __future__ import annotations

import contextlib
import shlex
from pathlib import Path
from typing import Final, NamedTuple

from broker.config import HubConfig
from broker.errors import ConfigError
from broker.hub.cluster_state import KEY_FILE
from broker.hub.data_dir import HubState
from broker.hub.store import INCARNATION_RECORD, StoreError
from broker.hub.store.confirmed_commit import FILE as COMMIT_FILE
from broker.hub.store.redis_migration import move_id_of
from broker.redis.server import redact_url

__all__ = ["FoundLog", "check_engine", "engine_name"]

MEMORY: Final = "memory"
SQLITE: Final = "sqlite"
SQLITE_FILE: Final = "topics.db"
"""Named here too, because sqlite.py cannot be imported by a Python without sqlite3."""


class FoundLog(NamedTuple):
    """A Redis database: its log's `HubState.life`, and the id of the move that made the log. Either may be empty."""

    life: str = ""
    move_id: str = ""


def engine_name(config: HubConfig) -> str:
    """Return the `HubState.engine` of a hub with a data directory."""
    engine = config.store.engine or SQLITE
    return engine if engine in (MEMORY, SQLITE) else redact_url(engine)


def check_engine(engine: str, directory: Path, last: HubState, found: FoundLog) -> None:
    """Raise ConfigError if a hub would leave its store behind by starting on ``engine``. This blocks.

    Args:
        last: What the hub's previous run left in ``directory``.
        found: What the database holds, if ``engine`` is one in Redis.
    """
    file = directory / SQLITE_FILE
    was_on_redis = (directory / COMMIT_FILE).exists() and last.engine not in (MEMORY, SQLITE)
    move_id = _read_move_id(file) if file.exists() else None
    cause = ""
    if engine == MEMORY:
        if was_on_redis or file.exists():
            cause = _leaves_redis(engine, directory, last) if was_on_redis else _leaves_file(file)
    elif engine == SQLITE:
        if move_id:
            cause = _returns_to_file(directory) if (directory / KEY_FILE).exists() else ""
        elif was_on_redis and (last.engine or not file.exists()):
            cause = _leaves_redis(engine, directory, last)
    elif move_id == "":
        cause = _was_not_moved(file, has_moved_log=bool(found.move_id))
    elif was_on_redis:
        # At the same URL, another log is a loss of Redis, which the hub reports. No setting would bring that back.
        if last.engine not in (None, engine) and last.life != found.life and move_id != found.move_id:
            cause = _leaves_redis(engine, directory, last)
    elif move_id and move_id != found.move_id and last.engine in (None, SQLITE):
        cause = (
            f"{file} has been moved to Redis, but {engine} does not have that store\n"
            f"set store.engine to the URL that `broker store --move-to` was given, or remove {file}* to start anew"
        )
    if cause:
        raise ConfigError(cause, key="store.engine")


def _read_move_id(file: Path) -> str | None:
    """Return the id of the move that has marked a SQLite store, an empty string, or None if it cannot be read."""
    try:
        from broker.hub.store.sqlite import SqliteStore

        with contextlib.closing(SqliteStore(file, read_only=True)) as store:
            return move_id_of(store.read_records(INCARNATION_RECORD[0]))
    except (ImportError, StoreError):
        return None


def _leaves_file(file: Path) -> str:
    return (
        f'store.engine is "memory", so the events and consumer groups in {file} would not be in use\n'
        f"set store.engine as before, or remove {file}* to give them up"
    )


def _leaves_redis(engine: str, directory: Path, last: HubState) -> str:
    return (
        f"this hub's events and consumer groups are in {last.engine or 'Redis'}, and {engine} does not have them\n"
        f"set store.engine as before, or remove {directory / COMMIT_FILE} to give them up"
    )


def _returns_to_file(directory: Path) -> str:
    return (
        f"the store in {directory} has been moved to Redis, and lacks all events since\n"
        "set store.engine to the URL of Redis, and cluster.secret as at any other hubs. To give up all events since "
        "the move instead, stop all hubs, and delete realm.key and realm.json in that directory"
    )


def _was_not_moved(file: Path, *, has_moved_log: bool) -> str:
    if has_moved_log:  # another move would give up all that the hubs have stored since the first
        return (
            f"{file} would not be in use, because Redis already has a moved store\n"
            f"remove {file}*. If a hub has run on this file since that move, publish the events of that time again"
        )
    return (
        f"{file} was not moved to Redis, so its events and consumer groups would not be in use\n"
        f"run `broker store {shlex.quote(str(file.parent))} --move-to REDIS_URL` with a database that no hub has used, "
        f"and make that the store.engine. To give them up, remove {file}*"
    )
