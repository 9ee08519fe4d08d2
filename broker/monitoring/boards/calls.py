"""The Grafana dashboard "Calls"."""

from __future__ import annotations

from typing import Final

from broker.monitoring.boards.panel import Board, Panel
from broker.monitoring.boards.queries import quantile, rate, rate_by, sum_rate

__all__ = ["CALLS"]

FINISHED: Final = 'broker_calls_total{operation=~"$operation"}'
LATENCY: Final = rate('broker_call_seconds_bucket{operation=~"$operation"}')

CALLS: Final = Board(
    name="calls",
    title="Calls",
    text="Call rates, result codes and latency percentiles.",
    variables={"operation": "broker_calls_total"},
    rows={
        "Rates": [
            Panel(title="Calls by code", unit="cps", width=12, stacked=True, queries=rate_by(FINISHED, "code")),
            Panel(
                title="Calls by operation",
                unit="cps",
                width=12,
                queries={"{{operation}}": f"topk(20, {sum_rate(FINISHED, 'operation')})"},
            ),
        ],
        "Latency": [
            Panel(
                title="Call latency",
                unit="s",
                width=12,
                exemplars=True,
                text="The points are single calls; their trace_id is the caller's requestId.",
                warn=0.5,
                bad=1,
                queries={f"p{percent}": quantile(percent / 100, LATENCY) for percent in (50, 90, 99)},
            ),
            Panel(
                title="99th percentile by operation",
                unit="s",
                width=12,
                queries={"{{operation}}": quantile(0.99, LATENCY, "operation")},
            ),
        ],
        "Calls in flight, stray responses and limits": [
            Panel(title="In flight", queries={"{{instance}}": "broker_calls_in_flight"}),
            Panel(
                title="Stray responses",
                unit="cps",
                queries={"{{instance}}": rate("broker_stray_answers_total")},
                text="Responses to calls that had already ended, were unknown or were assigned to another spoke.",
            ),
            Panel(title="Limits reached", unit="cps", queries=rate_by("broker_limited_total", "limit")),
        ],
    },
)
