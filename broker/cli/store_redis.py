"""The parts of ``broker store`` that write to Redis: moving a store there, and marking one there as restored."""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import typer

from broker.cli.logs import start_logging
from broker.cli.output import counting_bar, note, print_json, print_stderr
from broker.cli.running import INTERRUPTED, run
from broker.config import StoreConfig, load_config
from broker.errors import ConfigError, UsageError
from broker.hub.data_dir import claim_data_dir
from broker.hub.move.steps import Moved, OnProgress, move_store
from broker.hub.store.redis_restoring import mark_log_restored
from broker.protocol.text import format_count
from broker.redis.server import SCHEMES, redact_url

__all__ = ["mark_restored", "move", "names_redis"]

CONFIGURED: Final = "store.engine"
"""Stands for the URL in the hub's settings, which keeps a password off the command line."""
PROGRESS_INTERVAL: Final = 5.0
"""Seconds between two lines of progress where there is no bar."""


def names_redis(argument: str) -> bool:
    """Return whether an argument stands for a Redis database."""
    return argument == CONFIGURED or argument.startswith(SCHEMES)


def mark_restored(url: str, config: Path | None, json: bool) -> int:
    """Mark the store in Redis as restored, and return the exit status."""
    start_logging("warning", "text")
    settings = load_config(config).store
    url = _resolve(url, settings)
    place = redact_url(url)

    async def main() -> int:
        await mark_log_restored(url, settings)
        if json:
            print_json({"event": "restored", "url": place})
        else:
            typer.echo(f"{place} is marked as restored: its hubs report `unknown`")
        return 0

    return run(main())


def move(directory: Path, url: str, config: Path | None, json: bool) -> int:
    """Move a data directory's store to Redis, and return the exit status."""
    start_logging("warning", "text")
    settings = load_config(config, overrides={"data": directory}).store
    url = _resolve(url, settings)
    place = redact_url(url)

    async def main() -> int:
        with _show_progress(json) as on_progress:
            moved = await move_store(directory, url, settings, on_progress)
        _report(moved, place, json)
        return 0

    with ExitStack() as stack:
        try:
            stack.enter_context(claim_data_dir(directory))
        except ConfigError as error:  # its second line is advice for starting a hub
            cause = str(error).partition("\n")[0]
            raise UsageError(f"{cause}\nstop the hub, and run this command as its user") from None
        status = run(main())
    if status == INTERRUPTED:
        note("the move was interrupted: run the command again to finish it")
    return status


def _resolve(url: str, settings: StoreConfig) -> str:
    if url != CONFIGURED:
        return url
    engine = settings.engine or ""
    if not engine.startswith(SCHEMES):
        raise UsageError("store.engine is not a Redis URL\nset BROKER_STORE_ENGINE, or give the hub's --config")
    return engine


@contextmanager
def _show_progress(json: bool) -> Iterator[OnProgress]:
    due = time.monotonic()
    with counting_bar(quiet=json) as bar:
        task = bar.add_task("events", total=None)

        def show(copied: int, total: int) -> None:
            nonlocal due
            bar.update(task, completed=copied, total=total)
            if time.monotonic() < due:
                return
            due = time.monotonic() + PROGRESS_INTERVAL
            if json:
                print_json({"event": "moving", "events": copied, "total": total})
            elif not sys.stderr.isatty():
                note(f"copied {copied} of {format_count(total, 'event')}")

        yield show


def _report(moved: Moved | None, place: str, json: bool) -> None:
    if moved is None:
        facts: dict[str, object] = {"event": "already_moved"}
        text = f"the store has already been moved to {place}"
    else:
        facts = {"event": "moved", "events": moved.events, "damaged": moved.damaged, "unknown": bool(moved.loss)}
        text = f"moved {format_count(moved.events, 'event')} to {place}: make that the hub's store.engine, and start it"
        if moved.damaged:
            _warn(f"readers will report {format_count(moved.damaged, 'damaged event')} as lost")
        if moved.loss:
            _warn(f"the store {moved.loss}, so earlier history is `unknown` until `broker group TICKET --accept-loss`")
        if moved.is_cramped:
            _warn("Redis has little room left: double its memory (maxmemory), or the hubs soon delete events and files")
    if json:
        print_json(facts | {"to": place})
    else:
        typer.echo(text)


def _warn(text: str) -> None:
    print_stderr(logging.WARNING, [f"warning: {text}"])
