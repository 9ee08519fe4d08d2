"""The outcome of a run of fault scenarios: its exit status, its last lines, and its JSON report."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from broker.lab.chaos import ScenarioResult
from broker.lab.scenario import Scenario

__all__ = ["Summary"]


@dataclass(frozen=True, slots=True)
class Summary:
    """The results of a run of fault scenarios, with the scenarios and checks that it has left out.

    Attributes:
        planned: The scenarios that the testbed can run.
        skipped: The scenarios that the user chose and that it cannot run, each with the reason.
        results: The results so far.
        count: The number of results with which the run is finished.
    """

    planned: Sequence[Scenario]
    skipped: Sequence[tuple[Scenario, str]]
    results: list[ScenarioResult]
    count: float

    @property
    def passed(self) -> bool:
        """Whether the run has finished, no scenario failed, and no strict one was skipped."""
        is_whole = len(self.results) >= self.count and not any(one.strict for one, _ in self.skipped)
        return is_whole and all(one.passed for one in self.results)

    def to_json(self) -> dict[str, Any]:
        ran = {one.scenario for one in self.results}
        return {
            "passed": self.passed,
            "scenarios": [one.row() for one in self.results],
            "skipped": {one.name: reason for one, reason in self.skipped},
            "not_run": [one.name for one in self.planned if one.name not in ran],
            "not_checked": sorted({text for one in self.results for text in one.not_checked}),
        }

    def lines(self) -> Iterator[str]:
        report = self.to_json()
        yield from (f"not checked: {text}" for text in report["not_checked"])
        if report["not_run"]:
            yield f"not run, for lack of rounds: {', '.join(report['not_run'])}"
        for one, reason in self.skipped:
            yield f"{'FAILED, because a strict scenario was ' if one.strict else ''}skipped: {reason}"
        passed = [one for one in self.results if one.passed]
        line = f"scenarios: {len(passed)} passed, {len(self.results) - len(passed)} failed"
        if self.skipped:
            line += f", {len(self.skipped)} skipped"
        if warned := sum(bool(one.warnings) for one in passed):
            line += f"; {warned} of the passed had warnings"
        yield line
