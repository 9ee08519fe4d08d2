"""The recorded counts, and the rule by which new counts are compared with them."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.work.rows import Counts

__all__ = ["ADVICE", "NEED_SAME_PYTHON", "PYTHON", "Budget"]

PYTHON: Final = f"{sys.version_info.major}.{sys.version_info.minor}"
NEED_SAME_PYTHON: Final = ("bytecodes", "functions")
"""The counts that differ between minor versions. For example, a comprehension is a function only up to Python 3.11."""
HIGHEST: Final = 1.03
LOWEST: Final = 0.9
"""A count below this share of its budget fails too, because the gain could otherwise be lost again unnoticed."""
SLACK: Final = 0.002
"""Allowed in addition, so that something that happens a few times in thousands of events may happen once more."""
ADVICE: Final = """
To see where the bytecodes run: make budget ARGS="ROW --by function"
To record the new counts:       make budget ARGS=--save
A commit that raises the budget must say why."""


class Budget(NamedTuple):
    """The counts of each row, and the minor version of Python that gave them."""

    python: str
    rows: dict[str, Counts]

    @classmethod
    def load(cls, path: Path) -> Budget:
        return cls(**json.loads(path.read_text()))

    def save(self, path: Path) -> None:
        path.write_text(json.dumps(self._asdict(), indent=1) + "\n")

    def differences(self, rows: dict[str, Counts]) -> Iterator[str]:
        """Yield a line for each count that is too far from its budget. What is missing on either side is 0."""
        for name, counts in rows.items():
            found, recorded = _flatten(counts), _flatten(self.rows.get(name, {}))
            for role, what in found | recorded:
                if self.python != PYTHON and what in NEED_SAME_PYTHON:
                    continue
                count, limit = found.get((role, what), 0), recorded.get((role, what), 0)
                if not limit * LOWEST - SLACK <= count <= limit * HIGHEST + SLACK:
                    side = "over" if count > limit else "far under"
                    yield f"{side} budget: {name}, {role}: {what} {count:g}, recorded {limit:g}"


def _flatten(counts: Counts) -> dict[tuple[str, str], float]:
    return {(role, what): count for role, own in counts.items() for what, count in own.items()}
