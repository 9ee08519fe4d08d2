"""Reads newline-delimited JSON from a file or stdin as it arrives, in UTF-8 and with any line endings.

An invalid line is reported with its file, its line number and the cause.
"""

from __future__ import annotations

import codecs
import io
import os
import stat
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Any, Final

import orjson
from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, TaskProgressColumn, TimeRemainingColumn, TransferSpeedColumn
from rich.progress import Progress as RichProgress

from broker.cli.output import read_chunks
from broker.errors import EventTooLarge, UsageError
from broker.protocol.text import NotUtf8
from broker.protocol.values import loads
from broker.protocol.wire import MAX_HUB_FRAME_BYTES
from broker.runtime import system

__all__ = ["EARLIER_LINES_PUBLISHED", "Lines", "ProgressBar", "json_lines", "stdin_is_redirected"]

MAX_LINE_CHARACTERS: Final = MAX_HUB_FRAME_BYTES
"""Maximum length of a line of newline-delimited JSON input. Whether its event fits the hub's frame limit is checked
when it is published."""
EARLIER_LINES_PUBLISHED: Final = "the lines before it are published"
FILE_ADVICE: Final = "--file takes a file with one JSON value per line, or - for stdin"


class ProgressBar:
    """A progress bar on stderr for the bytes of a file. It does nothing unless stderr is a terminal."""

    def __init__(self, bar: RichProgress | None) -> None:
        self._bar = bar

    @staticmethod
    def on_terminal(file: str, *, quiet: bool) -> ProgressBar:
        if quiet or not sys.stderr.isatty():
            return ProgressBar(None)
        columns = (BarColumn(), TaskProgressColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn())
        bar = RichProgress(*columns, console=Console(stderr=True), transient=True)
        size = os.path.getsize(file) if file != "-" and os.path.isfile(file) else None
        bar.add_task(file, total=size)
        return ProgressBar(bar)

    @contextmanager
    def shown(self) -> Iterator[None]:
        if self._bar is None:
            yield
        else:
            with self._bar:
                yield

    def advance(self, amount: int) -> None:
        if self._bar is not None:
            self._bar.advance(self._bar.task_ids[0], amount)

    def update(self, done: int, total: int) -> None:
        if self._bar is not None:
            self._bar.update(self._bar.task_ids[0], completed=done, total=total)


Lines = AsyncIterator[list[tuple[str, Any]]]
"""Batches of parsed lines of newline-delimited JSON. Each value comes with its location for error messages, as
``file:line``."""


def json_lines(file: str, progress: ProgressBar) -> Lines:
    """Open a file, or stdin for ``-``, and return its parsed lines. Raises UsageError immediately if it cannot be
    opened."""
    if file == "-":
        return _values(0, "<stdin>", progress, close=False)
    try:
        fd = os.open(file, os.O_RDONLY | system.O_BINARY)
    except OSError as error:
        raise UsageError(f"{file} cannot be read: {error.strerror}\n{FILE_ADVICE}") from None
    if stat.S_ISDIR(os.fstat(fd).st_mode):
        os.close(fd)
        raise UsageError(f"{file} is a directory\n{FILE_ADVICE}")
    return _values(fd, file, progress, close=True)


def stdin_is_redirected() -> bool:
    """Return whether stdin is a pipe or a file, and not a terminal or /dev/null."""
    return sys.stdin is not None and not stat.S_ISCHR(os.fstat(0).st_mode)


async def _values(fd: int, name: str, progress: ProgressBar, *, close: bool) -> Lines:
    number = 0  # complete lines so far
    parts = list[str]()  # the pieces of the next line
    size = 0  # their total length
    try:
        with progress.shown():
            async for text in _text(fd, progress):
                first, *others = text.split("\n")
                parts.append(first)
                size += len(first)
                if others:
                    lines = ["".join(parts), *others[:-1]]
                    parts, size = others[-1:], len(others[-1])
                    async for batch in _parsed(lines, name, number):
                        yield batch
                    number += len(lines)
                if size > MAX_LINE_CHARACTERS:
                    message = (
                        f"{name}:{number + 1}: this line has no end after {size} characters\n{EARLIER_LINES_PUBLISHED}"
                    )
                    raise EventTooLarge(message, size=size, limit=MAX_LINE_CHARACTERS)
            async for batch in _parsed(["".join(parts)], name, number):
                yield batch
    finally:
        if close:
            os.close(fd)


async def _text(fd: int, progress: ProgressBar) -> AsyncIterator[str]:
    """Yield the decoded text of a file as it arrives, with all line endings converted to newlines."""
    # Invalid bytes pass as surrogates, which `loads` refuses. So the lines before them count, wherever a chunk ends.
    utf8 = codecs.getincrementaldecoder("utf-8-sig")("surrogateescape")
    decoder = io.IncrementalNewlineDecoder(utf8, translate=True)
    async for chunk in read_chunks(fd):
        yield decoder.decode(chunk)
        progress.advance(len(chunk))
    yield decoder.decode(b"", final=True)


async def _parsed(lines: list[str], name: str, before: int) -> Lines:
    """Parse lines as JSON, skipping blank ones. Before raising UsageError for a bad line, yield the values
    before it."""
    values: list[tuple[str, Any]] = []
    for number, line in enumerate(lines, before + 1):
        try:
            if line and not line.isspace():
                values.append((f"{name}:{number}", loads(line)))
        except (ValueError, RecursionError) as error:
            if values:
                yield values
            if isinstance(error, NotUtf8):
                problem = f"{name} cannot be read: {NotUtf8(number)}"
            else:
                problem = f"{name}:{number}: not JSON: {_explain(line, error)}"
            raise UsageError(f"{problem}\n{EARLIER_LINES_PUBLISHED}") from None
    if values:
        yield values


def _explain(line: str, error: Exception) -> str:
    if not isinstance(error, orjson.JSONDecodeError):
        return str(error)
    rest = line[error.pos :].lstrip("-")
    if rest.startswith(("NaN", "Infinity")):
        return "JSON has no NaN and no Infinity; use null for an unknown value"
    if not rest:
        return (
            "the value does not end on its line; use `jq -c .` for one value per line, or `jq -c '.[]'` to split a list"
        )
    return f"{error.msg}, column {error.colno}: {rest[:30]!r}"
