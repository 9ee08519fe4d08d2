"""The file in which a hub keeps its subscribers over a restart, so that receipts still name those that are offline.

The file is a convenience for receipts alone. One that cannot be read or written costs a log line and nothing else.
"""

from __future__ import annotations

import logging
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

import orjson
from pydantic import ValidationError

from broker.errors import TopicError
from broker.keys import write_atomically
from broker.protocol.topics.patterns import check_pattern
from broker.protocol.values import describe_validation_error, type_adapter

__all__ = ["ROSTER_FILE", "Roster", "RosterFile", "Subscriber"]

log = logging.getLogger("broker.hub")

ROSTER_FILE: Final = "subscribers.json"


@dataclass(frozen=True, slots=True)
class Subscriber:
    """Patterns of one NodeId. ``offline_since`` is a Unix time, or None if it was subscribed when it was saved."""

    node_id: str
    name: str
    patterns: tuple[str, ...]
    offline_since: float | None


@dataclass(frozen=True, slots=True)
class Roster:
    """The file's content. ``final``: the hub wrote it as it stopped, so no later subscriber is missing."""

    subscribers: tuple[Subscriber, ...] = ()
    final: bool = False
    version: Literal[1] = 1


class RosterFile:
    """Reads the file, and writes it in a thread so that the disk does not hold up the hub."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="broker-roster")
        self._writing: Future[None] | None = None
        self.failing = False
        """Whether the last write failed, so that the file is out of date."""

    @property
    def busy(self) -> bool:
        """Whether the last `save` is still being written."""
        return self._writing is not None and not self._writing.done()

    def load(self) -> Roster:
        """Return the saved roster, or an empty one if there is none or it is damaged."""
        try:
            roster: Roster = type_adapter(Roster).validate_json(self._path.read_bytes())
            for pattern in {pattern for one in roster.subscribers for pattern in one.patterns}:
                check_pattern(pattern)
        except FileNotFoundError:
            return Roster()
        except (OSError, ValidationError, TopicError) as error:
            reason = describe_validation_error(error) if isinstance(error, ValidationError) else error
            log.warning("receipts will not list earlier subscribers: %s cannot be read: %s", self._path, reason)
            return Roster()
        return roster

    def save(self, roster: Roster) -> None:
        """Begin to write a roster."""
        self._writing = self._writer.submit(self._write, roster)

    def close(self) -> None:
        """Wait until everything is written."""
        self._writer.shutdown()

    def _write(self, roster: Roster) -> None:
        try:
            write_atomically(self._path, orjson.dumps(roster, option=orjson.OPT_APPEND_NEWLINE), mode=0o600)
        except OSError as error:
            if not self.failing:
                log.error("receipts may omit subscribers after a restart: %s: %s", self._path, error.strerror)
            self.failing = True
        else:
            self.failing = False
