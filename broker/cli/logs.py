"""The log of the commands: its levels, its text and JSON formats, and its set-up on stderr."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

import orjson

from broker.protocol.text import escape_unprintable

__all__ = ["JsonFormatter", "LogFormat", "LogLevel", "TextFormatter", "application_logging", "start_logging"]

LogLevel = Literal["debug", "info", "warning", "error"]
LogFormat = Literal["text", "json"]


class TextFormatter(logging.Formatter):
    """Formats each log record as one line of text, with control characters escaped. Traceback lines are indented."""

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)-7s %(name)s: %(message)s")

    def formatMessage(self, record: logging.LogRecord) -> str:
        return escape_unprintable(super().formatMessage(record))

    def format(self, record: logging.LogRecord) -> str:
        return "\n    ".join(escape_unprintable(line, "\t") for line in super().format(record).split("\n"))


class JsonFormatter(logging.Formatter):
    """Formats each log record as one line of JSON."""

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
    """Return a log record's message. If its arguments do not fit, show them raw and avoid logging's multi-line
    traceback."""
    try:
        return record.getMessage()
    except Exception:
        return f"{record.msg} {record.args!r}"


def _escape_surrogates(text: str) -> str:
    """Escape lone surrogates, which come from file names that are not valid UTF-8 and which JSON cannot hold."""
    return text.encode(errors="backslashreplace").decode()


def start_logging(level: LogLevel, format: LogFormat) -> None:
    """Send this package's log from ``level`` up, and other libraries' warnings, to stderr."""
    handler = logging.StreamHandler()
    handler.setFormatter(JsonFormatter() if format == "json" else TextFormatter())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)
    logging.captureWarnings(True)
    logging.getLogger("broker").setLevel(level.upper())
    if level == "debug":
        logging.getLogger("asyncio").setLevel(logging.INFO)


@contextmanager
def application_logging(level: LogLevel | None, *, keep_format: bool) -> Iterator[None]:
    """Let an application configure logging during the block, after `start_logging`.

    ``logging.basicConfig`` works only while the root logger has no handler, so the command's own is set aside. From
    then on it prints only the records that no handler of the application prints.

    Args:
        level: The level for all loggers that set none themselves, or None to leave it to the application.
        keep_format: Remove the root logger's handlers that print plain text, as that of ``basicConfig`` does.
    """
    root = logging.getLogger()
    last_resort = logging.lastResort
    own = [one for one in root.handlers if isinstance(one.formatter, TextFormatter | JsonFormatter)]
    for handler in own:
        root.removeHandler(handler)
        handler.addFilter(_is_not_printed_elsewhere)
        logging.lastResort = handler
    if level is not None:
        root.setLevel(level.upper())
    try:
        yield
    finally:
        logging.lastResort = last_resort
        for handler in list(root.handlers):
            if keep_format and _prints(handler) and type(handler.formatter) in (logging.Formatter, type(None)):
                root.removeHandler(handler)
        for handler in own:
            root.addHandler(handler)
        if level is not None:
            root.setLevel(level.upper())


def _prints(handler: logging.Handler) -> bool:
    """Return whether a handler is an application's that writes to stderr or stdout, itself or through rich."""
    if isinstance(handler.formatter, TextFormatter | JsonFormatter):
        return False
    return getattr(handler, "stream", None) in (sys.stderr, sys.stdout) or hasattr(handler, "console")


def _is_not_printed_elsewhere(record: logging.LogRecord) -> bool:
    logger: logging.Logger | None = logging.getLogger(record.name)
    while logger is not None:
        if any(_prints(one) and record.levelno >= one.level for one in logger.handlers):
            return False
        logger = logger.parent
    return True
