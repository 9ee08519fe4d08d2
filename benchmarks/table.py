"""Markdown tables, shared by report.py and the benchmarks that contribute them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

__all__ = ["Table", "format_cell", "format_ratio"]


class Table(NamedTuple):
    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]

    def markdown(self) -> str:
        header, *rows = (f"| {' | '.join(_escape(cell) for cell in row)} |" for row in (self.columns, *self.rows))
        return "\n".join([f"### {self.title}", "", header, "|" + "---|" * len(self.columns), *rows, ""])


def _escape(cell: str) -> str:
    return " ".join(cell.split()).replace("|", "\\|")


def format_cell(template: str, result: Mapping[str, object]) -> str:
    """Fill a template from a result; return an empty string if the result lacks one of its figures."""
    try:
        return template.format_map(result)
    except KeyError:
        return ""


def format_ratio(result: float, baseline: float) -> str:
    """Format ``result / baseline`` with two decimals; return an empty string if the baseline is 0."""
    return f"{result / baseline:.2f}" if baseline else ""
