"""The definitions of the Grafana dashboards, one per file: their panels, units, queries and thresholds.

tests/testbed runs every query on a real Prometheus. draw.py generates the JSON, and docs/reference/metrics.md
describes the metrics.
"""

from __future__ import annotations

from typing import Final

from grafana.boards.calls import CALLS
from grafana.boards.nodes import NODES
from grafana.boards.overview import OVERVIEW
from grafana.boards.topics import TOPICS
from grafana.panel import Board

__all__ = ["BOARDS"]

BOARDS: Final[tuple[Board, ...]] = (OVERVIEW, TOPICS, CALLS, NODES)
