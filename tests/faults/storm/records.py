"""The record files of a storm. Each process appends JSON rows to its own file, one write each, so they survive SIGKILL.

Every row has ``what`` (its kind), ``by`` (the process and its incarnation) and ``at`` (seconds on the machine's
monotonic clock). A *run* is ``[topic, author, epoch, first, last, count]``: consecutive events of one sequence, where
``count`` is the number that the publisher put into the payload of the first.

* publisher.py writes ``publishing {author, topic, events, bytes}``, ``published {author, since, runs}``,
  ``acknowledged {author}`` and ``unacknowledged {author, error}``.
* subscriber.py writes ``subscribe {reader, patterns, policy, start, after}``, ``confirmed {reader}``,
  ``got {reader, runs}``, ``status {reader, status, lost, merged, why}``, ``positions {reader, positions}`` and
  ``ended {reader, status, calm, verdicts, why, error}``.
* runner.py writes ``storm {hubs, keeps_history, evicts_topics, ring_events}``, ``fault {fault, process, seconds}``,
  ``killed {process}`` and ``died {process, error}``.
* restores.py describes ``restore`` and ``answered``.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import orjson

__all__ = ["Record", "Row", "fold", "read"]

Row = dict[str, Any]


class Record:
    """Appends a row to a record file each time it is called."""

    def __init__(self, path: Path) -> None:
        self._by = path.stem
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)

    def __call__(self, what: str, **fields: Any) -> None:
        os.write(self._file, orjson.dumps({"what": what, "at": time.monotonic(), "by": self._by, **fields}) + b"\n")


def read(path: Path) -> list[Row]:
    """Return the rows of a file, without a last line that SIGKILL cut short."""
    return [orjson.loads(line) for line in path.read_bytes().split(b"\n")[:-1]]


def fold(events: Iterable[tuple[str, str, str, int, int]]) -> list[list[Any]]:
    """Combine consecutive events, given as ``(topic, publisher, epoch, seq, count)``, into runs."""
    runs: list[list[Any]] = []
    for topic, publisher, epoch, seq, count in events:
        if runs:
            run = runs[-1]
            past = seq - run[3]
            if run[:3] == [topic, publisher, epoch] and past == run[4] + 1 - run[3] and count == run[5] + past:
                run[4] = seq
                continue
        runs.append([topic, publisher, epoch, seq, seq, count])
    return runs
