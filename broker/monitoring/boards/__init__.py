"""The Grafana dashboards, one per file: their panels, units, queries and thresholds.

`broker monitoring` writes them as JSON. docs/reference/metrics.md describes the metrics.
"""

from __future__ import annotations

from typing import Final

from broker.monitoring.boards.calls import CALLS
from broker.monitoring.boards.devices import DEVICES
from broker.monitoring.boards.groups import GROUPS
from broker.monitoring.boards.nodes import NODES
from broker.monitoring.boards.overview import OVERVIEW
from broker.monitoring.boards.panel import Board
from broker.monitoring.boards.render import render
from broker.monitoring.boards.topics import TOPICS

__all__ = ["BOARDS", "render_dashboards"]

BOARDS: Final[tuple[Board, ...]] = (OVERVIEW, TOPICS, GROUPS, CALLS, NODES, DEVICES)


def render_dashboards(selector: str = "") -> dict[str, str]:
    """Return the JSON text of each dashboard, by file name.

    Args:
        selector: Label matchers that limit every query to one installation, as `validate_selector` returns them.
    """
    return {f"{board.name}.json": render(board, selector) for board in BOARDS}
