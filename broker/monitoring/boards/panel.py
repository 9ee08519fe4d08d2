"""The data classes that describe a dashboard, and the layout of its panels."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final, Literal

__all__ = ["COLUMNS", "Board", "Panel", "column", "table"]

COLUMNS: Final = 24
"""The width of a Grafana dashboard."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Panel:
    """One graph, single value or table on a dashboard, or one column of a table.

    Attributes:
        unit: A Grafana unit, such as ``Bps``. The default is a plain number.
        queries: The PromQL expression for each legend. Rendering limits every metric in it to the chosen installation.
        width: Columns, out of COLUMNS.
        warn: The value from which the panel is orange.
        bad: The value from which the panel is red.
        minimum: The value below which the panel is red. It excludes ``warn`` and ``bad``.
        text: The panel's description.
        empty: Why the panel may have no data in a healthy system. Without it, the tests require data.
        profile: The profile of docker-compose.yml with which the tests require data, despite ``empty``.
        exemplars: Whether the graph marks single calls, with their request ids.
        labels: For a table, the heading of each label that tells its rows apart.
        columns: For a table, a single value for each of its queries, which gives that column's unit and colours.
        sort_by: For a table, the column whose highest values come first, or last with ``ascending``.
    """

    title: str
    unit: str = "none"
    queries: dict[str, str]
    kind: Literal["series", "stat", "table"] = "series"
    width: int = 8
    warn: float | None = None
    bad: float | None = None
    minimum: float | None = None
    text: str = ""
    empty: str = ""
    profile: str = ""
    stacked: bool = False
    exemplars: bool = False
    labels: dict[str, str] = field(default_factory=dict)
    columns: tuple[Panel, ...] = ()
    sort_by: str = ""
    ascending: bool = False

    @property
    def colours(self) -> list[tuple[float | None, str]]:
        """The Grafana colour from each value upwards. The first, for None, applies below all others.

        A panel without thresholds has the colour of text, so that green always means healthy.
        """
        if self.minimum is not None:
            return [(None, "red"), (self.minimum, "green")]
        steps = [(value, colour) for value, colour in ((self.warn, "orange"), (self.bad, "red")) if value is not None]
        return [(None, "green" if steps else "text"), *steps]

    @property
    def no_value(self) -> tuple[str, str]:
        """The text and the Grafana colour that the panel shows if its queries return nothing."""
        if self.empty:
            return self.empty[0].upper() + self.empty[1:], "text"
        return ("No data" if self.kind == "series" else "No data from hubs"), "orange"


def column(title: str, query: str, unit: str = "locale", **colours: Any) -> Panel:
    """Return one column of values for `table`."""
    return Panel(kind="stat", title=title, unit=unit, queries={title: query}, empty="unknown", **colours)


def table(*columns: Panel, width: int, **more: Any) -> Panel:
    """Return a table that joins its columns by their labels."""
    queries = {one.title: one.queries[one.title] for one in columns}
    return Panel(kind="table", width=width, queries=queries, columns=columns, **more)


@dataclass(frozen=True, slots=True, kw_only=True)
class Board:
    """A dashboard.

    Attributes:
        name: The file name without ``.json``, and part of the UID.
        rows: The panels under each heading.
        variables: For each variable that single queries use, a metric whose label of that name supplies the values.
        target_labels: The labels of scrape targets that get a variable which applies to every query.
        targets: The series that supply the values of those variables.
    """

    name: str
    title: str
    text: str
    rows: dict[str, list[Panel]]
    variables: dict[str, str] = field(default_factory=dict)
    target_labels: tuple[str, ...] = ("job",)
    targets: str = "broker_build_info"

    @property
    def panels(self) -> list[Panel]:
        """All panels, in reading order."""
        return [panel for row in self.rows.values() for panel in row]

    def lines(self) -> Iterator[tuple[str, list[Panel]]]:
        """Yield the panels that stand side by side, from the top, each line with the heading above it or ``""``."""
        for heading, panels in self.rows.items():
            above = heading
            line = list[Panel]()
            for panel in panels:
                if sum(one.width for one in line) + panel.width > COLUMNS:
                    yield above, line
                    above = ""
                    line = []
                line.append(panel)
            yield above, line
