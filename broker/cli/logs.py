"""The log of the commands: its levels, its text and JSON formats, and its set-up on stderr."""

from __future__ import annotations

import logging
from typing import Literal

import orjson

from broker.protocol.text import escape_unprintable

__all__ = ["JsonFormatter", "LogFormat", "LogLevel", "TextFormatter", "start_logging"]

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
