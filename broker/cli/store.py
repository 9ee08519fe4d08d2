"""``broker store``: lists, checks or backs up the store in a data directory, even while its hub runs, or moves it."""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import orjson
import typer
from rich.console import Console

from broker.cli.options import Json
from broker.cli.output import dumps, print_stderr, table
from broker.cli.parsing import any_path, readable_path
from broker.errors import ConfigError, StoreError, UsageError
from broker.protocol.text import format_count
from broker.runtime.system import sync_directory

if TYPE_CHECKING:
    from broker.hub.store import StoreState, TopicRow
    from broker.hub.store.sqlite import SqliteStore

__all__ = ["store"]

READ_BYTES = 1 << 20
ON_REDIS = "this hub has stored events in Redis: check and back those up with the tools of Redis"


def store(
    place: Annotated[
        str,
        typer.Argument(
            metavar="DIR",
            help="A hub's data directory, or a backup file. For --restored, also a Redis URL as for --move-to.",
        ),
    ],
    check: Annotated[
        bool, typer.Option("--check", help="Read every event, and exit with status 1 if any is damaged.")
    ] = False,
    copy: Annotated[
        Path | None, typer.Option(metavar="FILE", parser=readable_path, help="Write a backup to a new file.")
    ] = None,
    restored: Annotated[
        bool,
        typer.Option("--restored", help="Mark the store as restored from a copy that --copy did not make."),
    ] = False,
    move_to: Annotated[
        str | None,
        typer.Option(
            metavar="REDIS_URL",
            help="Copy a stopped hub's store into an unused Redis database, and mark the file as moved. "
            "The value store.engine stands for the URL in the hub's settings.",
        ),
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option(
            envvar="BROKER_CONFIG",
            metavar="FILE",
            help="The hub's config, for the settings of a store in Redis.",
            parser=any_path,  # a user who makes backups may have the variable, and no access to the file
        ),
    ] = None,
    json: Json = False,
) -> None:
    """List, check, back up or move the durable topics in a hub's data directory."""
    from broker.cli.store_redis import mark_restored, move, names_redis
    from broker.hub.data_dir import claim_data_dir
    from broker.hub.restoring import mark_file_restored
    from broker.hub.store import confirmed_commit as witness
    from broker.hub.store.redis_migration import move_id_of
    from broker.hub.store.sqlite import FILE, SqliteStore

    def report(text: str, **facts: object) -> None:
        typer.echo(dumps(facts) if json else f"{text}\n", nl=False)

    if names_redis(place) and not os.path.exists(place):
        if not restored or check or copy is not None or move_to is not None:
            raise UsageError("a store in Redis takes only --restored\nback it up with `redis-cli --rdb FILE`")
        raise typer.Exit(mark_restored(place, config, json))
    if os.path.exists(place) and not os.access(place, os.R_OK):
        raise UsageError(f"{place} is not readable\nrun this command as the hub's user")
    directory = Path(place)
    path = directory if directory.is_file() else directory / FILE
    is_backup = path.name != FILE
    directory = path.parent
    has_used_redis = (directory / witness.FILE).exists()
    if not path.is_file():
        advice = ON_REDIS if has_used_redis else "give the directory of `broker hub --data DIR`"
        raise UsageError(f"there is no {path}\n{advice}")
    if move_to is not None:
        if check or restored or copy is not None:
            raise UsageError("--move-to cannot be combined with --check, --copy or --restored: run those first")
        if is_backup:
            raise UsageError(f"{path} is not a data directory's {FILE}: restore the backup, and move that directory")
        raise typer.Exit(move(directory, move_to, config, json))
    if restored:
        with contextlib.nullcontext() if is_backup else claim_data_dir(directory):
            try:
                mark_file_restored(path)
            except OSError as error:
                raise UsageError(f"{path} cannot be written: {error.strerror}") from None
        report(f"{path} is marked as restored: the next hub reports `unknown`", event="restored", file=str(path))
    with contextlib.closing(SqliteStore(path, read_only=True)) as opened:
        state = opened.load()
        if move_id_of(state.records):
            if copy is not None and has_used_redis:  # a nightly job must not go on saving the old events alone
                raise UsageError(f"{path} has been moved, so a copy of it is no backup\n{ON_REDIS}")
            print_stderr(logging.WARNING, [f"{path} has been moved to Redis, and lacks the events since"])
        elif not restored and not is_backup and _is_stale(directory, state):
            advice = ON_REDIS if has_used_redis else "it was restored since, or the hub ran with another store.engine"
            warning = f"{path} is not the store that the hub last ran with, and may lack newer events; {advice}"
            print_stderr(logging.WARNING, [warning])
        if check:
            fault = None
            for fault in _find_damage(opened, state):
                report(fault, event="fault", what=fault)
            if fault is not None:
                raise typer.Exit(1)
            events = sum(one.next - one.first for one in state.topics.values())
            report(f"{path} is intact: {format_count(events, 'event')}", event="sound", events=events)
        if copy is not None:
            _copy(opened, state, copy)
            report(f"copied to {copy}", event="copied", file=str(copy))
    if not check and not restored and copy is None:
        _list(state, json)


def _is_stale(directory: Path, state: StoreState) -> bool:
    """Return whether the store in a data directory is out of date, because the last hub that ran there did not use it.

    This compares the incarnation id (the id of a hub's unbroken history) that this hub recorded with the one in the
    store.
    """
    from broker.hub.data_dir import read_state
    from broker.hub.store import INCARNATION_RECORD

    try:
        last = read_state(directory)
        record = orjson.loads(state.records.get(INCARNATION_RECORD, b"{}"))
    except (ConfigError, orjson.JSONDecodeError):  # such damage must not prevent a check or a backup
        return False
    return last.port is not None and not last.has_run_with(record)


def _list(state: StoreState, json: bool) -> None:
    rows = [
        {"topic": name, "events": one.next - one.first, "bytes": one.size, "removed": one.first}
        for name, one in sorted(state.topics.items())
    ]
    if json:
        typer.echo(b"".join(map(dumps, rows)), nl=False)
    else:
        Console().print(table("Durable topics", ("topic", "events", "bytes", "removed"), rows))


def _find_damage(opened: SqliteStore, state: StoreState) -> Iterator[str]:
    intact = _count_intact(opened, state)  # first, because it fills the system's cache faster than SQLite's check
    faults = opened.check_integrity()
    yield from faults
    for name, topic in state.topics.items():
        # Only a read of each topic shows which of them a damaged index affects.
        if not faults and intact[name] == topic.next - topic.first:
            continue
        try:
            yield from _find_topic_damage(opened, name, topic)
        except StoreError as error:
            yield f"{name}: its events cannot be read ({error})"


def _count_intact(opened: SqliteStore, state: StoreState) -> Counter[str]:
    """Count each topic's readable events in the order of the log, because one topic's lie all over the file."""
    intact = Counter[str]()
    offset = 0
    with contextlib.suppress(StoreError):  # the topics that lack events are then read one by one
        while offset < state.head:
            runs, offset = opened.read_log(state.topics.keys(), offset, state.head, READ_BYTES)
            for run in runs:
                deleted = max(0, state.topics[run.topic].first - run.start)
                intact[run.topic] += len(run.frames[deleted:])
    return intact


def _find_topic_damage(opened: SqliteStore, name: str, topic: TopicRow) -> Iterator[str]:
    index = topic.first
    missing = topic.next - topic.first
    while (runs := opened.read(name, index, READ_BYTES)) and runs[-1].end > index:
        for run in runs:
            missing -= run.from_index(topic.first).events
            if not run.frames:
                yield f"{name}: events {run.first} to {run.last} of {run.publisher[:10]} are damaged"
        index = runs[-1].end
    if missing > 0:
        yield f"{name}: {format_count(missing, 'event')} missing"


def _check_space(source: Path, state: StoreState, target: Path) -> None:
    """Warn if a backup of the store on the hub's own disk would leave so little free space that the hub
    deletes events."""
    from broker.config import StoreConfig
    from broker.hub.store.policies import SETTINGS_RECORD
    from broker.hub.store.retention import MIN_RETAINED_BYTES

    reserve = orjson.loads(state.records.get(SETTINGS_RECORD, b"{}")).get("free_bytes", StoreConfig().free_bytes)
    if (
        sum(topic.size for topic in state.topics.values()) > MIN_RETAINED_BYTES
        and source.stat().st_dev == target.parent.stat().st_dev
        and shutil.disk_usage(target.parent).free - source.stat().st_size < reserve
    ):
        warning = (
            f"a copy at {target} leaves the hub's disk less than store.free_bytes ({reserve}), so the hub will delete "
            "events to free space; copy to another disk instead"
        )
        print_stderr(logging.WARNING, [warning])


def _copy(opened: SqliteStore, state: StoreState, target: Path) -> None:
    from broker.hub.restoring import mark_file_restored

    if target.exists():
        raise UsageError(f"{target} already exists and was not overwritten\ngive the name of a new file")
    try:
        _check_space(opened.path, state, target)
        with tempfile.TemporaryDirectory(dir=target.parent, prefix=".copy-") as scratch:
            part = Path(scratch, target.name)
            part.touch(0o600)
            opened.copy(part)
            mark_file_restored(part)
            part.rename(target)
        sync_directory(target.parent)
    except OSError as error:
        raise UsageError(f"{target} cannot be written: {error.strerror}") from None
