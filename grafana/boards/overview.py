"""The Grafana dashboard "Overview"."""

from __future__ import annotations

from typing import Final

from grafana.boards.topics import DELIVERED, PUBLISHED
from grafana.panel import Board, Panel

__all__ = ["OVERVIEW"]

OBSERVED: Final = "only the testbed has an observer"

OVERVIEW: Final = Board(
    uid="overview",
    title="Overview",
    text="Health, traffic, slow consumers and lost events.",
    rows={
        "Health": [
            Panel(
                title="Hubs down",
                unit="none",
                kind="stat",
                width=4,
                bad=1,
                queries={
                    "hubs": 'count(last_over_time(up{job="hub"}[5m]) unless on (job, node) (up{job="hub"} == 1))'
                    " or vector(0)"
                },
                text="Hubs that are down now and were scrape targets in the last five minutes.",
            ),
            Panel(
                title="Targets down",
                unit="none",
                kind="stat",
                width=4,
                bad=1,
                queries={"down": "(count(up == 0) or vector(0)) + (sum(node:up:gone) or vector(0))"},
                text="Targets that Prometheus cannot reach, plus those that disappeared in the last five minutes."
                " A removed container has no address, so it is no longer a target.",
            ),
            Panel(
                title="Spokes connected",
                unit="none",
                kind="stat",
                width=4,
                queries={"spokes": "sum(broker_spokes_connected)"},
            ),
            Panel(
                title="Events lost",
                unit="none",
                kind="stat",
                width=4,
                bad=1,
                queries={"lost": "sum(broker_events_lost_total)"},
                text="Deliveries that failed because a hub no longer had the events, since the hubs started.",
            ),
            Panel(
                title="Sequences lost or unknown",
                unit="none",
                kind="stat",
                width=4,
                bad=1,
                queries={"lost or unknown": 'sum(broker_observer_sequences{verdict=~"lost|unknown"})'},
                text="According to the observer. All other sequences are complete, repaired or pending.",
                empty=OBSERVED,
            ),
            Panel(
                title="Alerts firing",
                unit="none",
                kind="stat",
                width=4,
                bad=1,
                queries={"alerts": 'count(ALERTS{alertstate="firing"}) or vector(0)'},
            ),
        ],
        "Traffic": [
            Panel(
                title="Events published",
                unit="cps",
                width=12,
                stacked=True,
                queries={
                    "{{instance}} {{carrier}}": "sum by (instance, carrier) (rate(broker_events_originated_total[30s]))"
                },
                text=PUBLISHED,
            ),
            Panel(
                title="Deliveries",
                unit="cps",
                width=12,
                stacked=True,
                queries={
                    "{{instance}} {{carrier}}": "sum by (instance, carrier) (rate(broker_events_delivered_total[30s]))"
                },
                text=DELIVERED,
            ),
        ],
        "Lag": [
            Panel(
                title="Slow consumers",
                unit="none",
                warn=1,
                queries={"{{instance}}": "broker_slow_consumers"},
                text="Lagging subscribers, which a hub serves from its buffer instead of live.",
            ),
            Panel(title="Queued bytes", unit="bytes", queries={"{{instance}}": "broker_queue_bytes"}),
            Panel(
                title="Loop lag, 99th percentile",
                unit="s",
                warn=0.1,
                bad=0.25,
                queries={"{{instance}}": 'instance:broker_loop_lag_seconds:p99{job="hub"}'},
            ),
        ],
        "Losses and repairs": [
            Panel(
                title="Deliveries dropped and lost",
                unit="cps",
                bad=0.001,
                queries={
                    "dropped": "sum(rate(broker_events_dropped_total[30s]))",
                    "lost": "sum(rate(broker_events_lost_total[30s]))",
                    "dropped by subscribers": "sum(rate(broker_subscriber_dropped_events_total[30s]))",
                    "lost at subscribers": "sum(rate(broker_subscriber_lost_events_total[30s]))",
                },
                text="As counted by hubs, and as reported by subscribers. A lost event usually appears in both.",
            ),
            Panel(
                title="Repaired",
                unit="cps",
                queries={"repaired": "sum(rate(broker_events_repaired_total[30s]))"},
                text="Deliveries that were not live: repairs of gaps, catch-up after a reconnect or lag, and replays.",
            ),
            Panel(
                title="Verdicts",
                unit="none",
                stacked=True,
                queries={"{{verdict}}": "sum by (verdict) (broker_observer_sequences)"},
                empty=OBSERVED,
            ),
        ],
    },
)
