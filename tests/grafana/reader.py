"""Reads the rendered dashboards against a running Prometheus, as a user of Grafana would see them."""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections.abc import Callable
from typing import Any

from broker.monitoring.boards import BOARDS, render_dashboards
from grafana.boards import fill
from grafana.pictures import colour_of, legend, table
from grafana.stage import Prometheus

TABLES = {panel.title: panel for board in BOARDS for panel in board.panels if panel.kind == "table"}


class Reader:
    """The dashboards of one selector, for the time range from ``start`` to ``end`` (Unix times in whole seconds)."""

    def __init__(self, prometheus: Prometheus, start: int, end: int | None = None, selector: str = "") -> None:
        self.prometheus, self.end = prometheus, end or int(time.time())
        self.span = max(self.end - start, 1)
        self.boards = {name: json.loads(text) for name, text in render_dashboards(selector).items()}

    def query(self, expression: str, window: int | None = None, **chosen: str) -> list[tuple[dict[str, str], float]]:
        """Evaluate a query at the end of the time range. Rates are averaged over the whole range by default."""
        filled = fill(expression, window=window or self.span, span=self.span, end=self.end, **chosen)
        return self.prometheus.now(filled, self.end)

    def panel(self, title: str) -> dict[str, Any]:
        return next(one for board in self.boards.values() for one in board["panels"] if one["title"] == title)

    def lines(self, title: str, window: int | None = None, **chosen: str) -> dict[str, float]:
        """Return the values of a panel by legend."""
        return {
            legend(target["legendFormat"], labels): value
            for target in self.panel(title)["targets"]
            for labels, value in self.query(target["expr"], window, **chosen)
        }

    def value(self, title: str, line: str = "", **chosen: str) -> float:
        """Return the sum of a panel's lines whose legend ends with ``line``, or of that column. NaN if none."""
        if title in TABLES:
            values = [row[line] for row in self.rows(title, **chosen) if line in row]
        else:
            values = [value for name, value in self.lines(title, **chosen).items() if name.endswith(line)]
        return sum(values) if values else math.nan

    def rows(self, title: str, **chosen: str) -> list[dict[str, Any]]:
        """Return the rows of a table, with the cells that have a value by heading."""
        results = [self.query(target["expr"], **chosen) for target in self.panel(title)["targets"]]
        return table(TABLES[title], results)

    def column(self, title: str, heading: str) -> list[tuple[float | str, str]]:
        """Return the value or text and the colour of each cell in a column, or what an empty table says."""
        [column] = [one for one in TABLES[title].columns if one.title == heading]
        values = [row.get(heading) for row in self.rows(title)]
        cells = [column.no_value if value is None else (value, colour_of(column, value)) for value in values]
        return cells or [TABLES[title].no_value]

    def look(self, title: str) -> tuple[float | str, str]:
        """Return the value or text of a single-value panel, and its colour."""
        defaults = self.panel(title)["fieldConfig"]["defaults"]
        if math.isnan(value := self.value(title)):
            [result] = [one["options"]["result"] for one in defaults["mappings"] if "null" in one["options"]["match"]]
            return result["text"], result["color"]
        steps = defaults["thresholds"]["steps"]
        return value, [step["color"] for step in steps if step["value"] is None or value >= step["value"]][-1]


async def eventually(read: Callable[[], Any], expected: Any, timeout: float = 30) -> None:
    """Assert that a blocking function returns the expected value before long. Hubs on this event loop keep running."""
    deadline = time.monotonic() + timeout
    while (found := await asyncio.to_thread(read)) != expected and time.monotonic() < deadline:  # noqa: ASYNC110
        await asyncio.sleep(0.5)
    assert found == expected, found
