"""The row type of the summary table, shared by report.py and the benchmarks that contribute rows."""

from __future__ import annotations

from typing import NamedTuple

__all__ = ["COLUMNS", "SummaryRow", "format_ratio"]

COLUMNS = ("measurement", "result", "baseline", "ratio")


class SummaryRow(NamedTuple):
    """One row of the summary table. ``ratio`` is the result divided by the baseline, if there is a baseline."""

    measurement: str
    result: str
    baseline: str = ""
    ratio: str = ""


def format_ratio(result: float, baseline: float) -> str:
    """Format ``result / baseline`` with two decimals; return an empty string if the baseline is 0."""
    return f"{result / baseline:.2f}" if baseline else ""
