"""Shrinks a failing scenario by removing items for as long as it still fails in the same way.

The result is a list of item numbers which, together with the seed, reproduces the failure.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from tests.sim.runner import Run
from tests.sim.scenario import Scenario, draw

__all__ = ["find_failure", "numbers", "ranges", "shrink"]

MAX_RUNS = 600
"""Number of runs after which shrinking stops."""


def find_failure(scenario: Scenario) -> str | None:
    """Run a scenario, and return the text of its failure or None."""
    try:
        Run(scenario).run()
    except Exception as error:  # any exception in the code under test is a failure too
        return f"{type(error).__name__}: {error}"
    return None


def same(one: str, other: str) -> bool:
    """Return whether two failure texts probably describe the same bug: their first words match, ignoring numbers."""
    return _words(one) == _words(other)


def _words(failure: str) -> list[str]:
    return re.findall(r"[a-z]{3,}", failure)[:8]


def shrink(
    seed: int, failure: str, fails: Callable[[Scenario], str | None] = find_failure, max_runs: int = MAX_RUNS
) -> tuple[list[int], str]:
    """Return the item numbers of a smaller scenario that still fails, and the text of its failure."""
    whole = draw(seed)
    kept, size, runs = list(range(whole.items)), whole.items // 2, 0
    while size and runs < max_runs:
        at, found = 0, False
        while at < len(kept) and runs < max_runs:
            fewer = kept[:at] + kept[at + size :]
            runs += 1
            other = fails(whole.only(fewer)) if fewer else None
            if other is not None and same(other, failure):
                kept, failure, found = fewer, other, True
            else:
                at += size
        size = size if found and size == 1 else size // 2
    return kept, failure


def ranges(numbers: list[int]) -> str:
    """Format ascending numbers as ranges, such as ``0,3-5``."""
    found: list[list[int]] = []
    for number in numbers:
        if found and found[-1][-1] == number - 1:
            found[-1] = [found[-1][0], number]
        else:
            found.append([number, number])
    return ",".join(str(a) if a == b else f"{a}-{b}" for a, b in found)


def numbers(text: str) -> list[int]:
    """Parse ranges such as ``0,3-5`` into a list of numbers."""
    found: list[int] = []
    for part in text.split(","):
        first, _, last = part.partition("-")
        found += range(int(first), int(last or first) + 1)
    return found
