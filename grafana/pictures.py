"""Renders the dashboards as images for the documentation, from the same queries and without Grafana.

    python -m grafana.pictures [--seconds 120]      writes docs/images/*.png

This needs matplotlib, from the dependency group ``pictures``, which `make pictures` installs. stage.py runs the
testbed that supplies the data.
"""

from __future__ import annotations

import argparse
import importlib
import io
import re
import tempfile
import textwrap
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Final

from broker.monitoring.boards.panel import COLUMNS, Board, Panel
from broker.monitoring.boards.queries import limit
from broker.monitoring.boards.render import scope
from grafana.boards import BOARDS, fill
from grafana.stage import Prometheus, stage

__all__ = ["FOLDER", "colour_of", "format_value", "legend", "main", "step", "table"]

FOLDER: Final = Path(__file__).parent.parent / "docs/images"
WIDTH: Final = 17.0
HEIGHTS: Final = {"stat": 1.1, "series": 2.5, "table": 2.0}
"""The height in inches of a row of panels, by the kind of panel."""
LEFT, RIGHT, TOP, BOTTOM = 0.75, 0.1, 0.35, 0.3
"""The margins in inches around a panel's plot, for ticks and title."""
LEGEND: Final = 1.55
"""The width in inches of the legend beside a plot."""
HEAD: Final = 0.45
"""The height in inches of the dashboard's title."""
HEADING_LETTERS: Final = 13
"""The letters of a row's heading that fit into an inch."""
DPI: Final = 80
COLOURS: Final = 64
"""The size of an image's palette. It is enough for line plots, and reduces the file to a fifth of its size."""
MAX_LINES: Final = 11
"""The maximum number of series in one panel. No more fit into its legend."""
MAX_ROWS: Final = 6
MAX_CELL_LETTERS: Final = 20
POINTS: Final = 120
TICKS: Final = 5
GOOD, WARN, BAD, PALE = "#2b8a3e", "#e8890c", "#d6336c", "#868e96"
PALETTE: Final = {"green": GOOD, "orange": WARN, "red": BAD, "text": "#212529"}
"""The colours that stand for those of Grafana."""


def legend(form: str, labels: dict[str, str]) -> str:
    """Fill a legend template with a series' labels, as Grafana does."""
    return re.sub(r"{{\s*(\w+)\s*}}", lambda found: labels.get(found[1], ""), form).strip() or "value"


def format_value(value: float, unit: str) -> str:
    """Format a value for display. ``unit`` is a Grafana unit name, such as ``Bps`` or ``percentunit``."""
    if unit == "locale":
        return f"{value:,.0f}"
    if unit == "bool_yes_no":
        return "Yes" if value else "No"
    if unit == "percentunit":
        return f"{value * 100:.3g}%"
    if unit in ("bytes", "Bps"):
        return _scaled(value, 1024, ("", "Ki", "Mi", "Gi", "Ti")) + ("B/s" if unit == "Bps" else "B")
    if unit == "s" and value:
        for size, suffix in ((1.0, "s"), (1e-3, "ms"), (1e-6, "µs")):
            if abs(value) >= size * 0.9995:
                return f"{value / size:.3g} {suffix}"
    tail = {"cps": "/s", "s": " s", "d": " d"}.get(unit, "")
    return _scaled(value, 1000, ("", "k", "M", "G")).rstrip() + tail


def _scaled(value: float, base: int, prefixes: tuple[str, ...]) -> str:
    size = 0
    while abs(value) >= base and size + 1 < len(prefixes):
        value, size = value / base, size + 1
    return f"{value:.3g} {prefixes[size]}"


def step(top: float, unit: str) -> float:
    """Return a round distance between ticks for an axis from 0 to ``top``: 1, 2 or 5 times a power of ten."""
    base = 1024 if unit in ("bytes", "Bps") else 1000
    size: float = 1
    while top / size >= base:
        size *= base
    while top / size < 1 and base == 1000:
        size /= base
    scaled = top / size / TICKS
    return size * next(one for one in (0.2, 0.5, 1, 2, 5, 10, 20, 50, 100, 200, 500) if one >= scaled)


def colour_of(panel: Panel, value: float) -> str:
    """Return the name of the Grafana colour in which a panel shows a value."""
    return [colour for lowest, colour in panel.colours if lowest is None or value >= lowest][-1]


def table(panel: Panel, results: Iterable[list[tuple[dict[str, str], float]]]) -> list[dict[str, Any]]:
    """Join the results of a table's queries by their labels, as Grafana does, into rows of cells by heading."""
    rows: dict[tuple[str, ...], dict[str, Any]] = {}
    for heading, result in zip(panel.queries, results, strict=True):
        for labels, value in result:
            row = {panel.labels[label]: text for label, text in labels.items()}
            rows.setdefault(tuple(labels.get(label, "") for label in panel.labels), row)[heading] = value
    return sorted(
        (rows[key] for key in sorted(rows)), key=lambda row: row.get(panel.sort_by, 0), reverse=not panel.ascending
    )


def _queries(board: Board, panel: Panel, start: float, end: float) -> dict[str, str]:
    """Return a panel's queries as Grafana would send them, with every variable at "All"."""
    span = round(end - start)
    return {form: fill(limit(one, scope(board)), span=span, end=end) for form, one in panel.queries.items()}


def _draw(board: Board, prometheus: Prometheus, start: float, end: float) -> bytes:
    """Render a dashboard for the time from ``start`` to ``end``, and return the PNG."""
    pyplot: Any = importlib.import_module("matplotlib.pyplot")
    lines = list(board.lines())
    height = HEAD + sum(HEIGHTS[panels[0].kind] for _, panels in lines)
    figure = pyplot.figure(figsize=(WIDTH, height))
    figure.text(0.1 / WIDTH, 1 - 0.3 / height, f"{board.title}: {board.text}", fontsize=14, fontweight="bold")
    below = height - HEAD
    for title, panels in lines:
        tall = HEIGHTS[panels[0].kind]
        below -= tall
        left = 0.0
        for panel in panels:
            wide = panel.width / COLUMNS * WIDTH
            legends = LEGEND if panel.kind == "series" else 0
            box = (left + LEFT, below + BOTTOM, wide - LEFT - RIGHT - legends, tall - TOP - BOTTOM)
            axes = figure.add_axes([box[0] / WIDTH, box[1] / height, box[2] / WIDTH, box[3] / height])
            queries = _queries(board, panel, start, end)
            if panel.kind == "stat":
                values = [(name, value) for name, one in queries.items() for _, value in prometheus.now(one, end)]
                _stat(axes, panel, values)
            elif panel.kind == "table":
                _table(axes, panel, table(panel, [prometheus.now(one, end) for one in queries.values()]))
            else:
                _series(axes, panel, queries, prometheus, start, end)
            axes.set_title(panel.title, fontsize=9, loc="left", fontweight="bold")
            if title and panel is panels[0]:
                at = (0.1 / WIDTH, (below + tall / 2) / height)
                heading = textwrap.fill(title, int(tall * HEADING_LETTERS))
                figure.text(*at, heading, fontsize=8, color=PALE, rotation=90, va="center")
            left += wide
    buffer = io.BytesIO()
    figure.savefig(buffer, dpi=DPI)
    pyplot.close(figure)
    image: Any = importlib.import_module("PIL.Image")
    small = io.BytesIO()
    image.open(buffer).convert("RGB").quantize(COLOURS, image.Quantize.FASTOCTREE).save(small, "PNG", optimize=True)
    return small.getvalue()


def _stat(axes: Any, panel: Panel, found: list[tuple[str, float]]) -> None:
    axes.set_axis_off()
    if not found:
        text, colour = panel.no_value
        axes.text(0.0, 0.3, text, fontsize=11, color=PALETTE[colour], va="center")
    for position, (name, value) in enumerate(found):
        left, alone = position / len(found), len(panel.queries) == 1
        style = {"color": PALETTE[colour_of(panel, value)], "va": "center", "fontweight": "bold"}
        axes.text(left, 0.3 if alone else 0.1, format_value(value, panel.unit), fontsize=22 if alone else 12, **style)
        if not alone:
            axes.text(left, 0.6, name, fontsize=8, color=PALE)


def _table(axes: Any, panel: Panel, rows: list[dict[str, Any]]) -> None:
    if not rows:
        _stat(axes, panel, [])
        return
    axes.set_axis_off()
    shown = rows[:MAX_ROWS]
    labels = [heading for heading in panel.labels.values() if any(heading in row for row in rows)]
    columns = {heading: [(row.get(heading, "-")[:MAX_CELL_LETTERS], "text") for row in shown] for heading in labels}
    for one in panel.columns:
        columns[one.title] = [
            one.no_value if value is None else (format_value(value, one.unit), colour_of(one, value))
            for value in (row.get(one.title) for row in shown)
        ]
    widths = [3 + max(len(heading), *(len(text) for text, _ in cells)) for heading, cells in columns.items()]
    height = 1 / (MAX_ROWS + 1)
    for position, (heading, cells) in enumerate(columns.items()):
        left = sum(widths[:position]) / sum(widths)
        axes.text(left, 1 - height, heading, fontsize=9, color=PALE)
        for line, (text, colour) in enumerate(cells, 2):
            axes.text(left, 1 - line * height, text, fontsize=10, color=PALETTE[colour], parse_math=False)
    if len(rows) > MAX_ROWS:
        axes.text(0, -height, f"and {len(rows) - MAX_ROWS} more", fontsize=8, color=PALE)


def _series(axes: Any, panel: Panel, queries: dict[str, str], prometheus: Prometheus, start: float, end: float) -> None:
    found = [
        (legend(form, labels), points)
        for form, expression in queries.items()
        for labels, points in prometheus.range(expression, start, end, (end - start) / POINTS)
    ]
    found = [(name, real) for name, points in found if (real := [one for one in points if one[1] == one[1]])]
    found.sort(key=lambda one: (-max(value for _, value in one[1]), one[0]))
    more, found = len(found) - MAX_LINES, found[:MAX_LINES]
    axes.set_xlim(0, end - start)
    axes.tick_params(labelsize=7, length=2)
    axes.xaxis.set_major_formatter(lambda seconds, _: f"{seconds:.0f} s")
    axes.yaxis.set_major_formatter(lambda value, _: format_value(value, panel.unit))
    axes.grid(alpha=0.3)
    for side in ("top", "right"):
        axes.spines[side].set_visible(False)
    if not found:
        axes.text(0.5, 0.5, panel.no_value[0], transform=axes.transAxes, ha="center", va="center", color=PALE)
        axes.set_yticks([])
        return
    if panel.stacked:
        times = sorted({at for _, points in found for at, _ in points})
        heights = [[dict(points).get(at, 0.0) for at in times] for _, points in found]
        axes.stackplot([at - start for at in times], heights, labels=[name for name, _ in found], alpha=0.6)
        peak: float = max(map(sum, zip(*heights, strict=True)))
    else:
        for name, points in found:
            axes.plot([at - start for at, _ in points], [value for _, value in points], label=name, linewidth=1.3)
        peak = max(value for _, points in found for _, value in points)
    between = step(peak, panel.unit) if peak > 0 else 1.0
    top = max(peak * 1.08, between)
    axes.set_ylim(0, top)
    axes.set_yticks([between * number for number in range(int(top / between) + 1)])
    for threshold, colour in ((panel.warn, WARN), (panel.bad, BAD)):
        if threshold is not None and threshold < top:
            axes.axhline(threshold, color=colour, linewidth=0.8, linestyle="--")
    title = f"and {more} more below" if more > 0 else None
    beside = {"loc": "upper left", "bbox_to_anchor": (1.01, 1.04), "borderpad": 0.1, "handlelength": 1.0}
    axes.legend(**beside, fontsize=7, frameon=False, title=title, title_fontsize=7, labelspacing=0.25)


def main(say: Callable[[str], None] = print) -> None:
    parser = argparse.ArgumentParser(prog="python -m grafana.pictures", description=__doc__)
    parser.add_argument("--seconds", type=float, default=120, help="how long to run the testbed")
    seconds = parser.parse_args().seconds
    importlib.import_module("matplotlib").use("Agg")
    FOLDER.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="broker-pictures-") as directory:
        say(f"running a testbed with injected faults for {seconds:g} s")
        with stage(Path(directory) / "lab", seconds) as (prometheus, start, end):
            began = time.monotonic()
            for board in BOARDS:
                path = FOLDER / f"{board.name}.png"
                path.write_bytes(_draw(board, prometheus, start, end))
                say(f"{path.relative_to(FOLDER.parent.parent)}: {path.stat().st_size // 1024} KiB")
            say(f"drawn in {time.monotonic() - began:.0f} s")


if __name__ == "__main__":
    main()
