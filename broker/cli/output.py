"""What commands write: JSON lines or tables on stdout, notes and errors on stderr, logs beside them.

Standard output may be a pipe that nobody reads. A write that blocked would stop the event loop, and with it the
connection; so bytes are written when the other end has room, and the loop waits for that. What others have said
reaches a terminal as text, whatever is in it (protocol/text.py). Not here: what is written.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import select
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Any, Final, Literal

import orjson
from rich.console import Console, ConsoleOptions
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from broker.protocol.text import escape_unprintable

__all__ = [
    "MAX_ERROR_LINES",
    "LineWriter",
    "LogFormat",
    "LogLevel",
    "dumps",
    "error_lines",
    "join_lines",
    "labelled",
    "note",
    "print_stderr",
    "read_chunks",
    "table",
]

LogLevel = Literal["debug", "info", "warning", "error"]
LogFormat = Literal["text", "json"]

MAX_ERROR_LINES: Final = 3
MAX_ERROR_LINE_CHARACTERS: Final = 500
"""Of a message that may come from far away; the rest is in the remote's log."""
PIPE_SAFE_BYTES: Final = select.PIPE_BUF
"""A pipe that poll calls writable takes this much without blocking."""
UNWRAPPED_WIDTH: Final = 10_000
"""Columns for who is no terminal: rich would fold and cut at 80."""
FILE_BYTES: Final = 1 << 20
READ_BYTES: Final = 1 << 18
JSON_OPTIONS: Final = orjson.OPT_NON_STR_KEYS


def dumps(value: Any) -> bytes:
    """One line of JSON."""
    return orjson.dumps(value, option=JSON_OPTIONS) + b"\n"


class LineWriter:
    """Standard output for a command that runs in an event loop."""

    def __init__(self, fd: int | None = None) -> None:
        self._fd = sys.stdout.fileno() if fd is None else fd
        self.terminal = os.isatty(self._fd)
        self._poll: select.poll | None = None
        # Regular files and /dev/null cannot be waited for, and do not block.
        with contextlib.suppress(PermissionError):
            select.epoll().register(self._fd, select.EPOLLOUT)
            self._poll = select.poll()
            self._poll.register(self._fd, select.POLLOUT)

    async def json(self, value: Any) -> None:
        """One object, one line."""
        await self.write(dumps(value))

    async def lines(self, values: Iterable[Any]) -> None:
        """Several at once."""
        await self.write(b"".join(map(dumps, values)))

    async def text(self, value: Any, *, wrap: bool = True) -> None:
        """A text, or something of rich's, with colours on a terminal. ``wrap=False`` leaves whole what is there to be
        copied, as all is for a program that reads."""
        console = Console(highlight=False, markup=False, emoji=False, width=None if self.terminal else UNWRAPPED_WIDTH)
        with console.capture() as capture:
            console.print(value if isinstance(value, str) else Sanitized(value), soft_wrap=not wrap)
        await self._write(capture.get().encode())

    async def write(self, content: bytes) -> None:
        """All of it, in order. Raises BrokenPipeError when nobody will read it."""
        if self.terminal:
            content = escape_unprintable(content.decode(errors="replace"), "\n", json=True).encode()
        await self._write(content)

    async def _write(self, content: bytes) -> None:
        rest = memoryview(content)
        step = FILE_BYTES if self._poll is None else PIPE_SAFE_BYTES
        while rest:
            if self._poll is not None and not self._poll.poll(0):
                await _ready(self._fd, write=True)
            rest = rest[os.write(self._fd, rest[:step]) :]

    @contextlib.asynccontextmanager
    async def watch_reader(self) -> AsyncIterator[None]:
        """Inside, BrokenPipeError comes as soon as nobody will read any more, and not only with the next write."""
        async with asyncio.TaskGroup() as group:
            watching = group.create_task(self._raise_when_reader_closes())
            try:
                yield
            finally:
                watching.cancel()

    async def _raise_when_reader_closes(self) -> None:
        if self._poll is None:
            return
        with select.epoll() as epoll:
            epoll.register(self._fd, 0)  # what is asked for is nothing: an end without a reader is told of anyway
            await _ready(epoll.fileno(), write=False)
        raise BrokenPipeError


async def read_chunks(fd: int) -> AsyncIterator[bytes]:
    """What comes from a file descriptor, as it comes, without blocking the loop."""
    waits = True
    while True:
        if waits:
            try:
                await _ready(fd, write=False)
            except PermissionError:  # a regular file: always ready
                waits = False
        chunk = os.read(fd, READ_BYTES)
        if not chunk:
            return
        yield chunk


async def _ready(fd: int, *, write: bool) -> None:
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[None] = loop.create_future()
    add, remove = (loop.add_writer, loop.remove_writer) if write else (loop.add_reader, loop.remove_reader)
    add(fd, lambda: None if ready.done() else ready.set_result(None))
    try:
        await ready
    finally:
        remove(fd)


class Sanitized:
    """Something of rich's without what others may have put into its texts."""

    def __init__(self, value: Any) -> None:
        self._value = value

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[Segment]:
        for segment in console.render(self._value, options):
            yield (
                segment if segment.control else segment._replace(text=escape_unprintable(segment.text, "\n", json=True))
            )


def note(message: str) -> None:
    """A word to whoever is watching, on stderr."""
    print_stderr(logging.INFO, message.splitlines())


def print_stderr(level: int, lines: list[str]) -> None:
    """Lines on stderr, red where there is an error; among JSON logs they are one of them, whatever their level."""
    if any(isinstance(handler.formatter, JsonFormatter) for handler in logging.getLogger().handlers):
        logger = logging.getLogger("broker.cli")
        logger.handle(logger.makeRecord(logger.name, level, "", 0, "\n".join(lines), (), None))
        return
    console = Console(stderr=True, highlight=False, soft_wrap=True)
    for line in lines:
        console.print(Text(escape_unprintable(line), style="red" if line.startswith("error: ") else ""))


def table(title: str, columns: dict[str, Callable[[dict[str, Any]], Any]], rows: Iterable[dict[str, Any]]) -> Table:
    """``columns`` is header -> how a row fills it; numbers stand to the right."""
    result = Table(title=title, title_justify="left", title_style="bold", header_style="bold")
    filled = [[fill(row) for fill in columns.values()] for row in rows]
    for place, header in enumerate(columns):
        numeric = bool(filled) and all(isinstance(cells[place], int | float) for cells in filled)
        result.add_column(header, justify="right" if numeric else "left", overflow="fold")
    for cells in filled:
        result.add_row(*(Text("" if cell is None else escape_unprintable(str(cell))) for cell in cells))
    return result


def labelled(label: str, text: str) -> Text:
    """A line of what a command says of itself."""
    return Text.assemble((f"{label:<9}", "bold"), text)


def join_lines(lines: Iterable[str | Text]) -> Text:
    """Lines as one text. A plain one stands as it is: whatever is in it is no markup."""
    return Text("\n").join(Text(line) if isinstance(line, str) else line for line in lines)


def error_lines(message: str, code: str | None = None) -> list[str]:
    """An error as it is shown: what, whose fault, what next; never more than three lines."""
    text = f"error: {code}: {message}" if code else f"error: {message}"
    lines = [_truncate(escape_unprintable(line)) for line in text.splitlines() if line.strip()]
    if len(lines) > MAX_ERROR_LINES:
        lines = [*lines[: MAX_ERROR_LINES - 1], f"{lines[MAX_ERROR_LINES - 1]} …"]
    return lines


def _truncate(line: str) -> str:
    return line if len(line) <= MAX_ERROR_LINE_CHARACTERS else line[:MAX_ERROR_LINE_CHARACTERS] + "…"


class TextFormatter(logging.Formatter):
    """One record a line, whatever a peer has put into it; the lines of a traceback are indented."""

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)-7s %(name)s: %(message)s")

    def formatMessage(self, record: logging.LogRecord) -> str:
        return escape_unprintable(super().formatMessage(record))

    def format(self, record: logging.LogRecord) -> str:
        return "\n    ".join(escape_unprintable(line, "\t") for line in super().format(record).split("\n"))


class JsonFormatter(logging.Formatter):
    """One object a line."""

    def format(self, record: logging.LogRecord) -> str:
        entry = {
            "ts": round(record.created, 3),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": _message(record),
        }
        if record.exc_info:
            entry["traceback"] = self.formatException(record.exc_info)
        texts = {key: _escape_surrogates(value) if isinstance(value, str) else value for key, value in entry.items()}
        return orjson.dumps(texts).decode()


def _message(record: logging.LogRecord) -> str:
    """Logging itself would write a traceback of many lines in place of a record whose arguments do not fit."""
    try:
        return record.getMessage()
    except Exception:
        return f"{record.msg} {record.args!r}"


def _escape_surrogates(text: str) -> str:
    """The name of a file need not be."""
    return text.encode(errors="backslashreplace").decode()


def start_logging(level: LogLevel, format: LogFormat) -> None:
    """Logs of this package, and warnings of others, to stderr."""
    handler = logging.StreamHandler()
    handler.setFormatter(JsonFormatter() if format == "json" else TextFormatter())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)
    logging.captureWarnings(True)
    logging.getLogger("broker").setLevel(level.upper())
    if level == "debug":
        logging.getLogger("asyncio").setLevel(logging.INFO)
