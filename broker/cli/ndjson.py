"""Lines of JSON from a file or stdin, as they come and as people save them: in UTF-8 or UTF-16, with any line ends. A
line that is not JSON is named with its file and number, and told why."""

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
from broker.protocol.values import loads
from broker.protocol.wire import MAX_HUB_FRAME_BYTES

__all__ = ["EARLIER_LINES_PUBLISHED", "Lines", "ProgressBar", "json_lines", "stdin_is_redirected"]

MAX_LINE_CHARACTERS: Final = MAX_HUB_FRAME_BYTES
"""Characters of a line. Whether its event fits the hub's frame limit is checked when it is published."""
EARLIER_LINES_PUBLISHED: Final = "the lines before it are published"
FILE_ADVICE: Final = "--file takes a file of one JSON a line, or - for stdin"


class ProgressBar:
    """A bar on stderr for a file of known size, where somebody can see it."""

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


Lines = AsyncIterator[list[tuple[str, Any]]]
"""Batches of what lines hold, each with its place as an error names it: ``file:number``."""


def json_lines(file: str, progress: ProgressBar) -> Lines:
    """The lines of a file, or of stdin for ``-``. Opens it at once; raises :class:`UsageError`."""
    if file == "-":
        return _values(0, "<stdin>", progress, close=False)
    try:
        fd = os.open(file, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise UsageError(f"{file} cannot be read: {error.strerror}\n{FILE_ADVICE}") from None
    if stat.S_ISDIR(os.fstat(fd).st_mode):
        os.close(fd)
        raise UsageError(f"{file} is a directory\n{FILE_ADVICE}")
    return _values(fd, file, progress, close=True)


def stdin_is_redirected() -> bool:
    """Whether somebody has given this command something to read. A terminal and /dev/null are there by themselves."""
    return sys.stdin is not None and not stat.S_ISCHR(os.fstat(0).st_mode)


async def _values(fd: int, name: str, progress: ProgressBar, *, close: bool) -> Lines:
    number, parts, size = 0, list[str](), 0  # lines so far, and what there is of the next one
    try:
        with progress.shown():
            async for text in _text(fd, name, progress):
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


async def _text(fd: int, name: str, progress: ProgressBar) -> AsyncIterator[str]:
    """Lines end as Unix has it."""
    decoder: io.IncrementalNewlineDecoder | None = None
    held = b""
    try:
        async for chunk in read_chunks(fd):
            held += chunk
            if decoder is None and len(held) > 1:
                decoder = _decoder(held)
            if decoder is not None:
                yield decoder.decode(held)
                held = b""
            progress.advance(len(chunk))
        yield (decoder or _decoder(held)).decode(held, final=True)
    except UnicodeDecodeError as error:
        raise UsageError(f"{name}: begins as UTF-16 and goes on as something else: {error.reason}") from None


def _decoder(begin: bytes) -> io.IncrementalNewlineDecoder:
    """JSON begins with ASCII, so a zero in the first two bytes tells UTF-16 too. What is not UTF-8 is left for its line
    to fail on."""
    encoding, errors = "utf-8-sig", "surrogateescape"
    if begin.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        encoding, errors = "utf-16", "surrogatepass"
    elif b"\0" in begin[:2]:
        encoding, errors = "utf-16-be" if begin[0] == 0 else "utf-16-le", "surrogatepass"
    return io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(encoding)(errors), translate=True)


async def _parsed(lines: list[str], name: str, before: int) -> Lines:
    """The values of good lines are handed on before a bad one is complained of. Empty lines are none."""
    values: list[tuple[str, Any]] = []
    for number, line in enumerate(lines, before + 1):
        try:
            if line and not line.isspace():
                values.append((f"{name}:{number}", loads(line)))
        except (ValueError, RecursionError) as error:
            if values:
                yield values
            raise UsageError(f"{name}:{number}: not JSON: {_explain(line, error)}\n{EARLIER_LINES_PUBLISHED}") from None
    if values:
        yield values


def _explain(line: str, error: Exception) -> str:
    if not isinstance(error, orjson.JSONDecodeError):
        return str(error)
    rest = line[error.pos :].lstrip("-")
    if not line.isprintable() and any("\ud800" <= letter <= "\udfff" for letter in line):
        return "the text is not UTF-8; save it so"
    if rest.startswith(("NaN", "Infinity")):
        return "it has no NaN and no infinity; null is there for what is not known"
    if not rest:
        return "the value does not end on its line; `jq -c .` writes it so, and `jq -c '.[]'` each item of a list"
    return f"{error.msg}, column {error.colno}: {rest[:30]!r}"
