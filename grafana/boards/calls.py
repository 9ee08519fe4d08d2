"""The Grafana dashboard "Calls"."""

from __future__ import annotations

from typing import Final

from grafana.panel import Board, Panel

__all__ = ["CALLS"]

CALLS: Final = Board(
    uid="calls",
    title="Calls",
    text="Call rates, result codes and latency percentiles.",
    variables={"operation": "broker_calls_total"},
    rows={
        "Rates": [
            Panel(
                title="Calls by code",
                unit="cps",
                width=12,
                stacked=True,
                queries={"{{code}}": 'sum by (code) (rate(broker_calls_total{operation=~"$operation"}[30s]))'},
            ),
            Panel(
                title="Calls by operation",
                unit="cps",
                width=12,
                queries={
                    "{{operation}}": "topk(20, sum by (operation)"
                    ' (rate(broker_calls_total{operation=~"$operation"}[30s])))'
                },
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
                queries={
                    f"p{share * 100:g}": f"histogram_quantile({share}, sum by (le) "
                    '(rate(broker_call_seconds_bucket{operation=~"$operation"}[30s])))'
                    for share in (0.5, 0.9, 0.99)
                },
            ),
            Panel(
                title="99th percentile by operation",
                unit="s",
                width=12,
                queries={
                    "{{operation}}": "histogram_quantile(0.99, sum by (operation, le)"
                    " (rate(broker_call_seconds_bucket[30s])))"
                },
            ),
        ],
        "Calls in flight, stray responses and limits": [
            Panel(title="In flight", unit="none", queries={"{{instance}}": "broker_calls_in_flight"}),
            Panel(
                title="Stray responses",
                unit="cps",
                queries={"{{instance}}": "rate(broker_stray_answers_total[30s])"},
                text="Responses to calls that had already ended, were unknown or were assigned to another spoke.",
            ),
            Panel(
                title="Limits reached",
                unit="cps",
                queries={"{{limit}}": "sum by (limit) (rate(broker_limited_total[30s]))"},
                empty="no limit has been reached since the hubs started",
            ),
        ],
    },
)
