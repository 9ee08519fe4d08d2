"""Interprets a fuzzer's bytes as a script of choices, and runs Hypothesis state machines with it.

Bytes past the end read as zero, so every input is a valid script, and a prefix of an input is a prefix of its script.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, TypeVar

from hypothesis.stateful import RuleBasedStateMachine

__all__ = ["MAX_STEPS", "Drawn", "Script", "run_script"]

MAX_STEPS = 200
"""Maximum steps of one script. Models check everything after each step, so long scripts are disproportionately slow."""

T = TypeVar("T")
M = TypeVar("M", bound=RuleBasedStateMachine)


class Script:
    """Reads a fuzzer's input from start to end as a series of choices."""

    def __init__(self, data: bytes) -> None:
        self._data, self._at = data, 0

    def __bool__(self) -> bool:
        """Return whether any input is left."""
        return self._at < len(self._data)

    def byte(self) -> int:
        self._at += 1
        return self._data[self._at - 1] if self._at <= len(self._data) else 0

    def number(self, low: int, high: int) -> int:
        """Choose a number from ``low`` to ``high`` inclusive, consuming as few bytes as the range needs."""
        span, value, capacity = high - low + 1, self.byte(), 256
        while capacity < span:
            value, capacity = value * 256 + self.byte(), capacity * 256
        return low + value % span

    def flag(self) -> bool:
        return bool(self.byte() & 1)

    def one(self, options: Sequence[T]) -> T:
        return options[self.byte() % len(options)]

    def some(self, options: Sequence[T]) -> list[T]:
        """Choose a subset of up to eight options, keeping their order."""
        bits = self.byte()
        return [option for index, option in enumerate(options) if bits >> index & 1]

    def many(self, limit: int, make: Callable[[], T]) -> list[T]:
        """Call ``make`` between 0 and ``limit`` times, and return the results."""
        return [make() for _ in range(self.byte() % (limit + 1))]

    def take(self, limit: int) -> bytes:
        """Return up to ``limit`` raw bytes of the input."""
        size = min(self.number(0, limit), len(self._data) - self._at)
        return self._cut(max(size, 0))

    def rest(self) -> bytes:
        return self._cut(len(self._data))

    def _cut(self, size: int) -> bytes:
        piece = self._data[self._at : self._at + size]
        self._at += size
        return piece


class Drawn:
    """Stands in for Hypothesis's ``data()``: each draw returns the next given value, whatever the strategy."""

    def __init__(self, *values: Any) -> None:
        self._values = iter(values)

    def draw(self, _strategy: Any, _label: Any = None) -> Any:
        return next(self._values)


def run_script(
    machine: M, moves: Sequence[Callable[[M, Script], None]], invariants: Sequence[Callable[[M], None]], script: Script
) -> None:
    """Apply the moves that a script chooses to a state machine, checking the invariants after each."""
    try:
        for _ in range(MAX_STEPS):
            if not script:
                break
            script.one(moves)(machine, script)
            for invariant in invariants:
                invariant(machine)
    except BaseException:
        with suppress(Exception):  # report the original error
            machine.teardown()
        raise
    machine.teardown()
